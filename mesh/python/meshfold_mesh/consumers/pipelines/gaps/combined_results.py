"""`CombinedResults`: the final, untainted results of the windows that combine devices.

Such a window stops waiting for a device when that is retired. If a replacement then reports a gap, the result
is already final, and only a rewind taints it.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from meshfold_core.graph import Graph
from meshfold_core.model.registry import Taint
from meshfold_core.model.route import Route
from meshfold_core.record_codec import NEWEST_LEVEL, VersionedCodec
from meshfold_mesh.consumers.checkpoints.records import OutputBatch
from meshfold_mesh.consumers.pipelines.analysis.dependencies import Dependencies
from meshfold_mesh.consumers.pipelines.analysis.lookback import window_before_ns
from meshfold_mesh.protocol.supersessions import ALL_TIMES
from meshfold_native import batch_events

__all__ = ("CombinedResults",)

_PART: Final = "combined results"
_RECORD: Final = VersionedCodec("pipeline.combined_results", int, since=4)


def _combines_devices(dependencies: Dependencies, output: Route[Any]) -> bool:
    names = dependencies.upstream([output]).operators
    stages = (stage for name in names for stage in dependencies.operators[name].stages)
    return window_before_ns(dependencies, output) > 0 and not all(stage.keeps_device for stage in stages)


class CombinedResults:
    """The event times of these results. The newest one is saved with the checkpoint."""

    def __init__(self, graph: Graph, outputs: Sequence[Route[Any]], saved: Mapping[str, bytes]) -> None:
        dependencies = Dependencies(graph)
        self._routes = {route.address: route for route in outputs if _combines_devices(dependencies, route)}
        #: the newest of the earlier checkpoints, and all of the last one
        self._earlier_ns = _RECORD.decode(saved[_PART]) if _PART in saved else ALL_TIMES
        self._last_ns: list[int] = []

    @property
    def _newest_ns(self) -> int:
        return max([self._earlier_ns, *self._last_ns])

    @property
    def parts(self) -> dict[str, bytes]:
        """Its contribution to a checkpoint."""
        newest_ns = self._newest_ns
        return {} if newest_ns == ALL_TIMES else {_PART: _RECORD.encode(newest_ns, level=NEWEST_LEVEL)}

    def add(self, outputs: Sequence[OutputBatch]) -> None:
        """Record the outputs of a checkpoint."""
        self._earlier_ns = self._newest_ns
        self._last_ns = [
            event.time
            for output in outputs
            if output.count and (route := self._routes.get(output.address)) is not None
            for event in batch_events(route, output.meta, None, bytes(8), bytes(8), ())
            if not event.provisional and Taint.STATE_PARTIAL not in event.taints
        ]

    def precede(self, since_ns: int, until_ns: int) -> bool:
        """Return whether a gap of the last checkpoint has arrived after results that it affects."""
        return since_ns <= self._earlier_ns or any(since_ns <= ns <= until_ns for ns in self._last_ns)
