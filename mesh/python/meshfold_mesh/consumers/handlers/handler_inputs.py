"""Reads the events of a handler, tracks which are finished, and accounts for each one.

An event is **open** from when it is read until the handler has returned for it or it has become a dead
letter. The **offset** covers everything that was read, except the open events.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, Literal, NamedTuple

from meshfold_core.errors import DecodeError, MeshfoldError, SchemaMismatch
from meshfold_core.model.event import Event
from meshfold_core.model.ids import event_id
from meshfold_core.model.registry import Taint
from meshfold_core.model.route import Route
from meshfold_mesh.consumers.batch_decoder import incomplete_input
from meshfold_mesh.consumers.dead_letter_accounts import DeadLetterAccounts
from meshfold_mesh.consumers.handlers.handler_state import HandlerState
from meshfold_mesh.consumers.options import ConsumerOptions
from meshfold_mesh.consumers.partitions.totals import SKIPPED_BY_TIME
from meshfold_mesh.consumers.runner import RunContext
from meshfold_mesh.consumers.skip_rules import skipped_numbers
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.delivery.intake import Intake, ValidatedEvents
from meshfold_mesh.durable import LogReader, ReaderOffset
from meshfold_mesh.durable.client.entry_reader import Lag
from meshfold_mesh.durable.entry import SNAPSHOT_SCHEMA
from meshfold_mesh.durable.reading.offset_tracker import OffsetTracker, OpenBatch
from meshfold_mesh.durable.reading.seeker import Seeker
from meshfold_mesh.durable.subscriptions.accounts import Account, Accounts
from meshfold_mesh.durable.subscriptions.versions import CorrectionScan
from meshfold_mesh.protocol.route_rows import FlowRow
from meshfold_mesh.protocol.store import StreamOffset
from meshfold_mesh.protocol.supersessions import NEVER
from meshfold_security import Header

__all__ = ("HandlerInputs", "ReadBatch", "StoredTicket", "Withdrawals")

#: When a consumer gets the withdrawals of its backlog. A new one has had nothing that they could withdraw.
type Withdrawals = Literal["never", "rewinds", "always"]

#: Seconds between two checks of the schema of a route whose events need a newer program.
NEWER_S: Final = 5.0


class StoredTicket(NamedTuple):
    """What the open events of a batch have in common."""

    opened: OpenBatch
    #: The sequence numbers of the open events.
    pending: set[int]
    account: Account


class ReadBatch(NamedTuple):
    """The events of a batch that have become open."""

    ticket: StoredTicket
    events: list[Event[Any]]
    #: Why events have failed validation, by sequence number.
    invalid: Mapping[int, str]
    #: For a partition, by sequence number: why events are shared dead letters, and the keys from `key_by`.
    shared: Mapping[int, str] = {}
    keys: Mapping[int, str | None] = {}


class HandlerInputs:
    """The input of a handler in one run. It begins to read at the first `next`.

    :param dropped: gets the events that were not delivered, by reason
    :param provisional: whether provisional results become open. Otherwise the offset passes them
    :param counts_shared: whether it counts the events that no partition can use
    :param omits_fields: as for `Intake`
    """

    def __init__(
        self,
        context: RunContext,
        route: Route[Any],
        options: ConsumerOptions,
        state: HandlerState,
        dropped: Counter[str],
        *,
        provisional: bool,
        reads_outboxes: bool,
        counts_shared: bool = True,
        omits_fields: bool = False,
    ) -> None:
        self._context = context
        self._route = route
        self._options = options
        self._state = state
        self._dropped = dropped
        self._provisional = provisional
        self._reads_outboxes = reads_outboxes
        self._intake = Intake(route, context.diagnostics.refusals, omits_fields=omits_fields)
        self.accounts = Accounts(route, context.me.clock.mono_ns())
        self._counts_shared = counts_shared
        DeadLetterAccounts(
            state.dead, {route: self.accounts}, counts_shared=self._counts_shared, dropped=dropped
        ).start()
        self.log_reader: LogReader | None = None
        #: Awaited for each batch, when its events are already open.
        self.before_decoding: Callable[[Batch], Awaitable[None]] | None = None
        self.withdrawals: Withdrawals = "never"
        self._scan = CorrectionScan(context.log, context.diagnostics.refusals, route)
        start = state.head.offset_in(route, state.offset.offset)
        state.head.address = route.address
        self.move_to(start, exact=state.head.exact)

    def move_to(self, offset: ReaderOffset | None, *, exact: bool) -> None:
        """Start at an offset, or as a new consumer for None.

        Call it while there is no log reader. The open events are discarded.

        :param exact: False if events beyond the offset may already have been delivered
        """
        #: until it has caught up
        self._start = ReaderOffset.decode(
            (offset or ReaderOffset(since_ns=self._options.reading().since_ns)).encode()
        )
        self._read = ReaderOffset.decode(self._start.encode())
        self._is_new = offset is None
        if self._is_new:
            self._state.commands.start_at(self._options.start.event_time_ns, [self._route])
        self._seeker = Seeker.of(self._options.reading()) if offset is None else None
        #: whether an earlier run may have delivered the next events
        self.redelivers = not exact
        self.progress = OffsetTracker()
        starts_now = self._start.since_ns and self._options.start.kind == "now"
        self._state.versions.start_at(None if starts_now else self._start)
        self.accounts.withdraw_pending()

    def offset(self) -> ReaderOffset:
        """Return the offset. Do not modify it."""
        return self.progress.offset(self._read)

    def found_offset(self) -> ReaderOffset | None:
        """Return the offset, or None if a new consumer has not found its starting point yet."""
        return None if self.is_seeking or self._is_new else self.offset()

    @property
    def is_seeking(self) -> bool:
        """Whether it looks for the event that `since` names."""
        return self._seeker is not None

    @property
    def caught_up(self) -> bool:
        """Whether it has read all that is stored."""
        return self.log_reader is not None and not self.is_seeking and self.log_reader.caught_up

    def _follow(self) -> LogReader:
        if self.log_reader is None:
            self.log_reader = self._context.log.follow(
                [self._route],
                self._read,
                own=self._reads_outboxes,
                in_home_order=True,
                on_forged_key=self._drop_forged,
            )
        return self.log_reader

    async def next(self) -> ReadBatch | None:
        """Return the next events, or None if there are none for a while.

        It raises the errors of `LogReader.poll`.

        :raises WiringError: if the route keeps only its latest values
        """
        log_reader = self._follow()
        self._is_new = False
        if self.caught_up:
            self.redelivers = False
            self._start.again = []
            self._state.versions.end_backlog(is_finished=False)
        before = self._mark()
        if self._seeker is None:
            batch = await log_reader.poll(join=not self._state.commands.skip_rules)
            anchored = None if batch is None else (batch, before[0])
        elif await self._seeker.poll(log_reader):
            anchored = self._seeker.start
            self._seeker = None
        else:
            return None
        stored = log_reader.entries.following.routes.get(self._route.address)
        if stored is not None and stored.delivery == "latest":
            raise incomplete_input(self._route)
        if anchored is not None and anchored[0].schema_id != SNAPSHOT_SCHEMA:
            return await self._open(*anchored)
        if self._mark() != before:
            self._state.changed.set()
        return None

    def _mark(self) -> tuple[StreamOffset, int | None, int, int, int, int]:
        """Return the parts of the offset that can change without an event."""
        read = self._read
        return (
            read.stream_offset,
            read.since_ns,
            read.missed,
            len(read.passed),
            len(read.rows),
            sum(read.ahead.values()),
        )

    async def _open(self, batch: Batch, stream_offset: StreamOffset) -> ReadBatch | None:
        opened = OpenBatch(batch, stream_offset, range(batch.first_seq + batch.seen, batch.last_seq + 1))
        self.progress.add(opened)
        if self.before_decoding is not None:
            await self.before_decoding(batch)
        self._count_gaps(batch)
        try:
            events, invalid = await self._decode(opened)
        except DecodeError as error:
            self._context.diagnostics.refusals.reject("batch", self._route.text)
            self._drop_undecodable(batch, error.what)
            self._close(opened)
            return None
        await self._learn_versions(batch, events)
        if self._start.again:
            # An earlier run finished these events, although it did not finish all earlier ones.
            events = [event for event in events if not self._start.has(batch.source, event.seq, event.seq)]
        events = self._state.versions.select(self._unskipped(batch, events))
        pending = opened.pending = {event.seq for event in events}
        if not pending:
            self._close(opened)
            return None
        return ReadBatch(self._offer(opened, pending, events), events, invalid)

    async def _learn_versions(self, batch: Batch, events: list[Event[Any]]) -> None:
        """Collect the stored corrections, if they decide about these events, which must be open."""
        state = self._state
        if state.versions.needs_stored(batch, events):
            stored = await self._scan.read(own=self._reads_outboxes)
            is_rewound = self.withdrawals == "rewinds" and state.counters["read"] > 0
            with_withdrawals = is_rewound or self.withdrawals == "always"
            if state.versions.learn(stored, state.commands.skip_rules, with_withdrawals=with_withdrawals):
                await state.commit()

    def _unskipped(self, batch: Batch, events: list[Event[Any]]) -> list[Event[Any]]:
        if not self._provisional:
            events = [event for event in events if not event.provisional]
        if (since_ns := self._context.log.supersessions.superseded_ns(batch)) < NEVER:
            events = [event for event in events if event.time < since_ns]
        if not (rules := self._state.commands.skip_rules):
            return events
        numbers, count = skipped_numbers(rules, batch, events)
        self._state.counters[SKIPPED_BY_TIME] += count
        return [event for event in events if event.seq not in numbers]

    def end_backlog(self) -> None:
        """Call it when the handler has caught up. Without the broker, there may be further stored events."""
        if self._context.log.reachable and self.progress.is_idle:
            self._state.commands.expire_skip_rules(self._context.me.clock.physical.now()[0])
            self._state.versions.end_backlog(is_finished=True)

    def _count_gaps(self, batch: Batch) -> None:
        if batch.findings.missed:
            self._drop(batch, batch.findings.loss_reason, batch.findings.missed)
        if batch.findings.recovered or batch.findings.resent:
            self._state.counters["recovered"] += batch.findings.recovered + batch.findings.resent
            self._dropped["link_loss"] -= self.accounts.recover(batch)

    def _offer(self, opened: OpenBatch, pending: set[int], events: list[Event[Any]]) -> StoredTicket:
        self._state.dead.remove_those_of(events)
        account = self.accounts.of(opened.batch)
        account.offered += len(pending)
        account.pending += len(pending)
        self.accounts.rate.record(self._context.me.clock.mono_ns(), len(pending), None)
        self._state.counters["read"] += len(pending)
        return StoredTicket(opened, pending, account)

    def _drop_undecodable(self, batch: Batch, reason: str, *, is_shared: bool = False) -> None:
        count = batch.count - batch.seen
        if not self._state.dead.add_undecodable(batch, reason, is_shared=is_shared):
            self._state.counters["invalid"] += count
            self._drop(batch, "schema", count * self._counts_shared)

    async def _decode(self, opened: OpenBatch) -> ValidatedEvents:
        batch = opened.batch
        try:
            read = self._intake.events(batch, [Taint.DELIVERY_DUPLICATED] if self.redelivers else [])
        except SchemaMismatch as error:
            # One of the routes that placeholders match must not stop the others.
            if not self._route.placeholders:
                await self._wait_while_newer(batch, error)
            read = self._intake.incompatible_events(batch, error)
        if [event.seq for event in read.events] != list(opened.pending):
            raise DecodeError(
                "the events of the batch do not match its frame header",
                reason="batch",
                schema=self._route.schema.name,
            )
        return read

    async def _wait_while_newer(self, batch: Batch, error: SchemaMismatch) -> None:
        """Wait while the producers use a newer schema version than this program.

        The next version of the program will then read their events.
        """
        scope = self._context.scope
        what = (
            f"the consumer {self._options.name} waits for a program with a newer version of its"
            f" schema: {error}"
        )
        try:
            while True:
                with contextlib.suppress(MeshfoldError):
                    if not await self._context.log.awaits_newer_program(batch):
                        return
                    scope.report("schema", what)
                await asyncio.sleep(NEWER_S)
        finally:
            scope.clear("schema")

    def _drop_forged(self, header: Header) -> None:
        first = event_id(header.sender_tag, header.incarnation, self._route.addr.tag, header.first_seq)
        reason = "it is encrypted with a key that has never existed"
        self._state.dead.add_unreadable(first, self._route, reason, header.n_events)

    def finish(self, ticket: StoredTicket, numbers: Sequence[int]) -> None:
        """Advance the offset past open events that were handled."""
        opened, pending, account = ticket
        pending.difference_update(numbers)
        account.pending -= len(numbers)
        account.delivered += len(numbers)
        if not pending:
            self.progress.remove(opened)

    def add_dead_letter(
        self, ticket: StoredTicket, seq: int, reason: str, attempts: int, is_shared: bool, is_unfetched: bool
    ) -> None:
        """Turn an open event into a dead letter, in its stored form."""
        description = self._intake.description_of(ticket.opened.batch)
        (event,) = self._stored_events(ticket.opened.part(seq, seq))
        self._finish_failed(ticket, seq, is_shared)
        if not self._state.versions.is_outdated(event):
            self._state.dead.add(
                event, description, reason, attempts=attempts, is_shared=is_shared, is_unfetched=is_unfetched
            )

    def reject_invalid(self, read: ReadBatch, reasons: Mapping[int, str]) -> None:
        """Turn invalid open events into dead letters, or skip those beyond their producer's share."""
        dead = self._state.dead
        batch = read.ticket.opened.batch
        description = self._intake.description_of(batch)
        for event in (event for event in self._stored_events(batch) if event.seq in reasons):
            is_shared = event.seq in read.shared
            is_counted = self._finish_failed(read.ticket, event.seq, is_shared)
            if dead.admits_invalid(event, description):
                dead.add(event, description, reasons[event.seq], is_shared=is_shared, is_invalid=True)
            else:
                self._state.counters["invalid"] += 1
                if is_counted:
                    read.ticket.account.withdraw_delivered(1)
                    self._dropped["schema"] += read.ticket.account.drop("schema", 1)

    def _stored_events(self, batch: Batch) -> list[Event[Any]]:
        """Return the events unconverted. They become dead letters, so they carry the taint of a redrive."""
        return self._intake.stored_events(batch, [Taint.DELIVERY_DUPLICATED])

    def _finish_failed(self, ticket: StoredTicket, seq: int, is_shared: bool) -> bool:
        """Advance the offset past a failed event. Return False if another partition counts it."""
        self.finish(ticket, [seq])
        is_counted = self._counts_shared or not is_shared
        if not is_counted:
            ticket.account.withdraw_delivered(1)
        return is_counted

    def _close(self, opened: OpenBatch) -> None:
        self.progress.remove(opened)
        self._state.changed.set()

    def _drop(self, batch: Batch, reason: str, count: int) -> None:
        """Count events of a batch's incarnation as dropped. A negative count reverses that."""
        self._dropped[reason] += self.accounts.of(batch).drop(reason, count)

    def unseen(self) -> Counter[str]:
        """Return the events that the current log reader has passed without a batch, by reason."""
        if (log_reader := self.log_reader) is None:
            return Counter()
        return Counter(
            epoch_unknown=log_reader.deduplicator.unreadable, expired=log_reader.missing.unseen(self._route)
        )

    def flow(self, node: str, task: str) -> list[FlowRow]:
        """Return the accounting. An event is pending until the handler has returned."""
        lag = Lag() if self.log_reader is None else self.log_reader.lag()
        return self.accounts.rows(node, self._context.me.clock.mono_ns(), lag, task, self.unseen()["expired"])

    async def close(self) -> None:
        """Stop reading. Idempotent."""
        self._dropped.update(self.unseen())
        log_reader = self.log_reader
        self.log_reader = None
        if log_reader is not None:
            await log_reader.close()
