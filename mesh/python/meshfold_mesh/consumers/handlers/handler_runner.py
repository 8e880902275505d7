"""`HandlerDefinition` and `HandlerRunner`: a handler, and one run of it.

The runner passes events to `HandlerCalls`, and turns those that fail permanently into dead letters. The
events do not enter a graph. Calls finish out of order, and nothing is rolled back: the offset simply excludes
the open events.
"""

import asyncio
import contextlib
from collections import Counter, deque
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any, Final, NamedTuple, NoReturn

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import first_of
from meshfold_core.errors import GrantDenied, MeshfoldError
from meshfold_core.model.event import Event
from meshfold_core.model.ids import parse_event_id
from meshfold_core.model.route import Route
from meshfold_mesh.base.producer_keys import run_key, source_key
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.checkpoints.saved_offset import OFFSET_PART, SavedOffset
from meshfold_mesh.consumers.commands import (
    AppliedCommands,
    input_counts,
    moved,
    skipped_events,
)
from meshfold_mesh.consumers.dead_letters import DeadLetterRecord, DeadLetters, Removal
from meshfold_mesh.consumers.handlers.crash_loop_detector import STRIKES_MAX, CrashLoopDetector
from meshfold_mesh.consumers.handlers.handler_inputs import (
    HandlerInputs,
    ReadBatch,
    StoredTicket,
    Withdrawals,
)
from meshfold_mesh.consumers.handlers.handler_state import HandlerHeader, HandlerState
from meshfold_mesh.consumers.handlers.partition_inputs import HandlerPartitionInputs
from meshfold_mesh.consumers.options import ConsumerOptions
from meshfold_mesh.consumers.packed import converted_item
from meshfold_mesh.consumers.partitions.assignment import task_names
from meshfold_mesh.consumers.partitions.keys import Partitioner
from meshfold_mesh.consumers.resume_point import TaskResumePoint
from meshfold_mesh.consumers.runner import NewOffset, RunContext, TaskDefinition, TaskRunner
from meshfold_mesh.consumers.skipped_corrections import STALE_SINCE
from meshfold_mesh.consumers.supervisor import is_transient
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.delivery.handler_calls import RETRY_FOREVER, EventQueue, HandlerCalls
from meshfold_mesh.delivery.handler_spec import HandlerSpec
from meshfold_mesh.delivery.keyed_queue import WaitingEvent
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.durable.writing.attribution import HandlerOutputs
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.member.route_claims import parse_address
from meshfold_mesh.protocol.consumers import CommandResult, ConsumerCommand, ConsumerKind, TaskProgress
from meshfold_mesh.protocol.route_rows import FlowRow
from meshfold_mesh.protocol.site_names import is_mirror

__all__ = ("HandlerDefinition", "HandlerRunner", "Ticket", "handler_tasks")

#: Where an event comes from: the store, or a dead letter that is redriven.
Ticket = StoredTicket | DeadLetterRecord

#: Seconds before reading is retried after a rejection.
REFUSED_S: Final = 2.0
#: Seconds that a stopping handler waits for its final checkpoint, after its calls have finished.
LAST_CHECKPOINT_S: Final = 3.0
#: Seconds that a seek waits for running calls. An operator may be skipping the event of one that hangs.
SEEK_S: Final = 5.0
#: Maximum number of events that an operator has skipped and that the handler has not reached yet.
SKIPPED_MAX: Final = 64


class _FailedEvent(NamedTuple):
    ticket: StoredTicket
    seq: int
    reason: str
    attempts: int
    is_shared: bool = False
    is_unfetched: bool = False


