"""`CombinedResults`: the final, untainted results of the windows that combine devices.

These stop waiting for a device when it is retired. So the gap that its replacement states arrives after them,
and only a rewind taints them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from meshfold_core.graph import Graph
from meshfold_core.model.registry import Taint
from meshfold_core.model.route import Route
from meshfold_mesh.consumers.checkpoints.records import OutputBatch
from meshfold_mesh.consumers.pipelines.dependencies import Dependencies
from meshfold_mesh.consumers.pipelines.lookback import window_before_ns
from meshfold_mesh.protocol.supersessions import ALL_TIMES
from meshfold_native import batch_events

__all__ = ("CombinedResults",)


def _combines_devices(dependencies: Dependencies, output: Route[Any]) -> bool:
    names = dependencies.upstream([output]).operators
    stages = (stage for name in names for stage in dependencies.operators[name].stages)
    return window_before_ns(dependencies, output) > 0 and not all(stage.keeps_device for stage in stages)


class CombinedResults:
    """The event times of those of one run."""

    def __init__(self, graph: Graph, outputs: Sequence[Route[Any]]) -> None:
        dependencies = Dependencies(graph)
        self._routes = {route.address: route for route in outputs if _combines_devices(dependencies, route)}
        #: the newest of the earlier checkpoints, and all of the last one
        self._earlier_ns = ALL_TIMES
        self._last_ns: list[int] = []

    def add(self, outputs: Sequence[OutputBatch]) -> None:
        """Record the outputs of a checkpoint."""
        self._earlier_ns = max([self._earlier_ns, *self._last_ns])
        self._last_ns = [
            event.time
            for output in outputs
            if output.count and (route := self._routes.get(output.address)) is not None
            for event in batch_events(route, output.meta, None, bytes(8), bytes(8), ())
            if not event.provisional and Taint.STATE_PARTIAL not in event.taints
        ]

    def precede(self, since_ns: int, until_ns: int) -> bool:
        """Return whether some came before a gap that concerns them, and that the last checkpoint has."""
        return since_ns <= self._earlier_ns or any(since_ns <= ns <= until_ns for ns in self._last_ns)
