"""The assignment of keys to partitions, which is saved in each partition's checkpoint.

When the assignment changes, the old partitions have stopped at different offsets. The new partitions start at
the offset that all of them had reached, and skip each event that its old partition has already processed. An
`EarlierAssignment` identifies those events. This module uses no network and no clock.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from meshfold_core.model.event import Event
from meshfold_core.record_codec import Codec
from meshfold_mesh.base.producer_keys import TIMES, SourceKey, producer_of
from meshfold_mesh.consumers.options import PARTITIONS_MAX
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.offset import ReaderOffset, SequenceRanges

__all__ = (
    "ASSIGNMENT",
    "Assignment",
    "EarlierAssignment",
    "common_offset",
    "event_numbers",
    "has_run",
    "task_names",
)

#: The name of its part.
ASSIGNMENT: Final = "assignment"


def task_names(partitions: int) -> list[str]:
    """Return the task names of a consumer with this number of partitions, where 0 means unpartitioned."""
    return [str(number) for number in range(partitions)] or ["main"]


def has_run(saved: Mapping[str, bytes]) -> bool:
    """Return whether a checkpoint has more than an assignment."""
    return any(name != ASSIGNMENT for name in saved)


def event_numbers(offset: ReaderOffset) -> dict[SourceKey, list[tuple[int, int]]]:
    """Return the sequence number ranges that determine which events are new for an offset."""
    return {
        source: seen.ranges
        for source, seen in offset.sources.items()
        if seen.ranges and producer_of(source) != TIMES
    }


def _overlap(first: Sequence[tuple[int, int]], second: Sequence[tuple[int, int]]) -> list[tuple[int, int]]:
    ranges: list[tuple[int, int]] = []
    ours = theirs = 0
    while ours < len(first) and theirs < len(second):
        low = max(first[ours][0], second[theirs][0])
        high = min(first[ours][1], second[theirs][1])
        if low <= high:
            ranges.append((low, high))
        if first[ours][1] == high:
            ours += 1
        else:
            theirs += 1
    return ranges


def _progress(offset: ReaderOffset) -> tuple[int, int]:
    """While a reader holds frames back, only its producers advance."""
    times = sum(known.hlc for known in offset.producers.values()) if offset.read_ahead.seq else 0
    return max(offset.stream_offset.time_ns, offset.since_ns or 0), times


def common_offset(offsets: Sequence[ReaderOffset]) -> ReaderOffset:
    """Return an offset that covers only the events that all of these offsets cover."""
    slowest = min(offsets, key=_progress)
    sources: dict[SourceKey, SequenceRanges] = {}
    for source, seen in slowest.sources.items():
        ranges = seen.ranges
        for offset in offsets:
            # A faster partition may have evicted the source, or skipped beyond it.
            if source in offset.sources:
                ranges = _overlap(ranges, offset.sources[source].ranges)
            elif not _has_passed(offset, source, seen, slowest):
                ranges = []
        sources[source] = replace(seen, ranges=ranges)
    return replace(slowest, sources=sources)


def _has_passed(offset: ReaderOffset, source: SourceKey, seen: SequenceRanges, slowest: ReaderOffset) -> bool:
    has_skipped = (offset.since_ns or 0) > slowest.stream_offset.time_ns
    return has_skipped or offset.is_of_earlier_run(source, seen.last_hlc)


class EarlierAssignment(msgspec.Struct, array_like=True):
    """What the partitions of an earlier assignment have processed beyond their common offset."""

    epoch: int
    #: The offset of each partition, with only the sources in which it differs.
    offsets: list[ReaderOffset]
    #: The earlier rule of each input whose keys have changed since, by address.
    rules: dict[str, str] = {}

    def __post_init__(self) -> None:
        if not 1 <= len(self.offsets) <= PARTITIONS_MAX:
            raise ValueError(f"an earlier assignment cannot have {len(self.offsets)} partitions")

    @classmethod
    def of(cls, epoch: int, offsets: Sequence[ReaderOffset], common: ReaderOffset) -> EarlierAssignment:
        """Create the record for partitions that stopped at these offsets."""
        shared = event_numbers(common)
        return cls(
            epoch,
            [
                ReaderOffset(
                    offset.stream_offset,
                    offset.since_ns,
                    {
                        source: offset.sources[source]
                        for source, ranges in event_numbers(offset).items()
                        if ranges != shared.get(source)
                    },
                )
                for offset in offsets
            ],
        )

    def is_passed(self, reached: ReaderOffset) -> bool:
        """Return whether a reader at the offset `reached` has passed all of the processed events."""
        next_ns = max(reached.stream_offset.time_ns + 1, reached.since_ns or 0)
        for offset in self.offsets:
            if (offset.since_ns or 0) > next_ns:
                return False
            for source, seen in offset.sources.items():
                has_expired = (
                    offset.stream_offset.time_ns < next_ns and seen.entry_seq <= reached.stream_offset.seq
                )
                if not has_expired and not reached.has(source, *seen.ranges[-1]):
                    return False
        return True

    def concerns(self, batch: Batch) -> bool:
        """Return whether some events of a batch may have been processed."""
        return any(batch.source in offset.sources or _has_all(offset, batch) for offset in self.offsets)

    def processed(self, batch: Batch, shares: Iterable[list[Event[Any]]]) -> set[int]:
        """Return the numbers of the processed events,
        among those that each earlier partition had of a batch.
        """
        source = batch.source
        numbers: set[int] = set()
        for offset, share in zip(self.offsets, shares, strict=True):
            has_all = _has_all(offset, batch)
            numbers.update(
                event.seq for event in share if has_all or offset.has(source, event.seq, event.seq)
            )
        return numbers


def _has_all(offset: ReaderOffset, batch: Batch) -> bool:
    return batch.stored_ns < (offset.since_ns or 0) or offset.is_of_earlier_run(batch.source, batch.hlc)


class Assignment(msgspec.Struct, array_like=True):
    """The saved assignment of a partition. The defaults describe an unpartitioned consumer."""

    #: higher after each reassignment
    epoch: int = 0
    partitions: int = 0
    #: as `Partitioner.rules`, also of inputs that only another version has
    rules: dict[str, str] = {}
    #: The earlier assignments whose offsets this partition has not passed yet.
    earlier: list[EarlierAssignment] = []

    def __post_init__(self) -> None:
        if not 0 <= self.partitions <= PARTITIONS_MAX:
            raise ValueError(f"a consumer cannot have {self.partitions} partitions")

    @classmethod
    def of(cls, saved: Mapping[str, bytes]) -> Assignment:
        """Read the assignment from the parts of a checkpoint.

        :raises msgspec.DecodeError: if it is not valid
        """
        return _RECORD.decode(saved[ASSIGNMENT]) if ASSIGNMENT in saved else cls()

    @property
    def parts(self) -> dict[str, bytes]:
        """Its contribution to a checkpoint."""
        return {ASSIGNMENT: _RECORD.encode(self)}


_RECORD: Final = Codec("consumer.assignment", Assignment)
