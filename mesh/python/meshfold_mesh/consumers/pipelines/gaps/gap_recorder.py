"""`GapRecorder`: adds the gaps that a graph has found to the `GapRecords` of its task."""

from collections.abc import Callable, Sequence
from typing import Any, Final

from meshfold_core.graph import Graph
from meshfold_core.model.registry import Taint
from meshfold_core.model.route import Route
from meshfold_core.model.route_finder import RouteFinder
from meshfold_mesh.base.producer_keys import ProducerKey, producer_key, producer_of
from meshfold_mesh.consumers.checkpoints.records import OutputBatch
from meshfold_mesh.consumers.checkpoints.saved_offset import SavedOffset
from meshfold_mesh.consumers.gap_records import LATE, Finding, GapRecords, Uncorrected, is_unstored
from meshfold_mesh.consumers.pipelines.analysis.lookback import assigns_times
from meshfold_mesh.consumers.pipelines.analysis.output_progress import report_batch
from meshfold_mesh.consumers.pipelines.corrections.difference import Change
from meshfold_mesh.consumers.pipelines.corrections.repair import late_gap
from meshfold_mesh.consumers.pipelines.corrections.repairs import Repairs
from meshfold_mesh.consumers.pipelines.rebuild.rewind import Rewind
from meshfold_mesh.consumers.pipelines.rebuild.version_cuts import Doubt
from meshfold_mesh.consumers.pipelines.task import Task, TaskSpec
from meshfold_mesh.consumers.ranges import Keys, Range, key_text, span_of
from meshfold_mesh.consumers.skip_rules import END_OF_TIME_NS
from meshfold_mesh.durable.reading.unread_events import CLOCK_SET_NS
from meshfold_mesh.protocol.supersessions import ALL_TIMES
from meshfold_native import (
    Gap,
    Report,
    accept_gaps,
    batch_events,
    first_partial,
    known_routes,
    split_key,
    take_gaps,
)

__all__ = ("GapRecorder",)

_OFFLINE: Final = "offline"


