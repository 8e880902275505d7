"""`RouteNumbers`: keeps the indexes and the sequence numbers of a task's routes across its runs."""

from collections.abc import Mapping
from typing import Any, Final

from meshfold_core.graph import Graph
from meshfold_core.model.route import Route
from meshfold_core.model.route_finder import RouteFinder
from meshfold_core.schema import Schema
from meshfold_mesh.consumers.pipelines.analysis.route_selection import RouteSelection
from meshfold_mesh.consumers.pipelines.task import TaskSpec
from meshfold_native import (
    declare,
    published,
    restore,
)

__all__ = ("RouteNumbers",)

_STAND_INS: Final = ("consumers", "removed")


class RouteNumbers:
    """The routes of a task's graph."""

    def __init__(self, spec: TaskSpec, graph: Graph) -> None:
        self._graph = graph
        self._inputs = RouteFinder(spec.inputs)
        self._known = {route.address: route for route in (*spec.inputs, *spec.outputs, *spec.routes)}
        self._numbered = RouteSelection(graph, self._is_numbered)

    def declare(self, saved: Mapping[str, int]) -> None:
        """Declare the routes in their earlier order, because saved values refer to routes by index."""
        for at, address in enumerate(saved):
            declare(self._graph, self._known.get(address) or _stand_in(at))

    def restore(self, saved: Mapping[str, int]) -> None:
        """Let each route continue after its saved number."""
        for address, number in saved.items():
            if address in self._known:
                restore(self._graph, self._known[address], [], number + 1)

    def current(self) -> dict[str, int]:
        """Return the last number of each route, by address."""
        return {route.address: published(self._graph, route) for route in self._numbered.current()}

    def _is_numbered(self, route: Route[Any]) -> bool:
        """Return whether a route's sequence number is saved.

        The matches of an input with placeholders come last in the graph, and no saved value refers to them.
        """
        is_match = self._inputs.given(route).address != route.address
        return not is_match and route.addr.tokens[2:4] != _STAND_INS


def _stand_in(index: int) -> Route[bytes]:
    """Return a route that takes the index of one which this version does not have."""
    return Route.parse(f"{'/'.join(_STAND_INS)}/r{index}", schema=Schema.bytes())
