"""Publishes the signed member list and its changes.

A voter knows who is alive because it receives all heartbeats. Subscribers use long polling: their query stays
open until the next change. Without queries, the list costs nothing.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from meshfold_core.budget import Budget
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.directory import HEARTBEAT_S
from meshfold_mesh.member.member_list import WAIT_S, ListedMember, MemberList
from meshfold_security import NodeKeys

__all__ = ("MemberPublisher",)

#: The list is reused for one second per this many members.
MEMBERS_PER_S: Final = 1000


class MemberPublisher:
    """The member list of one voter.

    :param members: returns the live and the silent members by hex tag
    """

    def __init__(
        self,
        context: Context,
        keys: NodeKeys,
        members: Callable[[], dict[str, ListedMember]],
        watches: Budget,
    ) -> None:
        self._context = context
        self._keys = keys
        self._loop = asyncio.get_running_loop()
        self._members = members
        self._list = MemberList()
        self._updated_s = 0.0
        self._watches = watches

    def _update(self) -> None:
        if self._loop.time() >= self._updated_s + self._reuse_s:
            self._list.update(self._members())
            self._updated_s = self._loop.time()

    @property
    def _reuse_s(self) -> int:
        return len(self._list.entries) // MEMBERS_PER_S

    def changes(self, list_id: str, version: int) -> bytes:
        """The signed changes from a version until now."""
        self._update()
        return self._list.changes(list_id, version).sign(self._keys, self._context.cluster)

    async def changed(self, subscriber: str, list_id: str, version: int) -> None:
        """Wait until the list has another version, or for at most `WAIT_S`."""
        if not self._watches.try_charge(subscriber):
            return
        now = self._loop.time
        end_s = now() + WAIT_S
        try:
            while (list_id, version) == (self._list.id, self._list.version) and now() < end_s:
                # No message announces that a member has gone silent, so poll. One poll serves all
                # subscribers.
                pause_s = max(HEARTBEAT_S, self._reuse_s)
                await asyncio.sleep(min(self._updated_s + pause_s, end_s + HEARTBEAT_S) - now())
                if now() >= self._updated_s + pause_s:
                    self._update()
        finally:
            self._watches.release(subscriber)
