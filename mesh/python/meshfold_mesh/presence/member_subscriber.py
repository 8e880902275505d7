"""This node's replica of the member list.

The full list is fetched when it is first needed. After that, only changes are sent.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from types import MappingProxyType
from typing import Final, NamedTuple

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import MeshfoldError, TransportTimeout
from meshfold_mesh.member.directory import HEARTBEAT_S, MEMBERS_MAX, Directory
from meshfold_mesh.member.known_voters import KnownVoters
from meshfold_mesh.member.member_list import PAGE_MAX, WAIT_S, MemberList, MemberListDelta
from meshfold_mesh.protocol.discovery import ALIVE, MemberChanges, MemberListVersion
from meshfold_mesh.protocol.summary import NodeSummary
from meshfold_security import Identity

__all__ = ("MemberSubscriber", "Membership")

#: A subscription ends if it was not renewed for this time.
SUBSCRIBED_S: Final = 30.0
#: The maximum queries to complete the replica. They start over if a different voter responds.
PAGES_MAX: Final = 4 * MEMBERS_MAX // PAGE_MAX


class Membership(NamedTuple):
    """The members of the mesh."""

    living: list[Identity]
    #: the names of the members that have gone silent without closing
    silent: list[str]
    #: False if no voter responded, in which case members may be missing
    complete: bool = True
    #: the names of the members that are offline within the `offline_max` of their roles
    offline: Sequence[str] = ()
    #: the names of the living members that have an `offline_max`
    intermittent: Collection[str] = ()
    #: by name: the living members that report in their heartbeats that they are healthy
    healthy: Mapping[str, NodeSummary] = MappingProxyType({})


class MemberSubscriber:
    """Keeps the copy up to date.

    :param ask: sends the query `alive` to a voter, with a timeout in seconds
    """

    def __init__(
        self,
        known_voters: KnownVoters,
        directory: Directory,
        scope: Scope,
        ask: Callable[[MemberListVersion, float], Awaitable[MemberChanges]],
    ) -> None:
        self._known_voters = known_voters
        self._directory = directory
        self._ask = ask
        self._list = MemberList()
        #: the voter with which the copy has caught up
        self._voter = b""
        #: the list whose next change is awaited
        self._awaited = ""
        self._until_s = 0.0
        self._scope = scope
        self._following: asyncio.Task[object] | None = None

    def subscribe(self) -> None:
        """Subscribe to changes for the next `SUBSCRIBED_S`.

        During that time, `everyone` sends no query, and its result may be up to a second old.
        """
        self._until_s = self._scope.loop.time() + SUBSCRIBED_S
        if self._following is None or self._following.done():
            self._following = self._scope.spawn("following the member list", self._follow())

    async def _follow(self) -> None:
        while self._scope.loop.time() < self._until_s:
            await asyncio.sleep(HEARTBEAT_S)
            if self._voter:
                self._awaited = self._list.id
                try:
                    self._take(await self._ask(self._position(wait=True), WAIT_S + ALIVE.timeout_s))
                except MeshfoldError:
                    # `everyone` queries again, and raises the error if it persists.
                    self._voter = b""
                    self._awaited = ""
        self._awaited = ""

    def _position(self, *, wait: bool = False) -> MemberListVersion:
        return MemberListVersion(self._list.id, self._list.version, wait)

    def _take(self, answer: MemberChanges) -> bool:
        """Apply a response. Return whether the replica has caught up."""
        record = answer.changes
        voters = self._known_voters.by_tag
        # The voter may have been removed while it was responding.
        complete = record[:8] in voters and self._list.apply(MemberListDelta.verified(record, voters))
        self._voter = record[:8] if complete else b""
        return complete

    async def everyone(self) -> Membership:
        """Return the members.

        :raises TransportTimeout: if no voter responds
        :raises GrantDenied: if this node holds no grant
        :raises FrameRejected: if the list or an identity is not authentic
        """
        if self._awaited == self._list.id and self._directory.alive(self._voter):
            return self._copied()
        for _ in range(PAGES_MAX):
            if self._take(await self._ask(self._position(), ALIVE.timeout_s)):
                return self._copied()
        raise TransportTimeout("no voter has sent all of its member list", fix="try again")

    def _copied(self) -> Membership:
        entries = self._list.entries.values()
        admit = self._directory.admit
        living = [admit(entry.identity) for entry in entries if entry.state == "alive"]
        silent, offline = (
            sorted(entry.name for entry in entries if entry.state == state) for state in ("silent", "offline")
        )
        intermittent = {admit(entry.identity).name for entry in entries if entry.may_be_offline}
        healthy = {admit(entry.identity).name: entry.summary for entry in entries if entry.summary}
        return Membership(living, silent, True, offline, intermittent, healthy)
