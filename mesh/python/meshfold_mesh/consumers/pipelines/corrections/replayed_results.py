"""`ReplayedResults`: what the replay of a rewind has computed for the stored outputs, and not published.

A repair recomputes most results after the replay. This keeps the others, for `ReplayComparison`: those that
are not final yet, and all of an output that no repair can recompute. They are only in memory, so a run that
lacks some is followed by another pass. This module uses no network and no clock.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from meshfold_core.graph import Graph
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_mesh.consumers.checkpoints.records import OutputBatch
from meshfold_mesh.consumers.pipelines.corrections.pending_changes import PendingChanges
from meshfold_mesh.consumers.pipelines.corrections.repairs import EVENTS_PER_REPAIR, Repairs
from meshfold_mesh.consumers.ranges import FIRST_NS, FinalTimes, Range, key_text
from meshfold_native import Gap, batch_events, batch_times, final_times, gap_sources, report_gaps

__all__ = ("ReplayedOutput", "ReplayedResults")

#: The results of one output that a pass keeps. The later ones are left to the next pass.
BYTES_MAX: Final = 64 * 1024 * 1024


class _Batch(NamedTuple):
    first_ns: int
    last_ns: int
    batch: OutputBatch


class ReplayedOutput:
    """The results and the gaps of one output."""

    def __init__(self, graph: Graph, route: Route[Any], results: Range) -> None:
        self._graph = graph
        self.route: Final = route
        #: the range of which it has the results
        self.results = results
        #: each with its source, by their ids
        self.gaps: Final[dict[int, tuple[int, Gap]]] = {}
        self._batches: list[_Batch] = []
        self._size_bytes = 0
        #: It may lack the results up to this time.
        self.forgotten_ns = FIRST_NS

    @property
    def final(self) -> FinalTimes:
        """Those of the replay so far."""
        return FinalTimes(*final_times(self._graph, self.route, self.results.keys))

    def add(self, batch: OutputBatch, first_ns: int, last_ns: int) -> None:
        """Keep a batch. Beyond the limit, `results` ends sooner."""
        if first_ns <= self.results.until_ns and self.results.since_ns <= last_ns:
            self._batches.append(_Batch(first_ns, last_ns, batch))
            self._size_bytes += batch.size_bytes
            if self._size_bytes > BYTES_MAX:
                until_ns = max(self.results.since_ns, max(own.first_ns for own in self._batches) - 1)
                self.results = self.results._replace(until_ns=min(until_ns, self.results.until_ns))
                self._keep([own for own in self._batches if own.first_ns <= until_ns])

    def forget_final(self) -> None:
        """Keep only what a repair cannot compare yet."""
        final_ns = self.final.least_of(self.results.keys)
        self.forgotten_ns = max(self.forgotten_ns, final_ns)
        self._keep([own for own in self._batches if own.last_ns > final_ns])

    def _keep(self, batches: list[_Batch]) -> None:
        self._batches = batches
        self._size_bytes = sum(own.batch.size_bytes for own in batches)

    def add_report(self, content: bytes) -> None:
        """Record the gaps in a progress report."""
        sources = gap_sources(content)
        for gap in report_gaps(content, self._graph.producer) if sources else ():
            self.gaps.pop(gap.id, None)
            if gap.id in sources and not gap.is_filled:
                self.gaps[gap.id] = sources[gap.id], gap

    def slices(self, selected: Range) -> Iterator[tuple[Range, list[Event[Any]]]]:
        """Divide a range into parts that one comparison can have, and yield each with its results."""
        ends_ns: list[int] = []
        count = 0
        for own in sorted(self._batches, key=lambda own: own.last_ns):
            count += own.batch.count
            if count >= EVENTS_PER_REPAIR and own.last_ns < selected.until_ns:
                ends_ns.append(own.last_ns)
                count = 0
        since_ns = selected.since_ns
        for until_ns in (*ends_ns, selected.until_ns):
            if since_ns <= until_ns:
                yield (part := Range(selected.keys, since_ns, until_ns)), self._events(part)
                since_ns = until_ns + 1

    def _events(self, selected: Range) -> list[Event[Any]]:
        graph = self._graph
        return [
            event
            for first_ns, last_ns, own in self._batches
            if first_ns <= selected.until_ns and selected.since_ns <= last_ns
            for event in batch_events(
                self.route, own.meta, own.payload, graph.producer, graph.incarnation, ()
            )
            if selected.has(key_text(event), event.time)
        ]


class ReplayedResults:
    """Those of one run.

    :param is_whole: whether it has begun with the first event
    """

    def __init__(
        self, graph: Graph, routes: Sequence[Route[Any]], results: Range, repairs: Repairs, *, is_whole: bool
    ) -> None:
        self.results: Final = results
        self.is_whole: Final = is_whole
        self._repairs = repairs
        #: by their addresses
        self.outputs: Final = {route.address: ReplayedOutput(graph, route, results) for route in routes}
        #: Once the comparison has begun, further results are published, as those of a timer.
        self.is_complete = False
        #: what that comparison has found
        self.pending: PendingChanges | None = None

    def add_reports(self, reports: Iterable[OutputBatch]) -> None:
        """Record the gaps in the progress reports of a checkpoint."""
        for report in reports:
            self.outputs[report.address].add_report(report.meta)

    def add(self, results: Iterable[OutputBatch]) -> None:
        """Keep what is needed of the results of a checkpoint."""
        spans_ns = self._repairs.past.replayed_ns
        for batch in results:
            output = self.outputs[batch.address]
            _, _, first_ns, last_ns = batch_times(batch.meta)
            known = spans_ns.get(batch.address, (first_ns, last_ns))
            spans_ns[batch.address] = min(known[0], first_ns), max(known[1], last_ns)
            reach = self._repairs.reach_of(batch.address)
            is_marked = reach is not None and reach.outcome == "marked"
            output.add(
                self._repairs.hold_back(batch, is_prompt=False) if is_marked else batch, first_ns, last_ns
            )
            if reach is not None and reach.outcome == "recomputed" and not reach.running:
                output.forget_final()
