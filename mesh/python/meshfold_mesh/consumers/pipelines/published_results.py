"""`PublishedResults`: omits the results of earlier runs, or taints them if this run repeats them."""

import os
from collections.abc import Mapping
from typing import Final

from meshfold_core.graph import Graph
from meshfold_mesh.consumers.checkpoints.records import OutputBatch
from meshfold_mesh.consumers.commands import AppliedCommands
from meshfold_mesh.consumers.pipelines.rebuild.added_results import AddedResults
from meshfold_mesh.consumers.pipelines.rebuild.result_filter import ResultFilter
from meshfold_mesh.consumers.pipelines.rebuild.result_marks import ResultMarks
from meshfold_mesh.consumers.pipelines.rebuild.result_repeats import ResultRepeats
from meshfold_mesh.consumers.pipelines.rebuild.version_cuts import VersionCuts
from meshfold_mesh.consumers.pipelines.replay import Replay
from meshfold_mesh.consumers.pipelines.task import TaskSpec
from meshfold_mesh.consumers.pipelines.task_header import TaskHeader
from meshfold_mesh.consumers.ranges import LAST_NS, key_text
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
        self.cuts: Final = VersionCuts(spec, saved)
        if replay.rewound is not None:
            self.cuts.remove(replay.rewound)
        #: Their backpressure compares the numbers in the graph with those that were published, so a rewind
        #: publishes all results, which their readers skip.
        self._ports = {port.route.address for port in spec.remote_ports if port.is_output}
        self._filter: ResultFilter | None = None
        if self._rewind or (self._backfill and self._backfill.since_ns is not None):
            self._renumber(head.incarnation if self._ports else os.urandom(8))
        self._added: AddedResults | None = None

    def attach(self, graph: Graph) -> None:
        """Find the stateless outputs of new inputs, once the operators are installed."""
        if self._is_rebuild and self._rewind is not None:
            self._added = AddedResults(graph, self._spec, self._rewind.continued)

    @property
    def graph_incarnation(self) -> bytes | None:
        """The incarnation that the graph needs if its results are numbered again."""
        return None if self._filter is None else self._filter.graph_incarnation

    @property
    def numbers(self) -> Mapping[str, int]:
        """The last numbers of the outputs whose results are numbered again."""
        return {} if self._filter is None else self._filter.numbers

    @property
    def _is_rebuild(self) -> bool:
        return self._rewind is not None and self._rewind.is_silent and self._backfill is None

    def _renumber(self, graph_incarnation: bytes) -> None:
        head = self._head
        self._filter = ResultFilter(self._spec.outputs, head.incarnation, head.numbers, graph_incarnation)

    def _since_ns(self, address: str) -> int:
        """Return the time of the first result of an output that may be published."""
        rewind = self._rewind
        if rewind is not None and address in self._ports:
            return ALL_TIMES
        times = [own.since_ns for own in (self._backfill, rewind) if own and own.since_ns is not None]
        if self._rewound is not None:
            is_compared = any(route.address == address for route in self._spec.reported_outputs)
            return ALL_TIMES if is_compared else max([*times, self._head.recomputed_ns])
        if rewind is None or not self._is_rebuild:
            return max(times, default=ALL_TIMES)
        if self._added is not None and address in self._added.outputs:
            return ALL_TIMES
        if address in rewind.continued and self.cuts.is_by_key(address):
            return ALL_TIMES
        return rewind.continued.get(address, END_OF_TIME_NS)

    def renumbered(self, corrections: list[OutputBatch]) -> list[OutputBatch]:
        """Return the results of a repair, none of which repeats a stored one."""
        if self._filter is None or not corrections:
            return corrections
        return self._filter.apply([(own, self._since_ns(own.address), set()) for own in corrections])

    def _repeats_of_earlier_runs(self, output: OutputBatch, omitted: set[int]) -> set[int]:
        rewind = self._rewind
        is_withheld = rewind is not None and rewind.is_silent and output.address not in rewind.continued
        if self.repeats is None or is_withheld:
            return set()
        return self.repeats.repeats_in(
            output, self._commands.gaps, self.cuts.key_change(output.address), omitted
        )

    def _outside_of_rewind(self, output: OutputBatch) -> set[int]:
        rewound = self._rewound
        if rewound is None or output.address in self._ports:
            return set()
        route = next(route for route in self._spec.outputs if route.address == output.address)
        events = batch_events(route, output.meta, None, bytes(8), bytes(8), ())
        return {event.seq for event in events if not rewound.has(key_text(event), event.time)}

    def _selected(self, output: OutputBatch) -> tuple[OutputBatch, int, set[int]]:
        """See `ResultFilter.apply`."""
        is_whole = output.address in self._ports or (self._added and output.address in self._added.outputs)
        rewind = self._rewind if self._is_rebuild and not is_whole else None
        continued_ns = None if rewind is None else rewind.continued.get(output.address, LAST_NS)
        output, omitted = self.cuts.select(output, continued_ns)
        omitted |= self._repeats_of_earlier_runs(output, omitted) | self._outside_of_rewind(output)
        omitted.update(() if self._added is None else self._added.repeats_in(output))
        return output, self._since_ns(output.address), omitted

    def select(self, outputs: list[OutputBatch], graph: Graph) -> list[OutputBatch]:
        """Return the results to publish, with their taints."""
        selected = [self._selected(output) for output in outputs]
        if self._filter is None and any(omitted for *_, omitted in selected):
            self._renumber(graph.incarnation)
        outputs = [own[0] for own in selected] if self._filter is None else self._filter.apply(selected)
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
