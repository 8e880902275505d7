"""`TaskGraph`: restores a task in its graph from a checkpoint, and captures the next checkpoint."""

import math
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, Final

from msgspec.structs import replace

from meshfold_core.graph import Graph
from meshfold_core.model.event import Event
from meshfold_core.model.problems import Problems
from meshfold_core.model.route import Route
from meshfold_core.model.route_finder import RouteFinder
from meshfold_core.model.versions import CORRECTIONS_LEVEL, CurrentVersions, is_erasure
from meshfold_core.ports.clock import Clock
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.checkpoints.records import OutputBatch, SavedParts
from meshfold_mesh.consumers.checkpoints.saved_offset import SavedOffset
from meshfold_mesh.consumers.checkpoints.stored_parts import StoredParts
from meshfold_mesh.consumers.commands import AppliedCommands
from meshfold_mesh.consumers.dead_letters import DeadLetterRecord, DeadLetters
from meshfold_mesh.consumers.partitions.assignment import has_run
from meshfold_mesh.consumers.partitions.totals import SHARED_LETTERS
from meshfold_mesh.consumers.pipelines.corrections.repairs import Repairs
from meshfold_mesh.consumers.pipelines.corrections.replayed_results import ReplayedResults
from meshfold_mesh.consumers.pipelines.gaps.gap_recorder import GapRecorder
from meshfold_mesh.consumers.pipelines.gaps.rebuild_gaps import RebuildGaps
from meshfold_mesh.consumers.pipelines.operators_task import OperatorsTask
from meshfold_mesh.consumers.pipelines.published_results import PublishedResults
from meshfold_mesh.consumers.pipelines.rebuild.result_repeats import ResultRepeats
from meshfold_mesh.consumers.pipelines.replay import Replay
from meshfold_mesh.consumers.pipelines.route_numbers import RouteNumbers
from meshfold_mesh.consumers.pipelines.task import Clearing, TaskContext, TaskSpec
from meshfold_mesh.consumers.pipelines.task_clock import TaskClock
from meshfold_mesh.consumers.pipelines.task_header import TaskHeader
from meshfold_mesh.consumers.pipelines.task_outputs import TaskOutputs
from meshfold_mesh.consumers.producer_shares import ProducerShares
from meshfold_mesh.consumers.ranges import FIRST_NS, LAST_NS, Keys, Range, key_text
from meshfold_mesh.consumers.recent_losses import record_losses
from meshfold_mesh.delivery.input_time import input_time_of
from meshfold_mesh.durable import ReaderOffset
from meshfold_native import (
    as_first_versions,
    batch_times,
    correct_table,
    event_gap,
    format_level_of,
    push_progress,
    set_intermediate,
    set_storage_time,
)

__all__ = ("TaskGraph",)

#: The counters that a replay must not increase again.
_COUNTED_ONCE: Final = ("late", "invalid", "missed", "recovered")
#: How long progress reports wait for the repair of a provisional result.
REPORTS_HELD_NS: Final = 30 * 10**9


def _intermediate_tags(spec: TaskSpec) -> list[bytes]:
    stored = {*spec.inputs, *spec.live_inputs, *(route for route in spec.outputs if route.has_history)}
    return [route.tag for route in (*spec.routes, *spec.outputs) if route not in stored]


