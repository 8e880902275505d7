"""Tracks the events that a reader has read but the user's code has not finished.

No saved offset covers these events.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Final

from meshfold_core.ports.invariants import register_invariants
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.offset import ReaderOffset, UnfinishedRange
from meshfold_mesh.protocol.store import StreamOffset

__all__ = ("OffsetTracker", "OpenBatch")

#: A reader pauses at this many batches with unfinished events, or at this total size.
OPEN_BATCHES_MAX: Final = 65_536
OPEN_BYTES_MAX: Final = 64 * 1024 * 1024


@dataclass(eq=False, slots=True)
class OpenBatch:
    """A batch with unfinished events."""

    batch: Batch
    #: the last entry that was read completely before it
    stream_offset: StreamOffset
    #: the numbers of these events
    pending: range | set[int]
    #: in a partition: the numbers of all its events in the batch, in order
    own: Sequence[int] = ()

    @property
    def size_bytes(self) -> int:
        """The size of the whole batch."""
        return len(self.batch.meta) + len(self.batch.payload or b"")

    def part(self, first: int, last: int) -> Batch:
        """Return the events with these numbers. It raises the errors of `Batch.part`."""
        return self.batch.part(first - self.batch.first_seq, last - self.batch.first_seq + 1)

    def unfinished(self) -> Iterator[UnfinishedRange]:
        """Yield the pending events."""
        pending = self.pending
        if isinstance(pending, range):
            spans = [(pending[0], pending[-1])] if pending else []
        elif self.own:
            # The events of other partitions in between are included, so that the offset has few gaps.
            runs = (list(run) for is_pending, run in groupby(self.own, pending.__contains__) if is_pending)
            spans = [(run[0], run[-1]) for run in runs]
        else:
            firsts = sorted(seq for seq in pending if seq - 1 not in pending)
            spans = list(zip(firsts, sorted(seq for seq in pending if seq + 1 not in pending), strict=True))
        for first, last in spans:
            yield UnfinishedRange(self.batch.source, first, last, self.batch.seq)


class OffsetTracker:
    """The open batches of one reader, in the order in which they were read."""

    def __init__(self) -> None:
        self._open: dict[OpenBatch, None] = {}
        self._size_bytes = 0
        register_invariants(self)

    def check_invariants(self) -> None:
        """Assert that exactly the open batches count towards the limits, and contain the pending events."""
        assert self._size_bytes == sum(opened.size_bytes for opened in self._open), "memory is miscounted"
        for opened in self._open:
            for _, first, last, _ in opened.unfinished():
                assert opened.batch.first_seq <= first <= last <= opened.batch.last_seq, (
                    "an event is not in its batch"
                )

    @property
    def is_idle(self) -> bool:
        """Whether every event is finished."""
        return not self._open

    @property
    def is_full(self) -> bool:
        """Whether the reader has to wait. One batch of any size is allowed beside the others."""
        return len(self._open) >= OPEN_BATCHES_MAX or (
            len(self._open) > 1 and self._size_bytes >= OPEN_BYTES_MAX
        )

    def add(self, opened: OpenBatch) -> None:
        """Record that a batch was read."""
        self._open[opened] = None
        self._size_bytes += opened.size_bytes

    def remove(self, opened: OpenBatch) -> None:
        """Record that a batch is finished. Idempotent."""
        if opened in self._open:
            del self._open[opened]
            self._size_bytes -= opened.size_bytes

    def offset(self, read: ReaderOffset) -> ReaderOffset:
        """Return the offset that covers everything that was read, except the unfinished events."""
        stored = [opened for opened in self._open if opened.pending]
        unfinished = [events for opened in stored for events in opened.unfinished()]
        return read.without(stored[0].stream_offset, unfinished) if stored else read
