"""`Replacement`: lets a pipeline without failover continue the results of the retired nodes with its name.

It builds its state from the input that it gets, and publishes only the results that they have not stored.
Nothing tells it whether that input is complete, so the windows of its first event are tainted as partial.
If its source still has the earlier readings, these windows are among those that are not published.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from meshfold_core.graph import Graph
from meshfold_core.model.event import Event
from meshfold_core.model.keys import FullKey
from meshfold_core.model.problems import Problems
from meshfold_core.model.route_finder import RouteFinder
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.checkpoints.records import OutputBatch
from meshfold_mesh.consumers.pipelines.dependencies import Dependencies
from meshfold_mesh.consumers.pipelines.lookback import lookahead_ns, window_before_ns
from meshfold_mesh.consumers.pipelines.result_marks import ResultMarks
from meshfold_mesh.consumers.pipelines.task import TaskSpec
from meshfold_mesh.consumers.runner import RunContext
from meshfold_mesh.consumers.skip_rules import END_OF_TIME_NS
from meshfold_mesh.log.predecessor_progress import PredecessorProgress
from meshfold_native import runs_since

__all__ = ("Replacement",)

#: Results are filtered until one is this much later than the replacement. So long can an upload be late.
FILTER_NS: Final = 8 * 86_400 * 10**9


class Replacement:
    """The state of one run. Call `attach` when its operators are installed."""

    def __init__(self, context: RunContext, spec: TaskSpec, progress: dict[str, PredecessorProgress]) -> None:
        self._scope = context.scope
        self._spec = spec
        self._progress = progress
        self._until_ns = next(iter(progress.values())).until_ns
        self._inputs = RouteFinder(spec.inputs)
        self._lookahead_ns = 0
        #: see `TaskHeader.first_inputs_ns`
        self._first_ns: dict[str, int] = {}
        #: by the addresses of an input and an output: the length of the windows between them
        self._windows_ns: dict[str, dict[str, int]] = {}
        #: The results that are tainted.
        self.marks = ResultMarks()

    @classmethod
    async def load(cls, context: RunContext, spec: TaskSpec, checkpoints: Checkpoints) -> Replacement | None:
        """Return None unless the task may continue another. It raises the errors of `LocalStore`."""
        predecessors = context.me.predecessors
        is_local_pipeline = spec.kind == "pipeline" and checkpoints.is_local and not spec.remote_ports
        if predecessors is None or not (is_local_pipeline and spec.inputs and spec.outputs):
            return None
        progress = {
            route.address: PredecessorProgress(predecessors, context.durable, route, checkpoints.producer_id)
            for route in spec.outputs
        }
        for of_route in progress.values():
            await of_route.load()
        return cls(context, spec, progress)

    @property
    def stored_ns(self) -> dict[str, dict[FullKey, int]]:
        """By output: `PredecessorProgress.times_ns`, which `prepare` fills."""
        return {address: progress.times_ns for address, progress in self._progress.items()}

    def is_over(self, marks: ResultMarks) -> bool:
        """Return whether only a replay can still repeat a result."""
        return max(marks.newest.values(), default=0) > self._until_ns + FILTER_NS

    def attach(self, graph: Graph, first_ns: dict[str, int]) -> None:
        """Find out which results depend on which input."""
        self._lookahead_ns = lookahead_ns(graph)
        self._first_ns = first_ns
        dependencies = Dependencies(graph)
        for output in self._spec.outputs:
            if length_ns := window_before_ns(dependencies, output):
                for route in dependencies.upstream([output]).routes:
                    self._windows_ns.setdefault(route.address, {})[output.address] = length_ns
        for address in first_ns:
            self._mark(address)

    def _mark(self, address: str) -> None:
        self.marks.add_gap(
            max(-END_OF_TIME_NS, self._first_ns[address] - 1), self._windows_ns.get(address, {})
        )

    def report_unknown_keys(self, outputs: Sequence[OutputBatch], problems: Problems) -> None:
        """Warn if the retired nodes may have stored some of these results under other keys."""
        for output in outputs:
            progress = self._progress[output.address]
            until_ns = progress.newest_ns + 1
            if runs_since(output.meta, 0, until_ns):
                known = dict.fromkeys(progress.times_ns, END_OF_TIME_NS)
                if runs_since(output.meta, 0, until_ns, known):
                    progress.report_unknown_key(problems)

    async def prepare(self, events: Sequence[Event[Any]]) -> None:
        """Wait until the task may take these events. Only old ones need the broker, once."""
        address = self._inputs.given(events[0].route).address
        if address not in self._first_ns:
            self._first_ns[address] = events[0].time
            self._mark(address)
        unknown = [progress for progress in self._progress.values() if not progress.is_known]
        if unknown and min(event.time for event in events) - self._lookahead_ns <= self._until_ns:
            for progress in unknown:
                await progress.fetch(self._scope)
