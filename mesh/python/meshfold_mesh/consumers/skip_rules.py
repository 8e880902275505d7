"""Skips events by their event time.

An offset is a position in the order of storage, and late uploads put old events behind new ones. A seek to an
event time therefore reads the stored events, and a `SkipRule` selects among them.
"""

from collections.abc import Sequence
from typing import Any, Final

import msgspec

from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.member.route_claims import parse_address

__all__ = ("END_OF_TIME_NS", "SkipRule", "covered", "skipped_numbers", "uncovered")

END_OF_TIME_NS: Final = 2**63 - 1


class SkipRule(msgspec.Struct, array_like=True):
    """Skips the events that an offset covers, if their event time is before `before_ns`."""

    offset: ReaderOffset
    before_ns: int
    #: Whether the consumer has never received these events, so that they count as `skipped`.
    is_counted: bool = False
    #: The addresses of the inputs to which it applies. Empty means all.
    inputs: list[str] = []
    #: For a `since`: the addresses of the inputs from other sites that have had no event from that time on.
    #: Their links may still deliver a backlog, so the consumer has not caught up with them.
    awaited: list[str] = []

    @property
    def is_start(self) -> bool:
        """Whether it is the `since` of a new consumer, which also covers events that are not stored yet."""
        return self.offset.since_ns == END_OF_TIME_NS

    def applies_to(self, route: Route[Any]) -> bool:
        """Return whether it can skip events of a route."""
        return not self.inputs or any(parse_address(text).covers(route.addr) for text in self.inputs)


def covered(offset: ReaderOffset, batch: Batch) -> range | set[int]:
    """Return the sequence numbers of a batch that a reader at this offset would not receive."""
    numbers = range(batch.first_seq, batch.last_seq + 1)
    if batch.stored_ns < (offset.since_ns or 0) or offset.is_of_earlier_run(batch.source, batch.hlc):
        return numbers
    if (seen := offset.sources.get(batch.source)) is None:
        is_evicted = batch.seq and batch.stored_ns < offset.stream_offset.time_ns
        return numbers if is_evicted else range(0)
    if seen.leading(batch.first_seq, batch.last_seq) == batch.count:
        return numbers
    return {
        seq
        for low, high in seen.ranges
        for seq in range(max(low, numbers.start), min(high + 1, numbers.stop))
    }


def uncovered(offset: ReaderOffset, batch: Batch) -> set[int]:
    """Return the other sequence numbers of the batch."""
    numbers = covered(offset, batch)
    if len(numbers) == batch.count:
        return set()
    return set(range(batch.first_seq, batch.last_seq + 1)).difference(numbers)


def skipped_numbers(
    rules: Sequence[SkipRule], batch: Batch, events: Sequence[Event[Any]]
) -> tuple[set[int], int]:
    """Return the sequence numbers of the events to skip, and how many of them count as `skipped`.

    It also updates `SkipRule.awaited`.
    """
    silent: set[int] = set()
    counted: set[int] = set()
    for rule in rules:
        if rule.awaited and any(event.time >= rule.before_ns for event in events):
            rule.awaited = [text for text in rule.awaited if not parse_address(text).covers(batch.route.addr)]
        if rule.applies_to(batch.route) and (numbers := covered(rule.offset, batch)):
            (counted if rule.is_counted else silent).update(
                event.seq for event in events if event.time < rule.before_ns and event.seq in numbers
            )
    return silent | counted, len(counted - silent)
