"""Extends a repair by the erasure of each result that has a version computed from erased input.

An erasure hides all earlier versions, so a result that stays is published again behind it. Pipelines
downstream and at other sites find that erasure in their own input, and do the same.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any, Protocol

from meshfold_core.model.event import Event
from meshfold_core.model.ids import parse_event_id
from meshfold_core.model.registry import Taint
from meshfold_core.model.results import ResultKey, result_key
from meshfold_core.model.route import Route
from meshfold_core.model.versions import CurrentVersions, first_id
from meshfold_mesh.consumers.pipelines.corrections.difference import Change
from meshfold_mesh.consumers.pipelines.corrections.repair import RepairOutcome, RepairPlan, Store
from meshfold_mesh.consumers.ranges import Range

__all__ = ("VersionStore", "add_erasures")

#: What the versions of one result have in common, including its provisional updates.
type _Result = tuple[ResultKey, int] | str


class VersionStore(Store, Protocol):
    """A store that also has the versions which are not current. They have no values."""

    async def read_erased(self, route: Route[Any]) -> list[Event[Any]]:
        """Return the erased events of an input, at least of the ranges that `read_input` has read."""
        ...

    async def read_versions(self, route: Route[Any], selected: Range) -> list[Event[Any]]:
        """Return all versions and updates of the results that the task had published."""
        ...


class _ErasedInput:
    """Compares the parents of results with some erased events."""

    def __init__(self, events: Iterable[Event[Any]]) -> None:
        self._numbers = defaultdict[tuple[bytes, bytes, bytes], list[int]](list)
        for producer, incarnation, tag, seq in sorted(parse_event_id(event.id) for event in events):
            self._numbers[producer, incarnation, tag].append(seq)

    def _counts(self, result: Event[Any]) -> Iterator[tuple[int, int]]:
        """Yield how many parents of each range are erased, and how many it has."""
        for producer, incarnation, tag, first, last, step in result.parent_ranges:
            numbers = self._numbers.get((producer, incarnation, tag), [])
            within = numbers[bisect_left(numbers, first) : bisect_right(numbers, last)]
            yield sum((seq - first) % step == 0 for seq in within), (last - first) // step + 1

    def has_parent(self, result: Event[Any]) -> bool:
        return any(erased for erased, _ in self._counts(result))

    def has_all_parents(self, result: Event[Any]) -> bool:
        return self.has_parent(result) and all(erased == count for erased, count in self._counts(result))


def _result_of(event: Event[Any]) -> _Result:
    return first_id(event) if event.result_id is None else (result_key(event), event.time)


async def add_erasures(plan: RepairPlan, store: VersionStore, outcome: RepairOutcome) -> None:
    """Change the outcome of a repair. It raises the errors of the store."""
    erased = _ErasedInput([own for route in plan.wiring.inputs for own in await store.read_erased(route)])
    stored = await store.read_versions(plan.output, plan.results)
    versions = CurrentVersions(stored)
    changes = {_result_of(own.stored): own for own in outcome.changes if own.stored is not None}

    def is_affected(event: Event[Any]) -> bool:
        if event.withdrawn or versions.is_erased(event):
            return False
        if Taint.LINEAGE_TRUNCATED in event.taints:
            # Its ranges may lack some parents, or include the events of other keys.
            change = changes.get(_result_of(event))
            return erased.has_all_parents(event) or (change is not None and change.is_new_value)
        return erased.has_parent(event)

    if not (affected := {_result_of(event) for event in stored if is_affected(event)}):
        return
    current = {_result_of(own): own for own in (await store.read_results(plan.output, plan.results)).events}
    newest = {
        result: event
        for event in sorted(stored, key=lambda event: (not event.provisional, event.version))
        if (result := _result_of(event)) in affected
    }
    erasing: dict[_Result, list[Change]] = {}
    for result, event in newest.items():
        shown = current.get(result)
        if shown is not None and shown.time < plan.closed_ns and not shown.provisional:
            continue
        erasing[result] = [Change("erasure", event, event)]
        change = changes.get(result)
        if shown is not None and (change is None or change.is_marking):
            # A result that cannot be recomputed goes only if it has no other input.
            goes = (plan.is_marking or change is not None) and erased.has_all_parents(shown)
            repeat = Change("update" if shown.provisional else "replacement", shown, shown)
            change = None if goes else change or repeat
        if change is not None and change.kind != "withdrawal":
            erasing[result].append(change)
    others = [own for own in outcome.changes if own.stored is None or _result_of(own.stored) not in erasing]
    outcome.changes = sorted(chain(*erasing.values(), others), key=lambda own: own.event.time)
    outcome.unknown = [own for own in outcome.unknown if len(erasing.get(_result_of(own.event), ())) != 1]
