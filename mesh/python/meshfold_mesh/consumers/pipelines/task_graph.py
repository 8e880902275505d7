"""The graph of a task, with the state that must survive a takeover: its clock, sequence numbers and
counters.
"""

import math
import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final

from meshfold_core.durations import to_seconds
from meshfold_core.errors import TooLarge
from meshfold_core.graph import Graph
from meshfold_core.links.tap import Tap
from meshfold_core.model.event import Event
from meshfold_core.model.problems import Problems
from meshfold_core.model.route import Route
from meshfold_core.model.route_finder import RouteFinder
from meshfold_core.ports.clock import Clock
from meshfold_core.schema import Schema
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.checkpoints.records import OutputBatch, SavedParts
from meshfold_mesh.consumers.checkpoints.saved_offset import SavedOffset
from meshfold_mesh.consumers.checkpoints.stored_parts import StoredParts
from meshfold_mesh.consumers.commands import AppliedCommands
from meshfold_mesh.consumers.dead_letters import DeadLetters
from meshfold_mesh.consumers.partitions.assignment import has_run
from meshfold_mesh.consumers.partitions.totals import SHARED_LETTERS
from meshfold_mesh.consumers.pipelines.analysis.lookback import window_ns
from meshfold_mesh.consumers.pipelines.analysis.route_selection import RouteSelection
from meshfold_mesh.consumers.pipelines.gaps.gap_recorder import GapRecorder
from meshfold_mesh.consumers.pipelines.gaps.rebuild_gaps import RebuildGaps
from meshfold_mesh.consumers.pipelines.rebuild.closed_windows import ClosedWindows
from meshfold_mesh.consumers.pipelines.rebuild.kept_results import KeptResults
from meshfold_mesh.consumers.pipelines.rebuild.result_filter import ResultFilter
from meshfold_mesh.consumers.pipelines.rebuild.result_marks import ResultMarks
from meshfold_mesh.consumers.pipelines.rebuild.result_repeats import ResultRepeats
from meshfold_mesh.consumers.pipelines.rebuild.rewind import Rewind
from meshfold_mesh.consumers.pipelines.rebuild.rewind_backlog import RewindBacklog
from meshfold_mesh.consumers.pipelines.task import Clearing, TaskContext, TaskSpec
from meshfold_mesh.consumers.pipelines.task_clock import TaskClock
from meshfold_mesh.consumers.pipelines.task_header import TaskHeader
from meshfold_mesh.consumers.producer_shares import ProducerShares
from meshfold_mesh.consumers.recent_losses import record_losses
from meshfold_mesh.consumers.skip_rules import END_OF_TIME_NS, SkipRule
from meshfold_mesh.delivery.input_time import input_time_of
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.protocol.supersessions import ALL_TIMES
from meshfold_native import (
    Gap,
    declare,
    event_gap,
    format_level_of,
    guard_batch,
    published,
    push_progress,
    restore,
    set_intermediate,
    set_storage_time,
)

__all__ = ("TaskGraph",)

#: Events that a task may publish on one route between two commits.
OUTPUT_EVENTS_MAX: Final = 1 << 20
BATCH_EVENTS_MAX: Final = 4096
BATCH_BYTES_MAX: Final = 512 * 1024
UNKNOWN_EVENT_BYTES: Final = 16 * 1024
#: The room for the outputs of one step, if checkpoints have no limit.
ROOM_BYTES: Final = 2 * 1024 * 1024
#: The same in any case.
ROOM_BYTES_MAX: Final = 4 * 1024 * 1024
#: The counters that a replay must not increase again.
_COUNTED_ONCE: Final = ("late", "invalid", "missed", "recovered")
_STAND_INS: Final = ("consumers", "removed")


