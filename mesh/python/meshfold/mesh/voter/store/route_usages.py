"""`RouteUsages`: what each route has in the stream, and the removal of what exceeds its retention.

Invariant: the stream has at least what the saved usages say. So a usage is saved before its messages are removed, and a stream
that has less has lost data.
"""

from __future__ import annotations

import heapq
from collections.abc import Mapping
from typing import Final

from meshfold.core.concurrency.tasks import all_of
from meshfold.mesh.protocol.subjects import Subjects
from meshfold.mesh.voter.store.catalog import RouteRecord, StoreCatalog, StreamHead
from meshfold.mesh.voter.store.stream import StoreStream
from meshfold.mesh.voter.store.usage import RouteUsage

__all__ = ("RouteUsages",)

#: Usages that are saved at once.
AT_ONCE: Final = 64


class RouteUsages:
    """The usages of one ledger.

    :param routes: the ledger's routes, as they change
    """

    def __init__(
        self,
        subjects: Subjects,
        catalog: StoreCatalog,
        stream: StoreStream,
        head: StreamHead,
        routes: Mapping[str, RouteRecord],
    ) -> None:
        self._subjects = subjects
        self._catalog = catalog
        self._stream = stream
        self._head = head
        self._routes = routes
        self._usages: dict[str, RouteUsage] = {}
        #: the routes whose usages have changed since they were saved
        self.unsaved: set[str] = set()
        #: an earlier leader may have ended between saving and purging
        self._unpurged = set(routes)

    def of(self, address: str) -> RouteUsage:
        """The usage of a route."""
        if address not in self._usages:
            self._usages[address] = self._catalog.usage(address, self._head.generation)
        return self._usages[address]

    async def expire(self, addresses: set[str], now_ns: int) -> None:
        """Remove what is beyond the retention of these routes at a time."""
        self._unpurged |= {
            address
            for address in addresses
            if self.of(address).expire(self._routes[address].retention, now_ns)
        }
        for address in sorted(self._unpurged):
            await self._purge(address)

    async def trim(self, address: str, before_seq: int, mark: int = 0) -> None:
        """Remove the messages of a route before a number."""
        usage = self.of(address)
        usage.trim(before_seq)
        usage.mark = max(usage.mark, mark)
        self._unpurged.add(address)
        await self._purge(address)

    async def _purge(self, address: str) -> None:
        usage = self.of(address)
        await self._catalog.put_usage(address, usage)
        pattern = self._subjects.pattern("*", address, own_site=False)
        await self._stream.purge(self._head.stream, pattern, usage.floor_seq)
        self._unpurged.discard(address)

    async def save(self) -> None:
        """Save the usages that have changed."""
        while some := heapq.nsmallest(AT_ONCE, self.unsaved):
            await all_of(self._catalog.put_usage(address, self.of(address)) for address in some)
            self.unsaved.difference_update(some)

    def forget(self, address: str) -> None:
        """Forget a route whose messages were removed."""
        self._usages.pop(address, None)
        self.unsaved.discard(address)
        self._unpurged.discard(address)
