"""Ends the origins of retired nodes and of removed sites, which cannot report that themselves.

Invariant: the report that ends a producer's origins on a route follows all events that its writer has stored.
It comes after the first entry that was stored after the retirement, or when the broker has nothing left, so a
replay gets it at the same place.

The report of a node is repeated at intervals that double. A reader without other input has no other source of
the time of storage, by which the last windows of that node close.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator, Sequence
from typing import Any, Final

from meshfold_core.errors import FrameRejected
from meshfold_core.model.route import Route
from meshfold_core.model.route_finder import RouteFinder
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.log.entry import PROGRESS_SCHEMA
from meshfold_mesh.log.reading.broker_batches import ASK_S, BrokerBatches
from meshfold_mesh.protocol.retirements import DURABLE_RETIRED, WRITERS_MAX, RetiredQuery
from meshfold_mesh.rpc.voter_client import TRANSIENT, VoterClient
from meshfold_native import end_report
from meshfold_security import GrantStore
from meshfold_security.keys import tag_of

__all__ = ("Retirements",)

#: Seconds between two queries about sites, whose removal is not announced, and after a failed query.
POLL_S: Final = 10.0
#: An offset forgets a producer this long after its retirement. By then its origins have expired anyway.
FORGET_NS: Final = 9 * 86_400 * 10**9

#: The address of a route, and a producer.
_Producer = tuple[str, bytes]


class Retirements:
    """The retired writers of one reader. It finds them in `ReaderOffset.writers`."""

    def __init__(
        self, book: GrantStore, voters: VoterClient, broker: BrokerBatches, routes: Sequence[Route[Any]]
    ) -> None:
        self._book = book
        self._voters = voters
        self._broker = broker
        self._offset = broker.deduplicator.offset
        self._routes = RouteFinder(routes)
        self._now = asyncio.get_running_loop().time
        self._policy_epoch = -1
        #: the names that revoked keys have as writers
        self._revoked: set[str] = set()
        #: the writers about which the voters have to be asked, and when, by the clock of the event loop
        self._asking: set[str] = set()
        self._ask_at = math.inf
        #: by writer: when it was retired, by the clocks of the broker and of the event loop
        self._times: dict[str, tuple[int, float]] = {}
        #: the same for the producers whose report is still to come, and the one that is next
        self._pending: dict[_Producer, tuple[int, float]] = {}
        self._first: _Producer | None = None

    def record(self, batch: Batch) -> None:
        """Record that a batch was read."""
        writer = self._offset.writers.get(batch.route.address, {}).get(batch.producer)
        if writer in self._times:
            self._add((batch.route.address, batch.producer), self._times[writer])
        elif writer is not None:
            self._watch(writer)

    def _watch(self, writer: str) -> None:
        if writer not in self._asking and (writer in self._revoked or writer.startswith("@")):
            self._asking.add(writer)
            self._ask_at = 0.0

    def _add(self, producer: _Producer, times: tuple[int, float]) -> None:
        self._pending[producer] = times
        if self._first is None or times < self._pending[self._first]:
            self._first = producer

    def _producers(self) -> Iterator[tuple[_Producer, str]]:
        for address, writers in self._offset.writers.items():
            for producer, writer in writers.items():
                yield (address, producer), writer

    async def next(self) -> Batch | None:
        """Return a report that is due. It may wait for the voters for a second."""
        policy = self._book.policy
        if policy.epoch != self._policy_epoch:
            self._policy_epoch = policy.epoch
            self._revoked = {tag_of(item).hex() for item in policy.revoked}
            for _, writer in self._producers():
                if writer not in self._times:
                    self._watch(writer)
        if self._now() >= self._ask_at and self._broker.entries.is_open:
            await self._ask()
        if self._first is None:
            return None
        time_ns, at_s = self._pending[self._first]
        if self._offset.stream_offset.time_ns < time_ns and (self._broker.read_until_s or -math.inf) <= at_s:
            return None
        address, producer = self._first
        del self._pending[self._first]
        self._first = min(self._pending, key=self._pending.__getitem__, default=None)
        self._repeat((address, producer), max(time_ns, self._offset.stream_offset.time_ns))
        return self._report(address, producer, time_ns)

    def _repeat(self, producer: _Producer, after_ns: int) -> None:
        writer = self._offset.writers.get(producer[0], {}).get(producer[1], "")
        if writer in self._times and not writer.startswith("@"):
            time_ns, at_s = self._times[writer]
            delay_s = 1 << (max(0, after_ns - time_ns) // 10**9).bit_length()
            if delay_s * 10**9 < FORGET_NS:
                self._add(producer, (time_ns + delay_s * 10**9, at_s + delay_s))

    async def _ask(self) -> None:
        self._ask_at = self._now() + POLL_S
        writers = sorted(self._asking)
        for start in range(0, len(writers), WRITERS_MAX):
            query = RetiredQuery(writers[start : start + WRITERS_MAX])
            try:
                response = await self._voters.ask_once(DURABLE_RETIRED, query, ASK_S)
            except (*TRANSIENT, FrameRejected):
                return
            times = {
                writer: (time_ns, self._now() + (time_ns - response.now_ns) / 1e9)
                for writer, time_ns in response.times_ns.items()
            }
            # A site can be admitted again, so the queries about it continue.
            new = {
                writer for writer in times if self._times.get(writer, (0, 0.0))[0] < times[writer][0] - 10**10
            }
            for writer in query.writers:
                if writer not in times:
                    self._times.pop(writer, None)
                elif not writer.startswith("@"):
                    self._asking.remove(writer)
            self._times |= {writer: times[writer] for writer in new}
            for producer, writer in self._producers() if new else ():
                if writer in new:
                    self._add(producer, times[writer])
        if not self._asking:
            self._ask_at = math.inf

    def _report(self, address: str, producer: bytes, time_ns: int) -> Batch | None:
        offset = self._offset
        if time_ns < offset.stream_offset.time_ns - FORGET_NS:
            offset.writers.get(address, {}).pop(producer, None)
        if (route := self._routes.get(address)) is None:
            return None
        return Batch(
            seq=max(1, offset.stream_offset.seq),
            route=route,
            sender=producer,
            producer=producer,
            incarnation=bytes(8),
            first_seq=1,
            count=0,
            schema_id=PROGRESS_SCHEMA,
            meta=end_report(),
            payload=b"",
            hlc=time_ns // 10**6 << 16,
            stored_ns=time_ns,
        )
