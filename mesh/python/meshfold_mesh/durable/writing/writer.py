"""Stores the encrypted batches of a route on this node's disk and at the broker.

Each shared route, and each output of a consumer, writes through a `RouteWriter`.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Any, Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import GrantDenied, MeshfoldError
from meshfold_core.logs import get_logger
from meshfold_core.model.route import Route
from meshfold_mesh.base.polling import poll_until
from meshfold_mesh.durable.disk.committer import Committer
from meshfold_mesh.durable.disk.disk_reserve import DiskReserve
from meshfold_mesh.durable.disk.outbox import Outbox, longest_age_s
from meshfold_mesh.durable.disk.write_ahead_log import Row
from meshfold_mesh.durable.durable_log import DurableLog
from meshfold_mesh.durable.entry import (
    PROGRESS_SCHEMA,
    EntryHeader,
    ProducerId,
    Sealable,
    Sections,
    pack,
    progress_batch,
    stop_seq,
)
from meshfold_mesh.durable.options import ShareOptions
from meshfold_mesh.durable.position import NO_INCARNATION, ProducerPosition
from meshfold_mesh.durable.writing.announcements import Announcements
from meshfold_mesh.durable.writing.indexer import Indexer
from meshfold_mesh.durable.writing.local_index import LocalIndex
from meshfold_mesh.durable.writing.sender import OutboxSender
from meshfold_mesh.member.reporting_rate import LOW_RATE_CHECK_S
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.latest_routes import HISTORY_AND_LATEST
from meshfold_mesh.protocol.store import DeclareResponse
from meshfold_mesh.protocol.streams import alias_of
from meshfold_security.stamps import Stamp, stamp_ms

__all__ = ("CONFIRM_S", "IDLE_S", "RouteWriter")

#: Seconds between two rounds of confirming and evicting: while rows are unconfirmed, and otherwise.
CONFIRM_S: Final = 1.0
IDLE_S: Final = 3.0

_log = get_logger("meshfold.mesh")


class RouteWriter:
    """An outbox with its sender. It is a `SharedOutput` of the committer whose batches are already encrypted.

    :param scope: for this writer alone
    :param key: the name of the outbox in the node's file
    :param send_early: whether a row may be sent while it is being written
    """

    pending = 0

    def __init__(
        self,
        *,
        me: ThisNode,
        scope: Scope,
        log: DurableLog,
        committer: Committer,
        indexer: Indexer,
        route: Route[Any],
        options: ShareOptions,
        key: str,
        send_early: bool = True,
    ) -> None:
        self._me = me
        self._scope = scope
        self._log = log
        self._committer = committer
        self._options = options
        self.route = route
        self.retention = options.retention
        #: the arguments of `join_group`
        self._groups: set[str] = set()
        self.staged: list[Row] = []
        #: the events that were queued in this run
        self.events = 0
        #: Set once the voters have accepted the route. A reconnect must not undo a later change by another
        #: node
        self.must_match = False
        rows = log.outboxes.get(committer.store, key, route.addr)
        self.outbox = Outbox(rows, route, options.outbox_bytes, send_early=send_early)
        if options.delivery == HISTORY_AND_LATEST and rows.is_shared:
            self.outbox.compacted = 0
        self._local_index = LocalIndex(log, rows, route) if route.local else None
        self._reserve = DiskReserve(log.outboxes, self.outbox, route, self.retention) if route.local else None
        if self._reserve is not None:
            scope.defer(self._reserve.clear_warning)
        #: None if readers do not wait for this outbox
        self.announcements = (
            None
            if options.delivery == "latest" or route.local
            else Announcements(me, log, route, self.outbox, self.retention)
        )
        self.sender = OutboxSender(
            me=me,
            log=log,
            route=route,
            outbox=self.outbox,
            declare=self.declare,
            evict=self._evict,
            indexer=indexer.of(route),
            announcements=self.announcements,
        )
        log.outboxes.backlogs.outboxes[self._owes_announcement] = None
        scope.defer(lambda: log.outboxes.backlogs.outboxes.pop(self._owes_announcement, None))

    def _owes_announcement(self, generation: str) -> bool:
        """See `Backlogs.outboxes`."""
        outbox = self.outbox
        if self.announcements is None or self.announcements.is_announced or self.refusal:
            return False
        if not outbox.is_open:
            return outbox.rows.written > (0 if generation else outbox.rows.sent)
        own = generation if outbox.declared is None else outbox.declared.generation
        may_refill = generation not in ("", own) and alias_of(generation) == alias_of(own)
        return self.announcements.is_due or (may_refill and not self.sender.is_purged)

    async def declare(self) -> DeclareResponse:
        """Declare to the voters that this node stores the route.

        It raises the errors of `Declarations.declare`.
        """
        options = self._options
        declared = await self._log.declare(
            self.route, options.delivery, options.retention, options.token, must_match=self.must_match
        )
        self.must_match = True
        # The voters do not know them before the first declaration, or after a purge.
        for consumer in sorted(self._groups):
            with contextlib.suppress(GrantDenied):
                await self.join_group(consumer)
        return declared

    async def join_group(self, consumer: str = "") -> bytes:
        """Join a producer group, before adding its batches. See `ProducerGroups.join`."""
        self._groups.add(consumer)
        return await self._log.groups.join(self.route.addr, consumer)

    def stage(self, events: int, writing: int = 0) -> bool:
        """Do nothing, and return True. The batches of this output are encrypted before they are added."""
        return True

    async def wait_until_written(self) -> None:
        """Wait until the batches that were added before the call are on disk, or the scope is closed."""
        row = self.outbox.last
        await poll_until(lambda: self._scope.closed or self.outbox.written >= row)

    def add(self, frames: list[bytes], events: int = 0) -> None:
        """Queue the frames of a batch for the disk and the broker."""
        self.add_row(self.outbox.add(frames, events, self._me.clock.now_ms()))
        self.events += events

    def add_row(self, row: Row) -> None:
        """Queue a row of the outbox for the disk."""
        self.staged.append(row)
        self._committer.wake(self.outbox)

    @property
    def position(self) -> ProducerPosition | None:
        """The position that the next frame of this node states, if readers expect every event."""
        position = self.outbox.position
        if position.incarnation == NO_INCARNATION:
            position = position._replace(time_ns=self._me.earlier_runs_end_ns)
        is_unknown = not position.seq and self._me.context.temporary_state
        return None if is_unknown or self._options.delivery == "latest" else position

    def stated(self, position: ProducerPosition) -> ProducerPosition:
        """Return the position of a batch, with whether a restore may be undetected."""
        restores = self._log.restores
        if self.outbox.send_early or self.announcements is None or self.outbox.rows.name in restores.checked:
            return position
        return position._replace(is_unchecked=restores.is_possible)

    @property
    def can_seal(self) -> bool:
        """Whether `seal` may be called."""
        return not self.outbox.is_full and not self.awaits_key

    @property
    def awaits_key(self) -> bool:
        """Whether encryption must wait for keys that are about to arrive."""
        return self._log.sealer.forbids_drafts(self.route) and self._log.sealer.stamp(self.route) is None

    def seal(self, batch: Sealable, header: EntryHeader, schema_id: bytes) -> Row:
        """Add a batch to the outbox, as a draft if there is no key.

        The caller writes the row, and then sets `Outbox.written`.
        """
        outbox = self.outbox
        stamp = outbox.stamp = max(self._me.clock.stamp(), Stamp(outbox.stamp + 1))
        if header.producer_id is None:
            header = header._replace(position=self.position)
        elif header.position is not None:
            header = header._replace(position=self.stated(header.position))
        as_draft = not self._log.sealer.may_seal(self.route, stamp)
        frames = self._log.sealer.seal(
            self.route, batch, stamp, header, schema_id, as_draft=as_draft, link=outbox.link
        )
        self.events += batch.count
        return outbox.add(frames, batch.count, stamp_ms(stamp))

    @property
    def is_sending(self) -> bool:
        """Whether the broker gets rows, as far as that is known."""
        return self.sender.started and self.sender.error is None and self.sender.is_online

    @property
    def is_worth_waiting_for(self) -> bool:
        """Whether the broker can be expected to get the unsent rows soon.

        After a transient error, that is expected only while the voters respond.
        """
        policy_sync = self._log.policy_sync
        if self.route.local or self.refusal or not policy_sync.is_online:
            return False
        return policy_sync.hears_voters or self.sender.error is None

    @property
    def is_idle(self) -> bool:
        """Whether the broker has all rows, and would get another one at once."""
        return self.is_sending and self.outbox.sent >= self.outbox.last

    def add_report(
        self,
        content: bytes,
        *,
        rows: list[Row] | None = None,
        producer_id: ProducerId | None = None,
        is_replaceable: bool = False,
    ) -> None:
        """Queue a progress report for the disk and the broker.

        :param rows: gets its row instead of `staged`
        """
        batch = progress_batch(content, is_replaceable=is_replaceable)
        row = self.seal(batch, EntryHeader(0, producer_id), PROGRESS_SCHEMA)
        (self.staged if rows is None else rows).append(row)
        self._committer.wake(self.outbox)

    def add_stop_report(self, content: bytes) -> None:
        """Queue the report that this node stops with nothing left to send."""
        report = Sections(stop_seq(self._me.format_level, of_task=False), 0, content, b"")
        self.add_row(self.seal(report, EntryHeader(), PROGRESS_SCHEMA))

    def hold_report(self, content: bytes) -> None:
        """Give a progress report only to the readers of this node, after the last row."""
        outbox = self.outbox
        stamp = outbox.stamp = max(self._me.clock.stamp(), Stamp(outbox.stamp + 1))
        batch = progress_batch(content)
        frames = self._log.sealer.seal(
            self.route, batch, stamp, EntryHeader(position=self.position), PROGRESS_SCHEMA, as_draft=True
        )
        outbox.rows.set_report(Row(outbox.rows.name, outbox.last, stamp_ms(stamp), 0, pack(frames)))

    async def append(self, batch: Sealable, envelope: EntryHeader, schema_id: bytes) -> None:
        """Encrypt and queue a batch.

        Wait until the broker has it. If the call is cancelled or fails, it may still be sent.

        :raises StoreUnavailable: if the store is full, or the disk fails and the outbox is full
        :raises GrantDenied: if this node no longer owns the route
        """
        outbox = self.outbox
        await outbox.until(lambda: not outbox.is_full or self._committer.error or self.refusal)
        if outbox.is_full and (error := self._committer.error or self.refusal):
            raise error.with_traceback(None)
        stamp = await self._log.sealer.wait_for_stamp(self.route)
        self.add(
            self._log.sealer.seal(self.route, batch, stamp, envelope, schema_id, link=outbox.link),
            batch.count,
        )
        last = outbox.last
        await outbox.until(lambda: outbox.sent >= last or self.refusal)
        if outbox.sent < last and (error := self.refusal):
            raise error.with_traceback(None)

    @property
    def refusal(self) -> MeshfoldError | None:
        """The sender's error, unless it will resolve itself with time."""
        error = self.sender.error
        return error if error and (not error.retryable or error.fields.get("because") == "full") else None

    def start(self, each_round: Callable[[], Awaitable[object]] | None = None) -> None:
        """Send, confirm and evict the rows of the open outbox, until the scope closes.

        This node's consumers read them, too.
        """
        self._record_retention()
        if self._options.delivery != "latest":
            self._log.outboxes.offer(self.outbox.rows)
        self._scope.spawn("sending", self.sender.run())
        self._scope.spawn("confirming", self._maintain(each_round))

    async def _maintain(self, each_round: Callable[[], Awaitable[object]] | None) -> None:
        me = self._me
        outbox = self.outbox
        grants = set(me.grants)
        if self._reserve is not None:
            await self._scope.attempt("outbox", self._reserve.keep, problem=f"outbox of {self.route.text}")
        while True:
            await self._wait_for_round()
            if grants != me.grants.keys():
                grants = set(me.grants)
                self.sender.verify_soon()
            if each_round is not None:
                await each_round()
            await self._scope.attempt(
                "confirming", self.sender.confirm, problem=f"confirmation of {self.route.text}"
            )
            await self._scope.attempt("outbox", self.clean_up, problem=f"outbox of {self.route.text}")
            if why := self.sender.blocking_error or (outbox.is_full and "its outbox is full"):
                is_rejected = self.refusal is not None and not self.refusal.retryable
                self._scope.report(
                    "sending", f"{self.route.text} is not stored: {why}", is_rejection=is_rejected
                )
            else:
                self._scope.clear("sending")

    async def _wait_for_round(self) -> None:
        """At the low rate, confirmations arrive only once a minute."""
        outbox = self.outbox
        sender = self.sender
        tick = self._scope.tick
        is_low = self._me.reporting.is_low

        def needs_round() -> bool:
            if is_low:
                return sender.is_urgent or outbox.is_nearly_full or sender.error is not None
            return outbox.confirmed < outbox.last

        if not needs_round():
            try:
                async with asyncio.timeout_at(tick.after(LOW_RATE_CHECK_S if is_low else IDLE_S + CONFIRM_S)):
                    await outbox.until(needs_round)
            except TimeoutError:
                return
        await tick.sleep(CONFIRM_S)

    async def clean_up(self) -> None:
        """Delete the rows that are no longer needed, and save the progress.

        It raises the errors of `LocalStore`.
        """
        await self._evict(may_wait=True)
        if self._reserve is not None:
            await self._reserve.keep()
        if self._local_index is not None:
            await self._local_index.update()
        await self.outbox.save(may_wait=True)
        self._record_retention()
        await self.outbox.rows.clean_up(is_owner=self._log.opener.may_own(self.route))

    def _record_retention(self) -> None:
        self.outbox.rows.age_s = longest_age_s(self._options.retention, self.outbox.declared)

    async def _evict(self, *, may_wait: bool = False) -> None:
        if self._options.delivery != "latest":
            await self.outbox.evict(self._options.retention, self._me.clock.now_ms(), may_wait=may_wait)

    @property
    def counters(self) -> dict[str, int]:
        """Batches that are `unsent` and `unconfirmed`, `entries` that were stored, events that were
        `refilled`, and bytes.
        """
        outbox = self.outbox
        return {
            "refilled": self.sender.refiller.refilled,
            "unsent": outbox.unsent,
            "unconfirmed": max(0, outbox.last_batch - outbox.confirmed),
            "entries": self.sender.writer.entries,
            "outbox_bytes": outbox.size_bytes,
            "outbox_limit_bytes": outbox.limit_bytes - outbox.withheld_bytes,
        }

    async def save(self) -> None:
        """Save how far the rows were sent, and log a rejection. Call it after the scope has closed."""
        if self.outbox.unsent and (error := self.refusal):
            _log.warning("events of %s were not stored, and remain in its outbox: %s", self.route.text, error)
        try:
            if self.outbox.is_open:
                await self.outbox.save()
        except MeshfoldError as error:
            _log.warning("some events of %s will be sent again: %s", self.route.text, error)
        finally:
            self.outbox.notify()
