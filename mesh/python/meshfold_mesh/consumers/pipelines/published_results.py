"""`PublishedResults`: omits the results of earlier runs, or taints them if this run repeats them."""

import os
from collections.abc import Mapping
from typing import Final

from meshfold_core.graph import Graph
from meshfold_mesh.consumers.checkpoints.records import OutputBatch
from meshfold_mesh.consumers.commands import AppliedCommands
from meshfold_mesh.consumers.pipelines.rebuild.added_results import AddedResults
from meshfold_mesh.consumers.pipelines.rebuild.closed_windows import ClosedWindows
from meshfold_mesh.consumers.pipelines.rebuild.result_filter import ResultFilter
from meshfold_mesh.consumers.pipelines.rebuild.result_marks import ResultMarks
from meshfold_mesh.consumers.pipelines.rebuild.result_repeats import ResultRepeats
from meshfold_mesh.consumers.pipelines.rebuild.window_cuts import WindowCuts
from meshfold_mesh.consumers.pipelines.replay import Replay
from meshfold_mesh.consumers.pipelines.task import TaskSpec
from meshfold_mesh.consumers.pipelines.task_header import TaskHeader
from meshfold_mesh.consumers.ranges import ALL_KEYS, key_text
from meshfold_mesh.consumers.skip_rules import END_OF_TIME_NS
from meshfold_mesh.protocol.supersessions import ALL_TIMES
from meshfold_native import batch_events

__all__ = ("PublishedResults",)


class PublishedResults:
    """What one run knows about the results of earlier ones."""

    def __init__(
        self,
        spec: TaskSpec,
        head: TaskHeader,
        saved: Mapping[str, bytes],
        replay: Replay,
        commands: AppliedCommands,
        repeats: ResultRepeats | None,
    ) -> None:
        self._spec = spec
        self._head = head
        self._rewind = replay.rewind
        self._rewound = replay.rewound
        self._backfill = replay.backfill
        self._commands = commands
        self.repeats: Final = repeats
        self.closed: Final = ClosedWindows(spec.outputs, saved)
        self.cuts: Final = WindowCuts(spec.outputs, saved)
        if replay.rewound is not None:
            self.cuts.remove(replay.rewound)
            if replay.rewound.keys == ALL_KEYS:
                self.closed.clear()
        #: Their backpressure compares the numbers in the graph with those that were published, so a rewind
        #: publishes all results, which their readers skip.
        self._ports = {port.route.address for port in spec.remote_ports if port.is_output}
        self._filter = self._result_filter()
        self._added: AddedResults | None = None

    def attach(self, graph: Graph) -> None:
        """Find the stateless outputs of new inputs, once the operators are installed."""
        if self._filter is not None and self._rewind and self._rewind.is_silent and self._backfill is None:
            self._added = AddedResults(graph, self._spec, self._rewind.continued)
            self._filter.include(self._added.outputs)

    @property
    def graph_incarnation(self) -> bytes | None:
        """The incarnation that the graph needs if its results are numbered again."""
        return None if self._filter is None else self._filter.graph_incarnation

    @property
    def numbers(self) -> Mapping[str, int]:
        """The last numbers of the outputs whose results are numbered again."""
        return {} if self._filter is None else self._filter.numbers

    @property
    def _continued_by_key(self) -> dict[str, int]:
        """The part of `Rewind.continued` in which the last result of each key shows how far it has come."""
        continued = {} if self._rewind is None else self._rewind.continued
        return {
            address: since_ns
            for address, since_ns in continued.items()
            if self.closed.knows(address) and address not in self._spec.filtered_outputs
        }

    def _result_filter(self) -> ResultFilter | None:
        times = [own.since_ns for own in (self._backfill, self._rewind) if own and own.since_ns is not None]
        if not times and self._rewind is None:
            return None
        continued = self._rewind.continued if self._rewind is not None and self._backfill is None else {}
        continued = continued | dict.fromkeys(self._continued_by_key, ALL_TIMES)
        if self._rewound is not None:
            times.append(self._head.recomputed_ns)
            continued = {route.address: ALL_TIMES for route in self._spec.reported_outputs}
        if self._rewind is not None:
            continued |= dict.fromkeys(self._ports, ALL_TIMES)
        since_ns = {
            route: min(max(times), continued.get(route.address, END_OF_TIME_NS))
            for route in self._spec.outputs
        }
        incarnation = self._head.incarnation
        return ResultFilter(
            since_ns, incarnation, self._head.numbers, incarnation if self._ports else os.urandom(8)
        )

    def renumbered(self, corrections: list[OutputBatch]) -> list[OutputBatch]:
        """Return the results of a repair, none of which repeats a stored one."""
        if self._filter is None or not corrections:
            return corrections
        return self._filter.apply(corrections, [set() for _ in corrections])

    def _repeats_of_earlier_runs(self, output: OutputBatch) -> set[int]:
        rewind = self._rewind
        is_withheld = rewind is not None and rewind.is_silent and output.address not in rewind.continued
        if self.repeats is None or is_withheld:
            return set()
        return self.repeats.repeats_in(output, self._commands.gaps)

    def _outside_of_rewind(self, output: OutputBatch) -> set[int]:
        rewound = self._rewound
        if rewound is None or output.address in self._ports:
            return set()
        route = next(route for route in self._spec.outputs if route.address == output.address)
        events = batch_events(route, output.meta, None, bytes(8), bytes(8), ())
        return {event.seq for event in events if not rewound.has(key_text(event), event.time)}

    def select(self, outputs: list[OutputBatch], graph: Graph) -> list[OutputBatch]:
        """Return the results to publish, with their taints."""
        continued = self._continued_by_key
        repeats = [
            self.closed.repeats_in(output, continued.get(output.address, ALL_TIMES)).union(
                self._repeats_of_earlier_runs(output)
            )
            for output in outputs
        ]
        for output, omitted in zip(outputs, repeats, strict=True):
            omitted.update(self._outside_of_rewind(output))
            omitted.update(() if self._added is None else self._added.repeats_in(output))
        if self._filter is None and any(repeats):
            since_ns = dict.fromkeys(self._spec.outputs, ALL_TIMES)
            self._filter = ResultFilter(
                since_ns, self._head.incarnation, self._head.numbers, graph.incarnation
            )
        if self._filter is not None:
            outputs = self._filter.apply(outputs, repeats)
        if not outputs:
            return outputs
        marks = self._head.marks
        if self._rewind is not None:
            repeated = {output.address for output in outputs}
            if self._rewind.is_silent:
                # The earlier version may have closed these windows, and filtered out their results.
                repeated &= self._spec.filtered_outputs | self._ports
            marks = ResultMarks(recomputed=dict.fromkeys(repeated, END_OF_TIME_NS))
        if self.repeats is not None:
            outputs = [self.repeats.tainted(output) for output in outputs]
        return [marks.tainted(output) for output in outputs]
