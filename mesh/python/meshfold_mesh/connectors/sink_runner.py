"""Runs a sink, which reads like a handler and writes to an external system, the peer.

The peer can store the offset together with the events. It then determines where the sink resumes.

Invariants:
- An offset that is sent to the peer covers only events that were written, are part of the same call, or are
  dead letters or skipped corrections in a checkpoint.
- The offset also lists the dead letters that the call redrives. The next call waits until their removal is in
  a checkpoint.
- The peer's offset takes precedence, unless the checkpoint has already recorded it and is newer. This also
  applies to an earlier offset, for example after a backup was restored.
- A failed write counts as an attempt only if the peer is reachable immediately afterwards and has none of
  the events. A `ConfigError` never counts.
- A sink that takes provisional results gets none that may be older than what it has already written.
- A sink without a schema of its own starts a new run before it decodes a batch that needs another schema.
- Each `open` of the sink is followed by exactly one `close`. No message contains the sink's secrets.
"""

import asyncio
import contextlib
import errno
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from functools import partial
from operator import attrgetter
from typing import Any, Literal, NoReturn

import msgspec

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import ConfigError, Rejected
from meshfold_core.model.clocks import SystemClock
from meshfold_core.model.event import Event
from meshfold_core.model.results import ResultKey, result_key
from meshfold_core.ports.connectors import Setup, Sink
from meshfold_mesh.base.polling import poll_until
from meshfold_mesh.connectors.client_names import ClientNames
from meshfold_mesh.connectors.followed_schema import FollowedSchema, SchemalessRoute, reads_all_of
from meshfold_mesh.connectors.options import SinkOptions
from meshfold_mesh.connectors.peer_offset import PeerOffset, PeerOffsetWriter, digest_of
from meshfold_mesh.connectors.runner import BACKOFF, CLOSE_S, OPEN_S, is_cancelled
from meshfold_mesh.connectors.sink_queue import EventRun, SinkQueue
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.dead_letters import DeadLetterRecord
from meshfold_mesh.consumers.handlers.handler_inputs import ReadBatch, StoredTicket
from meshfold_mesh.consumers.handlers.handler_runner import HandlerDefinition, HandlerRunner
from meshfold_mesh.consumers.runner import RunContext
from meshfold_mesh.consumers.skip_rules import END_OF_TIME_NS
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.consumers import CommandResult, ConsumerCommand, TaskProgress
from meshfold_mesh.protocol.report import ConnectorRow

__all__ = ("SinkDefinition",)

_OpenSpan = Callable[[], contextlib.AbstractContextManager[object]]


class SinkDefinition(HandlerDefinition):
    """See `Node.sink`."""

    kind = "sink"

    def __init__(self, sink: Sink, options: SinkOptions) -> None:
        super().__init__(options.consumer, options.route, options.calls)
        self.sink = sink
        self.omits_fields = bool(options.route.placeholders)
        self.timeout_s = options.timeout_s
        declared = getattr(sink, "corrections", False)
        if declared and self.spec.corrections:
            # Its peer may have events of an earlier consumer.
            self.withdrawals = "always"
        elif declared is None and self.spec.corrections is None:
            self.withdrawals = "rewinds"
        #: The counters of this process.
        self.tally = Counter[str]()
        self.phase: Literal["connecting", "connected", "standby"] = (
            "standby" if options.consumer.failover else "connecting"
        )
        self.worked_ms: int | None = None
        is_schemaless = isinstance(options.route, SchemalessRoute)
        self.schema = FollowedSchema(options.consumer.name, options.route) if is_schemaless else None

    @contextlib.asynccontextmanager
    async def open(self, context: RunContext, checkpoints: Checkpoints) -> AsyncGenerator[HandlerRunner]:
        """See `TaskDefinition.open`."""
        if self.schema is not None:
            self.route = await self.schema.find(context)
            self.inputs = (self.route,)
        async with super().open(context, checkpoints) as runner:
            yield runner

    def _create_runner(
        self, context: RunContext, scope: Scope, checkpoints: Checkpoints, *, has_survived: bool
    ) -> HandlerRunner:
        # A sink spends most of its time waiting for its peer, so a crash is no evidence against the current
        # event.
        return SinkRunner(context, scope, self, checkpoints)

    def local_counters(self) -> dict[str, Any]:
        """See `Node.sink`."""
        return {**super().local_counters(), **self.tally}

    def row(self) -> ConnectorRow:
        """Return this sink's row in the node's report."""
        return ConnectorRow(
            self.name.consumer, "sink", self.route.text, self.phase, dict(self.tally), self.worked_ms
        )


