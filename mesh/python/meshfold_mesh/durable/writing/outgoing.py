"""`DurablePublisher`: the bridge of a route that is durable and shared."""

import asyncio
import contextlib
import sys
from collections.abc import AsyncGenerator, Callable
from concurrent.futures import Future
from functools import partial
from typing import Any, Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.durations import Duration
from meshfold_core.errors import Fenced, MeshfoldError, TransportTimeout, WiringError
from meshfold_core.logs import get_logger
from meshfold_core.model.policy import FlowPolicy
from meshfold_core.model.route import Route, max_age_ns
from meshfold_mesh.base.polling import poll_until
from meshfold_mesh.base.reply import Reply, is_running_loop
from meshfold_mesh.durable.disk.committer import Committer
from meshfold_mesh.durable.disk.local_rows import outbox_name
from meshfold_mesh.durable.disk.write_ahead_log import Row
from meshfold_mesh.durable.durable_log import DurableLog
from meshfold_mesh.durable.entry import EntryHeader
from meshfold_mesh.durable.options import ShareOptions, require_reachable
from meshfold_mesh.durable.writing.acknowledgements import Acknowledgements
from meshfold_mesh.durable.writing.attribution import RouteAttribution
from meshfold_mesh.durable.writing.indexer import Indexer
from meshfold_mesh.durable.writing.linger import PROMPT_INTERVAL_S, LingerTimer
from meshfold_mesh.durable.writing.outbox_recovery import OutboxRecovery
from meshfold_mesh.durable.writing.paused_readers import PausedReaders
from meshfold_mesh.durable.writing.progress_reporter import ProgressReporter
from meshfold_mesh.durable.writing.report_schedule import EARLY_S
from meshfold_mesh.durable.writing.sealing_queue import SealingQueue
from meshfold_mesh.durable.writing.snapshots import SnapshotWriter
from meshfold_mesh.durable.writing.waiters import Waiter, Waiters
from meshfold_mesh.durable.writing.writer import CONFIRM_S, IDLE_S, RouteWriter
from meshfold_mesh.durable.writing.writer_clock import BatchWriter, is_bounded
from meshfold_mesh.live.base import Level, Publisher
from meshfold_mesh.live.outgoing import OutgoingBridge
from meshfold_mesh.member.refusals import Refusals
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.acknowledgements import AcknowledgingPartitions
from meshfold_native import Batch, batch_corrections, running_turn, set_batch_origins, take_given_times
from meshfold_security import Keyring
from meshfold_security.stamps import Stamp

__all__ = ("DurablePublisher",)

#: Maximum number of batches that are encrypted for one transaction.
STAGED_MAX: Final = 8
#: Seconds that closing waits for a connected broker. The rest is sent when the route is shared again, or when
#: the node closes.
CLOSE_S: Final = 3.0
#: The timeout with a temporary folder, where the rest would be lost.
TEMPORARY_CLOSE_S: Final = 10.0

_log = get_logger("meshfold.mesh")