class TaskGraph:
    """A task in its graph, as of a commit.

    :param problems: the problems of its node
    :param name_of: see `Directory.name_of`
    """

    def __init__(
        self,
        spec: TaskSpec,
        head: TaskHeader,
        checkpoints: Checkpoints,
        clock: Clock,
        problems: Problems | None = None,
        *,
        shares: ProducerShares | None = None,
        repeats: ResultRepeats | None = None,
        name_of: Callable[[bytes], str] = bytes.hex,
        is_shreddable: Callable[[Route[Any]], bool] = lambda route: False,
    ) -> None:
        saved = checkpoints.state.parts if has_run(checkpoints.state.parts) else StoredParts()
        self.spec = spec
        self.head = head
        self.offset = SavedOffset(saved)
        self._checkpoints = checkpoints
        self._inputs = RouteFinder(spec.inputs)
        self._clock = TaskClock(clock, head.steady_ns)
        #: that of the outputs in the last checkpoint
        self.saved_producer_id = checkpoints.producer_id.with_incarnation(head.incarnation)
        if head.next_state_id:
            head.begin_incarnation()
        producer_id = self.producer_id = checkpoints.producer_id.with_incarnation(head.incarnation)
        #: The rewind that this run replays. `head.rewind` is that of the next run.
        self.rewind = rewind = head.rewind
        self._compare_with_previous(saved)
        self.commands = AppliedCommands.of(saved)
        if not head.has_offset:
            self._apply_since(clock.now()[0])
        #: The backfill of this run.
        self.backfill = head.backfill if rewind is None else None
        self.repeats = repeats
        self.kept = KeptResults(spec.outputs, saved, self.commands.gaps, rewind)
        head.is_replaying |= bool(self.new_inputs) or not head.has_offset
        self._filter = self._result_filter()
        graph = self.graph = Graph(
            name=spec.name.consumer,
            clock=self._clock,
            producer=checkpoints.producer,
            incarnation=producer_id.incarnation if self._filter is None else self._filter.graph_incarnation,
        )
        self._numbered = RouteSelection(graph, self._is_numbered)
        stored = {*spec.inputs, *spec.live_inputs, *(route for route in spec.outputs if route.has_history)}
        set_intermediate(graph, [route.tag for route in (*spec.routes, *spec.outputs) if route not in stored])
        if problems is not None:
            graph.problems = problems.part(spec.name.text)
        self.counters = Counter(head.counters)
        self.dead = DeadLetters(
            (*spec.inputs, *spec.routes),
            saved,
            checkpoints.limit_bytes,
            lambda: clock.now()[0] // 1_000_000,
            shares,
            rewind_ns=0 if rewind is None else rewind.began_ns,
            format_level=lambda: format_level_of(graph),
        )
        #: bytes for the outputs of one step. A commit is due when they are used,
        #: so it has at most twice as many
        self.room_bytes = 0
        self.leave_room(checkpoints.state.size_bytes)
        #: the mean size of an event in the last commit that had some, by route
        self._event_bytes = dict.fromkeys(spec.outputs, UNKNOWN_EVENT_BYTES)
        self._lingers_s = {
            route: to_seconds(route.linger or 0, "linger") if route.is_durable else 0.0
            for route in spec.outputs
        }
        self._clock.step()
        #: returns the argument of `set_input_time` for a batch
        self.input_time = input_time_of((*spec.inputs, *spec.live_inputs))
        self._stored_ns = head.stored_ns or clock.now()[0]
        if spec.inputs:
            self.set_input_time(0)
        routes = self._declare_routes()
        # Events that a task publishes during its creation count only the first time.
        self._taps = {} if saved else self._attach_taps()
        self.task = spec.make(
            TaskContext(
                graph,
                saved,
                self.counters,
                self.dead,
                self._clock,
                rewind is not None,
                head.epoch_seed,
                self.push_gap,
                producer_id.group,
                self.new_inputs,
                self.unread_inputs,
                is_shreddable,
            )
        )
        # While it replays, readers still have to wait for the origins of its earlier state.
        if checkpoints.has_retired_runners and rewind is None and self.task.progress is not None:
            self.task.progress.plan_reset()
        self._prepare_replay()
        self._clock.flows = self.task.has_workers
        if saved:
            for route, number in routes:
                restore(graph, route, [], number + 1)
            self._taps = self._attach_taps()

        self.recorder = GapRecorder(
            spec=spec,
            graph=graph,
            task=self.task,
            records=self.commands.gaps,
            offset=self.offset,
            saved=saved,
            rewind=rewind,
            backfill=self.backfill,
            name_of=name_of,
            now_ns=lambda: clock.now()[0],
        )
        self.rebuild = RebuildGaps(
            spec=spec,
            head=head,
            graph=graph,
            task=self.task,
            recorder=self.recorder,
            rewind=rewind,
            backfill=self.backfill,
            now_ns=lambda: clock.now()[0],
        )

    def _compare_with_previous(self, saved: Mapping[str, bytes]) -> None:
        head = self.head
        #: The inputs that the previous version did not have, and those that no version has had.
        self.new_inputs = {
            route for route in self.spec.inputs if head.has_offset and route.address not in head.inputs
        }
        self.unread_inputs = {route for route in self.new_inputs if route.address not in head.numbers}
        #: The offset up to which a rebuild replays, if that includes the new inputs.
        self.extended_offset: ReaderOffset | None = None
        self.backlog = RewindBacklog.of(saved)
        self.closed = ClosedWindows(self.spec.outputs, saved)
        if head.rewind is not None and not head.rewind.is_silent:
            self.closed.clear()

    def _prepare_replay(self) -> None:
        if self.repeats is not None:
            self.repeats.attach(self.graph, self.head.first_inputs_ns, self.head.marks.newest)

    @property
    def _continued_by_key(self) -> dict[str, int]:
        """The part of `Rewind.continued` in which the last result of each key shows how far it has come."""
        continued = {} if self.rewind is None else self.rewind.continued
        return {
            address: since_ns
            for address, since_ns in continued.items()
            if self.closed.knows(address) and address not in self.spec.filtered_outputs
        }

    def _result_filter(self) -> ResultFilter | None:
        times = [own.since_ns for own in (self.backfill, self.rewind) if own and own.since_ns is not None]
        if not times:
            return None
        continued = self.rewind.continued if self.rewind is not None and self.backfill is None else {}
        continued = continued | dict.fromkeys(self._continued_by_key, ALL_TIMES)
        since_ns = {
            route: min(
                max(times), continued.get(route.address, END_OF_TIME_NS), self.kept.since_ns(route.address)
            )
            for route in self.spec.outputs
        }
        return ResultFilter(since_ns, self.head.incarnation, self.head.numbers, os.urandom(8))

    def _apply_since(self, now_ns: int) -> None:
        """Start a new task at its event time, if any."""
        since_ns = None if self.spec.start is None else self.spec.start.position.event_time_ns
        backfills = since_ns is not None and self.spec.backfills
        self.head.backfill = Rewind(ReaderOffset(), now_ns, since_ns) if backfills else None
        self.commands.start_at(None if backfills else since_ns, self.spec.inputs)

    def has_results_since(self, time_ns: int) -> bool:
        """Return whether each output whose state this run rebuilds has reached an event time."""
        return all(self.head.marks.newest.get(address, -1) >= time_ns for address in self.rebuild.lookbacks())

    def without_kept_results(self, gaps: Iterable[Gap]) -> Iterator[Gap]:
        """Yield the gaps of a rewind. Expired input is no gap for the results that it keeps."""
        assert self.rewind is not None
        since_ns = self.rewind.since_ns
        if self.rewind.is_silent:
            since_ns = min((ns + 1 for ns in self.head.marks.newest.values()), default=None)
        for gap in gaps:
            if since_ns is None or gap.cause != "before_start" or gap.until_ns is None:
                yield gap
            elif gap.until_ns + window_ns(self.graph) >= since_ns:
                yield Gap(
                    gap.cause, min(since_ns, gap.until_ns), gap.until_ns, id=gap.id, is_filled=gap.is_filled
                )

    def start_offset(self) -> ReaderOffset:
        """Return the offset from which this run reads. A forward seek does not apply to a new input."""
        head = self.head
        earlier_inputs = head.inputs
        since_ns = 0 if self.spec.start is None else self.spec.start.since_ns
        offset = head.offset_in(self.spec.inputs, self.offset.offset or ReaderOffset(since_ns=since_ns))
        if self.new_inputs and (resumed := offset if self.rewind is None else self.rewind.passed).since_ns:
            skipped = ReaderOffset(since_ns=resumed.since_ns)
            self.commands.skip_rules.append(SkipRule(skipped, END_OF_TIME_NS, inputs=earlier_inputs))
            resumed.since_ns = 0
        return offset

    def _declare_routes(self) -> list[tuple[Route[Any], int]]:
        """Declare the routes in their earlier order, because saved values refer to routes by index."""
        spec = self.spec
        known = {route.address: route for route in (*spec.inputs, *spec.outputs, *spec.routes)}
        routes = [
            (known.get(address) or _stand_in(at), number)
            for at, (address, number) in enumerate(self.head.numbers.items())
        ]
        for route, _ in routes:
            declare(self.graph, route)
        return [(route, number) for route, number in routes if route.address in known]

    def _attach_taps(self) -> dict[Route[Any], Tap]:
        links = self.graph.links
        return {route: links.tap(route, capacity=OUTPUT_EVENTS_MAX, own=True) for route in self.spec.outputs}

    @property
    def has_outputs(self) -> bool:
        """Whether events wait for a commit."""
        return any(tap.pending for tap in self._taps.values())

    @property
    def output_linger_s(self) -> float | None:
        """How long the pending outputs may wait, according to their routes' `linger`.

        None if there are none.
        """
        return min((self._lingers_s[route] for route, tap in self._taps.items() if tap.pending), default=None)

    @property
    def shortest_linger_s(self) -> float:
        """The shortest `linger` of its outputs."""
        return min(self._lingers_s.values(), default=0.0)

    @property
    def output_bytes(self) -> int:
        """The approximate size of the pending outputs."""
        return sum(tap.pending * self._event_bytes[route] for route, tap in self._taps.items())

    @property
    def is_full(self) -> bool:
        """Whether the pending outputs should be committed before the next step."""
        return self.output_bytes > self.room_bytes

    def clear(self, clearing: Clearing) -> None:
        """Have the task begin empty after the next commit. It raises the errors of `Task.clear`."""
        self.task.clear(clearing)
        self.recorder.record()

    def close(self) -> None:
        """End the task and its graph. It may take long if the task `has_workers`."""
        self.task.stop()
        self.graph.problems.close()
        self.graph.close()

    @property
    def paused_s(self) -> float:
        """How long the task still waits before its next attempt."""
        return self._clock.paused_s

    def advance(self) -> float | None:
        """Advance the clock to the current time.

        Return the seconds until the next timer, or until the end of a pause.
        """
        now_ns = self._clock.step()
        if self.task.is_paused() and self.has_outputs:
            # The next results wait for the checkpoint of these.
            return 0.0
        due = [at for at in (self.task.run_timers(), self.task.advance()) if at is not None]
        return self.paused_s or ((min(due) - now_ns) / 1e9 if due else None)

    def set_input_time(self, stored_ns: int | None) -> None:
        """Say when the next events were stored. 0: when the last ones were. None: they are live."""
        if stored_ns:
            self.head.stored_ns = self._stored_ns = stored_ns
        elif stored_ns is not None:
            stored_ns = self._stored_ns
        if self.spec.inputs:
            set_storage_time(self.graph, stored_ns)

    def push_gap(self, event: Event[Any], *, is_filled: bool = False) -> None:
        """Tell the stages that an event is a dead letter, or no longer one."""
        if self.spec.reads_progress and not event.provisional:
            content = event_gap(event, "dead_letter", is_filled)
            push_progress(
                self.graph, self._inputs.given(event.route), content, event.producer, event.route.tag
            )

    @property
    def report_s(self) -> float:
        """The seconds after which a checkpoint should release a progress report, or infinity."""
        progress = self.task.progress
        return math.inf if progress is None or self._is_silent else progress.checkpoint_s

    @property
    def _is_silent(self) -> bool:
        return self.rewind is not None and self.rewind.is_silent

    def leave_room(self, state_bytes: int) -> None:
        """Record how large the state is."""
        limit_bytes = self._checkpoints.limit_bytes
        self.room_bytes = (
            ROOM_BYTES if limit_bytes is None else min(max(0, limit_bytes - state_bytes) // 4, ROOM_BYTES_MAX)
        )

    def capture(
        self, parts: SavedParts, offset: ReaderOffset | None, *, whole: bool
    ) -> tuple[SavedParts, list[OutputBatch]]:
        """Return the state, and take the outputs that belong to it.

        :param parts: what `Task.save` has just returned
        :param whole: add no increments to them
        :raises TooLarge: if there were too many outputs
        """
        head = self.head
        outputs = self._take_outputs()
        gaps = self.rebuild.reports_before(outputs, self.kept.backfilled_until_ns)
        if (progress := self.task.progress) is not None:
            if self.repeats is not None and self.repeats.needs_reset and self.rewind is None:
                self.repeats.needs_reset = False
                progress.plan_reset()
            if offset is not None:
                progress.record_inputs(offset.first_keys.keys())
            with_reports = progress.around(outputs)
            outputs = outputs if self._is_silent else with_reports
        outputs = [*gaps, *outputs]
        if self.repeats is not None:
            outputs = [*self.repeats.take_reports(), *outputs]
        outputs = head.with_positions(outputs, self._checkpoints.producer, self._clock.now()[0])
        head.steady_ns = self._clock.now()[1]
        head.has_offset = offset is not None
        self.recorder.record(outputs)
        if self.spec.partitioner is not None:
            self.counters[SHARED_LETTERS] = self.dead.shared_events
        if self.rewind is not None:
            for name in self.counters.keys() & _COUNTED_ONCE:
                self.counters[name] = head.counters.get(name, 0)
        record_losses(self.spec.name, self.counters, head.counters, self._clock.now()[0] // 10**6)
        head.counters = dict(self.counters)
        # The numbers of routes that only another version has are kept for it.
        routes = self._numbered.current()
        head.numbers = head.numbers | {route.address: published(self.graph, route) for route in routes}
        if self._filter is not None:
            head.numbers |= self._filter.numbers
        return {
            **parts,
            **self.dead.save(whole=whole),
            **self.kept.parts,
            **({} if self.backlog is None else self.backlog.parts),
            **self.commands.parts,
            **head.parts,
            **self.closed.parts,
            **self.recorder.combined.parts,
            **self.offset.capture(offset, whole=whole),
        }, outputs

    def _is_numbered(self, route: Route[Any]) -> bool:
        """Return whether a route's sequence number is saved.

        The matches of an input with placeholders come last in the graph, and no saved value refers to them.
        """
        is_match = self._inputs.given(route).address != route.address
        return not is_match and route.addr.tokens[2:4] != _STAND_INS

    def _take_outputs(self) -> list[OutputBatch]:
        outputs = [batch for route, tap in self._taps.items() for batch in self._drain(route, tap)]
        continued = self._continued_by_key
        repeats = [
            self.closed.repeats_in(output, continued.get(output.address, ALL_TIMES)).union(
                () if self.repeats is None else self.repeats.repeats_in(output, self.commands.gaps)
            )
            for output in outputs
        ]
        for output, omitted in zip(outputs, repeats, strict=True):
            omitted.update(self.kept.omitted_in(output, self._clock.now()[0]))
        if self._filter is None and any(repeats):
            since_ns = dict.fromkeys(self.spec.outputs, ALL_TIMES)
            self._filter = ResultFilter(
                since_ns, self.head.incarnation, self.head.numbers, self.graph.incarnation
            )
        if self._filter is not None:
            outputs = self._filter.apply(outputs, repeats)
        if not outputs:
            return outputs
        self.counters["published"] += sum(output.count for output in outputs)
        marks = self.head.marks
        if self.rewind is not None:
            repeated = {output.address for output in outputs}
            if self.rewind.is_silent:
                # The earlier version may have closed these windows, and filtered out their results.
                repeated &= self.spec.filtered_outputs
            marks = ResultMarks(recomputed=dict.fromkeys(repeated, END_OF_TIME_NS))
        if self.repeats is not None:
            outputs = [self.repeats.tainted(output) for output in outputs]
        return [marks.tainted(output) for output in outputs]

    def _drain(self, route: Route[Any], tap: Tap) -> list[OutputBatch]:
        if tap.counters().dropped:
            raise TooLarge(
                f"{self.spec.name.consumer} published more than {OUTPUT_EVENTS_MAX} events, or 128 MiB,"
                f" on {route.text} at once",
                fix="emit fewer events for each input",
                item=route.text,
                because="step",
            )
        guard = self._checkpoints.guard
        outputs: list[OutputBatch] = []
        while (batch := tap.drain(BATCH_EVENTS_MAX, BATCH_BYTES_MAX)) is not None:
            meta = guard_batch(batch.meta, guard) if guard else batch.meta
            outputs.append(
                OutputBatch(
                    route.address,
                    batch.first_seq,
                    batch.count,
                    meta,
                    batch.payload,
                    route.schema.id,
                    batch.mixed_sources,
                )
            )
            self.head.marks.add_result(route.address, batch.time_max)
        if outputs:
            size = sum(output.size_bytes for output in outputs)
            self._event_bytes[route] = size // sum(output.count for output in outputs)
        return outputs


def _stand_in(index: int) -> Route[bytes]:
    """Return a route that takes the index of one which this version does not have."""
    return Route.parse(f"{'/'.join(_STAND_INS)}/r{index}", schema=Schema.bytes())
