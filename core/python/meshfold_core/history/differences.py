"""Compares two runs of a pipeline by the key, the time and the value of their results."""

import json
from collections import deque
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from meshfold_core.history.gap import time_text
from meshfold_core.model.event import Event

__all__ = ("ResultDifference", "differences_of")


@dataclass(frozen=True, slots=True)
class ResultDifference[T]:
    """A result that only one of two histories has, or that has another value there."""

    kind: Literal["added", "removed", "changed"]
    #: ns since 1970
    time: int
    device: str | None
    key: str | None
    #: the event of the other history, and that of this one; None if it has none
    before: Event[Any] | None
    after: Event[T] | None

    def __repr__(self) -> str:
        key = "".join(f" of {part}" for part in (self.key, self.device) if part is not None)
        values = " -> ".join(repr(event.value) for event in (self.before, self.after) if event is not None)
        return f"<{self.kind}{key} at {time_text(self.time)}: {values}>"


class _Pairing(NamedTuple):
    pairs: list[tuple[Event[Any], Event[Any]]]
    #: the events without a partner, in order
    before: list[Event[Any]]
    after: list[Event[Any]]


def _pair(
    before: Sequence[Event[Any]],
    after: Sequence[Event[Any]],
    likeness: Callable[[Event[Any]], Hashable],
    tolerance_ns: int,
) -> _Pairing:
    """Pair each event with the earliest matching event within the tolerance. Both inputs are time-sorted."""
    waiting: dict[Hashable, deque[int]] = {}
    for place, event in enumerate(before):
        waiting.setdefault(likeness(event), deque()).append(place)
    unpaired = dict(enumerate(before))
    pairing = _Pairing([], [], [])
    for event in after:
        places = waiting.get(likeness(event))
        while places and before[places[0]].time < event.time - tolerance_ns:
            places.popleft()
        if places and before[places[0]].time <= event.time + tolerance_ns:
            pairing.pairs.append((unpaired.pop(places.popleft()), event))
        else:
            pairing.after.append(event)
    pairing.before.extend(unpaired.values())
    return pairing


def _key_and_value(event: Event[Any]) -> Hashable:
    schema = event.route.schema
    if schema.kind != "json" or event.payload is None:
        return event.full_key, event.payload
    # The same record can be written in several ways.
    return event.full_key, json.dumps(schema.plain(event.value), sort_keys=True, default=str)


def differences_of[T](
    before: Sequence[Event[Any]], after: Sequence[Event[T]], tolerance_ns: int
) -> list[ResultDifference[T]]:
    """Return the differences in the order of their times. See `History.differences`."""
    equal = _pair(before, after, _key_and_value, tolerance_ns)
    rest = _pair(equal.before, equal.after, lambda event: event.full_key, tolerance_ns)
    differences: list[ResultDifference[T]] = [
        *(ResultDifference("changed", new.time, new.device, new.key, old, new) for old, new in rest.pairs),
        *(ResultDifference("removed", old.time, old.device, old.key, old, None) for old in rest.before),
        *(ResultDifference("added", new.time, new.device, new.key, None, new) for new in rest.after),
    ]
    return sorted(differences, key=lambda difference: difference.time)
