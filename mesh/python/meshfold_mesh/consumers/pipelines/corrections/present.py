"""Separates the past from the present among the changes of an output whose results are states.

A handler must not page for a transition that is over, and must not miss the state that holds now. So a repair
publishes the past as second versions, and then the last result of a key again, which makes it the latest
value. That is a first version only if the state has changed. This module uses no network and no clock.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from operator import attrgetter
from typing import Any, Final, NamedTuple

from meshfold_core.model.event import Event
from meshfold_mesh.consumers.pipelines.corrections.difference import Change, has_same_value
from meshfold_mesh.consumers.pipelines.corrections.invalid_ranges import SHARED_READ_MIN
from meshfold_mesh.consumers.ranges import Keys, Range, key_text
from meshfold_native import with_time

__all__ = ("Present", "as_past", "continuation", "last_by_key", "last_stored", "with_present")

#: The search for a last result begins with so much time, which grows by a factor.
_SPAN_NS: Final = 60 * 10**9
_GROWTH: Final = 8

type _Last = dict[str | None, Event[Any]]


class Present(NamedTuple):
    """The last result of a key."""

    #: what the repair does with it if a newer one follows. None if it is stored as it is
    change: Change | None
    result: Event[Any]
    #: whether its value differs from that of the last stored result
    has_changed: bool

    def changes(self, *, is_news: bool) -> list[Change]:
        """Return the changes that publish it anew.

        :param is_news: whether all readers get it
        """
        stored = self.result if self.change is None else self.change.stored
        is_marked = self.change is not None and self.change.is_marked
        again = Change("addition" if is_news else "overlap", self.result, is_marked=is_marked)
        return (
            [again] if stored is None or stored.withdrawn else [Change("withdrawal", stored, stored), again]
        )


def as_past(change: Change) -> Change:
    """Return a change that only those readers get which have asked for corrections."""
    return change._replace(kind="overlap") if change.kind == "addition" else change


def continuation(state: Event[Any], stored: Event[Any] | None, open_ns: int) -> Change | None:
    """Return a result with the current state, if the last stored result differs and cannot change.

    It is tainted, because the state has begun before its time.

    :param open_ns: the first time at which a result may be added
    """
    if stored is not None and has_same_value(stored, state):
        return None
    time_ns = max(open_ns, state.time, open_ns if stored is None else stored.time + 1)
    return Change("addition", with_time(state, state.route, time_ns), is_marked=True)


def last_by_key(events: Iterable[Event[Any]]) -> _Last:
    """Return the last event in time of each full key."""
    return {key_text(event): event for event in sorted(events, key=attrgetter("time"))}


async def last_stored(
    read: Callable[[Range], Awaitable[list[Event[Any]]]], span: Range, keys: Collection[str | None]
) -> _Last:
    """Return the last results that some keys have in a range."""
    results: _Last = {}
    until_ns = span.until_ns
    width_ns = _SPAN_NS
    while span.since_ns <= until_ns and (missing := {key for key in keys if key not in results}):
        since_ns = max(span.since_ns, until_ns - width_ns + 1)
        for own in [span.keys] if len(missing) >= SHARED_READ_MIN else [Keys("key", key) for key in missing]:
            last = last_by_key(await read(Range(own, since_ns, until_ns)))
            results |= {key: event for key, event in last.items() if key in missing}
        until_ns = since_ns - 1
        width_ns *= _GROWTH
    return results


def with_present(
    changes: Sequence[Change], before: _Last, after: _Last, unsent: Collection[str | None]
) -> tuple[list[Change], list[Present]]:
    """Return the changes of the past, and the last results that are published anew.

    :param before: the last results without the changes, and `after` with them. Only their keys get one
    :param unsent: the keys whose last result may not have reached all readers
    """
    by_key = defaultdict[str | None, list[Change]](list)
    for each in changes:
        by_key[key_text(each.event)].append(each)
    present: list[Present] = []
    for key, result in after.items():
        own = by_key[key]
        change = next(
            (change for change in own if change.kind != "withdrawal" and change.event is result), None
        )
        stored = before.get(key)
        has_changed = key in unsent or stored is None or not has_same_value(stored, result)
        if has_changed or any(it.kind != "replacement" or (it.stored and it.stored.withdrawn) for it in own):
            present.append(Present(change and as_past(change), result, has_changed))
    moved = {id(own.result) for own in present}
    return [
        as_past(own) for own in changes if own.kind == "withdrawal" or id(own.event) not in moved
    ], present
