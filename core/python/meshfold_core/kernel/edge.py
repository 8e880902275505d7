"""Edges: observers, streams, connections and other things that are attached to a route."""

from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Protocol

from meshfold_core.concurrency.closing import Closing
from meshfold_native import EdgeCounters, detach, edges

if TYPE_CHECKING:
    from meshfold_core.model.route import Route
    from meshfold_native import GraphBase

__all__ = ("Edge", "EdgeNote", "Subscription", "building", "close_with_owner", "counters_of", "sum_counters")


class EdgeNote:
    """Data that a feature stores with an edge or operator (`set_note`) until the edge is removed."""

    __slots__: tuple[str, ...] = ()

    def close(self) -> None:
        """Release resources. Called before the graph is closed. Idempotent."""


class Owner(Protocol):
    """An object that collects the edges made while it is being built, such as a part of a graph."""

    def take(self, graph: GraphBase, edge: Edge) -> None:
        """Add an edge that was just made."""

    def defer(self, graph: GraphBase, close: Callable[[], object]) -> None:
        """Add the cleanup of something that was just started, and is more than its edges."""


#: The object that collects the edges made in this thread or task, if any.
building: ContextVar[Owner | None] = ContextVar("meshfold part", default=None)


def close_with_owner(graph: GraphBase, close: Callable[[], object]) -> None:
    """Have the object that is being built, if there is one, call an idempotent function when it closes."""
    if (owner := building.get()) is not None:
        owner.defer(graph, close)


class Edge(Closing):
    """An attachment to a route, usable as a context manager.

    Closing is idempotent. Events that are still queued are counted as dropped with the reason `closed`.
    """

    def __init__(self, graph: GraphBase, edge: int, *, sink: Route[Any] | None = None) -> None:
        self._graph = graph
        self._edge = edge
        #: the route that it publishes on directly, if any
        self.sink = sink
        owner = building.get()
        if owner is not None:
            owner.take(graph, self)

    @property
    def number(self) -> int:
        """The number of the edge in its graph."""
        return self._edge

    def close(self) -> None:
        """Detach it from the route."""
        detach(self._graph, self._edge)


class Subscription(Edge):
    """An attached observer. Created by `Kernel.observe`; closing it detaches the observer."""

    def __init__(self, graph: GraphBase, edge: int, note: EdgeNote | None = None) -> None:
        super().__init__(graph, edge)
        self._note = note

    def close(self) -> None:
        """Detach it from the route."""
        if self._note is not None:
            self._note.close()
        super().close()

    @property
    def counters(self) -> EdgeCounters:
        """The counters of the edge. All zero after it is closed."""
        return counters_of(self._graph, self._edge)


def counters_of(graph: GraphBase, edge: int) -> EdgeCounters:
    """Return the counters of an edge. All zero after it is closed."""
    return next((row.counters for row in edges(graph) if row.id == edge), EdgeCounters())


def sum_counters(rows: Sequence[EdgeCounters]) -> EdgeCounters:
    """Return the sum of several counters."""
    dropped: dict[str, int] = {}
    for row in rows:
        for reason, count in row.dropped.items():
            dropped[reason] = dropped.get(reason, 0) + count
    return EdgeCounters(
        sum(row.offered for row in rows),
        sum(row.delivered for row in rows),
        dropped,
        sum(row.pending for row in rows),
        sum(row.replayed for row in rows),
    )
