"""`GraphRunner`: one run of a task in a graph.

It reads the inputs, takes checkpoints, and releases their outputs.
"""

import asyncio
import contextlib
import math
from collections.abc import AsyncGenerator, Sequence
from typing import Final

from meshfold_core.concurrency.tasks import Backoff, first_of, wait_for_event
from meshfold_core.errors import MeshfoldError, NotLeader, SchemaMismatch
from meshfold_core.graph import Graph
from meshfold_core.model.address import Address
from meshfold_core.model.route_finder import RouteFinder
from meshfold_core.operators.layers import Rewrite
from meshfold_mesh.base.polling import poll_until
from meshfold_mesh.base.producer_keys import run_key, source_key
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.checkpoints.commit_interval import CommitInterval
from meshfold_mesh.consumers.checkpoints.records import OutputBatch, SavedParts
from meshfold_mesh.consumers.commands import AppliedCommands, input_counts
from meshfold_mesh.consumers.dead_letters import DeadLetterRecord, DeadLetters
from meshfold_mesh.consumers.denied_input import DeniedInput
from meshfold_mesh.consumers.packed import converted_item
from meshfold_mesh.consumers.pipelines.analysis.lookback import lookahead_ns, window_ns
from meshfold_mesh.consumers.pipelines.inputs.task_inputs import TaskInputs
from meshfold_mesh.consumers.pipelines.running.difference_lists import DifferenceLists
from meshfold_mesh.consumers.pipelines.running.obsolete_values import withdraw_obsolete_values
from meshfold_mesh.consumers.pipelines.running.repair_runner import RepairRunner
from meshfold_mesh.consumers.pipelines.running.replay_comparison import ReplayComparison
from meshfold_mesh.consumers.pipelines.running.rewinder import Rewinder
from meshfold_mesh.consumers.pipelines.running.step_runner import StepRunner
from meshfold_mesh.consumers.pipelines.running.stop_report import plan_stop_report
from meshfold_mesh.consumers.pipelines.running.window_size_limit import WindowSizeLimit
from meshfold_mesh.consumers.pipelines.steps.checkpoint_pace import QUIET_S_MIN, CheckpointPace
from meshfold_mesh.consumers.pipelines.task import Task, TaskSpec
from meshfold_mesh.consumers.pipelines.task_graph import TaskGraph
from meshfold_mesh.consumers.runner import RunContext, TaskDefinition, TaskRunner
from meshfold_mesh.consumers.work_item import WorkItem
from meshfold_mesh.durable import ProducerId, ReaderOffset
from meshfold_mesh.protocol.closed_periods import DifferencePage, ListDifferences
from meshfold_mesh.protocol.consumers import (
    CLOSED_NS,
    ConsumerCommand,
    PendingCommand,
    QueueDetails,
    TaskProgress,
)
from meshfold_mesh.protocol.node_queries import WAITS_FOR_MAX, OffsetQuery, ReadOffset
from meshfold_mesh.protocol.route_rows import FlowRow

__all__ = ("GraphRunner",)

#: Seconds between checkpoints while a timer is pending, so that the next run knows how long it has been
#: waiting.
TIMER_COMMIT_S: Final = 5.0
#: Seconds that a closing task may still spend on the events of its own node,
#: or on reaching the offset of the other partitions.
DRAIN_S: Final = 1.0
#: Seconds that `Consumer.ready` waits for the last event to be found.
#: Without a broker, that may not be possible.
SEEK_S: Final = 3.0
#: That of a rewind which cannot read the stored results.
REWIND_BACKOFF: Final = Backoff(0.5, 10.0)