class _SinkConnection:
    """The connection of a sink to its peer, in one run."""

    def __init__(self, scope: Scope, me: ThisNode, task: SinkDefinition) -> None:
        self._scope = scope
        self._task = task
        self._names = ClientNames.of(me, task.name.consumer, failover=task.options.failover)
        self._client = self._names.default
        self.problems = me.graph.problems.part(f"the sink {task.name.consumer}", self._redact)
        scope.defer(self.problems.close)
        #: whether the last write has failed for a reason that applies to every event
        self.is_blocked = False
        #: whether the connection has failed, and has not recovered yet
        self.has_failed = False
        self._setup = self._new_setup()
        self._is_open = False
        self._pauses = BACKOFF.delays()
        task.phase = "connecting"
        scope.defer(self._end)

    def _redact(self, text: str) -> str:
        return self._setup.redact(text)

    def _new_setup(self) -> Setup:
        return Setup(
            self._task.name.consumer,
            self._client,
            self._task.route,
            counters=self._task.tally,
            problems=self.problems,
        )

    async def connect(self) -> tuple[bytes | None, bool]:
        """Retry until the peer is connected.

        Return the offset that the peer has stored, and whether the first attempt succeeded.
        """
        is_first = True
        while True:
            if self._is_open:
                await self.close()
                await asyncio.sleep(next(self._pauses))
            self._setup = self._new_setup()
            self._is_open = True
            with contextlib.suppress(OSError):
                stored = await self._attempt(self._open(), OPEN_S)
                self._task.tally["connections"] += 1
                if not self.is_blocked:
                    self._recover()
                return stored, is_first
            is_first = False

    async def connect_first(self, known_digest: bytes) -> bytes | None:
        """Connect, and return the offset of the peer. It may keep that under the earlier name."""
        stored, _ = await self.connect()
        if stored == b"" and known_digest not in (b"", digest_of(b"")):
            for client in (self._names.without_mesh, self._names.default):
                self._client = client
                await self.close()
                stored, _ = await self.connect()
                if stored:
                    break
        return stored

    def _recover(self) -> None:
        self.is_blocked = False
        self.has_failed = False
        self._task.phase = "connected"
        self._scope.clear("connection")

    async def _open(self) -> bytes | None:
        stored = await self._task.sink.open(self._setup)
        if stored:
            PeerOffset.decode(stored)
        return stored

    async def write(self, events: Sequence[Event[Any]], offset: bytes, span: _OpenSpan) -> None:
        """Write events in a span.

        :raises Rejected: the same as for `Sink.write`
        :raises OSError: for any other failure; the caller must then `connect` again
        """
        task = self._task
        try:
            await self._attempt(task.sink.write(events, offset), task.timeout_s, may_reject=True, span=span)
        except Rejected as error:
            self._recover()
            raise Rejected(self._setup.describe(error)) from None
        self._recover()
        task.worked_ms = SystemClock.wall_ns() // 1_000_000
        self._pauses = BACKOFF.delays()

    def take_outcomes(self) -> dict[int, str | None]:
        """Return what the sink has recorded in its last write; see `WriteOutcomes.take`."""
        if outcomes := self._setup.outcomes.take():
            self._pauses = BACKOFF.delays()
        return {
            identity: None if reason is None else self._setup.describe(Rejected(reason))
            for identity, reason in outcomes.items()
        }

    async def _attempt[T](
        self,
        call: Awaitable[T],
        timeout_s: float,
        *,
        may_reject: bool = False,
        span: _OpenSpan = contextlib.nullcontext,
    ) -> T:
        what = f"the sink {self._task.name.consumer}"
        try:
            with span():
                async with asyncio.timeout(timeout_s):
                    return await call
        except Exception as error:
            if is_cancelled():
                # Some libraries turn a cancellation into an error.
                raise asyncio.CancelledError from None
            if may_reject and isinstance(error, Rejected):
                raise
            if may_reject:
                self.is_blocked = isinstance(error, ConfigError)
            reason = self._setup.describe(error)
            self._scope.record_exception(what, error, self._setup.redact)
        except asyncio.CancelledError:
            if is_cancelled():
                raise
            reason = "it awaited something that was cancelled"
        self._task.phase = "connecting"
        self.has_failed = True
        self._task.tally["failures"] += 1
        self._scope.report("connection", f"{what} has failed, and is reconnecting: {reason}")
        raise OSError(errno.EIO, reason)

    async def close(self) -> None:
        """Disconnect. Idempotent."""
        if self._is_open:
            self._is_open = False
            with contextlib.suppress(Exception):
                async with asyncio.timeout(CLOSE_S):
                    await self._task.sink.close()

    async def _end(self) -> None:
        self._task.phase = "standby" if self._task.options.failover else "connecting"
        await self.close()


