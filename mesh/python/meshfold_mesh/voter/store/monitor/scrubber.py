"""Finds entries that the server still counts but can no longer read.

A server silently skips a message with a wrong checksum. The leading voter therefore rereads the headers of a
route when a reader has found a gap, and those of all routes a few times a day. The server reads whole
blocks whatever the filter is, so all routes that are due share one pass.
"""

import asyncio
import contextlib
from bisect import bisect_left
from typing import Final

from meshfold_core.concurrency.tasks import wait_for_event
from meshfold_core.errors import MeshfoldError, StoreDamaged
from meshfold_core.model.problems import Problems
from meshfold_mesh.durable.client.entry_reader import EntryReader
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.store import FollowResponse, StreamOffset
from meshfold_mesh.voter.store.catalog.usage import RouteUsage
from meshfold_mesh.voter.store.jetstream.stream import StoreStream
from meshfold_mesh.voter.store.ledger.ledger import Ledger
from meshfold_mesh.voter.store.monitor.stream_monitor import StreamMonitor

__all__ = ("Scrubber",)

#: Seconds between two passes over all routes, and at least between any two passes.
EVERY_S: Final = 6 * 3600.0
PAUSE_S: Final = 60.0
#: The scrubber pauses after this many headers, for this many seconds.
TURN_MESSAGES: Final = 64
TURN_S: Final = 0.02
#: The number of heartbeats without a message after which no more are expected. A replica may lag slightly.
IDLE_BEATS: Final = 2
#: A pass over more routes has no filter.
FILTERS_MAX: Final = 16


class _ExpectedEntries:
    """The entries of a route that a pass has not read yet, by span."""

    def __init__(self, usage: RouteUsage) -> None:
        self._usage = usage
        self._ends = [span.last_seq for span in usage.messages.spans]
        self._starts = [usage.messages.floor_seq, *(end + 1 for end in self._ends[:-1])]
        self._unread = [span.entries for span in usage.messages.spans]
        self.last_seq = usage.messages.newest.seq

    def count(self, seq: int) -> None:
        if self._starts[0] <= seq <= self._ends[-1]:
            self._unread[bisect_left(self._ends, seq)] -= 1

    @property
    def is_complete(self) -> bool:
        # Spans below the floor were removed meanwhile.
        spans = zip(self._starts, self._unread, strict=True)
        return all(unread <= 0 or start < self._usage.messages.floor_seq for start, unread in spans)


class Scrubber:
    """Marks the ledger as damaged if entries are missing. The monitor then begins a new generation."""

    def __init__(
        self,
        me: ThisNode,
        connection: BrokerConnection,
        problems: Problems,
        monitor: StreamMonitor,
        stream: StoreStream,
    ) -> None:
        self._me = me
        self._connection = connection
        self._problems = problems
        self._monitor = monitor
        self._stream = stream
        self._due: set[str] = set()
        self._wake = asyncio.Event()

    def suspect(self, address: str) -> None:
        """Check a durable route soon."""
        self._due.add(address)
        self._wake.set()

    async def run(self) -> None:
        """Check routes while this voter leads, until cancelled."""
        loop = asyncio.get_running_loop()
        all_at = loop.time() + EVERY_S
        while True:
            await wait_for_event(self._wake, all_at - loop.time())
            self._wake.clear()
            due = self._due
            self._due = set()
            everything = loop.time() >= all_at
            if (ledger := self._monitor.current) is not None:
                addresses = [address for address in ledger.routes if everything or address in due]
                # The monitor reports a store that does not work.
                with contextlib.suppress(MeshfoldError):
                    if not await self.are_readable(ledger, addresses):
                        ledger.damaged = True
            all_at = loop.time() + EVERY_S if everything else all_at
            await asyncio.sleep(PAUSE_S)

    async def are_readable(self, ledger: Ledger, addresses: list[str]) -> bool:
        """Read the headers of routes in one pass. Return False if the stream lacks a counted entry."""
        by_subject = {
            self._stream.entries_subject(address): _ExpectedEntries(usage)
            for address in addresses
            if (usage := ledger.usage(address)).messages.entries
        }
        last_seq = max((expected.last_seq for expected in by_subject.values()), default=0)
        reader = self._reader(ledger, list(by_subject) if len(by_subject) <= FILTERS_MAX else [])
        seq = 0
        count = 0
        idle = 0
        try:
            while seq < last_seq and idle <= IDLE_BEATS and self._monitor.current is ledger:
                if (message := await reader.poll()) is None:
                    idle += reader.caught_up
                    continue
                seq = message.seq
                count += 1
                idle = 0
                if (expected := by_subject.get(message.subject)) is not None:
                    expected.count(seq)
                if not count % TURN_MESSAGES:
                    await asyncio.sleep(TURN_S)
        finally:
            await reader.close()
        is_replaced = self._monitor.current is not ledger
        return is_replaced or all(expected.is_complete for expected in by_subject.values())

    def _reader(self, ledger: Ledger, subjects: list[str]) -> EntryReader:
        name = ledger.head.stream

        async def create(inbox: str, after: StreamOffset) -> FollowResponse:
            if self._monitor.current is not ledger:
                raise StoreDamaged("the ledger was replaced")
            tag = self._me.identity.tag
            return FollowResponse(
                await self._stream.consume(name, tag, inbox, subjects, seq=after.seq + 1, headers_only=True)
            )

        return EntryReader(
            self._me,
            self._connection,
            self._problems,
            self._stream.jetstream,
            create,
            StreamOffset(),
            windowed=not subjects,
        )
