"""The updates of a window result: any number of provisional events, and then one final event.

All updates of a result have the same route, device, time and `result_id`. Their keys can differ behind
`key_by`, and their producers if the consumer has changed its failover or its partitions in between.
"""

from collections.abc import Sequence
from typing import Any, Final, TypeAlias

from meshfold_core.model.event import Event
from meshfold_core.model.registry import Taint

__all__ = (
    "BOUNDS",
    "MARKS",
    "ResultKey",
    "bounds_of",
    "has_window",
    "is_earlier_window",
    "is_partial",
    "last_updates",
    "marks_of",
    "result_key",
)


#: The tag of the route, the device and the `result_id`.
ResultKey: TypeAlias = tuple[bytes, str | None, int | None]
#: The names under which sinks and exports show the start and the exclusive end of a result's window.
BOUNDS: Final = ("window_start", "window_end")
#: The names under which sinks show that a result is incomplete, or was fired by a clock.
MARKS: Final = {"state_partial": Taint.STATE_PARTIAL, "state_early": Taint.STATE_EARLY}


def has_window(event: Event[Any]) -> bool:
    """Return whether an event is the result of a window of event time."""
    return event.window_end is not None


def bounds_of(event: Event[Any]) -> dict[str, int]:
    """Return those of the `BOUNDS` that an event has, in ns."""
    times = zip(BOUNDS, (event.window_start, event.window_end), strict=True)
    return {name: time_ns for name, time_ns in times if time_ns is not None}


def is_partial(event: Event[Any]) -> bool:
    """Return whether an event is incomplete, which sinks and exports show as `state_partial`."""
    return Taint.STATE_PARTIAL in event.taints


def marks_of(event: Event[Any]) -> list[str]:
    """Return those of the `MARKS` that an event has."""
    taints = event.taints
    return [name for name, taint in MARKS.items() if taint in taints] if taints else []


def result_key(event: Event[Any]) -> ResultKey:
    """Return what the updates of one result have in common."""
    return event.route.addr.tag, event.device, event.result_id


def last_updates[T](events: Sequence[Event[T]]) -> Sequence[Event[T]]:
    """Omit each provisional event whose result has a final event or a later update among these events."""
    if not any(event.provisional for event in events):
        return events
    last: dict[ResultKey, Event[T]] = {}
    for event in events:
        if (known := last.get(key := result_key(event))) is None or known.provisional:
            last[key] = event
    return [event for event in events if not event.provisional or last[result_key(event)] is event]


def is_earlier_window(event: Event[Any], known: Event[Any] | None) -> bool:
    """Return whether an event corrects an earlier window than that of a provisional result of its key.

    Such a correction is published later, but is not the latest value of the key.
    """
    return known is not None and known.provisional and event.result_id is not None and event.time < known.time
