"""`SplitBatch`: a stored batch, split by partition once for all partitions of a reader.

If the partition of an event is unknown, because `key_by` fails or the schema is incompatible, every partition
receives the event as a **shared dead letter**. It is therefore not lost if two partitions run different
versions, and a redrive after a fix reaches the partition of its key.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from operator import attrgetter
from typing import Any, Final

from msgspec import structs

from meshfold_core.model.event import Event
from meshfold_mesh.consumers.batch_decoder import DecodedBatch
from meshfold_mesh.consumers.partitions.keys import KeyedEvents
from meshfold_mesh.consumers.work_item import WorkItem
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.offset import ReaderOffset, UnfinishedRange
from meshfold_mesh.protocol.store import StreamOffset

__all__ = ("SplitBatch", "items_by_partition", "without_batches", "without_events")

#: The approximate memory overhead of a decoded event and of a batch, beyond their stored size.
EVENT_BYTES: Final = 200
BATCH_BYTES: Final = 2048
_SEQ: Final = attrgetter("seq")


@dataclass(frozen=True, slots=True)
class SplitBatch:
    """A batch, and what the partitions have to do for it."""

    batch: Batch
    #: the last entry that was read completely before it
    stream_offset: StreamOffset
    #: what a partition gets that has no entry in `shares`
    common: DecodedBatch
    shares: Mapping[int, list[WorkItem]]
    #: whether every partition has to look at it: it has a side input, shared dead letters, or a gap before it
    is_for_all: bool = False
    #: the progress that it reports or that its events imply, if the partitions need that
    report: bytes | None = None
    keyed: Sequence[KeyedEvents] = ()

    @property
    def size_bytes(self) -> int:
        """The approximate size in memory."""
        batch = self.batch
        return 2 * (len(batch.meta) + len(batch.payload or b"")) + EVENT_BYTES * batch.count + BATCH_BYTES

    def starting_at(self, seq: int) -> SplitBatch:
        """Return the batch for a reader that already has the events before `seq`."""
        earlier = range(seq)
        shares = {number: without_events(items, earlier) for number, items in self.shares.items()}
        return replace(
            self,
            batch=self._batch_from(seq),
            common=self.common._replace(items=without_events(self.common.items, earlier)),
            shares={number: items for number, items in shares.items() if items},
        )

    def report_from(self, seq: int) -> SplitBatch:
        """Return only the progress, for a partition that has already received its events, which end before
        `seq`.
        """
        return SplitBatch(self._batch_from(seq), self.stream_offset, DecodedBatch([]), {}, report=self.report)

    def _batch_from(self, seq: int) -> Batch:
        batch = self.batch.without_reader_reports()
        findings = batch.findings
        recovered = min(findings.recovered, max(0, batch.last_seq + 1 - seq))
        states = findings.states and (findings.states[1], findings.states[1])
        findings = structs.replace(findings, missed=0, recovered=recovered, resent=0, states=states)
        return structs.replace(batch, seen=seq - batch.first_seq, findings=findings)


def without_events(items: Sequence[WorkItem], numbers: range | set[int]) -> list[WorkItem]:
    """Return work items without the events that have these numbers."""
    kept = (
        replace(item, events=[event for event in item.events if event.seq not in numbers]) for item in items
    )
    return [item for item in kept if item.events]


def without_batches(offset: ReaderOffset, batches: Sequence[tuple[Batch, StreamOffset]]) -> ReaderOffset:
    """Return the offset before some of the last batches that a reader has read.

    Each comes with the entry before it.
    """
    unread = [(batch, stream_offset) for batch, stream_offset in batches if batch.seen < batch.count]
    again = (
        stream_offset for batch, stream_offset in batches if batch.seen < batch.count or batch.is_progress
    )
    if (first := next(again, None)) is None:
        return offset
    before = offset.without(
        first,
        [
            UnfinishedRange(batch.source, batch.first_seq + batch.seen, batch.last_seq, batch.seq)
            for batch, _ in unread
        ],
    )
    # The next reader finds these gaps again.
    before.restore_producers([batch for batch, _ in batches if batch.seen < batch.count or batch.is_progress])
    return before


def items_by_partition(
    items: Sequence[WorkItem | KeyedEvents], partitions: int
) -> tuple[dict[int, list[WorkItem]], list[WorkItem]]:
    """Return the work items of each partition that has events, and the shared dead letters.

    Those are among the work items, too.

    :param items: in order: the events that cannot be converted, and the others with their keys
    """
    shares: dict[int, list[WorkItem]] = {}
    shared: list[WorkItem] = []
    for item in items:
        if isinstance(item, WorkItem):
            letters = [replace(item, is_shared=True)]
            own_items = {}
        else:
            own, keyless = item.split(partitions)
            letters = list(_with_letters(item, [], keyless))
            own_items = {
                number: list(_with_letters(item, events, keyless)) if keyless else [WorkItem(events)]
                for number, events in enumerate(own)
                if events
            }
        for number in own_items.keys() - shares.keys():
            shares[number] = list(shared)
        for number, share in shares.items():
            share += own_items.get(number, letters)
        shared += letters
    return shares, shared


def _with_letters(keyed: KeyedEvents, own: list[Event[Any]], keyless: list[Event[Any]]) -> Iterator[WorkItem]:
    reasons = {event.seq: keyed.why_keyless(event) for event in keyless}
    description = keyed.events[0].route.schema.description
    for reason, run in groupby(sorted([*own, *keyless], key=_SEQ), lambda event: reasons.get(event.seq)):
        events = list(run)
        yield WorkItem(events, reason, description, is_shared=True) if reason else WorkItem(events)
