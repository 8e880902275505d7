"""Search of a graph's retained events by route, trace id, correlation id or cause."""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Self

from meshfold_core.errors import WiringError
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event
from meshfold_core.model.ids import parse_event_id
from meshfold_core.model.route import Route
from meshfold_native import kept, known_routes

if TYPE_CHECKING:
    from meshfold_native import GraphBase

__all__ = ("Causes", "EventFilter", "effects_of", "retained_events")


@dataclass(frozen=True, slots=True)
class EventFilter:
    """The search criteria. A field that is None matches everything."""

    route: Address | None = None
    trace: bytes | None = None
    correlation: str | None = None

    @classmethod
    def of(cls, route: Route[Any] | str | None, trace: bytes | str | None, correlation: str | None) -> Self:
        """Build a filter from the arguments of `Graph.find_lineage`, and raise the same errors."""
        if route is None and trace is None and correlation is None:
            raise WiringError(
                "the lineage search has no filter",
                fix="give a route, a trace id or a correlation id",
                item="lineage",
            )
        digits = trace.hex() if isinstance(trace, bytes) else trace
        if digits is not None and not re.fullmatch("[0-9a-fA-F]{32}", digits):
            raise WiringError(f"{trace!r:.80} is not a trace id", fix="give 32 hex digits", item="trace")
        address = None
        if route is not None:
            address = Address.parse(route) if isinstance(route, str) else route.addr
        return cls(address, None if digits is None else bytes.fromhex(digits), correlation)

    def admits(self, event: Event[Any]) -> bool:
        """Return whether an event has the trace and the correlation id."""
        has_trace = self.trace is None or event.trace == self.trace
        return has_trace and self.correlation in (None, event.correlation)


def retained_events(graph: GraphBase, wanted: EventFilter) -> list[Event[Any]]:
    """Return the retained events that a filter admits, in the order of their times."""
    routes = [
        route for route in known_routes(graph) if wanted.route is None or wanted.route.covers(route.addr)
    ]
    # A route with placeholders retains events of other routes.
    events = {event.id: event for route in routes for event in kept(graph, route) if wanted.admits(event)}
    return sorted(events.values(), key=attrgetter("time"))


class Causes:
    """A set of events whose effects are being searched.

    :raises WiringError: if a string is not an event id
    """

    def __init__(self, event_ids: Iterable[str]) -> None:
        self.ids = dict.fromkeys(event_ids)
        self._by_source: dict[tuple[bytes, ...], list[tuple[int, str]]] = {}
        for text in self.ids:
            *source, seq = parse_event_id(text)
            self._by_source.setdefault(tuple(source), []).append((seq, text))

    def parents_of(self, event: Event[Any]) -> list[str]:
        """Return the ids of those that are parents of an event."""
        return [
            text
            for *source, first, last, step in event.parent_ranges
            for seq, text in self._by_source.get(tuple(source), ())
            if seq in range(first, last + 1, step)
        ]

    def began(self, event: Event[Any]) -> bool:
        """Return whether one of these events is the root cause of `event`.

        This is known even if the intermediate events are no longer retained.
        """
        return event.causality in self.ids and event.causality != event.id


def effects_of(events: Sequence[Event[Any]], event_id: str) -> list[Event[Any]]:
    """Return the events that `event_id` caused, directly or transitively, nearest first."""
    root = causes = Causes([event_id])
    effects: dict[str, Event[Any]] = {}
    while causes.ids:
        new = [event for event in events if causes.parents_of(event) and event.id not in effects]
        new = new or [event for event in events if root.began(event) and event.id not in effects]
        effects |= {event.id: event for event in new}
        causes = Causes(event.id for event in new)
    effects.pop(event_id, None)
    return list(effects.values())