class HandlerDefinition(TaskDefinition):
    """A function for the events of one durable route, or for those of one partition."""

    kind: ConsumerKind = "handler"
    #: whether it accepts values with any further fields, and omits those
    omits_fields = False

    def __init__(
        self,
        options: ConsumerOptions,
        route: Route[Any],
        spec: HandlerSpec,
        task: str = "main",
        partitioner: Partitioner | None = None,
    ) -> None:
        self.name = TaskName(options.name, task)
        self.inputs = (route,)
        self.outputs = ()
        self.state_bytes = options.state_bytes
        self.options = options
        self.route = route
        self.spec = spec
        self.partitioner = partitioner
        self.withdrawals: Withdrawals = "rewinds" if spec.corrections else "never"
        #: the events that this process has not delivered, by reason
        self.dropped = Counter[str]()
        self._runner: HandlerRunner | None = None
        #: the numbers that the last checkpoint of the last run in this process may have
        self._last_checkpoints: tuple[int, ...] = ()

    def _create_runner(
        self, context: RunContext, scope: Scope, checkpoints: Checkpoints, *, has_survived: bool
    ) -> HandlerRunner:
        return HandlerRunner(context, scope, self, checkpoints, has_survived=has_survived)

    @contextlib.asynccontextmanager
    async def open(self, context: RunContext, checkpoints: Checkpoints) -> AsyncGenerator[HandlerRunner]:
        """See `TaskDefinition.open`."""
        has_survived = checkpoints.state.number in self._last_checkpoints
        async with context.scope.child(f"run of {self.name.task}") as scope:
            self._runner = self._create_runner(context, scope, checkpoints, has_survived=has_survived)
            try:
                yield self._runner
            finally:
                self._runner = None
                self._last_checkpoints = checkpoints.state.number, checkpoints.last_sent

    def local_counters(self) -> dict[str, Any]:
        """See `Handler.counters`."""
        runner = self._runner
        return {"dropped": dict(+self.dropped)} if runner is None else runner.local_counters()

    def offset(self, saved: Mapping[str, bytes]) -> ReaderOffset | None:
        """See `TaskDefinition.offset`."""
        return HandlerHeader.of(self.name, saved).offset_in(self.route, SavedOffset(saved).offset)

    def salvage(
        self, context: RunContext, saved: Mapping[str, bytes], rewind: ConsumerCommand
    ) -> dict[str, bytes]:
        """Start at the first event, and skip the processed ones from before the time of the rewind."""
        commands = AppliedCommands()
        commands.update_skip_rules(rewind, self.salvaged_offset(saved, rewind))
        head = HandlerHeader(self.route.address, exact=False)
        return head.parts | commands.parts | SavedOffset.parts_of(ReaderOffset())

    def resume_point(
        self, saved: Mapping[str, bytes], offset: ReaderOffset, dead: int
    ) -> TaskResumePoint | None:
        """See `TaskDefinition.resume_point`."""
        return TaskResumePoint.of(saved, [self.route.address], offset, dead) if OFFSET_PART in saved else None

    async def resumed(
        self, context: RunContext, checkpoints: Checkpoints, point: TaskResumePoint
    ) -> dict[str, bytes] | None:
        """See `TaskDefinition.resumed`."""
        if point.inputs != [self.route.address]:
            return None
        commands = point.commands(self.inputs, context.me.clock.physical.now()[0], has_lost_letters=True)
        head = HandlerHeader(self.route.address, exact=False)
        return head.parts | commands.parts | SavedOffset.parts_of(point.offset)

    async def hand_over(
        self, context: RunContext, checkpoints: Checkpoints, offset: NewOffset | None = None
    ) -> dict[str, bytes]:
        """See `TaskDefinition.hand_over`."""
        head = HandlerHeader.of(self.name, checkpoints.state.parts)
        if checkpoints.lost:
            head.counters["lost_commits"] = head.counters.get("lost_commits", 0) + checkpoints.lost
        if offset is None:
            return head.parts
        earlier = (HandlerHeader.of(self.name, parts).counters for parts in offset.previous)
        if stale_ns := [counters[STALE_SINCE] for counters in earlier if STALE_SINCE in counters]:
            head.counters[STALE_SINCE] = min(stale_ns)
        head = HandlerHeader(self.route.address, head.counters, exact=False, skipped=head.skipped)
        return head.parts | SavedOffset.parts_of(offset.offset)


def handler_tasks(options: ConsumerOptions, route: Route[Any], spec: HandlerSpec) -> list[HandlerDefinition]:
    """Return the tasks of a handler.

    :raises WiringError: if `key_by` is no key
    """
    partitioner = Partitioner(options, [route], {route: spec.key_by}) if options.partitions else None
    names = task_names(options.partitions or 0)
    return [HandlerDefinition(options, route, spec, name, partitioner) for name in names]