class DurablePublisher(Publisher):
    """Stores the events of a route: tap, outbox, broker.

    :param live: the bridge for readers that do not read from the store; it is closed with this one.
        A local route has none
    """

    def __init__(
        self,
        *,
        me: ThisNode,
        keyring: Keyring,
        refusals: Refusals,
        scope: Scope,
        log: DurableLog,
        committer: Committer,
        indexer: Indexer,
        earlier: OutboxRecovery,
        route: Route[Any],
        options: ShareOptions,
        flow: FlowPolicy,
        live: OutgoingBridge | None,
    ) -> None:
        super().__init__(route, scope)
        self._me = me
        self._log = log
        self._committer = committer
        self._live = live
        self.options = options
        self.attribution = RouteAttribution(me.graph, route, scope.loop)
        self._storing = self._scope.child("storing")
        self.writer = RouteWriter(
            me=me,
            scope=self._storing,
            log=log,
            committer=committer,
            indexer=indexer,
            route=route,
            options=options,
            key=outbox_name(route),
        )
        self.staged = self.writer.staged
        self.outbox = self.writer.outbox
        self._sender = self.writer.sender
        self._holding = asyncio.Lock()
        self._held: list[Row] = []
        self._envelope = EntryHeader(options.token.number if options.token else 0)
        #: the highest fencing token that this node has seen on the route
        self.highest_token = 0
        self._has_begun = False
        #: the last events that readers have acknowledged
        self._acknowledged = Acknowledgements()
        self._snapshots: SnapshotWriter | None = None
        self._waiters = Waiters(self._scope, self._has_reached, self._late)
        self.paused_readers = PausedReaders(
            self._storing,
            partial(self.awaits_stored, sys.maxsize),
            partial(log.acknowledgements.resume, address=route.address),
        )
        self.outbox.on_change = self._waiters.answer
        self._linger = LingerTimer(
            self._scope,
            route.linger,
            lambda: self.pending,
            lambda: self._queue.last_seq(),
            lambda: not self.has_staged(self._queue.awaited_seq),
            partial(committer.wake, self.outbox),
        )
        if route.addr.plane == "write":
            self.send_promptly()
        self._queue = SealingQueue(me.graph, log, self.writer, self._envelope, flow, self._on_ready)
        self.reporter = ProgressReporter(me, committer, self.writer, self._has_unsealed_events)
        self._publish_writer = BatchWriter(0, max_age_ns(route.max_age))
        if live is not None:
            self._scope.defer(live.close)
        self._scope.defer(self.writer.save)
        self._scope.defer(self._close_queue)
        self._scope.defer(self._storing.close)
        self._scope.defer(self._flush)
        committer.add_output(self)
        self._storing.spawn_threadsafe("starting", partial(self._begin, earlier, keyring, refusals))

    def send_promptly(self) -> None:
        """Let the events of a busy route wait less, because they are requests or results. Thread-safe."""
        self._linger.interval_s = PROMPT_INTERVAL_S

    def declare_writer(self) -> None:
        """See `ProgressReporter.declare`. Thread-safe."""
        self._scope.call_soon_threadsafe(self.reporter.declare)

    def withdraw_writer(self) -> None:
        """See `ProgressReporter.withdraw`. Thread-safe."""
        self._scope.call_soon_threadsafe(self.reporter.withdraw)

    def _on_ready(self) -> None:
        # Called in the publisher's thread.
        if not self._has_begun or not is_running_loop(self._scope.loop):
            self._scope.call_soon_threadsafe(self._arrived)
        else:
            self._arrived(is_held=self._holding.locked())

    def _arrived(self, *, is_held: bool = False) -> None:
        if self._live is not None:
            self._live.record_stored(self._untaken)
        if not is_held:
            self._linger.arrived()

    def _untaken(self) -> int:
        return self._queue.tap.pending

    async def _open(self, earlier: OutboxRecovery) -> None:
        await earlier.hand_over(self.route, self.options, self.outbox.rows.name)
        await self.reporter.load()
        await self.outbox.open()
        self.reporter.resume()

    async def _begin(self, earlier: OutboxRecovery, keyring: Keyring, refusals: Refusals) -> None:
        self._has_begun = True
        problem = f"outbox of {self.route.text}"
        while error := await self._storing.attempt("outbox", partial(self._open, earlier), problem=problem):
            self._fail(error)
            self.outbox.notify()
            await asyncio.sleep(CONFIRM_S)
        self._committer.wake(self.outbox)
        self.writer.start(self._each_round)
        if self.route.latest:
            snapshots = self._snapshots = SnapshotWriter(
                me=self._me,
                keyring=keyring,
                refusals=refusals,
                log=self._log,
                route=self.route,
                outbox=self.outbox,
                sender=self._sender,
                envelope=self._envelope,
                retention=self.options.retention,
                add=self._add_snapshot,
            )
            self._storing.spawn("writing snapshots", self._compact(snapshots))
        if self.route.has_history:
            self._storing.spawn("reporting progress", self._report_progress())
        await self.outbox.until(lambda: self._is_ready() or self.writer.refusal)
        if self._sender.started and not self.writer.refusal:
            # Readers then know the writer. A store that takes no declaration is reported with the next round.
            await self.outbox.until(
                lambda: self.outbox.sent >= self.reporter.declared_row or self._sender.error
            )
            self._recover()
        else:
            self._show_state()

    async def _add_snapshot(self, parts: list[list[bytes]]) -> None:
        # Its rows must not reach the disk before those that a source holds back.
        async with self._holding:
            for frames in parts:
                self.writer.add(frames)

    async def _report_progress(self) -> None:
        while True:
            await self.outbox.until(lambda: self.reporter.is_active)
            await self.reporter.run()

    def _has_unsealed_events(self) -> bool:
        """Return whether events may have been published that are not in a row yet."""
        is_publishing = self._holding.locked() or running_turn(self._me.graph) is not None
        return is_publishing or self.pending > 0

    def _describe(self, writer: BatchWriter, rows: list[Row], batch: Batch) -> bytes | None:
        """Return the metadata of a batch with its origins, or None if it needs no change."""
        if self.options.delivery == "latest":
            return None
        if take_given_times(self._me.graph, self.route) and not writer.source:
            writer.is_stamped = False
        elif not writer.source and writer.is_stamped and not self.reporter.is_stamping(0):
            # A correction does not show who stamps the readings, so it cannot begin a stamped run.
            writer.is_stamped = not batch_corrections(batch.meta)
        now_ns = self.reporter.record_events(writer, rows)
        if writer.is_stamped:
            meta = self.reporter.ordered(writer.source, batch)
            return (
                set_batch_origins(meta or batch.meta, "writer", source=writer.source)
                if writer.source
                else meta
            )
        numbers = range(batch.first_seq, batch.last_seq + 1)
        return set_batch_origins(
            batch.meta,
            "key" if writer.source else "device",
            source=writer.source,
            published_ns=now_ns,
            bounded=is_bounded(writer.max_age_ns),
            names=[writer.partitions.get(seq, 0) for seq in numbers] if writer.partitions else None,
            explicit=writer.held.intersection(numbers) if writer.held else None,
        )

    def _halt(self) -> None:
        super()._halt()
        self.outbox.notify()

    def _show_state(self) -> None:
        if refusal := self.writer.refusal:
            self._fail(refusal)
        elif self._is_ready():
            self._recover()

    def _is_ready(self) -> bool:
        """Return whether the publisher is ready.

        Without the voters it records events, although it cannot know whether they will accept the route.
        """
        return self._sender.started or not self._log.policy_sync.hears_voters

    async def _each_round(self) -> None:
        if self.outbox.receipts:
            await self._storing.attempt("token", self._check_token, problem=f"token of {self.route.text}")
        self._show_state()

    async def _compact(self, snapshots: SnapshotWriter) -> None:
        await self.outbox.until(lambda: self._sender.started)
        while True:
            failed = await self._storing.attempt(
                "snapshot", snapshots.write_if_due, problem=f"snapshot of {self.route.text}"
            )
            await asyncio.sleep(3 * IDLE_S if failed else CONFIRM_S)

    async def _check_token(self) -> None:
        token = self.options.token
        if token is not None and (state := await self._log.state(self.route)) and state.token > token.number:
            self._sender.verify_soon()
            assert self._live is not None
            self.highest_token = state.token
            await self._live.close()
            self.require_leadership()

    def require_leadership(self) -> None:
        """Raise `Fenced` if this node knows of a writer with a higher token than its own."""
        token = self.options.token
        if token is not None and self.highest_token > token.number:
            what = f"{self.route.text} has a newer writer than {token}"
            raise Fenced(what, name=token.election, token=token.number, highest=self.highest_token)

    @property
    def pending(self) -> int:
        """The number of events that are not in a row of the outbox yet."""
        return self._queue.tap.pending + self._queue.open_events

    @property
    def _keeps_open(self) -> bool:
        """Whether the next batch may stay open. Snapshots and sources add rows of their own."""
        return self._linger.is_busy and not self.route.latest and self.outbox.send_early

    def _next_stamp(self) -> Stamp:
        """Return a timestamp for the next batch.

        Readers use it to distinguish the runs of a producer, so it increases even if the clock is set back.
        """
        return max(self._me.clock.stamp(), Stamp(self.outbox.stamp + 1))

    def stage(self, events: int, writing: int = 0) -> bool:
        """Encrypt `events` pending events into `staged`. Return False if that is currently not possible."""
        left = events
        if not left or self._linger.holds or self._holding.locked():
            return True
        if self._keeps_open and not self._queue.tap.pending:
            return True
        if not self.outbox.is_open or self.outbox.is_full:
            return False
        while (
            left > 0 and len(self.staged) < STAGED_MAX + min(writing, STAGED_MAX) and not self.outbox.is_full
        ):
            taken = self._seal(left, self.staged)
            if taken is None:
                return False
            if not taken:
                break
            left -= taken
        if not self._publish_writer.is_stamped:
            # On a busy route, this is the only moment at which no event waits.
            self.reporter.report_if_due(EARLY_S)
        if writing or self._queue.tap.pending:
            self._committer.wake(self.outbox)
        return True

    def _seal(self, events_max: int, rows: list[Row], writer: BatchWriter | None = None) -> int | None:
        """Encrypt one batch, and return its number of events, or None if it has to wait for keys."""
        stamp = self._next_stamp()
        as_draft = not self._log.sealer.may_seal(self.route, stamp)
        if as_draft and self._log.sealer.forbids_drafts(self.route):
            return None
        writer = writer or self._publish_writer
        self._queue.offsets = writer.offsets
        self._queue.is_of_source = bool(writer.source)
        describe = partial(self._describe, writer, rows)
        return self._queue.seal(
            events_max, stamp, rows, describe, as_draft=as_draft, keep_open=self._keeps_open
        )

    @contextlib.asynccontextmanager
    async def holding(self) -> AsyncGenerator[None]:
        """Hold new events back from the disk during a block, which only one caller at a time can enter.

        Whatever `seal_held` has encrypted is staged at the end of the block, and is therefore in one
        transaction. From then on, rows are sent only after they have been written.
        """
        async with self._holding:
            self.outbox.send_early = False
            try:
                yield
            finally:
                self.staged += self._held
                self._held.clear()
                self._committer.wake(self.outbox)

    def seal_held(self, writer: BatchWriter | None = None) -> bool:
        """Encrypt all waiting events, even if the outbox is full.

        Return False if that is not possible now. Only within `holding`.

        :param writer: the source of these events
        """
        left = self.pending
        while left > 0:
            taken = self._seal(left, self._held, writer) if self.outbox.is_open else None
            if not taken:
                return taken is not None
            left -= taken
        return True

    def add_held_report(self, writer: BatchWriter, report: bytes) -> None:
        """Add a report of a source. Only within `holding`, and while the outbox is open."""
        self.reporter.add_writer(writer)
        self.writer.add_report(report, rows=self._held)

    def expedite(self) -> int:
        """Let `stage` take the events that linger. Return the number of the last one that was published."""
        self._queue.awaited_seq = self._queue.last_seq()
        self._linger.expedite()
        return self._queue.awaited_seq

    def has_staged(self, seq: int) -> bool:
        """Return whether no event up to a number waits to be encrypted."""
        return self._state == "closed" or self._queue.sealed_seq >= seq or not self.pending

    async def wait_until_written(self) -> None:
        """Wait until all events that were published before the call are on disk, or the bridge is closed."""
        await poll_until(partial(self.has_staged, self.expedite()))
        await self.writer.wait_until_written()

    async def wait_until_sent(self) -> None:
        """Wait until the broker has the events that were published before the call, if it can get them."""
        outbox = self.outbox
        seq = self.expedite()

        def is_blocked() -> bool:
            has_failed = self._state == "failed" or self._error(sending=True) is not None
            return has_failed or not self.writer.is_worth_waiting_for

        await outbox.until(lambda: is_blocked() or (outbox.is_open and self.has_staged(seq)))
        row = outbox.last_batch
        await outbox.until(lambda: is_blocked() or outbox.sent >= row)

    def awaits_stored(self, seq: int) -> bool:
        """Return whether a call of `reached` would return if a consumer had stored the events up
        to a number.
        """
        return self._waiters.has("processed", seq)

    def acknowledged(
        self, level: str, seq: int, snapshot: int = 0, partitions: AcknowledgingPartitions | None = None
    ) -> None:
        """Record that a reader, a link or some partitions have the events up to a number, or this many parts
        of a snapshot.
        """
        if snapshot:
            seq = self._snapshots.replaced(Stamp(snapshot), seq) if self._snapshots else 0
        self._acknowledged.add(level, min(seq, self._queue.sealed_seq), partitions)
        self.outbox.notify()

    def require_member(self) -> None:
        """Raise `GrantRevoked` if this node was retired, because its outbox will never be sent."""
        if error := self._log.policy_sync.retirement:
            raise error

    def reached(self, level: Level, timeout: Duration | None = 30.0) -> Reply[None]:
        """See `Publisher.reached`."""
        self.require_member()
        return super().reached(level, timeout)

    def wait_for_published(self, level: Level, timeout_s: float | None) -> Callable[[], Reply[None]]:
        """See `Publisher.wait_for_published`."""
        require_reachable(self.route, level)
        return partial(self.wait_for_event, level, self._queue.last_seq(), timeout_s)

    def wait_for_event(self, level: Level, seq: int, timeout_s: float | None) -> Reply[None]:
        """Like the function of `wait_for_published`, for the events up to a number, and a reachable level."""
        if self._state == "closed":
            # Its event loop may have ended.
            outcome = Future[None]()
            try:
                self._has_reached(Waiter(level, seq))
                outcome.set_result(None)
            except MeshfoldError as error:
                outcome.set_exception(error)
            return Reply(outcome, self._loop)
        if is_running_loop(self._loop) and self.options.token is None:
            # A task would add a tenth to the time of a single event.
            return Reply(self._when(level, seq, timeout_s), self._loop)
        return Reply(self._wait(level, seq, timeout_s), self._loop)

    async def _wait(self, level: Level, seq: int, timeout_s: float | None) -> None:
        try:
            async with asyncio.timeout(timeout_s):
                if self.options.token is not None and level != "local":
                    await self._when("broker", seq, None)
                    await self._check_token()
                    if level == "broker":
                        return
                await self._when(level, seq, None)
        except TimeoutError:
            raise self._late(level, timeout_s) from None

    def _when(self, level: Level, seq: int, timeout_s: float | None) -> asyncio.Future[None]:
        outbox = self.outbox
        if level == "processed":
            self.paused_readers.resume_all()
        if level == "local" and self._keeps_open:
            self._committer.wake(self.outbox)
        else:
            self.expedite()
        if self.pending == 1 and outbox.written == outbox.sent == outbox.last:
            # Nothing is in flight, so the disk and the broker both get the event in the next step of the
            # loop.
            self.stage(1)
            self._committer.wake(outbox)
        return self._waiters.add(level, seq, timeout_s)

    def _has_reached(self, waiter: Waiter) -> bool:
        """It raises the errors of `reached`."""
        outbox = self.outbox
        sending = waiter.level != "local"
        if waiter.row is None:
            self._queue.raise_for_lost()
            if not sending and self._queue.is_synced(waiter.seq):
                return True
            if self._queue.sealed_seq >= waiter.seq and outbox.is_open:
                waiter.row = outbox.last_batch
        row = waiter.row
        is_acknowledged = self._acknowledged.levels.get(waiter.level, waiter.seq) >= waiter.seq
        # A consumer on this node has the events without the broker.
        needs_broker = sending and not (waiter.level == "processed" and is_acknowledged)
        arrived = row is not None and outbox.written >= row and (not needs_broker or outbox.sent >= row)
        if arrived and is_acknowledged:
            return True
        if error := self._error(sending and not arrived):
            raise error.with_traceback(None)
        return False

    def _late(self, level: Level, timeout_s: float | None) -> TransportTimeout:
        return TransportTimeout(
            f"the events of {self.route.text} have not reached the level `{level}` after {timeout_s} s:"
            f" {self._blocking_error(level)}",
            subject=self.route.text,
            timeout_s=timeout_s,
        )

    def _blocking_error(self, level: Level) -> object:
        if self.pending:
            return "the outbox is full" if self.outbox.is_full else "they wait for keys or for the disk"
        if self.outbox.written < self.outbox.last and (level == "local" or not self._sender.error):
            return "they wait for the disk"
        if self.outbox.unsent:
            return self._sender.blocking_error or "the broker has not acknowledged them"
        return (
            "no link to another site has them"
            if level == "replicated"
            else "no consumer has acknowledged them"
        )

    def _error(self, sending: bool) -> MeshfoldError | None:
        if self._state == "closed":
            return WiringError(f"the bridge of {self.route.text} is closed", item=self.route.text)
        if self._broken and sending:
            what = f"the bridge of {self.route.text} has failed: {self._failure!r}"
            return WiringError(what, fix="close it, and share the route again", item=self.route.text)
        return self._committer.error or (
            (self._log.policy_sync.retirement or self.writer.refusal) if sending else None
        )

    @property
    def counters(self) -> dict[str, Any]:
        """The counters of this publisher.

        For events: `offered`, `delivered` (to the outbox), `dropped` (by reason), `pending`, `too_large` and
        `refilled`. For batches: `unsent` and `unconfirmed`. There are also `entries`, `outbox_bytes` and
        `outbox_limit_bytes`.
        """
        counters = self._queue.counters()
        return {
            "offered": counters.offered,
            "delivered": counters.delivered,
            "dropped": dict(counters.dropped),
            "pending": counters.pending,
            "too_large": self._queue.too_large,
            **self.writer.counters,
        }

    async def _flush(self) -> None:
        # Events that still wait in memory would be lost, so the outbox takes them even if it is full.
        self.outbox.limit_bytes += sys.maxsize
        self.expedite()
        self._committer.wake(self.outbox)
        await self._flush_to("local", CLOSE_S)
        if self._me.context.temporary_state:
            await self._flush_temporary()
        elif self.writer.is_worth_waiting_for:
            await self._flush_to("broker", CLOSE_S)
        await self.reporter.stop()

    async def _flush_to(self, level: Level, timeout_s: float) -> None:
        try:
            await self.wait_for_published(level, timeout_s)()
        except MeshfoldError as error:
            # The writer logs its refusal, and `_close_queue` what a timeout has lost.
            if error is not self.writer.refusal and not isinstance(error, TransportTimeout):
                _log.warning("%s was closed with an error: %s", self.route.text, error)

    async def _flush_temporary(self) -> None:
        await self._flush_to("broker", TEMPORARY_CLOSE_S)
        if unsent := self.writer.counters["unsent"]:
            _log.error(
                "%s was closed with %d unsent batches, which will be lost with the temporary folder",
                self.route.text,
                unsent,
            )

    def _close_queue(self) -> None:
        self._become_closed()
        lost = self._queue.close()
        self._committer.remove_output(self)
        if lost:
            _log.warning("%s was closed with %d events that are not on the disk", self.route.text, lost)
        self._waiters.close()
