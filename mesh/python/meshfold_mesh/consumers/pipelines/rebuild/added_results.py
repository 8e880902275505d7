"""`AddedResults`: lets a rebuild publish the stateless results of an input that no version has read."""

from collections.abc import Collection
from typing import Any

from meshfold_core.graph import Graph
from meshfold_core.model.route import Route
from meshfold_core.model.route_finder import RouteFinder
from meshfold_mesh.consumers.checkpoints.records import OutputBatch
from meshfold_mesh.consumers.pipelines.analysis.dependencies import Dependencies
from meshfold_mesh.consumers.pipelines.analysis.lookback import lookbacks
from meshfold_mesh.consumers.pipelines.task import TaskSpec
from meshfold_native import batch_events, known_routes

__all__ = ("AddedResults",)


class AddedResults:
    """The outputs that have no state, and that earlier versions have written from other inputs.

    :param continued: see `Rewind.continued`
    """

    def __init__(self, graph: Graph, spec: TaskSpec, continued: Collection[str]) -> None:
        self._graph = graph
        self._inputs = RouteFinder(spec.inputs)
        self._added = {route for route in spec.inputs if route.address in continued}
        #: whether each route belongs to such an input, by its tag
        self._is_added: dict[bytes, bool] = {}
        #: by their addresses
        self.outputs: dict[str, Route[Any]] = {}
        if self._added:
            wiring = Dependencies(graph)
            stateful = lookbacks(wiring, spec.inputs, spec.outputs, ())
            self.outputs = {
                route.address: route
                for route in spec.outputs
                if route.address not in (*stateful, *continued)
                and self._added & wiring.upstream([route]).routes
            }

    def repeats_in(self, output: OutputBatch) -> set[int]:
        """Return the numbers of the results of the other inputs."""
        if (route := self.outputs.get(output.address)) is None:
            return set()
        events = batch_events(route, output.meta, None, bytes(8), bytes(8), ())
        return {own.seq for own in events if not any(self._has(parent[2]) for parent in own.parent_ranges)}

    def _has(self, tag: bytes) -> bool:
        if tag not in self._is_added:
            routes = known_routes(self._graph)
            self._is_added |= {tag: False} | {
                own.tag: self._inputs.given(own) in self._added for own in routes
            }
        return self._is_added[tag]