class SinkRunner(HandlerRunner):
    """One run of a sink."""

    def __init__(
        self, context: RunContext, scope: Scope, task: SinkDefinition, checkpoints: Checkpoints
    ) -> None:
        self._task = task
        self._connection = _SinkConnection(scope, context.me, task)
        self._peer_offsets = PeerOffsetWriter()
        #: whether the last call has redriven dead letters
        self._has_redriven = False
        #: until then, the peer may already have a later update of a provisional result
        self._has_caught_up = False
        #: the last updates of those results, which wait for that
        self._held: dict[ResultKey, tuple[Event[Any], StoredTicket]] = {}
        super().__init__(context, scope, task, checkpoints, has_survived=True)
        if task.schema is not None:
            self._inputs.before_decoding = partial(self._follow_schema, context, task.schema)

    async def _follow_schema(self, context: RunContext, followed: FollowedSchema, batch: Batch) -> None:
        """End the run if a batch needs another schema. The next run reads all open events again."""
        if not await followed.follow(context, batch):
            return
        calls = self._calls
        if not reads_all_of((await followed.find(context)).schema, self._task.route.schema):
            self._release_held()
            await poll_until(lambda: not (calls.waiting or calls.is_calling))
        await self._stop_calls()
        self._state.head.exact = not (self._inputs.redelivers or calls.is_calling or calls.is_retrying)
        await self._state.commit()
        await self._continue_from_peer()

    def _create_calls(self, context: RunContext, what: str) -> SinkQueue:
        self._queue = SinkQueue(
            recorder=context.diagnostics.recorder,
            scope=self._working,
            shutdown=context.me.shutdown,
            spec=self._task.spec,
            retry=self._retry,
            write=self._write,
            on_written=self._written,
            on_given_up=self._given_up,
            what=what,
            counters=self._state.counters,
            is_atomic=getattr(self._task.sink, "is_atomic", False),
        )
        return self._queue

    def is_retrying(self) -> bool:
        """See `TaskRunner.is_retrying`."""
        return self._connection.has_failed or super().is_retrying()

    async def _read_all(self) -> NoReturn:
        head = self._state.head
        stored = await self._connection.connect_first(head.peer_digest)
        if stored is not None:
            peer = PeerOffset.decode(stored) if stored else None
            offset = None if peer is None else peer.offset
            is_overruled = (0 if offset is None else offset.stream_offset.time_ns) < head.overrules_until_ns
            if digest_of(stored) != head.peer_digest and not is_overruled:
                self._inputs.move_to(offset, exact=True)
                self._remove_letters(self.dead.find(() if peer is None else peer.redriven))
            head.peer_digest = digest_of(stored)
            self._state.is_offset_stored_elsewhere = True
        head.overrules_until_ns = 0
        # Commit before the peer receives another offset.
        await self._state.commit()
        if self.definition.options.start.kind == "first":
            self._has_started.set()
        await super()._read_all()

    async def drain(self) -> None:
        """See `TaskRunner.drain`. A batch that is not full is written without waiting for its `linger`."""
        if self._task.phase == "connected":
            self._queue.flush()
        await super().drain()

    # Writing

    def progress(self, offset: ReaderOffset) -> TaskProgress:
        """See `TaskRunner.progress`."""
        progress = super().progress(offset)
        is_deleting = getattr(self._task.sink, "corrections", False)
        return msgspec.structs.replace(progress, limitation=None) if is_deleting else progress

    @property
    def _redrives_provisional(self) -> bool:
        return False

    async def _next(self) -> ReadBatch | None:
        if self._inputs.caught_up:
            self._has_caught_up = True
            self._release_held()
        return await super()._next()

    def _deliver(self, events: list[Event[Any]], read: ReadBatch) -> None:
        if not (self._held or (self._task.spec.provisional and any(map(attrgetter("provisional"), events)))):
            return super()._deliver(events, read)
        ticket = read.ticket
        current: list[Event[Any]] = []
        for event in events:
            if event.provisional and ticket.opened.batch.findings.was_missing:
                self._pass_over(event, ticket)
                continue
            if self._held and (earlier := self._held.pop(result_key(event), None)):
                self._pass_over(*earlier)
            if event.provisional and not self._has_caught_up:
                self._held[result_key(event)] = event, ticket
            else:
                current.append(event)
        if current:
            super()._deliver(current, read)
        if self._inputs.progress.is_full:
            self._release_held()
        return None

    def _pass_over(self, event: Event[Any], ticket: StoredTicket) -> None:
        self._inputs.finish(ticket, [event.seq])
        self._finished(1)

    def _release_held(self) -> None:
        for event, ticket in self._held.values():
            self._calls.add([event], ticket)
        self._held.clear()

    async def _write(self) -> None:
        while not await self._try_write() and self._queue.taken:
            # A later event can show the sink that the error does not apply to every event.
            self._queue.refill()

    def _written(self, runs: list[EventRun]) -> None:
        for run in runs:
            self._finish(run.ticket, [event.seq for event in run.events])
        self._finished(sum(len(run.events) for run in runs))

    def _given_up(self, run: EventRun, reason: str) -> None:
        self._give_up(run.ticket, run.events[0].seq, reason, run.attempts, False)

    async def _try_write(self) -> bool:
        """Write the events that the queue has taken. Return False to repeat that, without an attempt."""
        if getattr(self._task.sink, "is_disconnected", False):
            await self._reopen()
        taken = self._queue.taken
        events = [event for run in taken for event in run.events]
        state = self._state
        if state.has_unsaved_omissions or self._has_redriven:
            await state.commit()
        redriven = [run.ticket.id for run in taken if isinstance(run.ticket, DeadLetterRecord)]
        self._has_redriven = bool(redriven)
        offset = self._offset_after_call(redriven)
        if not await self._deliver_to_peer(events, offset):
            return False
        state.head.peer_digest = self._peer_offsets.written()
        outcomes = self._connection.take_outcomes()
        rejections = {identity: reason for identity, reason in outcomes.items() if reason is not None}
        if rejections:
            self._task.tally["rejected"] += len(rejections)
            self._queue.settle(rejections)
        self._task.tally["written"] += len(events) - len(rejections)
        self._task.tally["batches"] += 1
        return True

    async def _deliver_to_peer(self, events: list[Event[Any]], offset: bytes) -> bool:
        state = self._state
        while True:
            try:
                await self._connection.write(events, offset, self._queue.span)
                return True
            except Rejected:
                outcomes = self._settle()
                if any(reason is not None for reason in outcomes.values()) or not self._queue.taken:
                    return False
                self._task.tally["rejected"] += len(events) - len(outcomes) == 1
                raise
            except OSError:
                has_progressed = bool(self._settle())
                stored, was_up = await self._connection.connect()
                if stored is not None and digest_of(stored) != state.head.peer_digest:
                    if stored == offset:
                        # The write succeeded, and only the response was lost.
                        return True
                    await self._continue_from_peer()
                if self._connection.is_blocked or has_progressed:
                    return False
                if was_up:
                    raise

    def _settle(self) -> dict[int, str | None]:
        """Finish the events of a failed write whose outcomes the sink has recorded, and return those."""
        if outcomes := self._connection.take_outcomes():
            written = list(outcomes.values()).count(None)
            self._task.tally["written"] += written
            self._task.tally["rejected"] += len(outcomes) - written
            self._queue.settle(outcomes)
        return outcomes

    async def _reopen(self) -> None:
        """Replace a connection that has ended while no write was running."""
        await self._connection.close()
        stored, _ = await self._connection.connect()
        if stored is not None and digest_of(stored) != self._state.head.peer_digest:
            await self._continue_from_peer()

    async def _continue_from_peer(self) -> NoReturn:
        """End the run, which cancels this call. The next run reads the offset from the peer."""
        self._end_run()
        await asyncio.Future()
        raise AssertionError

    def _offset_after_call(self, redriven: list[str]) -> bytes:
        """Return the offset that applies once the events of the running call are finished."""
        taken = [
            (run.ticket.pending, [event.seq for event in run.events])
            for run in self._queue.taken
            if isinstance(run.ticket, StoredTicket)
        ]
        for pending, numbers in taken:
            pending.difference_update(numbers)
        encoded = self._peer_offsets.encode(self.offset(), redriven, self.commands.seek.id)
        for pending, numbers in taken:
            pending.update(numbers)
        return encoded

    def _running_calls(self) -> list[str]:
        """Omit a call that only waits to reconnect."""
        return super()._running_calls() if self._task.phase == "connected" else []

    def _move(self, command: ConsumerCommand) -> CommandResult:
        head = self._state.head
        if not command.is_forward:
            head.overrules_until_ns = END_OF_TIME_NS
        elif command.time_ns is None:
            head.overrules_until_ns = max(head.overrules_until_ns, command.end_ns)
        return super()._move(command)
