"""Follows which outgoing routes have new entries in this mesh's store, for all links of a node.

A collector cannot tell a quiet route from one whose entries are still on their way to it. The leading voter
can, because it counts all entries in the order of the stream. It is queried only after an entry was read.
"""

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterable
from typing import Final

from meshfold_core.errors import MeshfoldError
from meshfold_mesh.durable.reading.home_position import START, HomePosition
from meshfold_mesh.member.enrolment.link_grants import carried, selects
from meshfold_mesh.protocol.store_changes import DURABLE_CHANGES, ChangesQuery
from meshfold_mesh.rpc.voter_client import VoterClient
from meshfold_security import Grant

__all__ = ("StoreFollower",)

#: Seconds before each query, in which the voters count the entry. Two fit into the linger of a collector.
QUERY_PAUSE_S: Final = 0.1
PAUSE_S_MAX: Final = 1.0


class StoreFollower:
    """What the voters have last said.

    :param grants: returns those of this node
    """

    def __init__(self, voters: VoterClient, grants: Callable[[], Iterable[Grant]]) -> None:
        self._voters = voters
        self._grants = grants
        self._query = ChangesQuery(())
        self._wanted = START
        self._pause_s = QUERY_PAUSE_S
        self._is_due = asyncio.Event()
        #: by address: the position of the newest entry
        self.newest: dict[str, HomePosition] = {}
        #: up to here, `newest` has all entries. None until all routes are listed
        self.counted: HomePosition | None = None
        #: called after each response with the addresses in it
        self.watchers: list[Callable[[Collection[str]], object]] = []

    def follow(self, patterns: Iterable[str]) -> None:
        """Set the patterns of all outgoing routes."""
        if (wanted := tuple(sorted(set(patterns)))) != self._query.patterns:
            self._query = ChangesQuery(wanted)
            self.counted = None
            self._pause_s = QUERY_PAUSE_S
            self._is_due.set()

    def want(self, position: HomePosition) -> None:
        """Keep querying until `counted` has reached an entry."""
        if self.counted is None or position > self.counted:
            self._wanted = max(self._wanted, position)
            self._pause_s = QUERY_PAUSE_S
            self._is_due.set()

    async def run(self) -> None:
        """Query the voters whenever that is needed, until cancelled."""
        while True:
            await self._is_due.wait()
            await asyncio.sleep(self._pause_s)
            # The entry may have been lost.
            self._pause_s = min(PAUSE_S_MAX, 1.5 * self._pause_s)
            patterns = self._query.patterns
            granted = carried(self._grants())
            # The links report a missing grant, and voters that do not respond.
            if patterns and all(selects(granted, pattern) for pattern in patterns):
                with contextlib.suppress(MeshfoldError):
                    await self._update()
            if not self._query.patterns or (self.counted is not None and self.counted >= self._wanted):
                self._is_due.clear()

    async def _update(self) -> None:
        query = self._query
        changes = await self._voters.ask(DURABLE_CHANGES, query)
        if query is not self._query:
            return
        if (changes.term, changes.changes.keys()) != (query.term, query.changes.keys()):
            self.newest = {}
            self.counted = None
        self._query = ChangesQuery(query.patterns, changes.term, changes.changes)
        self.newest |= {address: HomePosition.of(offset) for address, offset in changes.newest.items()}
        if changes.counted is not None:
            self.counted = HomePosition.of(changes.counted)
        for watcher in self.watchers:
            watcher(changes.newest)
