"""Compares recomputed results with the stored ones. This module uses no network and no clock."""

import math
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final, Literal, NamedTuple, cast

from meshfold_core.model.event import Event
from meshfold_core.model.ids import parse_event_id
from meshfold_core.model.keys import FullKey
from meshfold_core.model.registry import Taint
from meshfold_core.model.versions import first_id
from meshfold_mesh.consumers.ranges import span_of

__all__ = (
    "Change",
    "changes_between",
    "first_number",
    "has_same_value",
    "is_partial",
    "updates_between",
    "with_earlier_versions",
    "without_overlaps",
)

#: Sums in another order differ by less than this share.
TOLERANCE: Final = 1e-9

type _Place = tuple[FullKey, int, int | None]
type _Pairs = Iterator[tuple[Event[Any] | None, Event[Any] | None]]


class Change(NamedTuple):
    """One event that a repair publishes."""

    #: `final`: the last update of a provisional result. `overlap`: it overlaps a withdrawn one
    #: `update`: the result of an open window so far. `erasure`: see `add_erasures`
    kind: Literal["addition", "overlap", "final", "update", "replacement", "withdrawal", "erasure"]
    #: the result, which for a withdrawal is the stored one
    event: Event[Any]
    stored: Event[Any] | None = None
    #: whether it gets the taint `STATE_PARTIAL` in any case
    is_marked: bool = False

    @classmethod
    def marking(cls, stored: Event[Any]) -> Change:
        """Return the change that only taints a stored result."""
        return cls("final" if stored.provisional else "replacement", stored, stored, is_marked=True)

    @property
    def is_marking(self) -> bool:
        """Whether it only taints a stored result."""
        return self.is_marked and self.event is self.stored

    @property
    def is_new_value(self) -> bool:
        """Whether it removes a stored result, or changes its value."""
        return self.kind == "withdrawal" or self.stored is None or not has_same_value(self.stored, self.event)


def is_partial(event: Event[Any]) -> bool:
    """Return whether a result is tainted as incomplete."""
    return Taint.STATE_PARTIAL in event.taints


def first_number(result: Event[Any]) -> int:
    """Return the sequence number of the first version of a result, which orders those with equal times."""
    return parse_event_id(first_id(result))[-1]


def _place(event: Event[Any]) -> _Place:
    return event.full_key, event.time, event.window_start


def _are_close(first: object, second: object) -> bool:
    if isinstance(first, float) and isinstance(second, float):
        return math.isclose(first, second, rel_tol=TOLERANCE) or (math.isnan(first) and math.isnan(second))
    if isinstance(first, dict) and isinstance(second, dict):
        own = cast("dict[object, object]", first)
        other = cast("dict[object, object]", second)
        return own.keys() == other.keys() and all(_are_close(own[name], other[name]) for name in own)
    if isinstance(first, list | tuple) and isinstance(second, list | tuple):
        values = cast("Sequence[object]", first)
        others = cast("Sequence[object]", second)
        return len(values) == len(others) and all(map(_are_close, values, others, strict=True))
    return first == second


def has_same_value(stored: Event[Any], result: Event[Any]) -> bool:
    """Return whether two results differ at most by the rounding of floats."""
    if stored.payload == result.payload:
        return stored.payload_reference == result.payload_reference or stored.payload is not None
    schema = stored.route.schema
    if schema.kind not in ("float", "json") or stored.payload is None or result.payload is None:
        return False
    return _are_close(schema.plain(stored.value), schema.plain(result.value))


def _pairs_in_order(stored: list[Event[Any]], results: list[Event[Any]]) -> _Pairs:
    """Pair the events of one place so that their order stays."""
    left = deque(results)
    for at, event in enumerate(sorted(stored, key=first_number) if len(stored) > 1 else stored):
        is_surplus = len(stored) - at > len(left) and not (left and has_same_value(event, left[0]))
        yield event, None if is_surplus else left.popleft()
    yield from ((None, result) for result in left)


