"""Finds the results of a history that are still provisional.

Any later entry can replace a provisional result, and a cursor is too small to list them. So a query first
returns all other events, and records only the span of event time in which it has left provisional results
out. It then reads that span again, up to the same entry, and returns the last update of each result that has
no final event. Its memory depends on the number of these results, and not on the length of the history.
"""

from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from typing import Any, Final, NamedTuple

import msgspec

from meshfold_core.errors import TooLarge
from meshfold_core.model.event import Event
from meshfold_core.model.keys import is_selected
from meshfold_core.model.results import ResultKey, result_key
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.history.index import RouteIndex
from meshfold_mesh.durable.history.scanner import Scanner
from meshfold_mesh.durable.history.selection import Selection
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.protocol.call import Count
from meshfold_mesh.protocol.field_types import Int64
from meshfold_native import filter_batch
from meshfold_security.stamps import Stamp

__all__ = ("ProvisionalSpan", "WithheldResults", "provisional_results")

#: The results that one query can hold while they are provisional.
RESULTS_MAX: Final = 1_000_000


class ProvisionalSpan(msgspec.Struct, array_like=True):
    """The part of a cursor that describes the provisional results that are left to return."""

    #: the bounds of their times, or None if there are none
    times: tuple[Int64, Int64] | None = None
    #: the last entry whose final events the query has returned
    last_seq: Count = 0
    #: the time and the id of the last one that it has returned
    after: tuple[Int64, str] | None = None

    def include(self, times: Iterable[int]) -> None:
        """Extend the bounds."""
        if bounds := [*times, *(self.times or ())]:
            self.times = min(bounds), max(bounds)


class WithheldResults:
    """The provisional results that one page has left out, unless it also had their final events."""

    def __init__(self, span: ProvisionalSpan) -> None:
        self._span = span
        self._times: dict[ResultKey, int] = {}

    def record(self, events: Iterable[Event[Any]]) -> None:
        """Record the events that the page has passed, in their order."""
        for event in events:
            if event.provisional:
                self._times[result_key(event)] = event.time
            elif self._times:
                self._times.pop(result_key(event), None)
        if len(self._times) >= RESULTS_MAX:
            self.flush()

    def flush(self) -> None:
        """Add the recorded results to the span."""
        self._span.include(self._times.values())
        self._times.clear()


class _Update(NamedTuple):
    event: Event[Any]
    hlc: Stamp

    def precedes(self, other: _Update) -> bool:
        mine = self.event
        theirs = other.event
        if (mine.producer, mine.incarnation) == (theirs.producer, theirs.incarnation):
            return mine.seq < theirs.seq
        return self.hlc < other.hlc


async def provisional_results(
    scanner: Scanner, index: RouteIndex, selection: Selection, span: ProvisionalSpan
) -> list[Event[Any]]:
    """Return the selected last updates that are provisional and follow `span.after`, by time and id.

    :raises TooLarge: if too many results are provisional at once
    """
    if span.times is None:
        return []
    # An update can have another key than the one that it replaces.
    wanted = Selection(span.times[0], min(span.times[1] + 1, 2**63 - 1), None, selection.device)
    updates: dict[ResultKey, _Update] = {}
    highest_hlc: dict[bytes, int] = {}
    is_ordered = True
    async with aclosing(_results(scanner, index, wanted, span.last_seq)) as results:
        async for batch, events in results:
            highest = highest_hlc[batch.producer] = max(batch.hlc, highest_hlc.get(batch.producer, 0))
            is_ordered &= batch.hlc == highest and not batch.findings.late
            for event in events:
                if event.provisional:
                    updates[result_key(event)] = _Update(event, batch.hlc)
                else:
                    updates.pop(result_key(event), None)
            if len(updates) > RESULTS_MAX:
                text = scanner.route.text
                raise TooLarge(
                    f"{text} has more than {RESULTS_MAX} provisional results in this time range",
                    fix="request a shorter range",
                    item=text,
                )
    if updates and not is_ordered:
        await _correct_order(updates, _results(scanner, index, wanted, span.last_seq))
    events = [
        event
        for event, _ in updates.values()
        if is_selected(event, selection.device, selection.key)
        and selection.overlaps(event.time, event.time)
        and (span.after is None or (event.time, event.id) > span.after)
    ]
    return sorted(events, key=lambda event: (event.time, event.id))


async def _correct_order(
    updates: dict[ResultKey, _Update], results: AsyncGenerator[tuple[Batch, list[Event[Any]]]]
) -> None:
    """Replace the updates that a producer has stored again, behind later ones, after a loss at the broker."""
    async with aclosing(results):
        async for batch, events in results:
            for event in events:
                if (known := updates.get(key := result_key(event))) is None:
                    continue
                if not event.provisional:
                    del updates[key]
                elif known.precedes(update := _Update(event, batch.hlc)):
                    updates[key] = update


async def _results(
    scanner: Scanner, index: RouteIndex, selection: Selection, last_seq: int
) -> AsyncGenerator[tuple[Batch, list[Event[Any]]]]:
    """Yield the window results of a time range, up to an entry."""
    plan = index.plan(await scanner.blocks(index, selection)).up_to(last_seq)
    async with scanner.read(index, plan, ReaderOffset()) as batches:
        async for batch in batches:
            events: list[Event[Any]] = []
            with scanner.rejecting_malformed(batch):
                indices = filter_batch(batch.meta, selection.since, selection.until, None)
                events, _ = scanner.decode(batch, indices)
            yield batch, [event for event in events if event.result_id is not None]
