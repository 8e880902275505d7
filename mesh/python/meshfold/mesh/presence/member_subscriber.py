"""This node's copy of the member list. It is fetched whole when it is first needed; after that only changes are sent."""

from __future__ import annotations

import asyncio
from base64 import b64decode
from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple

from meshfold.core.concurrency.tasks import BackgroundTasks
from meshfold.core.errors import FrameRejected, MeshfoldError, TransportTimeout
from meshfold.mesh.member.directory import HEARTBEAT_S, MEMBERS_MAX
from meshfold.mesh.member.member_list import PAGE_MAX, WAIT_S, Changes, MemberList
from meshfold.mesh.member.runtime import Runtime
from meshfold.security import Identity

__all__ = ("Everyone", "MemberSubscriber")

#: Timeout of the query who is alive. A voter that has just started first waits for heartbeats.
ALIVE_S: Final = 3.0
#: A subscription ends if it was not renewed for this time.
SUBSCRIBED_S: Final = 30.0
#: Queries until the copy is complete. They begin anew if another voter answers.
PAGES_MAX: Final = 4 * MEMBERS_MAX // PAGE_MAX


class Everyone(NamedTuple):
    """The members of the mesh."""

    living: list[Identity]
    #: names of those that are not heard any more, and did not close
    silent: list[str]
    #: False if no voter answered, so that members may be missing
    complete: bool = True


class MemberSubscriber:
    """Keeps the copy up to date.

    :param ask: sends the query `alive` to a voter, with a timeout in seconds
    """

    def __init__(
        self, runtime: Runtime, ask: Callable[[dict[str, Any], float], Awaitable[dict[str, Any]]]
    ) -> None:
        self._runtime = runtime
        self._ask = ask
        self._list = MemberList()
        #: the voter with which the copy has caught up
        self._voter = b""
        #: the list whose next change is awaited
        self._awaited = ""
        self._until_s = 0.0
        self._jobs = BackgroundTasks()

    def subscribe(self) -> None:
        """Have changes sent for the next `SUBSCRIBED_S`. Meanwhile `everyone` sends no query, and may be a second behind."""
        self._until_s = self._runtime.loop.time() + SUBSCRIBED_S
        if not len(self._jobs):
            self._jobs.start(self._follow())

    async def _follow(self) -> None:
        while self._runtime.loop.time() < self._until_s:
            await asyncio.sleep(HEARTBEAT_S)
            if self._voter:
                self._awaited = self._list.id
                try:
                    self._take(await self._ask(self._position() | {"wait": True}, WAIT_S + ALIVE_S))
                except MeshfoldError:
                    # `everyone` asks again, and raises the error if it lasts.
                    self._voter = b""
                    self._awaited = ""
        self._awaited = ""

    def _position(self) -> dict[str, Any]:
        return {"list": self._list.id, "version": self._list.version}

    def _take(self, answer: dict[str, Any]) -> bool:
        """Apply an answer. Return whether the copy has caught up."""
        try:
            record = b64decode(answer["changes"])
        except (KeyError, TypeError, ValueError):
            raise FrameRejected("format", "an answer without the member list") from None
        voters = self._runtime.voters_by_tag
        # The voter may have been removed while it answered.
        complete = record[:8] in voters and self._list.apply(Changes.verified(record, voters))
        self._voter = record[:8] if complete else b""
        return complete

    async def everyone(self) -> Everyone:
        """Return the members.

        :raises TransportTimeout: if no voter answers
        :raises GrantDenied: if this node holds no grant
        :raises FrameRejected: if the list or an identity is not authentic
        """
        if self._awaited == self._list.id and self._runtime.directory.alive(self._voter):
            return self._copied()
        for _ in range(PAGES_MAX):
            answer = await self._ask(self._position(), ALIVE_S)
            if "members" in answer:
                return await self._from_earlier_version(answer)
            if self._take(answer):
                return self._copied()
        raise TransportTimeout("no voter has sent all of its member list", fix="try again")

    def _copied(self) -> Everyone:
        entries = self._list.entries.values()
        admit = self._runtime.directory.admit
        living = [admit(one.identity) for one in entries if one.state == "alive"]
        return Everyone(living, sorted(one.name for one in entries if one.state == "silent"))

    async def _from_earlier_version(self, page: dict[str, Any]) -> Everyone:
        """During an upgrade: read the pages of a voter that publishes no list yet."""
        members = list(page["members"])
        while page["next"] and len(members) < MEMBERS_MAX:
            page = await self._ask({"after": page["next"]}, ALIVE_S)
            members += page["members"]
        living = [self._runtime.directory.admit(bytes.fromhex(raw)) for raw in members]
        return Everyone(living, list(map(str, page["silent"])))

    async def close(self) -> None:
        """End the subscription."""
        await self._jobs.close()