class TaskGraph:
    """A task in its graph, as of a commit.

    :param problems: the problems of its node
    :param name_of: see `Directory.name_of`
    :param has_predecessors: whether a node that this one has replaced may have published its results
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
        has_predecessors: bool = False,
        is_shreddable: Callable[[Route[Any]], bool] = lambda route: False,
    ) -> None:
        saved = checkpoints.state.parts if has_run(checkpoints.state.parts) else StoredParts()
        self.spec: Final = spec
        self.head: Final = head
        self.offset: Final = SavedOffset(saved)
        self._checkpoints = checkpoints
        self._inputs = RouteFinder(spec.inputs)
        self._clock = TaskClock(clock, head.steady_ns)
        #: that of the outputs in the last checkpoint
        self.saved_producer_id: Final = checkpoints.producer_id.with_incarnation(head.incarnation)
        if head.next_state_id:
            head.begin_incarnation()
        self.producer_id: Final = checkpoints.producer_id.with_incarnation(head.incarnation)
        self.commands: Final = AppliedCommands.of(saved)
        self.replay: Final = Replay(spec, head, saved, self.commands, clock.now()[0])
        self.results: Final = PublishedResults(spec, head, saved, self.replay, self.commands, repeats)
        self.outputs: Final = TaskOutputs(spec, head, checkpoints)
        rewind = self.replay.rewind
        graph = Graph(
            name=spec.name.consumer,
            clock=self._clock,
            producer=checkpoints.producer,
            incarnation=self.results.graph_incarnation or self.producer_id.incarnation,
        )
        self.graph: Final = graph
        self._numbers = RouteNumbers(spec, graph)
        set_intermediate(graph, _intermediate_tags(spec))
        if problems is not None:
            graph.problems = problems.part(spec.name.text)
        self.counters: Final = Counter(head.counters)
        self.dead: Final = DeadLetters(
            (*spec.inputs, *spec.routes),
            saved,
            checkpoints.limit_bytes,
            lambda: clock.now()[0] // 1_000_000,
            shares,
            rewind_ns=0 if rewind is None else rewind.began_ns,
            format_level=lambda: format_level_of(graph),
        )
        self._clock.step()
        #: returns the argument of `set_input_time` for a batch
        self.input_time: Final = input_time_of((*spec.inputs, *spec.live_inputs))
        self._stored_ns = head.stored_ns or clock.now()[0]
        if spec.inputs:
            self.set_input_time(0)
        self._numbers.declare(head.numbers)
        # Events that a task publishes during its creation count only the first time.
        if not saved:
            self.outputs.attach(graph)
        self.task: Final = spec.make(
            TaskContext(
                graph,
                saved,
                self.counters,
                self.dead,
                self._clock,
                rewind is not None,
                head.epoch_seed,
                self.push_gap,
                self.producer_id.group,
                self.replay.new_inputs,
                self.replay.unread_inputs,
                is_shreddable,
                self.results.cuts.apply,
                self.replay.has_removed_input,
            )
        )
        # While it replays, readers still have to wait for the origins of its earlier state.
        if checkpoints.has_retired_runners and rewind is None and self.task.progress is not None:
            self.task.progress.plan_reset()
        self.results.attach(graph)
        if repeats is not None:
            repeats.attach(graph, head.first_inputs_ns, head.marks.newest)
        self._clock.flows = self.task.has_workers
        if saved:
            self._numbers.restore(head.numbers)
            self.outputs.attach(graph)

        self._wall_ns: Callable[[], int] = lambda: clock.now()[0]
        self.repairs: Final = Repairs(graph, saved, self.counters, self._wall_ns)
        self.replayed: Final = self._replayed_results()
        self._has_predecessors = has_predecessors and not saved
        #: whether the state is that of another version of the program
        self.is_edited = False
        #: when the input was stored that the last checkpoint had
        self._captured_ns = head.stored_ns
        self.recorder: Final = GapRecorder(
            spec=spec,
            graph=graph,
            task=self.task,
            records=self.commands.gaps,
            offset=self.offset,
            rewind=rewind,
            backfill=self.replay.backfill,
            name_of=name_of,
            repairs=self.repairs,
            now_ns=lambda: clock.now()[0],
        )
        self.rebuild: Final = RebuildGaps(
            spec=spec,
            head=head,
            graph=graph,
            task=self.task,
            recorder=self.recorder,
            rewind=rewind,
            backfill=self.replay.backfill,
            now_ns=lambda: clock.now()[0],
        )

    def _replayed_results(self) -> ReplayedResults | None:
        if (rewound := self.replay.rewound) is None:
            return None
        saved, first = (
            {name: seen.ranges for name, seen in offset.sources.items() if seen.ranges}
            for offset in (self.offset.offset or ReaderOffset(), self.head.first_offset)
        )
        routes = self.spec.reported_outputs
        return ReplayedResults(self.graph, routes, rewound, self.repairs, is_whole=saved == first)

    def start_repairs(self) -> None:
        """Correct the results from now on, if the format level permits it. Idempotent."""
        repairs = self.repairs
        task = self.task
        if repairs.has_started or format_level_of(self.graph) < CORRECTIONS_LEVEL:
            return
        if not isinstance(task, OperatorsTask):
            return
        now_ns = self._wall_ns()
        past = repairs.past
        newest_ns = now_ns if self._has_predecessors else max(self.head.marks.newest.values(), default=None)
        next_ns = FIRST_NS if newest_ns is None else min(newest_ns, now_ns) + 1
        if past.producer != self._checkpoints.producer:
            # They were promised to be final, or another producer has published them.
            past.closed_ns = max(past.closed_ns, next_ns)
            repairs.end_rewind()
            if self._has_predecessors or not repairs.is_new:
                past.foreign_ns = max(past.foreign_ns, next_ns)
            if newest_ns is not None:
                past.record_time(0, 0)
            if self.head.stored_ns:
                # Otherwise a late or redriven event would enter a running state without any result.
                past.state_ns = max(past.state_ns, self.head.stored_ns)
        elif past.version != task.wiring.program:
            past.kept_ns = max(past.kept_ns, next_ns)
            self.is_edited = True
        if repairs.is_new and self.head.stored_ns:
            past.state_ns = LAST_NS
        start = self.spec.start
        if repairs.is_new and start is not None and start.position.event_time_ns is not None:
            past.start_ns = min(start.position.event_time_ns, now_ns if newest_ns is not None else LAST_NS)
        past.producer = self._checkpoints.producer
        past.version = task.wiring.program
        repairs.closed_after_ns = self.spec.closed_after_ns
        repairs.is_rebuilding = self.replay.rewind is not None
        repairs.rewound_ns = None if self.replay.rewound is None else self.replay.rewound.since_ns
        repairs.start(task.wiring, has_side_effects=task.has_side_effects)

    def take_revisions(self, route: Route[Any], events: Sequence[Event[Any]]) -> None:
        """Invalidate the results of an input's revisions, in a step."""
        if erasures := list(filter(is_erasure, events)):
            self.repairs.erasers.update(own.producer for own in erasures)
            versions = CurrentVersions(erasures)
            letters = ((letter, self.dead.event_of(letter)) for letter in self.dead.find())
            self._end_letters([letter for letter, event in letters if event and versions.is_erased(event)])
        correct_table(self.graph, route, events)
        if route in self.spec.table_inputs:
            # The lookups know which events have used these versions.
            return
        causes = [(Range(Keys("key", key_text(own)), own.time, own.time), own.producer) for own in events]
        self.repairs.invalidate(route, causes)
        self._end_letters(
            self.dead.find([own.replaces for own in events if own.replaces]) if self.dead else []
        )
        for event in () if self.repairs.covers_all else events:
            self.push_gap(event, cause="late")

    def _end_letters(self, letters: Sequence[DeadLetterRecord]) -> None:
        for letter in letters:
            if (event := self.dead.event_of(letter)) is not None:
                self.push_gap(event, is_filled=True)
        self.dead.remove(letters, "read_again")

    def has_results_since(self, time_ns: int) -> bool:
        """Return whether each output whose state this run rebuilds has reached an event time."""
        return all(self.head.marks.newest.get(address, -1) >= time_ns for address in self.rebuild.lookbacks())

    def clear(self, clearing: Clearing) -> None:
        """Have the task begin empty after the next commit. It raises the errors of `Task.clear`."""
        self.task.clear(clearing)
        self.recorder.record()

    def close(self) -> None:
        """End the task and its graph. It may take long if the task `has_workers`."""
        self.task.stop()
        self.repairs.close()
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
        if self.task.is_paused() and self.outputs.are_pending:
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

    def end_redrive(self, event: Event[Any]) -> None:
        """Record that the graph has taken the event of a dead letter."""
        self.push_gap(event, is_filled=True)
        if not self.repairs.invalidate_redriven(self._inputs.given(event.route), event):
            self.push_gap(event, cause="late")

    def push_gap(self, event: Event[Any], *, cause: str = "dead_letter", is_filled: bool = False) -> None:
        """Tell the stages that they lack an event, or no longer do."""
        if self.spec.reads_progress and not event.provisional:
            content = event_gap(event, cause, is_filled)
            push_progress(
                self.graph, self._inputs.given(event.route), content, event.producer, event.route.tag
            )

    @property
    def report_s(self) -> float:
        """The seconds after which a checkpoint should release a progress report, or infinity."""
        progress = self.task.progress
        is_held = self.replay.rewind is not None or self._awaits_repair
        return math.inf if progress is None or is_held else progress.checkpoint_s

    @property
    def _awaits_repair(self) -> bool:
        """Whether readers must not hear of its progress yet, because a result is provisional until then."""
        since_ns = self.repairs.waiting_since_ns("awaited") if self.repairs.invalid else None
        return since_ns is not None and self._wall_ns() - since_ns < REPORTS_HELD_NS

    def _corrections(self) -> list[OutputBatch]:
        room_bytes = self.outputs.room_bytes
        pending = None if self.replayed is None else self.replayed.pending
        if pending is None or pending.is_done:
            is_rewound = self.repairs.is_rewinding
            outputs = self.repairs.publish(room_bytes, self.outputs.take)
            return outputs if is_rewound else list(map(self.results.cuts.of_repair, outputs))
        outputs = pending.publish(room_bytes, {}, (), self.outputs.take, keeps_origins=False)
        if self.repairs.has_started:
            return outputs
        return [replace(output, meta=as_first_versions(output.meta)) for output in outputs]

    def _results(self, *, is_prompt: bool) -> tuple[list[OutputBatch], list[OutputBatch]]:
        """Take the live results and the corrections. The second list has those that a rewind withholds."""
        repairs = self.repairs
        self.start_repairs()
        repairs.collect()
        live = self.outputs.take()
        if repairs.has_started:
            for output in live:
                repairs.past.record_time(batch_times(output.meta)[2], self._captured_ns)
            self._captured_ns = self.head.stored_ns
        withheld: list[OutputBatch] = []
        if (replayed := self.replayed) is not None and not replayed.is_complete:
            repeats = self.results.repeats
            withheld = [
                own if repeats is None else repeats.tainted(own)
                for own in live
                if own.address in replayed.outputs
            ]
            live = [own for own in live if own.address not in replayed.outputs]
            replayed.add(withheld)
        live = self.results.select(live, self.graph)
        live = [repairs.hold_back(output, is_prompt=is_prompt) for output in live]
        corrections = self.results.renumbered(self._corrections())
        self._record_doubts()
        return [*live, *corrections], withheld

    def _record_doubts(self) -> None:
        cuts = self.results.cuts
        if self.head.rewind is None and cuts.needs_rebuild:
            cuts.end_rebuild(self.graph, self._wall_ns())
        doubts = cuts.doubts
        for doubt in doubts:
            if doubt.output.has_history:
                self.recorder.add_doubt(doubt)
            if not doubt.is_missing:
                # A repair would remove the taint.
                self.repairs.past.kept_ns = max(self.repairs.past.kept_ns, doubt.results.until_ns + 1)
        doubts.clear()

    def capture(
        self, parts: SavedParts, offset: ReaderOffset | None, *, whole: bool, is_prompt: bool = False
    ) -> tuple[SavedParts, list[OutputBatch]]:
        """Return the state, and take the outputs that belong to it.

        :param parts: what `Task.save` has just returned
        :param whole: add no increments to them
        :param is_prompt: whether a repair can follow at once
        :raises TooLarge: if there were too many outputs
        """
        head = self.head
        repeats = self.results.repeats
        outputs, withheld = self._results(is_prompt=is_prompt)
        if outputs:
            self.counters["published"] += sum(output.count for output in outputs)
        gaps = self.rebuild.reports_before(outputs if self.replayed is None else ())
        if (progress := self.task.progress) is not None:
            if repeats is not None and repeats.needs_reset and self.replay.rewind is None:
                repeats.needs_reset = False
                progress.plan_reset()
            if offset is not None:
                progress.record_inputs(offset.first_keys.keys())
            is_held = self._awaits_repair
            with_reports = progress.around(outputs, is_held=is_held)
            self.repairs.record_checkpoint(has_report=not is_held and len(with_reports) > len(outputs))
            if self.replayed is not None:
                self.replayed.add_reports(own for own in with_reports if not own.count)
            outputs = with_reports if self.replay.rewind is None else outputs
        outputs = [*gaps, *self.recorder.take_reports(), *outputs]
        if repeats is not None:
            outputs = [*repeats.take_reports(), *outputs]
        outputs = head.with_positions(outputs, self._checkpoints.producer, self._clock.now()[0])
        head.steady_ns = self._clock.now()[1]
        head.has_offset = offset is not None
        self.recorder.record([*withheld, *outputs])
        if self.spec.partitioner is not None:
            self.counters[SHARED_LETTERS] = self.dead.shared_events
        if self.replay.rewind is not None:
            for name in self.counters.keys() & _COUNTED_ONCE:
                self.counters[name] = head.counters.get(name, 0)
        record_losses(self.spec.name, self.counters, head.counters, self._clock.now()[0] // 10**6)
        head.counters = dict(self.counters)
        # The numbers of routes that only another version has are kept for it.
        head.numbers = {**head.numbers, **self._numbers.current(), **self.results.numbers}
        return {
            **parts,
            **self.dead.save(whole=whole),
            **self.commands.parts,
            **head.parts,
            **self.results.cuts.parts(self.graph),
            **self.offset.capture(offset, whole=whole),
        }, outputs
