"""Fetches a reader's backlog from a pull consumer, in batches that fit the node's congestion window.

A voter sends each pull request on behalf of the reader. The server responds to a pull request on any subject
that the request names, including those of its own API, so a member that could send one could delete the
stream. Immediately before the request, the voter sends an empty message, which measures the round-trip time.
The server ends each batch with a status message.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, Protocol

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import MeshfoldError
from meshfold_core.ports.transport import Message
from meshfold_mesh.durable.client.congestion import CongestionWindow, Transfer
from meshfold_mesh.protocol.store import PULL_BYTES_MAX, PULL_ENTRIES_MAX, PULL_UNUSED_S, PullEntries
from meshfold_mesh.transport import NatsTransport
from meshfold_mesh.transport.patient_timer import PatientTimer

__all__ = ("Downlink", "Puller")

#: The queueing delay that the readers of a node aim at: in seconds, or in round trips if that is longer.
QUEUE_S: Final = 0.05
QUEUE_ROUND_TRIPS: Final = 0.5
#: A batch is this part of the window, and at least so large.
BATCHES: Final = 4
BATCH_BYTES_MIN: Final = 16 * 1024
#: A reader fetches no more while this many bytes wait for it.
PREFETCH_BYTES: Final = 8 * 1024 * 1024
#: The initial readahead of a bounded reader.
READAHEAD_BYTES_MIN: Final = 128 * 1024
#: The largest backlog that is left to a push consumer.
PUSHED_BYTES_MAX: Final = 512 * 1024
#: Seconds within which a batch must finish after the voter's response, excluding time during which the
#: connection is busy.
BATCH_S: Final = 2.0
#: The status of a batch after which the consumer has nothing left.
NO_MESSAGES: Final = "404"


class Downlink:
    """What the pullers of a node share.

    :param pull: sends one request to one voter
    """

    def __init__(self, transport: NatsTransport, pull: Callable[[PullEntries], Awaitable[object]]) -> None:
        self.transport = transport
        self.pull = pull
        self.window = CongestionWindow(QUEUE_S, QUEUE_ROUND_TRIPS)


class PrefetchBuffer(Protocol):
    """What has arrived from the consumer."""

    #: The total size of the messages that the reader has not taken.
    size_bytes: int
    #: whether further messages are discarded
    broken: bool

    def finish(self) -> None:
        """Record that this consumer should be followed by another one."""

    def fail(self) -> None:
        """Record that messages are missing."""


@dataclass(slots=True)
class _Batch:
    entries: int
    limit_bytes: int
    transfer: Transfer
    timer: PatientTimer | None = None


class Puller:
    """Pulls until the backlog is small enough for a push consumer, or a batch is lost.

    :param inbox: the token of the query that has created the consumer
    :param is_bounded: whether the reader may stop at any entry. It then gets no push consumer, and the
        readahead starts small and grows with what it has taken
    """

    def __init__(
        self,
        downlink: Downlink,
        prefetched: PrefetchBuffer,
        stream: str,
        inbox: str,
        backlog: int,
        *,
        is_bounded: bool = False,
    ) -> None:
        self._downlink = downlink
        self._window = downlink.window
        self._prefetched = prefetched
        self._stream = stream
        self.inbox = inbox
        self._loop = asyncio.get_running_loop()
        self._scope = Scope("pulling entries", on_failure=lambda *_: self._stop(prefetched.fail))
        #: The batches in flight, by number.
        self._batches: dict[str, _Batch] = {}
        self._number = 0
        self._left = backlog
        #: the bytes that have arrived for a bounded reader
        self._total_bytes = 0 if is_bounded else None
        #: what has arrived since a batch has ended last
        self._arrived = 0
        self._arrived_bytes = 0
        #: the expected size of an entry; 0 while none has arrived
        self._entry_bytes = 0
        #: whether the next entry has turned out to be larger than a batch
        self._is_oversized = False
        #: Whether the last batch was empty. Further ones would be, too, so those in flight have to end first.
        self._is_draining = False
        self._is_waiting = False
        self._is_stopped = False
        self._pulled_at = self._loop.time()

    @property
    def pushed_max(self) -> int:
        """How many entries of this reader the connection can take at once."""
        size_bytes = min(self._window.size_bytes, PUSHED_BYTES_MAX)
        return size_bytes // self._entry_bytes if self._entry_bytes else 0

    def resume(self) -> None:
        """Pull more if that is due. Call it at the start, and when the reader has taken a message."""
        if not self._is_waiting and self._wants_more():
            self._is_waiting = True
            self._window.request(self._on_admitted)

    def _unrequested(self) -> int:
        return self._left + self._arrived - sum(batch.entries for batch in self._batches.values())

    def _wants_more(self) -> bool:
        if (
            self._is_stopped
            or self._prefetched.broken
            or self._prefetched.size_bytes >= self._prefetch_bytes()
        ):
            return False
        if self._total_bytes is not None:
            in_flight = sum(batch.entries for batch in self._batches.values()) - self._arrived
            ahead_bytes = self._prefetched.size_bytes + in_flight * self._entry_bytes
            if not self._left or ahead_bytes >= self._readahead_bytes():
                return False
        return not self._batches or (self._unrequested() > 0 and not self._is_draining)

    def _readahead_bytes(self) -> int:
        if self._total_bytes is None:
            return PULL_BYTES_MAX
        return max(READAHEAD_BYTES_MIN, (self._total_bytes - self._prefetched.size_bytes) // 2)

    def _prefetch_bytes(self) -> int:
        """On a slow connection, a reader that is busy leaves the throughput to others,
        such as its own commits.
        """
        if not self._downlink.transport.delay_s:
            return PREFETCH_BYTES
        return min(PREFETCH_BYTES, BATCHES * self._window.size_bytes + self._entry_bytes + 1)

    def _on_admitted(self) -> None:
        self._is_waiting = False
        if not self._wants_more():
            return
        if not self._batches and self._loop.time() - self._pulled_at > PULL_UNUSED_S / 2:
            # The server may have removed the consumer by the time of the request.
            self._stop(self._prefetched.finish)
            return
        entries, expected_bytes, limit_bytes = self._next_batch()
        self._number += 1
        batch = self._batches[str(self._number)] = _Batch(
            entries, limit_bytes, self._window.begin(expected_bytes)
        )
        self._pulled_at = self._loop.time()
        query = PullEntries(self._stream, self.inbox, self._number, entries, limit_bytes)
        self._scope.spawn("pulling", self._pull(query, batch))
        if self._entry_bytes:
            self.resume()

    def _next_batch(self) -> tuple[int, int, int]:
        """Return the number of entries, their expected size, and the limit of their size."""
        size_bytes = max(BATCH_BYTES_MIN, min(self._window.size_bytes // BATCHES, self._readahead_bytes()))
        entries = max(1, min(self._unrequested(), PULL_ENTRIES_MAX))
        if self._is_oversized:
            # Its size is unknown, so nothing else follows until it has arrived.
            self._is_oversized = False
            return 1, max(size_bytes, self._window.size_bytes), PULL_BYTES_MAX
        if not self._entry_bytes:
            # The window is often a multiple of an entry, and a batch that ends at its limit gets no status.
            return entries, size_bytes, size_bytes + 1
        entries = max(1, min(entries, size_bytes // self._entry_bytes))
        size_bytes = entries * self._entry_bytes
        return entries, size_bytes, PULL_BYTES_MAX if entries == 1 else 2 * size_bytes

    async def _pull(self, query: PullEntries, batch: _Batch) -> None:
        # The response may be late because it is queued behind the batch. If the voter did nothing, the timer
        # detects that.
        with contextlib.suppress(MeshfoldError):
            await self._downlink.pull(query)
        if str(query.batch) in self._batches:
            batch.timer = PatientTimer(
                self._downlink.transport, BATCH_S, lambda: self._stop(self._prefetched.fail)
            )

    def on_entry(self, message: Message, left: int) -> None:
        """Count a delivery, after which the consumer has `left` more messages."""
        self._left = left
        self._arrived += 1
        if self._total_bytes is not None:
            self._total_bytes += len(message.data)
        self._arrived_bytes += (
            len(message.subject) + len(message.reply) + message.headers_bytes + len(message.data)
        )

    def on_status(self, message: Message) -> None:
        """Handle the message that begins or ends a batch."""
        number = message.subject.rpartition(".")[2]
        batch = self._batches.get(number)
        if batch is None:
            return
        status = message.headers.get("Status")
        if status is None:
            self._window.record_round_trip(batch.transfer)
            return
        del self._batches[number]
        if batch.timer is not None:
            batch.timer.cancel()
        arrived_bytes = self._arrived_bytes
        self._end_batch(batch, status)
        self._window.end(batch.transfer, arrived_bytes)
        self.resume()

    def _end_batch(self, batch: _Batch, status: str) -> None:
        self._is_draining = not self._arrived
        if self._arrived:
            mean_bytes = self._arrived_bytes // self._arrived
            self._entry_bytes = max(mean_bytes, (self._entry_bytes + mean_bytes) // 2)
        elif status != NO_MESSAGES and not self._batches:
            if batch.limit_bytes == PULL_BYTES_MAX:
                self._stop(self._prefetched.fail)
            self._is_oversized = True
        if self._total_bytes is not None and status == NO_MESSAGES and self._left:
            # The entries that a bounded reader still expects have been removed.
            self._stop(self._prefetched.fail)
        if status == NO_MESSAGES:
            self._left = 0
        self._arrived = self._arrived_bytes = 0
        if self._total_bytes is None and not self._batches and self._left <= self.pushed_max // 2:
            self._stop(self._prefetched.finish)

    def _stop(self, tell: Callable[[], None] | None = None) -> None:
        if self._is_stopped:
            return
        self._is_stopped = True
        batches = list(self._batches.values())
        self._batches.clear()
        for batch in batches:
            if batch.timer is not None:
                batch.timer.cancel()
        if batches:
            # What the server has sent fills the connection until it has arrived, whether or not it is wanted.
            self._downlink.transport.ping().add_done_callback(lambda _: self._release(batches))
        if tell is not None:
            tell()

    def _release(self, batches: list[_Batch]) -> None:
        for batch in batches:
            self._window.end(batch.transfer, 0)

    async def close(self) -> None:
        """Stop pulling. Idempotent."""
        self._stop()
        await self._scope.close()
