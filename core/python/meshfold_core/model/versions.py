"""The versions of a reading or a result: a first event, and any number of replacements and withdrawals.

The content of a route is the newest version of each, unless that is a withdrawal. Every version has its own
timestamp, so the order of arrival does not matter.

An **erasure** is a withdrawal with the taint `STATE_ERASED`. No query returns it, or a version before it.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from operator import attrgetter
from typing import Any, Final

from meshfold_core.model.event import Event
from meshfold_core.model.keys import FullKey
from meshfold_core.model.registry import Taint
from meshfold_core.model.results import ResultKey, result_key
from meshfold_core.model.route import Route
from meshfold_native import GraphBase, correction_indices, publish_withdrawal

__all__ = (
    "CORRECTIONS_LEVEL",
    "WITHDRAWN",
    "CurrentVersions",
    "WithdrawnResults",
    "first_id",
    "in_first_order",
    "is_erasure",
    "is_newer_version",
    "last_versions",
    "publish_version",
    "reading_of",
)

#: The first format level that has corrections and reading ids.
CORRECTIONS_LEVEL: Final = 5
#: Stands for the value of a withdrawal, because None can be a value.
WITHDRAWN: Final = object()


def publish_version(
    graph: GraphBase, route: Route[Any], value: object, envelope: Mapping[str, Any]
) -> Event[Any]:
    """Publish a value, or with `WITHDRAWN` a withdrawal. It raises the errors of `Graph.publish`."""
    if value is WITHDRAWN:
        return publish_withdrawal(graph, route, **envelope)
    return graph.publish(route, value, **envelope)


def first_id(event: Event[Any]) -> str:
    """Return the id of the first version of an event."""
    return event.replaces or event.id


def reading_of(event: Event[Any]) -> tuple[str, FullKey, int]:
    """Return what all versions have in common. A query by key or time would not find any other one."""
    return event.replaces or event.id, event.full_key, event.time


def is_newer_version(event: Event[Any], known: Event[Any]) -> bool:
    """Return whether an event takes the place of another."""
    return (
        event.version > 0
        and reading_of(event) == reading_of(known)
        and (event.version, event.id) > (known.version, known.id)
    )


def is_erasure(event: Event[Any]) -> bool:
    """Return whether an event is a withdrawal that also hides the earlier versions."""
    return event.withdrawn and Taint.STATE_ERASED in event.taints


class WithdrawnResults:
    """The last withdrawal of each window result, among some corrections."""

    def __init__(self, corrections: Iterable[Event[Any]] = ()) -> None:
        self._last: dict[ResultKey, Event[Any]] = {}
        self.add(corrections)

    def add(self, corrections: Iterable[Event[Any]]) -> None:
        """Add further corrections."""
        for event in corrections:
            if event.withdrawn and event.result_id is not None:
                known = self._last.get(key := result_key(event))
                self._last[key] = event if known is None or known.version < event.version else known

    def has_update(self, event: Event[Any]) -> bool:
        """Return whether an event is a provisional update, and was not published after that withdrawal."""
        if not event.provisional or (last := self._last.get(result_key(event))) is None:
            return False
        is_same_run = (event.producer, event.incarnation) == (last.producer, last.incarnation)
        return event.seq <= last.seq if is_same_run else event.ingest_time <= last.version


class CurrentVersions:
    """The newest of some corrections, for each reading or result."""

    def __init__(self, events: Iterable[Event[Any]] = ()) -> None:
        self._newest: dict[tuple[str, FullKey, int], Event[Any]] = {}
        self._times: set[int] = set()
        self._withdrawn = WithdrawnResults()
        self._erasures: dict[tuple[str, FullKey, int], Event[Any]] = {}
        self._erased_results = WithdrawnResults()
        self.add(list(events))

    def __len__(self) -> int:
        return len(self._newest)

    def add(self, events: list[Event[Any]]) -> None:
        """Add the corrections among some events."""
        corrections = [events[at] for at in correction_indices(events)]
        self._withdrawn.add(corrections)
        for event in corrections:
            known = self._newest.get(reading := reading_of(event))
            if known is None or is_newer_version(event, known):
                self._newest[reading] = event
                self._times.add(event.time)
            if is_erasure(event):
                known = self._erasures.get(reading)
                self._erasures[reading] = event if known is None or known.version < event.version else known
                self._erased_results.add([event])

    @property
    def erasures(self) -> Collection[Event[Any]]:
        """The newest erasure of each reading or result that has any."""
        return self._erasures.values()

    def is_erased(self, event: Event[Any]) -> bool:
        """Return whether an event is an erasure, or an earlier version than one."""
        if event.provisional:
            return self._erased_results.has_update(event)
        erasure = self._erasures.get(reading_of(event)) if event.time in self._times else None
        # Any producer may erase its results, but that must not hide a reading.
        if erasure is None or (event.operator is None and erasure.operator is not None):
            return False
        return event.version <= erasure.version

    def newest(self, event: Event[Any]) -> Event[Any] | None:
        """Return the newest correction of the same reading or result, if there is one."""
        return self._newest.get(reading_of(event)) if event.time in self._times else None

    def is_withdrawn_update(self, event: Event[Any]) -> bool:
        """Return whether an event is a provisional update of a result that was withdrawn."""
        return self._withdrawn.has_update(event)

    def is_current(self, event: Event[Any]) -> bool:
        """Return whether an event belongs to the content. A correction that was not added does not."""
        if (newest := self.newest(event)) is None:
            return not (event.is_correction or self.is_withdrawn_update(event))
        return not event.withdrawn and event.id == newest.id

    def select[T](self, events: list[Event[T]]) -> list[Event[T]]:
        """Return the current ones of some events."""
        return list(filter(self.is_current, events)) if self or correction_indices(events) else events


def in_first_order[T](current: Iterable[Event[T]], stored: list[Event[T]]) -> list[Event[T]]:
    """Sort events by when they were published. A replacement takes the place of its first version.

    :param stored: all their versions, in the order of the store
    """
    if not correction_indices(stored):
        return sorted(current, key=attrgetter("ingest_time"))
    places = {event.id: (event.ingest_time, at) for at, event in enumerate(stored)}
    return sorted(current, key=lambda own: places.get(first_id(own)) or (own.ingest_time, len(stored)))


def last_versions[T](events: Sequence[Event[T]]) -> Sequence[Event[T]]:
    """Omit each event that has a newer version among these events. Withdrawals stay."""
    versions = CurrentVersions(events)
    return [event for event in events if versions.newest(event) in (None, event)] if versions else events