class HandlerRunner(TaskRunner):
    """Runs a handler that was restored from its last checkpoint. Implements `EventSource`.

    :param scope: closes at the end of the run
    :param has_survived: see `CrashLoopDetector`
    """

    definition: HandlerDefinition
    flush_s = LAST_CHECKPOINT_S
    has_effects = True

    def __init__(
        self,
        context: RunContext,
        scope: Scope,
        definition: HandlerDefinition,
        checkpoints: Checkpoints,
        *,
        has_survived: bool,
    ) -> None:
        route = definition.route
        self.definition = definition  # pyright: ignore[reportIncompatibleVariableOverride]
        self.checkpoints = checkpoints
        self._outboxes = context.log.outboxes
        self._outputs = HandlerOutputs(context.durable.attributions)
        self._state: HandlerState = HandlerState(
            context,
            definition.name,
            route,
            checkpoints,
            offset=self._offset_to_save,
            outputs=lambda: self._outputs.take(is_calling=self._calls.is_calling),
            unreadable=lambda: self._inputs.unseen()["epoch_unknown"],
            corrections=definition.spec.corrections,
        )
        self.counters = self._state.counters
        self.totals = context.totals(definition.name.task)
        reading = context, route, definition.options, self._state, definition.dropped
        provisional = definition.spec.provisional
        self._inputs: HandlerInputs = (
            HandlerInputs(
                *reading,
                provisional=provisional,
                reads_outboxes=checkpoints.is_local,
                omits_fields=definition.omits_fields,
            )
            if definition.partitioner is None
            else HandlerPartitionInputs(*reading, int(definition.name.task), provisional=provisional)
        )
        self._inputs.withdrawals = definition.withdrawals
        self._guard = CrashLoopDetector(
            self._state.head.crashes, self._state.commit, has_survived=has_survived
        )
        self.dead.on_event = partial(context.diagnostics.recorder.dead_letter, definition.name.consumer)
        scope.defer(self._state.end)
        #: Owns the reading and the calls, so that both stop before the final checkpoint.
        self._working = scope.child("working")
        self._working.defer(self._inputs.close)
        what = f"the {definition.kind} {definition.name.consumer} of {route.text}"
        self._retry = definition.options.retry or RETRY_FOREVER
        self._calls = self._create_calls(context, what)
        self._shutdown = context.me.shutdown
        scope.defer(self._shutdown.track(self._running_calls))
        self._reading: asyncio.Task[object] | None = None
        #: the numbers of the dead letters whose events wait for a call
        self._redriving: set[int] = set()
        #: open events that wait for room in the dead-letter store
        self._failed_events: deque[_FailedEvent] = deque()
        self._newest: Event[Any] | None = None
        self._has_room = asyncio.Event()
        self._has_started = asyncio.Event()
        self._is_delivering = False
        self._is_stopping = False
        #: Receives the error that stops the run, or None if the task is to be restored.
        self._outcome: asyncio.Future[BaseException | None] = scope.loop.create_future()

    def _offset_to_save(self) -> ReaderOffset | None:
        return self._inputs.found_offset()

    def _create_calls(self, context: RunContext, what: str) -> EventQueue[Ticket]:
        return HandlerCalls[Ticket](
            graph=context.me.graph,
            recorder=context.diagnostics.recorder,
            scope=self._working,
            shutdown=context.me.shutdown,
            spec=self.definition.spec,
            retry=self._retry,
            source=self,
            what=what,
            counters=self._state.counters,
        )

    # Running

    async def run(self) -> None:
        """See `TaskRunner.run`."""
        state = self._state
        await first_of(
            state.checkpoint_regularly(),
            self._work(),
            state.acknowledger.run(),
            self.checkpoints.maintain(state.changed.set),
        )

    async def _work(self) -> None:
        # From now on, the next run can tell if this process has crashed.
        self._state.head.exact = False
        await self._state.commit()
        if not self._is_stopping:
            self._reading = self._working.spawn("reading", self._read_until_error())
        if (error := await asyncio.shield(self._outcome)) is not None:
            raise error

    def _end_run(self, error: BaseException | None = None) -> None:
        if not self._outcome.done():
            self._outcome.set_result(error)

    async def wait_until_started(self) -> None:
        """Wait until it has read its first events, or found that there are none."""
        await self._has_started.wait()

    async def _read_until_error(self) -> None:
        try:
            await self._read_all()
        except MeshfoldError as error:
            self._end_run(error)

    async def _read_all(self) -> NoReturn:
        inputs = self._inputs
        self._is_delivering = True
        self._deliver_again(list(self.dead.redriven()))
        while True:
            await self._calls.wait_for_room()
            while self.dead.is_full or inputs.progress.is_full:
                self._has_started.set()
                self._has_room.clear()
                await self._has_room.wait()
            was_seeking = inputs.is_seeking
            read = await self._next()
            if was_seeking and not inputs.is_seeking:
                # Otherwise the next run would look for `since` again, and might find a later event.
                await self._state.commit()
            if read is not None:
                self._take(read)
                self._has_started.set()
            elif inputs.caught_up:
                inputs.end_backlog()
                self._has_started.set()
                if self._guard.finished(0, is_through=inputs.progress.is_idle and not self._redriving):
                    self._state.changed.set()

    async def _next(self) -> ReadBatch | None:
        """Return the next batch.

        A rejection does not stop the run, because the calls and their retries would start over. At the start
        of a run it does, so that `ready` raises it.
        """
        try:
            read = await self._inputs.next()
        except MeshfoldError as error:
            if not is_transient(error) or (isinstance(error, GrantDenied) and not self._has_started.is_set()):
                raise
            self._working.report("reading", f"{self.definition.route.text} is not read: {error}")
            await asyncio.sleep(REFUSED_S)
            return None
        self._working.clear("reading")
        return read

    def _take(self, read: ReadBatch) -> None:
        ticket = read.ticket
        verdicts = self._verdicts()
        needs_payload = not self.definition.spec.takes_events
        invalid: dict[int, str] = {}
        is_checked = needs_payload or verdicts or read.invalid or read.shared
        usable = [] if is_checked else read.events
        for event in read.events if is_checked else ():
            seq = event.seq
            if seq in read.invalid or (
                needs_payload and event.payload is None and event.payload_reference is None
            ):
                invalid[seq] = read.invalid.get(seq, "the event has no payload here")
            elif seq in read.shared:
                self._dead_letter(_FailedEvent(ticket, seq, read.shared[seq], 0, is_shared=True))
            elif verdicts and event.id in verdicts:
                self._dead_letter(_FailedEvent(ticket, seq, verdicts[event.id], 0))
            else:
                usable.append(event)
        if usable:
            self._deliver(usable, read)
            self._newest = self._newest if usable[-1].is_correction else usable[-1]
        if invalid:
            self._inputs.reject_invalid(read, invalid)
            self._finished(len(invalid))

    def _deliver(self, events: list[Event[Any]], read: ReadBatch) -> None:
        self._calls.add(events, read.ticket, read.keys)

    def _verdicts(self) -> dict[str, str]:
        """Return the events that must become dead letters without being delivered: the reason for each id."""
        crashed = dict.fromkeys(
            self._guard.crashing_events, f"the process crashed {STRIKES_MAX} times while handling it"
        )
        return crashed | dict.fromkeys(self._state.head.skipped, "an operator has skipped it")

    async def drain(self) -> None:
        """See `TaskRunner.drain`."""
        await self._stop()

    async def _stop(self, timeout_s: float | None = None) -> None:
        """Stop reading, and let the running calls finish. See `Shutdown.finish` for the timeout."""
        self._is_stopping = True
        self._is_delivering = False
        if self._reading is not None:
            self._reading.cancel()
        await self._stop_calls(timeout_s)
        await self._working.close()

    async def _stop_calls(self, timeout_s: float | None = None) -> None:
        self._calls.stop()
        await self._shutdown.finish(self._running_calls, timeout_s)

    def _running_calls(self) -> list[str]:
        return self._calls.running()

    def _is_exact(self) -> bool:
        """Return whether no event beyond the offset was delivered."""
        return self._inputs.progress.is_idle and not self._inputs.redelivers

    async def flush(self) -> None:
        """See `TaskRunner.flush`."""
        self._state.head.exact = self._is_exact()
        self._state.head.crashes.running = False
        await self._state.commit()

    # The source of `HandlerCalls`

    def handled(self, events: Sequence[WaitingEvent[Ticket]]) -> None:
        """Advance the offset past handled events."""
        for waiting in events:
            self._finish(waiting.ticket, [waiting.event.seq])
        self._finished(len(events))

    def _finish(self, ticket: Ticket, numbers: Sequence[int]) -> None:
        if isinstance(ticket, DeadLetterRecord):
            self._redriving.discard(ticket.number)
            self._remove_letters([ticket])
        else:
            self._inputs.finish(ticket, numbers)

    def on_dead_letter(self, waiting: WaitingEvent[Ticket], reason: str) -> None:
        """Turn an event into a dead letter."""
        self._give_up(waiting.ticket, waiting.event.seq, reason, waiting.attempts, waiting.is_unfetched)

    def _give_up(self, ticket: Ticket, seq: int, reason: str, failures: int, is_unfetched: bool) -> None:
        """:param failures: the failed attempts, without a rejection"""
        attempts = failures + (not is_unfetched and failures <= self._retry.times)
        if isinstance(ticket, DeadLetterRecord):
            self._redriving.discard(ticket.number)
            self._renew_letter(ticket, reason, attempts)
        else:
            self._dead_letter(_FailedEvent(ticket, seq, reason, attempts, False, is_unfetched))

    def stored_batch(self, ticket: Ticket) -> Batch | None:
        """See `EventSource.stored_batch`."""
        return None if isinstance(ticket, DeadLetterRecord) else ticket.opened.batch

    def guard(self, event: Event[Any]) -> AbstractAsyncContextManager[None] | None:
        """See `CrashLoopDetector.isolated`."""
        self._outputs.begin_call()
        return self._guard.isolated(event.id) if self._guard.is_isolating else None

    def _finished(self, events: int) -> None:
        self._guard.finished(events)
        self._state.may_have_published = True
        self._state.changed.set()
        self._has_room.set()

    # Dead letters

    @property
    def dead(self) -> DeadLetters:
        """See `TaskRunner.dead`."""
        return self._state.dead

    def _dead_letter(self, event: _FailedEvent | None = None) -> None:
        """Turn this event and the waiting failed events into dead letters, as far as the store has room."""
        if event is not None:
            self._failed_events.append(event)
        while self._failed_events and self.dead.has_reserve:
            self._inputs.add_dead_letter(*self._failed_events.popleft())
            self._state.hurry()
            self._finished(1)

    def _remove_letters(self, letters: Sequence[DeadLetterRecord], removal: Removal = "redriven") -> None:
        self.dead.remove(letters, removal)
        self._dead_letter()
        self._has_room.set()

    def _renew_letter(
        self, letter: DeadLetterRecord, reason: str, attempts: int, *, is_shared: bool = False
    ) -> None:
        if self.dead.has(letter) and (event := self.dead.event_of(letter)) is not None:
            self.dead.add(
                event,
                self.dead.description_of(letter),
                reason,
                attempts=attempts,
                is_shared=is_shared,
                is_invalid=bool(letter.producer) and not attempts,
            )
        self._finished(1)

    def _converted(self, letter: DeadLetterRecord) -> Event[Any] | None:
        """Return the event of a dead letter in the current schema, or None if it cannot be delivered."""
        route = self.definition.route
        event = self.dead.event_of(letter)
        if event is None or not route.addr.covers(event.route.addr):
            return None
        if event.payload is None and event.payload_reference is None and not event.withdrawn:
            return None
        item = converted_item(
            event, self.dead.description_of(letter), omits_fields=self.definition.omits_fields
        )
        return None if item.unusable else item.events[0]

    def _deliver_again(self, letters: Sequence[DeadLetterRecord]) -> None:
        verdicts = self._verdicts()
        for letter in (letter for letter in letters if letter.number not in self._redriving):
            if letter.id in self._guard.crashing_events or (event := self._converted(letter)) is None:
                self._renew_letter(
                    letter, verdicts.get(letter.id, letter.reason), 0, is_shared=letter.is_shared
                )
            elif event.provisional and not self._redrives_provisional:
                self._state.counters["discarded"] += self.totals.letters([letter])
                self._remove_letters([letter], "discarded")
                self._state.changed.set()
            elif not letter.is_shared or self._owns(letter, event):
                self._redriving.add(letter.number)
                self._calls.add([event], letter)

    @property
    def _redrives_provisional(self) -> bool:
        return self.definition.spec.provisional

    def _owns(self, letter: DeadLetterRecord, event: Event[Any]) -> bool:
        """Return whether the event of a shared letter belongs to this partition.

        Otherwise renew or remove the dead letter.
        """
        partition = self._state.partition
        assert partition is not None
        owner = partition.partitioner.partition_of(event)
        if isinstance(owner, str):
            self._renew_letter(letter, owner, 0, is_shared=True)
        elif owner != partition.number:
            self._remove_letters([letter])
            self._state.changed.set()
        return owner == partition.number

    def redrive(self, letters: Sequence[DeadLetterRecord]) -> list[DeadLetterRecord]:
        """See `TaskRunner.redrive`."""
        usable = [letter for letter in letters if self._converted(letter) is not None]
        for letter in usable:
            self._state.head.crashes.strikes.pop(letter.id, None)
        self.dead.redrive(usable)
        self._state.counters["redriven"] += self.totals.letters(usable)
        if self._is_delivering:
            self._deliver_again(usable)
        return usable

    def discard(self, letters: Sequence[DeadLetterRecord]) -> list[DeadLetterRecord]:
        """See `TaskRunner.discard`."""
        self._state.counters["discarded"] += self.totals.letters(letters)
        self._remove_letters(letters, "discarded")
        return list(letters)

    # Commands

    @property
    def commands(self) -> AppliedCommands:
        """See `TaskRunner.commands`."""
        return self._state.commands

    @contextlib.asynccontextmanager
    async def changing(self) -> AsyncGenerator[None]:
        """See `TaskRunner.changing`."""
        self._state.require_running()
        yield
        await self._state.commit()

    async def seek(self, command: ConsumerCommand) -> None:
        """See `TaskRunner.seek`."""
        await self._stop(SEEK_S)
        state = self._state
        if command.is_downstream:
            state.commands.seek = CommandResult(command.id)
        else:
            state.commands.seek = self._skip_event(command) if command.event else self._move(command)
        state.head.exact = self._is_exact()
        await state.commit()
        self._end_run()

    def _skip_event(self, command: ConsumerCommand) -> CommandResult:
        head = self._state.head
        producer, incarnation, route_tag, seq = parse_event_id(command.event)
        offset = self.offset()
        mirrors = (parse_address(address) for address in offset.first_keys if is_mirror(address))
        tags = (route_tag, *(mirror.tag for mirror in mirrors if mirror.home_tag == route_tag))
        letters = [letter for letter in self.dead.redriven() if letter.id == command.event]
        if letters:
            self._renew_letter(letters[0], "an operator has skipped it", 0)
        elif any(offset.has(source_key(tag, run_key(producer, incarnation)), seq, seq) for tag in tags):
            return CommandResult(command.id, refusal=f"it has already processed the event {command.event}")
        else:
            head.skipped = [*head.skipped, command.event][-SKIPPED_MAX:]
        return CommandResult(command.id, 1)

    def _move(self, command: ConsumerCommand) -> CommandResult:
        offset = self.offset()
        skipped = skipped_events(offset, self.definition.inputs, command)
        self.commands.update_skip_rules(command, offset)
        if (target := moved(offset, command)) is not offset:
            self._failed_events.clear()
            self._inputs.move_to(target, exact=command.is_forward)
            self._state.head.skipped = []
            if self._state.partition is not None and not command.is_forward:
                self._state.partition.discard_earlier_assignments()
        if not command.is_forward:
            self.commands.gaps.recompute(command.time_ns or 0)
            self._state.skipped.rewind(command.time_ns or 0)
        self._state.counters["skipped"] += skipped or 0
        return CommandResult(command.id, skipped)

    # Reports

    def offset(self) -> ReaderOffset:
        """See `TaskRunner.offset`."""
        return self._inputs.offset()

    def saved_offset(self) -> ReaderOffset:
        """See `TaskRunner.saved_offset`."""
        return self._state.offset.offset or ReaderOffset()

    def progress(self, offset: ReaderOffset) -> TaskProgress:
        """See `TaskRunner.progress`."""
        return TaskProgress(
            input_counts(offset, self.definition.inputs),
            queued=self._outboxes.backlog(offset, self.definition.inputs),
            missed=self.totals.missed(offset.missed, self._state.counters["recovered"]),
            dead=self.dead_events(),
            caught_up=self._inputs.caught_up and self._inputs.progress.is_idle,
        )

    def is_retrying(self) -> bool:
        """See `TaskRunner.is_retrying`."""
        return self._calls.is_retrying

    def gauges(self) -> dict[str, int]:
        """See `TaskRunner.gauges`."""
        return self.dead.gauges() | {
            "dead_letters": self.dead_events(),
            "waiting": self._calls.waiting + len(self._failed_events),
        }

    def local_counters(self) -> dict[str, Any]:
        """Return its part of `HandlerDefinition.local_counters`."""
        log_reader = self._inputs.log_reader
        return self.gauges() | {
            "dropped": dict(self.definition.dropped + self._inputs.unseen()),
            "duplicates": 0 if log_reader is None else log_reader.deduplicator.duplicates,
            "caught_up": self._inputs.caught_up,
        }

    def latest(self) -> Event[Any] | None:
        """See `TaskRunner.latest`."""
        return self._newest

    def flow(self, node: str) -> list[FlowRow]:
        """See `TaskRunner.flow`."""
        return self._inputs.flow(node, self.definition.name.text)

    def producer_ended(self, tag: bytes, incarnation: bytes, *, clean: bool) -> None:
        """See `Accounts.ended`."""
        self._inputs.accounts.ended(tag, incarnation, clean=clean)