class GapRecorder:
    """The recorder of one run.

    :param rewind: the rewind that it replays
    """

    def __init__(
        self,
        *,
        spec: TaskSpec,
        graph: Graph,
        task: Task,
        records: GapRecords,
        offset: SavedOffset,
        rewind: Rewind | None,
        backfill: Rewind | None,
        name_of: Callable[[bytes], str],
        repairs: Repairs,
        now_ns: Callable[[], int],
    ) -> None:
        self._spec = spec
        self._graph = graph
        self._task = task
        self._records = records
        self._offset = offset
        self._name_of = name_of
        self._repairs = repairs
        self._reports: dict[Route[Any], Report] = {}
        self._now_ns = now_ns
        self._inputs = RouteFinder(spec.inputs)
        self._recomputes = rewind is not None and not rewind.is_silent
        replay = backfill or rewind
        self._began_ns = 0 if replay is None else replay.began_ns
        #: The run changes no results from before this time.
        self._since_ns = ALL_TIMES if replay is None or replay.since_ns is None else replay.since_ns

    def record(self, outputs: Sequence[OutputBatch] = ()) -> None:
        """Record the gaps of the last steps, and which of them have tainted their results."""
        gaps = take_gaps(self._graph)
        if not self._spec.is_stateful:
            return
        if any(gap.is_filled and is_unstored(gap.cause, gap.since_ns) for *_, gap in gaps):
            self._repairs.lift_doubts()
        routes = self._routes({tag for tag, *_ in gaps}) if gaps else {}
        keeps_late = any(gap.cause == "late" for *_, gap in gaps) and self._task.keeps_late_events()
        live = {route.tag for route in self._spec.live_inputs}
        newest = {(producer_key(tag, producer), gap.id): gap for tag, producer, gap in gaps}
        silent = {name for (name, _), gap in newest.items() if gap.cause == _OFFLINE and not gap.is_filled}
        late_upstream = {
            (producer_key(tag, producer), gap.key, gap.until_ns)
            for tag, producer, gap in gaps
            if gap.cause == "late" and gap.root != producer and not gap.is_filled
        }
        for tag, producer, gap in gaps:
            name = producer_key(tag, producer)
            if gap.is_filled and self._repairs.covers_all:
                self._records.remove(name, gap.id, seen_since_ns=0)
                continue
            if (
                gap.is_filled
                and gap.cause == "dead_letter"
                and (name, gap.key, gap.until_ns) in late_upstream
            ):
                # It was redriven too late for a pipeline upstream, so only that gap remains.
                self._records.remove(name, gap.id, seen_since_ns=0)
                continue
            if name in silent and gap.cause == _OFFLINE and newest[name, gap.id].is_filled:
                # No events have arrived: a later stage withdraws its gap, because an earlier one has it.
                self._records.remove(name, gap.id, seen_since_ns=0)
                continue
            is_published = gap.until_ns is None or gap.until_ns >= self._since_ns
            if not is_published:
                # It may have ended later when this replay recorded it.
                self._records.remove(name, gap.id, seen_since_ns=self._began_ns)
            # Otherwise a pipeline upstream has dropped the events, so they are not in the input.
            is_own = gap.root == producer
            if is_published and not (keeps_late and is_own and gap.cause == "late"):
                is_stored = is_own and gap.cause in LATE and tag not in live and self._is_awaited(gap)
                self.add(name, gap, routes.get(tag), is_stored=is_stored)
        self._add_marks(outputs)
        self._records.drop_harmless()

    def add_uncorrected(self, cause: Uncorrected, output: Route[Any], changes: Sequence[Change]) -> None:
        """Record the results that a repair has left wrong. Readers get a gap for each that is missing."""
        spans: dict[str, tuple[int, int]] = {}
        missing: dict[str | None, tuple[int, int]] = {}
        for change in changes:
            event = change.event
            first_ns, last_ns = span_of(event)
            known = spans.get(event.device or "", (first_ns, last_ns))
            spans[event.device or ""] = min(known[0], first_ns), max(known[1], last_ns)
            if change.stored is None and cause != "closed":
                known = missing.get(key_text(event), (first_ns, last_ns))
                missing[key_text(event)] = min(known[0], last_ns), max(known[1], last_ns)
        for device, times_ns in spans.items():
            self._records.add_kept(output.text, device, times_ns, self._now_ns(), cause)
        self.report(output, [(None, late_gap(Range(Keys("key", key), *own))) for key, own in missing.items()])

    def add_doubt(self, doubt: Doubt) -> None:
        """Record results around the start of a version that may overlap earlier ones, or be missing."""
        keys, since_ns, until_ns = doubt.results
        self._records.add_kept(
            doubt.output.text, keys.device or "", (since_ns, until_ns), self._now_ns(), "cut"
        )
        if doubt.is_missing:
            self.report(doubt.output, [(None, late_gap(doubt.results))])

    def report(self, output: Route[Any], gaps: Sequence[tuple[int | None, Gap]]) -> None:
        """Tell the readers of an output of the gaps that a repair has found or ended."""
        for source, gap in gaps:
            self._reports.setdefault(output, Report()).gap(gap, source)

    def take_reports(self) -> list[OutputBatch]:
        """Return those gaps, as outputs."""
        reports = [report_batch(route, report.encode()) for route, report in self._reports.items()]
        self._reports.clear()
        return reports

    def _routes(self, tags: set[bytes]) -> dict[bytes, Route[Any]]:
        """Return routes by tag. After a restart, only the offset knows the match of a silent device."""
        routes = {route.tag: route for route in known_routes(self._graph)}
        if (offset := self._offset.offset) is not None and not tags <= routes.keys():
            matches = map(self._inputs.get, offset.passed.keys() | offset.first_keys)
            routes = {route.tag: route for route in matches if route is not None} | routes
        return routes

    def _is_awaited(self, late: Gap) -> bool:
        """Return whether a replay waits for late events. It does not for the times of an unset clock."""
        return late.until_ns is None or late.until_ns >= CLOCK_SET_NS or assigns_times(self._graph)

    def add(self, name: ProducerKey, gap: Gap, route: Route[Any] | None, *, is_stored: bool) -> None:
        """Record one gap.

        :param name: its route and its producer. It is empty if the gap has none
        :param is_stored: whether the input has its events
        """
        finding: Finding = "repeated" if self._recomputes else "stored" if is_stored else "missing"
        device = self._device(gap, route)
        place = ("" if route is None else route.text, device or self._node(name, gap))
        self._records.add(name, gap, place, finding, self._now_ns(), is_of_node=not device)

    def remove(self, gap_id: int) -> None:
        """Forget a gap that was added without a name."""
        self._records.remove(b"", gap_id, seen_since_ns=0)

    def _device(self, gap: Gap, route: Route[Any] | None) -> str:
        device = split_key(gap.key)[0]
        if device is None and route is not None:
            device = self._inputs.given(route).addr.device_of(route.addr)
        return device or ""

    def _node(self, name: ProducerKey, gap: Gap) -> str:
        """Return the node that has published the events of a gap, also behind other pipelines."""
        if gap.root and gap.root != producer_of(name) and (root := self._name_of(gap.root)) != gap.root.hex():
            return root
        offset = self._offset.offset
        known = None if offset is None else offset.producers.get(name)
        # A consumer is a producer of its own, whichever node runs it.
        return (known.name or "") if known is not None and known.writer == producer_of(name) else ""

    def _add_marks(self, outputs: Sequence[OutputBatch]) -> None:
        now_ns = self._now_ns()
        routes = {route.address: route for route in self._spec.outputs}
        newest: dict[str, int] = {}
        for output in outputs if self._records.awaits_marks else ():
            if output.count and first_partial(output.meta, END_OF_TIME_NS) is not None:
                for event in batch_events(routes[output.address], output.meta, None, bytes(8), bytes(8), ()):
                    if Taint.STATE_PARTIAL in event.taints and not event.provisional:
                        device = event.device or ""
                        newest[device] = max(event.time, newest.get(device, event.time))
        for device, time_ns in newest.items():
            self._records.add_mark(device, time_ns, now_ns, is_recomputed=self._recomputes)

    def repeat_acceptance(self) -> None:
        """At the end of a replay, tell the rebuilt stages that the operator has accepted their gaps."""
        if self._records.accepted_ns and self._records.are_accepted:
            accept_gaps(self._graph, self._records.accepted_ns)
