"""Sends the rows of an outbox to the broker, and resends them if the broker loses them.

Only one entry is in flight at a time, so a lost entry is never overtaken. Rows that accumulate in the
meantime share the next entry. Nothing is sent outside the grace period.

Before it sends, and after each outage, the sender *verifies* with the voters that the stream is intact:

```text
UNVERIFIED, RECONNECTED ── the voters respond ──> SENDING ── an outage ──> RECONNECTED
                        └─ they do not ─────────> UNCHECKED ── they are back ──> UNVERIFIED
any ── the stream is lost, or the declaration conflicts ──> NEEDS_VOTERS ── they respond ──> SENDING
```
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from enum import Enum, auto
from typing import Any, Final

from meshfold_core.errors import GrantDenied, MeshfoldError, StoreDamaged, StoreUnavailable
from meshfold_core.model.route import Route
from meshfold_mesh.durable.client.entry_reader import RETRY_S
from meshfold_mesh.durable.disk.outbox import BrokerReceipt, Outbox
from meshfold_mesh.durable.durable_log import DurableLog
from meshfold_mesh.durable.writing.announcements import Announcements
from meshfold_mesh.durable.writing.confirmer import ConfirmationResult, Confirmer
from meshfold_mesh.durable.writing.entry_writer import EntryWriter
from meshfold_mesh.durable.writing.indexer import RouteIndexer
from meshfold_mesh.durable.writing.refiller import Refiller
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.store import DeclareResponse
from meshfold_mesh.protocol.stream_position import EntryQuery
from meshfold_mesh.rpc.voter_client import TRANSIENT

__all__ = ("OutboxSender",)

#: Seconds for which the sender tries to verify with the voters that the stream is intact. After that, it
#: continues without them.
VERIFY_S: Final = 3.0
VERIFY_S_MIN: Final = 0.3
#: Seconds before the next attempt after a rejection.
REFUSED_S: Final = 1.0


class _State(Enum):
    #: It has to verify. If the voters do not respond in time, it continues without them.
    UNVERIFIED = auto()
    #: The same after an outage, in which a server may have lost entries that the voters have not counted.
    RECONNECTED = auto()
    #: It has to verify, and cannot continue without the voters.
    NEEDS_VOTERS = auto()
    SENDING = auto()
    #: It sends, although the voters have not responded to the last verification.
    UNCHECKED = auto()

    @property
    def is_verified(self) -> bool:
        return self in _VERIFIED


_VERIFIED: Final = (_State.SENDING, _State.UNCHECKED)


class OutboxSender:
    """Sends one outbox.

    :param declare: declares the route to the voters, which check the stream before they respond
    :param evict: removes the rows that have expired
    """

    def __init__(
        self,
        *,
        me: ThisNode,
        log: DurableLog,
        route: Route[Any],
        outbox: Outbox,
        declare: Callable[[], Awaitable[DeclareResponse]],
        evict: Callable[[], Awaitable[None]],
        indexer: RouteIndexer,
        announcements: Announcements | None,
    ) -> None:
        self._log = log
        self._route = route
        self._outbox = outbox
        self._declare = declare
        self._announcements = announcements
        self.writer = EntryWriter(log, route, outbox, indexer, announcements)
        self.refiller = Refiller(log, route, outbox, self.writer, evict)
        self._confirmer = Confirmer(me, log, route, outbox)
        #: The last state that was entered, and `JetStream.outages` before the verification that led to it.
        self._entered = _State.UNVERIFIED, 0
        #: whether the next verification removes the receipts, so that the unconfirmed rows are sent again
        self._must_resend = False
        #: why the last attempt failed
        self.error: MeshfoldError | None = None
        self.started = False
        #: whether somebody waits for the confirmation of the rows
        self.is_urgent = False
        #: Whether the program has not declared the route in this run. Progress reports alone then do not
        #: declare it again after a purge, just as they never do later in a run.
        self.is_resumed = False
        #: whether reports were dropped for that reason
        self.is_purged = False

    @property
    def _state(self) -> _State:
        state, outages = self._entered
        return _State.RECONNECTED if state.is_verified and outages != self._log.jetstream.outages else state

    def _require_verification(self, state: _State = _State.UNVERIFIED) -> None:
        if self._state is not _State.NEEDS_VOTERS:
            self._entered = state, 0

    def verify_soon(self) -> None:
        """Declare the route again before the next entry."""
        self._require_verification()
        self._outbox.notify()

    @property
    def is_online(self) -> bool:
        """Whether nothing that the rows need is unreachable."""
        return self._route.local or self._log.policy_sync.is_online

    @property
    def blocking_error(self) -> MeshfoldError | str | None:
        """Why rows are not sent, if that is known."""
        if self._outbox.unsent and not self.is_online:
            return "its events are buffered on disk until the broker and a voter respond"
        is_report_delayed = not self._outbox.unsent and self._outbox.sent < self._outbox.last
        return None if is_report_delayed and self.error is not None and self.error.retryable else self.error

    async def run(self) -> None:
        """Send until cancelled."""
        outbox = self._outbox
        self.started |= self._route.local
        while self._route.local:
            outbox.confirm_written()
            await outbox.until(lambda: outbox.confirmed < outbox.written)
        while True:
            await outbox.until(self._has_work)
            await self._log.policy_sync.wait_until_online()
            self.writer.record_sent()
            try:
                await (self._send() if self._state.is_verified else self._verify())
                self.error = None
                self.started = True
            except MeshfoldError as error:
                await asyncio.sleep(self._record_failure(error))
            outbox.notify()

    def _has_work(self) -> bool:
        """Return whether it has to verify or to send. Each change of the outbox calls it."""
        state, outages = self._entered
        if state not in _VERIFIED or outages != self._log.jetstream.outages:
            return True
        outbox = self._outbox
        return outbox.sent < outbox.sendable

    def _record_failure(self, error: MeshfoldError) -> float:
        """Return the seconds before the next attempt."""
        is_new_stream = isinstance(error, StoreDamaged) and error.fields.get("path") == "jetstream"
        if is_new_stream or error.fields.get("because") == "conflict":
            self._require_verification(_State.NEEDS_VOTERS)
        elif not error.retryable:
            self._require_verification()
        # Readers may have rejected the last entries before a revocation.
        self._must_resend |= isinstance(error, GrantDenied)
        self.error = None if is_new_stream else error
        self._outbox.notify()
        passes = is_new_stream or (error.retryable and error.fields.get("because") != "full")
        return RETRY_S if passes else REFUSED_S

    def _reconnect_s(self) -> float | None:
        """Return the time that is left for the verification after an outage, or None if there was none.

        It counts from the reconnect, so that an idle sender does not wait in full when the election is over.
        """
        since = self._log.jetstream.reconnected_at
        if since is None or self._state is not _State.RECONNECTED:
            return None
        return max(VERIFY_S_MIN, since + VERIFY_S - asyncio.get_running_loop().time())

    async def _verify(self) -> None:
        outbox = self._outbox
        outages = self._log.jetstream.outages
        if self._announcements is not None:
            self._announcements.is_announced = False
            await self._announcements.load()
        # A restarted server may have lost entries that the voters have not counted, or whose count they lost
        # in the same power failure.
        may_lack_entries = not self.started or self._entered[0] is _State.SENDING
        is_admitted = outbox.declared is not None and outbox.declared.admits(self._route)
        needs_voters = not is_admitted or self._state is _State.NEEDS_VOTERS
        timeout_s = self._reconnect_s() or VERIFY_S
        deadline = None if needs_voters else asyncio.get_running_loop().time() + timeout_s
        try:
            if await self._stays_purged(deadline):
                self._entered = _State.SENDING, outages
                return
            async with asyncio.timeout_at(deadline):
                declared = await self._declare()
            # A crash can lose the record of the declaration under which rows were sent.
            is_same = outbox.declared is not None and outbox.declared.ticket == declared.ticket
            if not is_same and (outbox.declared or outbox.last_at_start):
                await self._drop_purged(deadline)
            async with asyncio.timeout_at(deadline):
                may_lack_entries = not await self._has_last_entry()
        except (TimeoutError, StoreUnavailable, *TRANSIENT) as error:
            if needs_voters or (
                isinstance(error, StoreUnavailable) and error.fields.get("because") == "full"
            ):
                raise
            if (self._reconnect_s() or 0) > VERIFY_S_MIN:
                # The voters may still be reconnecting, and only they know of lost rows that were confirmed.
                await asyncio.sleep(VERIFY_S_MIN)
                return
            declared = None
        self.writer.record_verification(declared)
        if declared is not None:
            await self._check_restore(declared)
        if declared and outbox.declared and declared.generation != outbox.declared.generation:
            generation = declared.generation
            self._require_verification(_State.NEEDS_VOTERS)
            declared, has_refilled = await self.refiller.enter_generation(declared, self._record_waiting)
            self._must_resend &= not has_refilled
            may_lack_entries &= declared.generation != generation
        # Do this even without a response, so that no new row overtakes one that was lost or rejected.
        if self._must_resend or may_lack_entries:
            outbox.receipts.clear()
        # The entries may take another way now, on which their labels become invalid.
        self._confirmer.doubt()
        outbox.declared = declared or outbox.declared
        self._entered = _State.UNCHECKED if declared is None else _State.SENDING, outages
        self._must_resend = False

    def _record_waiting(self, error: StoreUnavailable) -> None:
        self.error = error

    async def retry_restore_check(self, timeout_s: float) -> None:
        """Ask again while the node hears the voters, because `VERIFY_S` is too short for a slow connection.

        It raises the errors of `LocalStore`.
        """
        log = self._log
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while log.policy_sync.hears_voters and self._route.address not in log.restores.found:
                    try:
                        declared = await self._declare()
                    except TRANSIENT:
                        await asyncio.sleep(RETRY_S)
                    except MeshfoldError:
                        return  # The next verification reports it.
                    else:
                        return await self._check_restore(declared)

    async def _check_restore(self, declared: DeclareResponse) -> None:
        if self._announcements is not None:
            await self._announcements.check_restore(declared)

    async def _drop_purged(self, deadline: float | None) -> bool:
        """Delete the rows that were purged. Return whether the route is declared."""
        async with asyncio.timeout_at(deadline):
            response = await self._log.last_purge(self._route.addr)
        if response.tombstone is not None:
            await self._outbox.drop_purged(response.tombstone)
        return response.is_declared

    async def _stays_purged(self, deadline: float | None) -> bool:
        """Return whether the route was purged, and has no new events. Its reports are then dropped."""
        outbox = self._outbox
        last = outbox.last
        has_only_reports = outbox.last_batch <= outbox.confirmed < last and self.started
        if not (has_only_reports or self.is_resumed) or await self._drop_purged(deadline):
            return False
        if outbox.last_batch > outbox.confirmed:
            return False
        outbox.receipts.clear()
        outbox.confirmed = max(outbox.confirmed, last)
        self.is_purged = True
        self._must_resend = False
        return True

    async def _has_last_entry(self) -> bool:
        """Return whether the stream has the last unconfirmed entry. A power failure loses the newest ones."""
        last = next((receipt for receipt in reversed(self._outbox.receipts) if receipt.seq), None)
        if last is None:
            return True
        return (await self._log.entry_state(EntryQuery(self._route.address, last.seq, last.digest))).is_stored

    async def _send(self) -> None:
        outbox = self._outbox
        assert outbox.declared is not None
        writer = self.writer
        writer.require_permission()
        if self._announcements is not None and self._announcements.is_due:
            return await writer.announce(outbox.last_batch, outbox.declared)
        sent = outbox.sent
        last = min(outbox.sendable, writer.refill_until) if sent < writer.refill_until else outbox.sendable
        if last <= sent:
            return  # Early sending has ended while the node was offline, so the next row waits for the disk.
        rows = await writer.next_rows(sent, last)
        if not rows:
            # An earlier run sent them, and ended before they were on disk.
            await writer.end_backlog(last, outbox.declared)
            outbox.acknowledged([BrokerReceipt(last, 0, b"")])
            return
        *parts, end = await writer.store(rows, outbox.declared)
        outbox.acknowledged(
            [*(BrokerReceipt(sent, *part) for part in parts), BrokerReceipt(rows[-1].number, *end)]
        )

    async def confirm(self) -> None:
        """Confirm the rows that the voters have counted, and look for a new generation.

        It raises the errors of `VoterClient.ask`.
        """
        outbox = self._outbox
        if outbox.declared is None or not self._state.is_verified:
            outbox.notify()
            return
        if self._state is _State.UNCHECKED:
            # Sending waits for a verification, so find out first whether one is possible again.
            try:
                await self._declare()
            except MeshfoldError as error:
                if error.retryable:
                    raise
            self.verify_soon()
            return
        position = await self._log.watch.current(self._route.address, outbox.declared.generation)
        result = ConfirmationResult.OTHER_GENERATION
        if position.generation == outbox.declared.generation:
            is_urgent = self.is_urgent or outbox.is_nearly_full
            result = await self._confirmer.confirm(position, is_urgent=is_urgent)
        self._must_resend |= result is ConfirmationResult.LOST
        if self._must_resend or (
            result is ConfirmationResult.OTHER_GENERATION and not self.refiller.is_postponed
        ):
            self._require_verification()
        outbox.notify()
