"""Replay of a route's retained events, including a report of the gaps."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from meshfold_core.model.event import Event
from meshfold_native import kept as kept_events
from meshfold_native import published

if TYPE_CHECKING:
    from meshfold_core.model.route import Route
    from meshfold_native import GraphBase

__all__ = ("Replayed", "replay")


@dataclass(frozen=True, slots=True)
class Replayed[T]:
    """Retained events, oldest first, and the missing ranges.

    :param missing: ranges (first, last) of this graph's sequence numbers that were requested but are no
        longer retained
    """

    events: list[Event[T]]
    missing: list[tuple[int, int]]


def replay[T](graph: GraphBase, r: Route[T], since: int, until: int | None) -> Replayed[T]:
    """Return the retained events of a route; see `Kernel.replay`."""
    kept: list[Any] = [
        event
        for event in kept_events(graph, r)
        if since <= event.seq and (until is None or event.seq <= until)
    ]
    last = published(graph, r) if until is None else min(until, published(graph, r))
    missing: list[tuple[int, int]] = []
    following = max(since, 1)
    for event in kept:
        if (event.producer, event.incarnation) != (graph.producer, graph.incarnation):
            continue
        if event.seq > following:
            missing.append((following, event.seq - 1))
        following = event.seq + 1
    if following <= last:
        missing.append((following, last))
    return Replayed(kept, missing)
