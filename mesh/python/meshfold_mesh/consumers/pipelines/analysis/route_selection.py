"""`RouteSelection`: the routes of a graph that have a property.

The graph of a fleet's consumer has a route for each device, so a checkpoint must not examine them all.
"""

from collections.abc import Callable
from typing import Any

from meshfold_core.graph import Graph
from meshfold_core.model.route import Route
from meshfold_native import known_routes

__all__ = ("RouteSelection",)


class RouteSelection:
    """Calls `is_selected` only for new routes, so its result for a route must not change."""

    def __init__(self, graph: Graph, is_selected: Callable[[Route[Any]], bool]) -> None:
        self._graph = graph
        self._is_selected = is_selected
        self._examined: list[Route[Any]] = []
        self._selected: list[Route[Any]] = []

    def current(self) -> list[Route[Any]]:
        """Return the selected routes in the order of the graph. Do not modify the list."""
        routes = known_routes(self._graph)
        if routes[: len(self._examined)] != self._examined:
            self._examined = []
            self._selected = []
        self._selected += filter(self._is_selected, routes[len(self._examined) :])
        self._examined = routes
        return self._selected