def _pairs(stored: list[Event[Any]], results: list[Event[Any]]) -> _Pairs:
    """Pair the events of one place: first those with equal payloads, then close values, then any."""
    by_payload = defaultdict[bytes | None, list[Event[Any]]](list)
    for event in reversed(stored):
        by_payload[event.payload].append(event)
    others: list[Event[Any]] = []
    for result in results:
        if equal := by_payload.get(result.payload):
            yield equal.pop(), result
        else:
            others.append(result)
    left = sorted((event for equal in by_payload.values() for event in equal), key=lambda event: event.seq)
    changed: list[Event[Any]] = []
    for result in others:
        place = next((at for at, event in enumerate(left[:64]) if has_same_value(event, result)), None)
        if place is None:
            changed.append(result)
        else:
            yield left.pop(place), result
    yield from zip(left, changed, strict=False)
    yield from ((event, None) for event in left[len(changed) :])
    yield from ((None, result) for result in changed[len(left) :])


def changes_between(
    stored: Iterable[Event[Any]], results: Iterable[Event[Any]], *, are_states: bool = False
) -> Iterator[Change]:
    """Yield what turns the stored results into the recomputed ones, in the order of their times.

    :param are_states: whether they are those of a running state, whose order matters even at equal times
    """
    places = defaultdict[_Place, tuple[list[Event[Any]], list[Event[Any]]]](lambda: ([], []))
    for side, events in enumerate((stored, results)):
        for event in events:
            places[_place(event)][side].append(event)
    for place in sorted(places, key=lambda place: place[1]):
        for before, after in (_pairs_in_order if are_states else _pairs)(*places[place]):
            if before is None:
                assert after is not None
                yield Change("addition", after)
            elif after is None:
                yield Change("withdrawal", before, before)
            elif before.provisional:
                yield Change("final", after, before)
            elif is_partial(before) != is_partial(after) or not has_same_value(before, after):
                yield Change("replacement", after, before)


def updates_between(shown: Iterable[Event[Any]], results: Iterable[Event[Any]]) -> Iterator[Change]:
    """Yield what turns the provisional results of open windows into the recomputed ones so far."""
    for change in changes_between(shown, results):
        if change.kind == "withdrawal":
            yield change
        elif change.is_new_value and change.event.result_id is not None:
            yield change._replace(kind="update")


def without_overlaps(changes: Iterable[Change], staying: Iterable[Event[Any]]) -> list[Change]:
    """Omit the additions that overlap an obsolete result which cannot be withdrawn."""
    spans = defaultdict[FullKey, list[tuple[int, int]]](list)
    for event in staying:
        spans[event.full_key].append(span_of(event))

    def overlaps(event: Event[Any]) -> bool:
        first_ns, last_ns = span_of(event)
        return any(first <= last_ns and first_ns <= last for first, last in spans.get(event.full_key, ()))

    return [own for own in changes if own.kind != "addition" or not overlaps(own.event)]


def with_earlier_versions(changes: Sequence[Change], withdrawn: Iterable[Event[Any]]) -> list[Change]:
    """Mark the additions as second versions that take the place of a withdrawn result, or overlap one.

    :param withdrawn: the withdrawals that are in effect
    """
    by_place = defaultdict[_Place, list[Event[Any]]](list)
    windows = defaultdict[FullKey, list[tuple[int, int]]](list)
    earlier = list(withdrawn)
    for event in earlier:
        by_place[_place(event)].append(event)
    leaving = (own.event for own in changes if own.kind == "withdrawal" and not own.event.provisional)
    for event in (*earlier, *leaving):
        if event.window_start is not None:
            windows[event.full_key].append((event.window_start, event.time))

    def marked(change: Change) -> Change:
        event = change.event
        if same := by_place.get(_place(event)):
            return change._replace(kind="replacement", stored=same.pop())
        first_ns = event.time if event.window_start is None else event.window_start
        overlaps = any(first <= event.time and first_ns <= last for first, last in windows[event.full_key])
        return change._replace(kind="overlap") if overlaps else change

    return [marked(own) if own.kind == "addition" else own for own in changes]
