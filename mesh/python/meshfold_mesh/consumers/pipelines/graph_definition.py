"""`GraphDefinition`: restores a task in a graph from its last checkpoint, for each run."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, NamedTuple

from msgspec import structs

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import GrantDenied, TooLarge
from meshfold_core.kernel.stream import EventStream
from meshfold_core.logs import get_logger
from meshfold_core.model.route import Route
from meshfold_core.operators.layers import Rewrite
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.checkpoints.saved_offset import SavedOffset
from meshfold_mesh.consumers.partitions.assignment import ASSIGNMENT, has_run
from meshfold_mesh.consumers.pipelines.analysis.output_progress import report_batch
from meshfold_mesh.consumers.pipelines.corrections.repairs import FUTURE_NS, Repairs
from meshfold_mesh.consumers.pipelines.inputs.live_inputs import subscribe
from meshfold_mesh.consumers.pipelines.inputs.partition_inputs import PartitionInputs
from meshfold_mesh.consumers.pipelines.inputs.task_inputs import TaskInputs
from meshfold_mesh.consumers.pipelines.inputs.unpartitioned_inputs import UnpartitionedInputs
from meshfold_mesh.consumers.pipelines.reader_window import ReaderWindow
from meshfold_mesh.consumers.pipelines.rebuild.last_results import LastResults
from meshfold_mesh.consumers.pipelines.rebuild.missing_input import ALL_INPUTS, InputGap, MissingInput
from meshfold_mesh.consumers.pipelines.rebuild.new_inputs import extended_offset
from meshfold_mesh.consumers.pipelines.rebuild.result_marks import ResultMarks
from meshfold_mesh.consumers.pipelines.rebuild.result_repeats import ResultRepeats
from meshfold_mesh.consumers.pipelines.rebuild.rewind import Rewind
from meshfold_mesh.consumers.pipelines.rebuild.saved_operators import is_widened, saved_widths
from meshfold_mesh.consumers.pipelines.rebuild.state_loss import missing_input, require_no_loss
from meshfold_mesh.consumers.pipelines.rebuild.version_cuts import VersionCuts
from meshfold_mesh.consumers.pipelines.resumption import resumed_parts, summarize
from meshfold_mesh.consumers.pipelines.running.checkpoint_store import CheckpointStore
from meshfold_mesh.consumers.pipelines.running.graph_runner import GraphRunner
from meshfold_mesh.consumers.pipelines.running.step_runner import StepRunner
from meshfold_mesh.consumers.pipelines.task import TaskSpec
from meshfold_mesh.consumers.pipelines.task_graph import TaskGraph
from meshfold_mesh.consumers.pipelines.task_header import TaskHeader
from meshfold_mesh.consumers.ranges import ALL_KEYS, FIRST_NS, LAST_NS, Range
from meshfold_mesh.consumers.resume_point import TaskResumePoint
from meshfold_mesh.consumers.runner import (
    NewOffset,
    RunContext,
    TaskDefinition,
    producer_shares,
    task_producers,
)
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.durable.earlier_runs import QUERY_S
from meshfold_mesh.durable.reading.seeker import Seeker
from meshfold_mesh.protocol.consumers import ConsumerCommand
from meshfold_native import end_report

__all__ = ("GraphDefinition",)

_log = get_logger("meshfold.mesh")


class _EndedRun(NamedTuple):
    """How the last run in this process has ended."""

    #: the numbers that its last checkpoint may have
    checkpoints: tuple[int, ...] = ()
    #: `StepRunner.was_slow`
    was_slow: bool = False
    #: why the step after that checkpoint could not be committed
    error: str = ""


async def _restore(create: Callable[[], TaskGraph]) -> TaskGraph:
    """Restore the graph in a thread, because installing operators and their state can outlast a lease."""
    restored = Future[TaskGraph]()
    try:
        await asyncio.to_thread(lambda: restored.set_result(create()))
    except asyncio.CancelledError:
        # The thread continues.
        restored.add_done_callback(lambda _: restored.result().close())
        raise
    return restored.result()


async def _start(graph: TaskGraph, steps: StepRunner, scope: Scope) -> None:
    def on_exception(source: str, error: BaseException) -> None:
        scope.call_soon_threadsafe(
            partial(scope.record_exception, f"{source} in {graph.spec.name.text}", error)
        )

    start = partial(graph.task.start, partial(scope.call_soon_threadsafe, steps.has_news.set), on_exception)
    if graph.task.has_workers:
        await asyncio.to_thread(start)
    else:
        start()


@contextlib.asynccontextmanager
async def _closing(graph: TaskGraph) -> AsyncGenerator[None]:
    try:
        yield
    finally:
        if graph.task.has_workers:
            await asyncio.shield(asyncio.to_thread(graph.close))
        else:
            graph.close()


def _has_resumed(checkpoints: Checkpoints, graph: TaskGraph) -> bool:
    """Return whether this is the first run of a task that continues that of a replaced node."""
    return checkpoints.is_local and graph.replay.is_silent and not graph.head.producer


class GraphDefinition(TaskDefinition):
    """A pipeline, a partition of one, or a queue."""

    has_state = True

    def __init__(self, spec: TaskSpec) -> None:
        self._spec = spec
        self.name = spec.name
        self.kind = spec.kind
        self.inputs = spec.inputs
        self.outputs = spec.outputs
        self.state_bytes = spec.state_bytes
        self.partitioner = spec.partitioner
        self.version = spec.version
        self.live_inputs = spec.live_inputs
        self.remote_ports = spec.remote_ports
        self._last_run = _EndedRun()
        #: The streams of the live inputs, if they outlive the runs.
        self._streams: list[EventStream[Any]] | None = None

    def prepare(self, context: RunContext) -> None:
        """Subscribe to the live inputs now, so that the task gets what the program publishes next."""
        self._streams = self._subscribe(context, context.scope)

    def _subscribe(self, context: RunContext, scope: Scope) -> list[EventStream[Any]]:
        streams = subscribe(context.me.graph, self.live_inputs)
        for stream in streams:
            scope.defer(stream.close)
        return streams

    def offset(self, saved: Mapping[str, bytes]) -> ReaderOffset | None:
        """See `TaskDefinition.offset`."""
        head = TaskHeader.of(self._spec, saved, 0)
        if (offset := SavedOffset(saved).offset) is not None:
            offset = head.offset_in(self.inputs, offset)
        return offset if head.rewind is None else head.rewind.passed

    def salvage(
        self, context: RunContext, saved: Mapping[str, bytes], rewind: ConsumerCommand
    ) -> dict[str, bytes]:
        """Keep the offset, so that the repeated results are tainted."""
        now_ns = context.me.clock.physical.now()[0]
        head = TaskHeader.of(self._spec, {}, now_ns)
        if (passed := self.salvaged_offset(saved, rewind)) is None or saved.keys() <= {
            *head.parts,
            ASSIGNMENT,
        }:
            return {}
        # It publishes nothing until the command has said which results are kept.
        head.rewind = Rewind(passed, now_ns)
        return head.parts

    @property
    def can_resume(self) -> bool:
        """The actors at its remote ports compare the numbers of its events, which would begin again."""
        return super().can_resume and not self.remote_ports

    def resume_point(
        self, saved: Mapping[str, bytes], offset: ReaderOffset, dead: int
    ) -> TaskResumePoint | None:
        """See `TaskDefinition.resume_point`."""
        return summarize(self._spec, saved, offset, dead)

    async def resumed(
        self, context: RunContext, checkpoints: Checkpoints, point: TaskResumePoint
    ) -> dict[str, bytes] | None:
        """See `TaskDefinition.resumed`."""
        return await resumed_parts(context, self._spec, checkpoints.producer, point)

    async def hand_over(
        self, context: RunContext, checkpoints: Checkpoints, offset: NewOffset | None = None
    ) -> dict[str, bytes]:
        """See `TaskDefinition.hand_over`. The outputs keep their numbers."""
        head = self._head(context, checkpoints)
        declared = {route.address for route in self.outputs}
        outputs = [output for output in checkpoints.state.outputs if output.address in declared]
        await checkpoints.send(outputs, checkpoints.producer_id.with_incarnation(head.incarnation))
        if offset is not None:
            self._plan_rebuild(head, offset, context.me.clock.physical.now()[0])
            head.inputs = [route.address for route in self.inputs]
            head.probe = None
            if self.name.task in ("0", "main"):
                head.counters["states_dropped"] = head.counters.get("states_dropped", 0) + 1
            parts = head.parts | Repairs.inherited(offset.previous)
            parts |= VersionCuts.parts_of(next(filter(None, map(VersionCuts.shapes_in, offset.previous)), {}))
            return parts | SavedOffset.parts_of(head.first_offset if head.has_offset else None)
        return head.parts

    async def end_outputs(
        self, context: RunContext, checkpoints: Checkpoints, successors: Sequence[bytes]
    ) -> None:
        """See `TaskDefinition.end_outputs`."""
        if not (self._spec.reported_outputs and has_run(checkpoints.state.parts)):
            return
        reports = [report_batch(route, end_report(successors)) for route in self._spec.reported_outputs]
        head = self._head(context, checkpoints)
        reports = head.with_positions(reports, checkpoints.producer, 0)
        producer_id = checkpoints.producer_id.with_incarnation(head.incarnation)
        if checkpoints.is_local:
            await checkpoints.commit(checkpoints.state.unchanged(), reports, producer_id, 0, Rewrite())
        await checkpoints.send(reports, producer_id)

    def _plan_rebuild(self, head: TaskHeader, new: NewOffset, now_ns: int) -> None:
        """Have a task with other keys rewind, up to the offset of the old tasks."""
        old = [TaskHeader.of(self._spec, saved, 0) for saved in new.previous]
        # The task's own progress was about other keys, so it is replaced by that of all old tasks.
        head.marks = ResultMarks(repeated_ns=max(other.marks.repeated_ns for other in (head, *old)))
        head.missing = MissingInput()
        head.has_offset = new.offset is not None
        head.rewind = None
        if new.offset is None:
            # There is no progress to catch up with, so the task begins like a new consumer.
            return
        # Replay from where the old state began, so that the new state covers the same events. A task without
        # an offset has read nothing, and does not know that place.
        head.start = next((other.start for other in old if other.has_offset), b"")
        # The old tasks have published the results up to this offset, so the rewind publishes none.
        head.rewind = Rewind(new.offset, now_ns)
        # The exception is a window that closes sooner, because it has another width.
        for saved in new.previous:
            for address, before_ns in saved_widths(saved).items():
                after_ns = self._spec.widths_ns.get(address, before_ns)
                if after_ns != before_ns and not is_widened(before_ns, after_ns):
                    head.rewind.continued[address] = 1 + max(own.marks.newest.get(address, 0) for own in old)
        # An unfinished backfill continues after the rewind. It still withholds the results before `since`.
        head.backfill = next((other.backfill for other in old if other.backfill), None)
        for other in old:
            # An interrupted rewind may still owe results, and any of its keys may now belong to this task.
            head.rewind.include(other.rewind)
            if other.has_offset and any(route.address not in other.inputs for route in self.inputs):
                # The old task never read one of the inputs, so the rewind does not replay it.
                head.missing.add(InputGap(ALL_INPUTS, now_ns))
            for address, time_ns in other.marks.newest.items():
                # Results up to this time are tainted as recomputed. Only the
                # earliest time is safe, because a slower task has not published the results after it.
                head.marks.newest[address] = min(time_ns, head.marks.newest.get(address, time_ns))
        if not head.rewind.is_silent:
            head.recompute(min(other.recomputed_ns for other in old if other.rewind))

    async def require_rebuildable(self, context: RunContext, change: str) -> None:
        """See `TaskDefinition.require_rebuildable`."""
        if (needs := self._spec.rebuild_needs) is not None:
            now_ns = context.me.clock.physical.now()[0]
            await require_no_loss(context, self, change, needs, stored_ns=(0, now_ns), node="")

    async def _prepare_rebuild(self, context: RunContext, checkpoints: Checkpoints, graph: TaskGraph) -> None:
        """Decide whether this version may replace the saved state, before anything is written."""
        head = graph.head
        lost = graph.task.lost_state()
        passed = graph.offset.offset if graph.replay.rewind is None else graph.replay.rewind.passed
        stored_ns = head.first_offset.stream_offset.time_ns, head.stored_ns
        # An output that has moved to a new input gets its windows again.
        moved = graph.rebuild.outputs_only_of(graph.replay.unread_inputs)
        if (
            lost is not None
            and lost.is_optional
            and (why := await missing_input(context, lost.needs, stored_ns))
        ):
            _log.warning("%s keeps its state, although %s: %s", self.name.text, lost.change, why)
            graph.task.keep_state()
            lost = None
        if _has_resumed(checkpoints, graph):
            # The last version on the other node may have had other windows, or other functions.
            moved = [*moved, *(self._spec.shapes if graph.is_edited else graph.rebuild.lookbacks())]
        # An output without a state has no operator to rebuild, and all are rebuilt for other partitions.
        stateful = () if graph.replay.is_silent else graph.rebuild.lookbacks()
        moved = [*moved, *(address for address in graph.results.cuts.reshaped if address not in stateful)]
        if lost is None or passed is None:
            await self._set_cuts(context, checkpoints, graph, moved)
            if (rewind := graph.replay.rewind) is not None and rewind.is_silent:
                rewind.continued |= graph.results.cuts.continued
            return
        if self._spec.rebuild_needs is not None and graph.replay.rewind is None:
            node = context.me.name if checkpoints.is_local else ""
            await require_no_loss(context, self, lost.change, lost.needs, stored_ns=stored_ns, node=node)
        self.admit_rebuild()
        _log.warning("%s rebuilds its state: %s", self.name.text, lost.change or "it has a new operator")
        continued = [*lost.retimed, *moved, *(graph.replay.rewind.continued if graph.replay.rewind else ())]
        rebuilt = [*continued, *graph.rebuild.lookbacks(lost.kept)]
        await self._set_cuts(context, checkpoints, graph, rebuilt)
        new = [route for route in self.inputs if route in graph.replay.new_inputs]
        is_readable = context.log.reachable or all(route.local for route in new)
        if new and is_readable and not head.start and graph.task.can_replay(lost.kept):
            filters = {} if self.partitioner is None else self.partitioner.filters(int(self.name.task))
            offset = await extended_offset(context.log, passed, new, head.stored_ns, filters)
            graph.replay.include_new_inputs(offset)

    async def _set_cuts(
        self, context: RunContext, checkpoints: Checkpoints, graph: TaskGraph, addresses: Sequence[str]
    ) -> None:
        """Let some outputs continue after the last result of each key."""
        past, _ = Repairs.saved_in(checkpoints.state.parts) or (graph.repairs.past, [])
        offset = graph.offset.offset or ReaderOffset()
        first_ns = None if graph.replay.new_inputs else max(past.kept_ns, past.start_ns, offset.since_ns or 0)
        now_ns = context.me.clock.physical.now()[0]
        cuts = graph.results.cuts
        has_resumed = _has_resumed(checkpoints, graph)
        written = {*graph.head.numbers, *graph.head.marks.newest}
        for route in (own for own in self.outputs if own.address in addresses):
            is_needed = cuts.is_needed(route.address)
            if not (has_resumed or (is_needed and route.address in written)):
                continue
            last = await self._last_results(context, checkpoints, graph, route)
            if has_resumed and graph.is_edited:
                kept_ns = max(graph.repairs.past.kept_ns, min(last.newest_ns, now_ns) + 1)
                graph.repairs.past.kept_ns = kept_ns
            if is_needed:
                cuts.follow(graph.graph, route, last, first_ns, is_edited=graph.is_edited)
            else:
                cuts.compare_keys(route.address, last)
            before_ns = saved_widths(checkpoints.state.parts).get(route.address, 0)
            if before_ns != (after_ns := self._spec.widths_ns.get(route.address, 0)):
                graph.repairs.past.record_widths(route.address, before_ns, after_ns)
            if shown := last.provisional:
                graph.repairs.invalidate_provisional(route.address, shown)

    def _can_read(self, context: RunContext, checkpoints: Checkpoints, route: Route[Any]) -> bool:
        """Return whether the start of a version may wait for the history of a route."""
        inputs = (*self.inputs, *self.live_inputs)
        has_own_input = any(own.local or own.addr.owner == context.me.name for own in inputs)
        # Any other task would have nothing to do while it waits for its connection.
        works_offline = checkpoints.is_local and has_own_input and not context.log.is_connected
        return route.local or (context.log.reachable and not works_offline)

    async def _find_ahead(self, context: RunContext, checkpoints: Checkpoints, graph: TaskGraph) -> None:
        """Find the input of an edited function that is dated after its storage. Open windows hold it."""
        offset = graph.offset.offset
        has_windows = any(shape.holding.ns for shape in self._spec.shapes.values())
        if offset is None or not (graph.is_edited and has_windows) or graph.replay.is_active:
            return
        stored_ns = graph.head.stored_ns
        store = CheckpointStore(context, graph, offset, LAST_NS)
        others = {*self._spec.table_inputs, *graph.replay.new_inputs}
        for route in (own for own in self.inputs if own not in others):
            if stored_ns and self._can_read(context, checkpoints, route):
                try:
                    async with asyncio.timeout(QUERY_S):
                        read = await store.read_input(
                            route, Range(ALL_KEYS, stored_ns + 1, stored_ns + FUTURE_NS)
                        )
                except (GrantDenied, TimeoutError) as error:
                    _log.warning("%s cannot read its newest input again: %r", self.name.text, error)
                else:
                    times_ns = (event.time for event in read.events)
                    graph.repairs.ahead_ns = max([graph.repairs.ahead_ns, *times_ns])

    async def _last_results(
        self, context: RunContext, checkpoints: Checkpoints, graph: TaskGraph, route: Route[Any]
    ) -> LastResults:
        """If the output cannot be read, only the time of its newest result is known."""
        past = graph.repairs.past
        has_former_producers = max(past.closed_ns, past.foreign_ns) > FIRST_NS
        newest_ns = graph.head.marks.newest.get(route.address)
        now_ns = context.me.clock.physical.now()[0]
        if _has_resumed(checkpoints, graph):
            # The other node may have gone on after its last report.
            newest_ns = max(now_ns, newest_ns or 0)
        elif newest_ns is None and not has_former_producers:
            return LastResults()
        newest_ns = now_ns if newest_ns is None else newest_ns
        if not route.has_history:
            return LastResults(newest_ns)
        if self._can_read(context, checkpoints, route):
            producers = task_producers(context, self.inputs, checkpoints.producer_id)
            try:
                async with asyncio.timeout(QUERY_S):
                    await checkpoints.wait_until_stored()
                last = await LastResults.read(
                    context.durable.scanner(route, QUERY_S),
                    None if has_former_producers else producers,
                    checkpoints.state.outputs,
                    now_ns,
                )
            except (GrantDenied, TimeoutError) as error:
                _log.warning("%s cannot read where its earlier results end: %r", self.name.text, error)
            else:
                last.others_ns = min(last.others_ns, newest_ns)
                return last
        last = LastResults(newest_ns)
        if held_ns := graph.results.cuts.held_ns(route.address):
            last.shown_ns = max(0, newest_ns - held_ns), newest_ns
        return last

    async def _start_live(
        self, context: RunContext, scope: Scope, graph: TaskGraph, inputs: TaskInputs
    ) -> None:
        rewind = graph.replay.rewind
        routes = self.live_inputs
        streams: list[EventStream[Any]] = []
        if rewind is not None and rewind.is_silent:
            # A rewind that publishes nothing would lose the results of live events.
            routes = tuple(route for route in routes if route.latest)
        else:
            streams = self._subscribe(context, scope) if self._streams is None else self._streams
        is_loaded = await inputs.live.start(
            context, scope, routes, streams, lambda: inputs.reader.read_until_s, is_replay=rewind is not None
        )
        if rewind is not None and not is_loaded:
            graph.rebuild.missing.add(InputGap(ALL_INPUTS, rewind.began_ns))

    async def _follow(self, context: RunContext, checkpoints: Checkpoints, graph: TaskGraph) -> TaskInputs:
        await self._prepare_rebuild(context, checkpoints, graph)
        await self._find_ahead(context, checkpoints, graph)
        spec = self._spec
        head = graph.head
        seeker = None if head.has_offset or spec.start is None else Seeker.of(spec.start)
        offset = graph.replay.start_offset(graph.offset.offset)
        if context.partitions is None:
            log_reader = context.log.follow(
                spec.inputs,
                offset,
                own=checkpoints.is_local,
                progress=spec.reads_progress,
                in_home_order=True,
                ordered=spec.ordered_inputs,
            )
            return UnpartitionedInputs(context, graph, log_reader, seeker)
        reader = context.partitions.open(int(self.name.task), checkpoints.state.parts, offset, seeker)
        return PartitionInputs(context, graph, reader)

    @contextlib.asynccontextmanager
    async def open(self, context: RunContext, checkpoints: Checkpoints) -> AsyncGenerator[GraphRunner]:
        """See `TaskDefinition.open`."""
        spec = self._spec
        head = self._head(context, checkpoints)
        clock = context.me.clock.physical
        graph = await _restore(
            partial(
                TaskGraph,
                spec,
                head,
                checkpoints,
                clock,
                context.diagnostics.problems,
                shares=producer_shares(context, spec.name, checkpoints),
                repeats=ResultRepeats.of(context, spec, checkpoints),
                name_of=context.log.name_of,
                has_predecessors=checkpoints.is_local and context.me.predecessors is not None,
                is_shreddable=context.log.is_shreddable,
            )
        )
        context.me.apply_format_level(graph.graph)
        graph.start_repairs()
        recorder = context.diagnostics.recorder
        graph.dead.on_event = partial(recorder.dead_letter, spec.name.consumer)
        async with (
            contextlib.AsyncExitStack() as recording,
            _closing(graph),
            contextlib.aclosing(await self._follow(context, checkpoints, graph)) as inputs,
            context.scope.child("run") as scope,
        ):
            recording.enter_context(recorder.including(graph.graph, consumer=spec.name.consumer))
            recording.enter_context(context.me.graph.payloads.including(graph.graph.payloads, spec.outputs))
            if self.live_inputs:
                await self._start_live(context, scope, graph, inputs)
            inputs.start(scope)
            steps = StepRunner(
                context.scope,
                context.scheduler,
                graph,
                inputs,
                self._judge_probe(head, checkpoints),
                recorder,
            )
            graph.task.windows = [
                ReaderWindow(context, scope, graph.graph, port.route, *port.window)
                for port in spec.remote_ports
                if port.window is not None
            ]
            await _start(graph, steps, scope)
            error = ""
            try:
                yield GraphRunner(context, self, checkpoints, graph, inputs, steps)
            except TooLarge as too_large:
                error = too_large.what if too_large.fields.get("because") == "step" else ""
                raise
            finally:
                numbers = checkpoints.state.number, checkpoints.last_sent
                self._last_run = _EndedRun(numbers, steps.was_slow, error)

    def _head(self, context: RunContext, checkpoints: Checkpoints) -> TaskHeader:
        now_ns = context.me.clock.physical.now()[0]
        head = TaskHeader.of(self._spec, checkpoints.state.parts, now_ns)
        if checkpoints.needs_new_incarnation:
            head.begin_incarnation()
        elif checkpoints.has_retired_runners:
            head.next_state_id = head.state_id
        if checkpoints.lost:
            head.counters["lost_commits"] = head.counters.get("lost_commits", 0) + checkpoints.lost
            head.marks.repeated_ns = now_ns
        return head

    def _judge_probe(self, head: TaskHeader, checkpoints: Checkpoints) -> str:
        """Return why the last probe failed, if this process ran it.

        A probe does not count as failed if only the lease or the broker connection was lost.
        """
        last = self._last_run
        if head.probe is None or checkpoints.state.number not in last.checkpoints:
            return ""
        if not last.error:
            tries = max(0, head.probe.tries - 1)
            # Its events stay suspect only after an earlier crash, or if one of them may need a thread.
            head.probe = structs.replace(head.probe, tries=tries) if tries or last.was_slow else None
        return last.error