class GraphRunner(TaskRunner):
    """Runs a task that was restored from its last checkpoint.

    :param inputs: reads from the offset of that checkpoint
    """

    def __init__(
        self,
        context: RunContext,
        definition: TaskDefinition,
        checkpoints: Checkpoints,
        graph: TaskGraph,
        inputs: TaskInputs,
        steps: StepRunner,
    ) -> None:
        self._context = context
        self.definition = definition
        self.checkpoints = checkpoints
        #: The current task in its graph. Modify it only within `changing`, or immediately after `step`.
        self.state = graph
        self.inputs = inputs
        self._steps = steps
        self.counters = dict(graph.counters)
        self._wake = asyncio.Event()
        self._room = asyncio.Event()
        self._interval = (
            CommitInterval() if context.partitions is None else context.partitions.commit_interval
        )
        #: set when the next checkpoint cannot wait for that interval
        self._is_urgent = asyncio.Event()
        self._waiting: list[asyncio.Future[None]] = []
        #: held until a checkpoint is stored and its outputs are released
        self._checkpointing = asyncio.Lock()
        self._ended = False
        self._shutdown = context.me.shutdown
        #: None until `drain`, which first reads the last events, and then no more
        self._reads_last_events: bool | None = None
        #: when the next checkpoint is due, by the clock of the event loop; None if nothing has changed
        self._commit_at: float | None = 0.0
        #: the bytes of inputs that the last checkpoint has, and the events that the steps had taken by then
        self._committed_bytes = 0
        self._committed_events = 0
        self._size_limit = WindowSizeLimit(graph, checkpoints, inputs.keeps_windows)
        self._denied = DeniedInput(context, graph.spec.inputs, lambda: inputs.reader.unreadable)
        self._rewinder = Rewinder(context, graph, inputs, steps)
        self._rewinder.rebuild_lost_state()
        self._repairs = RepairRunner(
            context,
            graph,
            checkpoints,
            steps.between_steps,
            self._wake.set,
            lambda: inputs.revisions.has_backlog,
            lambda: inputs.caught_up,
        )
        self._differences = DifferenceLists(context, graph, checkpoints, self.commit)
        #: set by the first response of the voters, and by each checkpoint
        self._has_learned = asyncio.Event()
        self._has_committed = asyncio.Event()
        self._former_producers: list[bytes] = []
        self._committed_letters = len(graph.dead)
        self.totals = context.totals(graph.spec.name.task)
        # Partitions acknowledge together.
        acknowledged = (
            graph.spec.inputs if graph.spec.kind == "pipeline" and context.partitions is None else ()
        )
        self._pace = CheckpointPace(
            context.log, acknowledged, inputs.offset, self._commit_now, graph.outputs.shortest_linger_s
        )

    @property
    def spec(self) -> TaskSpec:
        """The declaration of the task."""
        return self.state.spec

    @property
    def graph(self) -> Graph:
        """The graph of the task."""
        return self.state.graph

    @property
    def task(self) -> Task:
        """The task, with its state."""
        return self.state.task

    def reach_ns(self) -> tuple[int, int]:
        """See `TaskRunner.reach_ns`."""
        return window_ns(self.graph), lookahead_ns(self.graph)

    def accept_gaps(self, route: Address | None, now_ns: int) -> bool:
        """See `TaskRunner.accept_gaps`. Later results of a state that lacks input are not reported."""
        had_gaps = super().accept_gaps(route, now_ns)
        if had_gaps and self.commands.gaps.are_accepted:
            self.state.head.missing.affected_until_ns.clear()
        return had_gaps

    def is_retrying(self) -> bool:
        """See `TaskRunner.is_retrying`."""
        return self.task.is_retrying()

    def gauges(self) -> dict[str, int]:
        """See `TaskRunner.gauges`."""
        return self.task.gauges() | self._repairs.gauges()

    def repair_state(self) -> dict[str, int]:
        """See `TaskRunner.repair_state`."""
        values = self._repairs.gauges() | {CLOSED_NS: self.state.repairs.closed_ns}
        return {name: value for name, value in values.items() if value > 0}

    def learn(self, answer: PendingCommand) -> None:
        """See `TaskRunner.learn`."""
        closed_ns = answer.closed_ns
        self._former_producers = answer.former_producers
        self._has_learned.set()
        past = self.state.repairs.past
        self._repairs.knows_closed_time = True
        if (repeats := self.state.results.repeats) is not None:
            repeats.closed_ns = closed_ns
        self._wake.set()
        if closed_ns > max(0, past.closed_ns):
            past.closed_ns = closed_ns
            self._commit_now()

    async def differences(self, asked: ListDifferences) -> DifferencePage:
        """See `TaskRunner.differences`."""
        if self.spec.kind != "pipeline":
            return await super().differences(asked)
        return await self._differences.page(asked)

    def flow(self, node: str) -> list[FlowRow]:
        """See `TaskRunner.flow`."""
        return self.totals.flow(self.inputs.flow(node), self.counters.get("missed", 0))

    def producer_ended(self, tag: bytes, incarnation: bytes, *, clean: bool) -> None:
        """See `Accounts.ended`."""
        self.inputs.producer_ended(tag, incarnation, clean=clean)

    async def run(self) -> None:
        """See `TaskRunner.run`."""
        checkpoints = self.checkpoints
        untrack = self._shutdown.track(self._running)
        try:
            await self._send(checkpoints.state.outputs, self.state.saved_producer_id)
            await first_of(
                self._commit_all(),
                self._read_all(),
                self._steps.run_actors(self._actors_changed),
                self._pace.run(),
                self._repairs.run(),
                self._halt_workers_at_shutdown(),
                self._compare_replay(),
                self._finish_recomputing(),
                *(
                    window.run(self._steps.between_steps, self.task.has_room, self._window_opened)
                    for window in self.task.windows
                ),
                checkpoints.maintain(self._commit_now),
            )
        finally:
            self._ended = True
            self._differences.close()
            untrack()
            for waiter in self._waiting:
                if not waiter.done():
                    waiter.set_exception(self._over())

    async def _compare_replay(self) -> None:
        """End the replay of an operator's rewind. This never returns."""
        state = self.state
        await self._rewinder.has_replayed.wait()
        await self._has_learned.wait()
        assert state.replayed is not None
        between_steps = self._steps.between_steps
        comparison = ReplayComparison(
            self._context, state, state.replayed, self.checkpoints, between_steps, self.commit
        )
        pauses_s = REWIND_BACKOFF.delays()
        while not self._steps.has_stopped:
            try:
                next_ns = await comparison.run(self._former_producers)
            except MeshfoldError as error:
                what = f"new events wait, because its rewind cannot compare the results yet: {error.what}"
                self.graph.problems.report("rewind", what, fix=error.fix or "wait", severity="warning")
                await asyncio.sleep(next(pauses_s))
            else:
                async with between_steps:
                    self._rewinder.end_pass(next_ns)
                self._commit_now()
        await asyncio.Event().wait()

    async def _finish_recomputing(self) -> None:
        """After a rewind, tell the voters when the broker has its corrections. This never returns."""
        head = self.state.head
        pauses_s = REWIND_BACKOFF.delays()
        while head.is_recomputing and head.rewind is None:
            with contextlib.suppress(MeshfoldError):
                await self.commit()
                while self.state.repairs.is_rewinding:
                    self._has_committed.clear()
                    await self._has_committed.wait()
                # The outputs of a checkpoint are released before the next one is taken.
                await self.commit()
                await self.checkpoints.wait_until_stored()
                async with self._checkpointing:
                    if head.rewind is None:
                        await withdraw_obsolete_values(self._context, self.state)
                if head.rewind is None:
                    head.is_recomputing = False
                    await self.commit()
                    self.request_report()
                    break
            await asyncio.sleep(next(pauses_s))
        await asyncio.Event().wait()

    async def wait_until_started(self) -> None:
        """With `since="last"`, return when that event is found.

        Otherwise a later one could take its place.
        """
        if self.spec.start is not None and self.spec.start.position.kind == "last":
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(SEEK_S):
                    await poll_until(lambda: not self.inputs.is_seeking)

    def step(self) -> None:
        """Advance the task's clock to the current time, before the task is modified from outside.

        :raises NotLeader: if the run has ended
        """
        if self._ended:
            raise self._over()
        self.state.advance()
        if self.task.has_room():
            self.check_room()

    @contextlib.asynccontextmanager
    async def changing(self) -> AsyncGenerator[None]:
        """Let a block change the task between two steps, and commit that.

        It raises the errors of `commit`.
        """
        async with self._steps.between_steps:
            self.step()
            yield
        await self.commit()

    @property
    def dead(self) -> DeadLetters:
        """See `TaskRunner.dead`."""
        return self.state.dead

    @property
    def commands(self) -> AppliedCommands:
        """See `TaskRunner.commands`."""
        return self.state.commands

    def redrive(self, letters: Sequence[DeadLetterRecord]) -> list[DeadLetterRecord]:
        """See `TaskRunner.redrive`."""
        redriven = self.task.redrive([letter for letter in letters if self._can_take(letter)])
        self.state.counters["redriven"] += self.totals.letters(redriven)
        return redriven

    def _can_take(self, letter: DeadLetterRecord) -> bool:
        spec = self.spec
        event = self.dead.event_of(letter)
        if event is None or (event.payload is None and event.payload_reference is None):
            return False
        known = RouteFinder((*spec.inputs, *spec.routes)).get(letter.address)
        return event.route == known and not converted_item(event, self.dead.description_of(letter)).unusable

    def discard(self, letters: Sequence[DeadLetterRecord]) -> list[DeadLetterRecord]:
        """See `TaskRunner.discard`."""
        self.dead.remove(letters, "discarded")
        self.state.counters["discarded"] += self.totals.letters(letters)
        return list(letters)

    def can_apply(self, command: ConsumerCommand, received_s: float) -> bool:
        """See `TaskRunner.can_apply`."""
        return command.is_forward or self._rewinder.can_begin(command, received_s)

    async def seek(self, command: ConsumerCommand) -> None:
        """See `TaskRunner.seek`."""
        await self._rewinder.prepare(command)
        async with self.changing():
            if self._steps.has_stopped:
                # The next run applies the command.
                raise self._over()
            self._rewinder.seek(command)

    def offset(self) -> ReaderOffset:
        """See `TaskRunner.offset`."""
        return self.inputs.offset()

    def saved_offset(self) -> ReaderOffset:
        """See `TaskRunner.saved_offset`."""
        return self.state.offset.offset or ReaderOffset()

    def progress(self, offset: ReaderOffset) -> TaskProgress:
        """See `TaskRunner.progress`."""
        head = self.state.head
        rewind = head.rewind
        return TaskProgress(
            input_counts(offset, self.definition.inputs),
            queued=self.task.backlog() + self._context.log.outboxes.backlog(offset, self.definition.inputs),
            missed=self.totals.missed(
                (offset if rewind is None else rewind.passed).missed,
                self.state.counters["recovered"],
            ),
            dead=self.dead_events(),
            caught_up=self.inputs.caught_up and rewind is None,
            is_recomputing=head.is_recomputing,
            limitation=self.spec.limitation,
            ordered_inputs=sorted(route.address for route in self.spec.ordered_inputs),
            has_lazy_input=self.state.counters["lazy"] > 0,
        )

    def queue_details(self) -> QueueDetails | None:
        """See `TaskRunner.queue_details`."""
        if self.spec.kind == "queue":
            self.step()
        return self.task.queue_details()

    async def commit(self) -> None:
        """Wait until all changes so far are in a checkpoint.

        :raises NotLeader: if the run has ended; the changes may or may not have been saved
        """
        if self._ended:
            raise self._over()
        self._waiting.append(done := asyncio.get_running_loop().create_future())
        self._commit_now()
        await done

    @property
    def _is_paused(self) -> bool:
        """Whether a pipeline takes no more events: it or its node is stopping, or a rewind needs that."""
        if self._rewinder.has_replayed.is_set() or self._rewinder.is_preparing:
            return True
        if self._reads_last_events is not None:
            return not self._reads_last_events
        return self._shutdown.has_begun and self.spec.kind == "pipeline"

    def _running(self) -> list[str]:
        return [] if self._ended or self.spec.kind == "queue" else self._steps.running()

    async def _halt_workers_at_shutdown(self) -> None:
        await self._shutdown.wait_until_begun()
        await self._halt_workers()

    async def _halt_workers(self) -> None:
        """Halt the actors after the current step. This never returns."""
        if self.task.has_workers:
            async with self._steps.between_steps:
                if not self._ended:
                    self.task.halt_workers()
        await asyncio.Event().wait()

    async def drain(self) -> None:
        """See `TaskRunner.drain`. Unless it is slow, it first processes what `TaskInputs.drain` waits for."""
        if self._steps.longest_s < DRAIN_S and not self._shutdown.is_overdue:
            self._reads_last_events = True
            self.check_room()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(DRAIN_S):
                    if self.checkpoints.is_local:
                        await self._context.durable.committer.wait_for_outputs(
                            lambda route: any(own.addr.covers(route.addr) for own in self.spec.inputs)
                        )
                    await self.inputs.drain()
        self._reads_last_events = False
        await first_of(self._halt_workers(), self._shutdown.finish(self._running))

    async def flush(self) -> None:
        """See `TaskRunner.flush`."""
        # A worker may have finished a tick that it has not announced yet.
        may_have_changed = self._commit_at is not None or self.task.has_workers
        reports_stop = plan_stop_report(self._context, self.state, self.checkpoints, self.inputs)
        if may_have_changed or reports_stop or self.state.outputs.are_pending or self.inputs.has_moved:
            await self.commit()
        if not self.checkpoints.is_local:
            # No outbox has the outputs yet, so only the next run would send them.
            async with self._checkpointing:
                pass

    def check_room(self) -> None:
        """Continue to read if the task has room again."""
        self._room.set()

    def _window_opened(self) -> None:
        self._steps.has_news.set()
        self._wake.set()
        self.check_room()

    def read_offset(self, asked: OffsetQuery) -> ReadOffset | None:
        """See `TaskRunner.read_offset`."""
        for port in self.spec.remote_ports:
            if not port.is_output and port.route.address == asked.route:
                seen = self.inputs.offset().sources.get(
                    source_key(port.route.tag, run_key(asked.producer, asked.incarnation))
                )
                full = [] if self.task.has_room() else [own for own in self.task.windows if own.is_full]
                waits_for = sorted({name for window in full for name in window.waits_for})
                return ReadOffset(
                    0 if seen is None else seen.last, self.inputs.caught_up, waits_for[:WAITS_FOR_MAX]
                )
        return None

    def _over(self) -> NotLeader:
        name = self.spec.name
        return NotLeader(
            f"{self._context.me.name} no longer runs {name.text}", group=name.election, leader=None
        )

    def _commit_in(self, seconds: float) -> None:
        at = asyncio.get_running_loop().time() + seconds
        self._commit_at = at if self._commit_at is None else min(at, self._commit_at)
        self._wake.set()

    def _commit_now(self) -> None:
        self._is_urgent.set()
        self._commit_in(0.0)

    def _actors_changed(self) -> None:
        if self.state.outputs.is_full:
            self._commit_now()
        else:
            self._commit_in(self._pace.postpone())

    @property
    def _has_new_dead_letters(self) -> bool:
        """Whether there are unsaved dead letters, so that commands would show a count that a crash could
        undo.
        """
        return len(self.state.dead) != self._committed_letters

    @property
    def _has_due_list(self) -> bool:
        """Whether the next checkpoint would let a list of differences begin."""
        return self._differences.is_due and not (
            self.inputs.revisions.has_backlog or self.inputs.is_seeking or self.state.replay.is_active
        )

    def _is_full(self) -> bool:
        """Return whether the next checkpoint has reached its size limits."""
        read_bytes = self.inputs.done_bytes - self._committed_bytes
        has_read_enough = read_bytes >= self.checkpoints.input_bytes_max(self._committed_bytes)
        return has_read_enough or self._room_events() <= 0 or self.state.outputs.is_full

    def _room_events(self) -> int:
        """How many more events the next checkpoint may have."""
        return self.checkpoints.events_max - (self._steps.taken - self._committed_events)

    async def _next_item(self) -> WorkItem | None:
        try:
            return await self.inputs.next()
        except SchemaMismatch:
            # Commit the earlier events, regardless of which node continues reading.
            await self.commit()
            raise

    async def _read_all(self) -> None:
        steps = self._steps
        is_full = self._is_full()
        while True:
            # Backpressure: a full checkpoint has to be taken first, and a task without room has to pass on
            # what it holds. A stopped runner waits here until its last checkpoint ends the run.
            while steps.has_stopped or is_full or self._is_paused or not self.task.has_room():
                self._is_urgent.set()
                self._room.clear()
                await self._room.wait()
                is_full = self._is_full()
            done_bytes = self.inputs.done_bytes
            item = await self._next_item()
            if item is not None and self._is_paused:
                continue
            was_probing = self.state.head.probe is not None
            if item is not None:
                was_probing |= await steps.work_on(item, self.commit, max(1, self._room_events()))
                self._repairs.has_news = True
            elif self.inputs.caught_up or self.inputs.is_holding:
                # No event is left that could have caused a crash, so probing can end.
                steps.caught_up()
            if self.state.replay.is_active:
                # Check without an item, too: the last events to replay may have expired.
                await self._rewinder.learn_purges()
                async with steps.between_steps:
                    self._rewinder.end_if_replayed()
            has_passed_probe = was_probing and self.state.head.probe is None
            is_full = self._is_full()
            if steps.has_stopped or is_full or has_passed_probe or self.inputs.needs_checkpoint:
                # These cannot wait. A stopped or full task reads nothing until the checkpoint. A probe that
                # stays in the saved state would be blamed for the next crash. And the inputs ask for a
                # checkpoint when their offset has moved without an event, which a restart might not repeat.
                self._commit_now()
            elif (item is not None and item.needs_checkpoint) or done_bytes != self.inputs.done_bytes:
                # The inputs can be read again, so saving this progress only shortens a recovery. If there are
                # outputs or dead letters, `_commit_all` chooses an earlier time.
                self._commit_in(self._pace.postpone())
            elif (
                item is not None
                or self.state.report_s == 0
                or self.state.repairs.invalid
                or self._has_due_list
            ):
                # The item itself need not be saved, but its results are released only by a checkpoint, and it
                # may have set a timer. `_commit_all` schedules both.
                self._wake.set()

    async def _commit_all(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            async with self._steps.between_steps:
                timer_s = self.state.advance()
                check_s = self._repairs.check()
                is_rebuilding = self._rewinder.rebuild_erased_state()
            if (repair_s := self._repairs.due_s) < math.inf:
                self._commit_in(repair_s)
            if timer_s is not None and self.task.uses_clock:
                self._commit_in(max(TIMER_COMMIT_S, self._pace.quiet_s))
            if (
                (self.task.is_paused() and self.state.outputs.are_pending)
                or self._has_due_list
                or is_rebuilding
            ):
                self._commit_now()
            if self._has_new_dead_letters:
                self._commit_in(QUIET_S_MIN)
            if (linger_s := self.state.outputs.linger_s) is not None:
                self._commit_in(linger_s)
            if (report_s := self.state.report_s) < math.inf:
                self._commit_in(report_s)
            self._wake.clear()
            self.check_room()
            commit_s = None if self._commit_at is None else self._commit_at - loop.time()
            if commit_s is not None and commit_s <= 0:
                is_last = self._steps.has_stopped
                began = loop.time()
                hurries = self._is_full() or self._steps.is_probing or self.task.is_paused()
                self._is_urgent.clear()
                async with self._checkpointing:
                    await self._checkpoint()
                if is_last:
                    return
                await (asyncio.sleep(0) if hurries else self._wait_for_interval(began))
                continue
            waits = [max(0.001, wait_s) for wait_s in (timer_s, check_s, commit_s) if wait_s is not None]
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(waits, default=None)):
                    await self._wake.wait()

    async def _wait_for_interval(self, began_s: float) -> None:
        now = asyncio.get_running_loop().time
        end_s = began_s + (0.0 if self.checkpoints.is_local else self.spec.commit_s)
        added_s = self._interval.added_s(self.spec.name.task, began_s, self.state.offset.captured_bytes)
        await asyncio.sleep(end_s - now())
        if added_s and self.spec.commit_s:
            await wait_for_event(self._is_urgent, end_s + added_s - now())

    async def _checkpoint(self) -> None:
        """Take one checkpoint. Reading continues while it is stored."""
        # 1. Capture the offset, state, dead letters and outputs. Nothing is awaited, so they are consistent.
        rewrite = self.checkpoints.next_rewrite()
        parts, outputs = self._capture(self._rewinder.offset_to_save(), rewrite)
        is_paused = self.task.is_paused()
        counters = dict(self.state.counters)
        waiting = len(self._waiting)
        read_bytes = self.inputs.done_bytes - self._committed_bytes
        events = self._steps.taken - self._committed_events
        self._committed_bytes += read_bytes
        self._committed_events += events
        self._committed_letters = len(self.state.dead)
        changed_bytes = (
            max(0, self.checkpoints.state.changed_bytes(parts) - rewrite.spent_bytes) if events else None
        )
        self._commit_at = None
        self.check_room()

        # 2. Store them in one write.
        with self._size_limit.committing(events):
            await self.checkpoints.commit(parts, outputs, self.state.producer_id, events, rewrite)
        self.state.offset.committed()

        # 3. Notify the waiting callers.
        self.counters = counters
        self.task.committed(outputs)
        for waiter in self._waiting[:waiting]:
            if not waiter.done():
                waiter.set_result(None)
        del self._waiting[:waiting]

        # 4. Release the outputs.
        await self._send(outputs, self.state.producer_id)
        self._repairs.released()
        self._has_committed.set()
        if self.checkpoints.state.outputs:
            # Record that they are sent, so that no later run sends them again after they have expired.
            self._commit_in(QUIET_S_MIN)

        if is_paused or self.checkpoints.rounds.is_hurried:
            self._commit_now()

        # 5. Release the inputs, once all their results are saved.
        if not is_paused:
            offset = self.state.offset.offset
            self.inputs.committed(offset)
            self._pace.committed(offset, changed_bytes)

    def _capture(self, offset: ReaderOffset | None, rewrite: Rewrite) -> tuple[SavedParts, list[OutputBatch]]:
        saved = self.checkpoints.state
        self._denied.record(self.commands.gaps, self.state.counters)
        own = self.task.save(rewrite)
        if not self._steps.has_stopped:
            own = self._size_limit.enforce(own)
        parts, outputs = self.state.capture(
            own, offset, whole=rewrite.begins, is_prompt=self._repairs.is_prompt
        )
        if not self._steps.has_stopped:
            self._repairs.begin(offset)
            if offset is not None and not self.inputs.revisions.has_backlog:
                self._differences.capture(offset)
        parts = {**parts, **self.state.repairs.parts}
        size_bytes = saved.size_with(parts)
        self._size_limit.record_capture(own, size_bytes)
        self.state.outputs.leave_room(size_bytes)
        return {**parts, **self.inputs.parts(saved.parts)}, outputs

    async def _send(self, outputs: list[OutputBatch], producer_id: ProducerId) -> None:
        declared = {route.address for route in self.spec.outputs}
        if refused := sum(output.count for output in outputs if output.address not in declared):
            self.state.counters["refused"] += refused
        known = [output for output in outputs if output.address in declared]
        await self.checkpoints.send(known, producer_id)
