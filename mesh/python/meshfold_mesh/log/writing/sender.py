"""Sends the rows of an outbox to the broker, and resends them if the broker loses them.

Only one entry is in flight at a time, so a lost entry is never overtaken. Rows that accumulate in the
meantime share the next entry. Nothing is sent outside the grace period, under a key that this node knows has
been replaced, or while the node knows that it has a clone.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import takewhile
from typing import Any, Final

from msgspec import structs

from meshfold_core.errors import (
    GrantDenied,
    MeshfoldError,
    StoreDamaged,
    StoreUnavailable,
)
from meshfold_core.model.route import Route
from meshfold_mesh.log.client.entry_reader import RETRY_S
from meshfold_mesh.log.client.proofs import attested_by
from meshfold_mesh.log.disk.outbox import BrokerReceipt, Outbox
from meshfold_mesh.log.disk.resealer import key_is_late
from meshfold_mesh.log.disk.write_ahead_log import Row
from meshfold_mesh.log.durable_log import DurableLog
from meshfold_mesh.log.entry import ENTRY_BYTES_MAX, EntryRows, events_in, fill_entries, pack, unpack
from meshfold_mesh.log.writing.announcements import Announcements
from meshfold_mesh.log.writing.indexer import RouteIndexer
from meshfold_mesh.protocol.store import DeclareResponse
from meshfold_mesh.protocol.stored_rows import StoredRowsResponse
from meshfold_mesh.rpc.voter_client import TRANSIENT

__all__ = ("OutboxSender",)

#: Seconds for which the sender tries to verify with the voters that the stream is intact. After that, it
#: continues without them.
VERIFY_S: Final = 3.0
VERIFY_S_MIN: Final = 0.3
#: Seconds before the next attempt after a rejection.
REFUSED_S: Final = 1.0
#: Seconds before the voters are queried again about whether they have saved an attestation.
UNSAVED_S: Final = 2.0
#: Seconds between the queries about an entry that the voters have not reported as attested.
OVERDUE_S: Final = 90.0
#: Seconds between two attempts to refill while the voters count the stream, if new rows need not wait.
RECOUNT_S: Final = 30.0


def _entries(rows: list[Row], before: list[bytes], after: list[bytes]) -> list[tuple[bytes, int]]:
    """Return the entries for rows between two lists of frames, each with the number of its events."""
    if len(rows) == 1 and len(rows[0].frames) <= ENTRY_BYTES_MAX and not (before or after):
        return [(rows[0].frames, rows[0].events)]
    entries = fill_entries([*before, *(frame for row in rows for frame in unpack(row.frames)), *after])
    return [(pack(frames), events_in(frames)) for frames in entries]


def _range_of(rows: list[Row], outbox: int, last_part: int) -> EntryRows:
    """Return the range of consecutive rows, for the first of their entries."""
    events = sum(row.events for row in rows)
    first = rows[0]
    return EntryRows(first.number, rows[-1].number, events, first.at_ms, rows[-1].at_ms, outbox, 0, last_part)


class OutboxSender:
    """Sends one outbox.

    :param declare: declares the route to the voters, which check the stream before they respond
    :param evict: removes the rows that have expired
    """

    def __init__(
        self,
        *,
        log: DurableLog,
        route: Route[Any],
        writer: bytes,
        outbox: Outbox,
        declare: Callable[[], Awaitable[DeclareResponse]],
        evict: Callable[[], Awaitable[None]],
        indexer: RouteIndexer | None,
        announcements: Announcements | None,
    ) -> None:
        self._log = log
        self._route = route
        self._writer = writer
        self._outbox = outbox
        name_hash = hashlib.sha256(outbox.rows.name.encode()).digest()
        self._outbox_id = 0 if outbox.rows.is_shared else int.from_bytes(name_hash[:8])
        self._declare = declare
        self._evict = evict
        self._indexer = indexer
        self._announcements = announcements
        #: `JetStream.outages` when the stream was verified; None if that is due
        self._verified: int | None = None
        #: Whether the voters have responded since then.
        self._answered = False
        #: whether the unconfirmed rows have to be sent again,
        #: and whether the stream is known to have lost data
        self._unconfirmed = self._damaged = False
        #: whether the voters have rejected the declaration, and not accepted it since
        self._has_conflict = False
        #: why the last attempt failed
        self.error: MeshfoldError | None = None
        self.started = False
        self.entries = 0
        #: the last row that the broker has ever acknowledged, as far as that is known
        self._stored = 0
        #: the last row that the broker may have had, and lost
        self._refill_until = 0
        #: the key epochs that the voters have named in this run
        self._key_epochs: tuple[int, ...] = ()
        #: the policy epoch that they have named, which decides whether plaintext may be sent
        self._policy_epoch = 0
        #: events that were stored again because the broker had lost them
        self.refilled = 0
        #: whether somebody waits for the confirmation of the rows
        self.is_urgent = False
        #: Whether the program has not declared the route in this run. Progress reports alone then do not
        #: declare it again after a purge, just as they never do later in a run.
        self.is_resumed = False
        #: whether reports were dropped for that reason
        self.is_purged = False
        #: by the clock of the event loop
        self._refill_at = 0.0
        self._prove_at = 0.0
        self._overdue_at: float | None = None

    def verify_soon(self) -> None:
        """Declare the route again before the next entry."""
        self._verified = None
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

    def _must_verify(self) -> bool:
        return self._verified != self._log.jetstream.outages

    async def run(self) -> None:
        """Send until cancelled."""
        outbox = self._outbox
        self.started |= self._route.local
        while self._route.local:
            outbox.confirm_written()
            await outbox.until(lambda: outbox.confirmed < outbox.written)
        while True:
            await outbox.until(lambda: self._must_verify() or outbox.sent < outbox.sendable)
            await self._log.policy_sync.wait_until_online()
            self._stored = max(self._stored, outbox.sent)
            try:
                await (self._verify() if self._must_verify() else self._send())
                self.error = None
                self.started = True
            except MeshfoldError as error:
                new_stream = isinstance(error, StoreDamaged) and error.fields.get("path") == "jetstream"
                self._damaged |= new_stream
                self._has_conflict |= error.fields.get("because") == "conflict"
                # Readers may have rejected the last entries before a revocation.
                self._unconfirmed |= isinstance(error, GrantDenied)
                self.error = None if new_stream else error
                if not error.retryable:
                    self._verified = None
                outbox.notify()
                passes = new_stream or (error.retryable and error.fields.get("because") != "full")
                await asyncio.sleep(RETRY_S if passes else REFUSED_S)
            outbox.notify()

    def _verify_s(self) -> float:
        """Return how long to wait for the verification. After an outage, the time counts from the reconnect.

        A sender that was idle must not start a full wait when the election is already over.
        """
        since = self._log.jetstream.reconnected_at
        if since is None or self._verified is None:
            return VERIFY_S
        return max(VERIFY_S_MIN, since + VERIFY_S - asyncio.get_running_loop().time())

    @property
    def _has_just_reconnected(self) -> bool:
        """Whether the verification after an outage has time for another attempt."""
        is_after_outage = self._verified is not None and self._log.jetstream.reconnected_at is not None
        return is_after_outage and self._verify_s() > VERIFY_S_MIN

    async def _verify(self) -> None:
        outbox = self._outbox
        outages = self._log.jetstream.outages
        if self._announcements is not None:
            self._announcements.is_announced = False
            await self._announcements.load()
        # A restarted server may have lost entries that the voters have not counted, or whose count they lost
        # in the same power failure.
        may_lack_entries = not self.started or (self._verified is not None and self._answered)
        is_admitted = outbox.declared is not None and outbox.declared.admits(self._route)
        needs_voters = not is_admitted or self._damaged or self._has_conflict
        deadline = None if needs_voters else asyncio.get_running_loop().time() + self._verify_s()
        try:
            if await self._stays_purged(deadline):
                self._verified = outages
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
            if self._has_just_reconnected:
                # The voters may still be reconnecting, and only they know of lost rows that were confirmed.
                await asyncio.sleep(VERIFY_S_MIN)
                return
            declared = None
        self._refill_until = max(self._refill_until, self._stored)
        if declared is not None:
            await self._check_restore(declared)
            self._key_epochs = declared.key_epochs
            self._policy_epoch = declared.policy_epoch
        if declared and outbox.declared and declared.generation != outbox.declared.generation:
            generation = declared.generation
            declared = await self._enter_generation(declared)
            may_lack_entries &= declared.generation != generation
        # Do this even without a response, so that no new row overtakes one that was lost or rejected.
        if self._unconfirmed or may_lack_entries:
            outbox.receipts.clear()
        outbox.declared = declared or outbox.declared
        self._verified = outages
        self._answered = declared is not None
        self._unconfirmed = self._damaged = self._has_conflict = False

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
        self.is_purged = self._answered = True
        self._unconfirmed = False
        return True

    async def _has_last_entry(self) -> bool:
        """Return whether the stream has the last unconfirmed entry. A power failure loses the newest ones."""
        last = next((receipt for receipt in reversed(self._outbox.receipts) if receipt.seq), None)
        proofs = self._log.proofs
        return last is None or await proofs.is_stored(self._route.addr, self._writer, last.seq, last.digest)

    async def _send(self) -> None:
        outbox = self._outbox
        assert outbox.declared is not None
        self._log.require_only_copy()
        self._require_current_key()
        if self._announcements is not None and self._announcements.is_due:
            return await self._announce(outbox.last_batch, outbox.declared)
        sent = outbox.sent
        last = min(outbox.sendable, self._refill_until) if sent < self._refill_until else outbox.sendable
        if last <= sent:
            return  # Early sending has ended while the node was offline, so the next row waits for the disk.
        rows = await self._next_rows(sent, last)
        if not rows:
            # An earlier run sent them, and ended before they were on disk.
            await self._end_backlog(last, outbox.declared)
            outbox.acknowledged([BrokerReceipt(last, 0, b"")])
            return
        *parts, end = await self._store(rows, outbox.declared)
        outbox.acknowledged(
            [*(BrokerReceipt(sent, *part) for part in parts), BrokerReceipt(rows[-1].number, *end)]
        )

    async def _next_rows(self, after: int, last: int) -> list[Row]:
        """Return the rows for the next entry."""
        outbox = self._outbox
        return outbox.rows.until_restore(
            await outbox.read(after, last, self._log.jetstream.uplink.entry_bytes)
        )

    async def _announce(self, last_row: int, declared: DeclareResponse, *, is_refill: bool = False) -> None:
        """Announce the rows up to a number, and wait until the other outboxes have announced theirs."""
        if (announcements := self._announcements) is not None:
            self._require_current_key()
            if frames := announcements.begin(last_row):
                await self._log.store(self._route, pack(frames), 0, declared)
            announcements.is_announced = True
            await self._log.outboxes.backlogs.wait(declared.generation if is_refill else "")

    async def _end_backlog(self, last_row: int, declared: DeclareResponse) -> None:
        """End an announced backlog whose remaining rows, up to a number, need not be sent."""
        if (announcements := self._announcements) is not None and 0 < announcements.last_row <= last_row:
            self._require_current_key()
            if frames := announcements.end():
                await self._log.store(self._route, pack(frames), 0, declared)
            announcements.record_sent(last_row, 0, 0, has_stated=False)

    async def _store(self, rows: list[Row], declared: DeclareResponse) -> list[tuple[int, bytes]]:
        if self._announcements is not None:
            await self._announcements.load_gaps()
        if outdated := self._log.current_keys.outdated(self._route, rows, self._stored):
            rows = await self._reseal(rows, outdated)
        self._outbox.rows.mark_sent(rows[0])
        announcements = self._announcements
        before, after = ([], []) if announcements is None else announcements.around(rows[-1].number)
        entries = _entries(
            rows if announcements is None else announcements.with_corrections(rows), before, after
        )
        if len(entries) > 1:
            # Else each attempt at the quota would fill the room that has become free with the first part.
            await self._log.require_room(self._route, [len(data) for data, _ in entries])

        async def store() -> list[tuple[int, bytes]]:
            send = partial(self._log.store, self._route, is_refill=rows[-1].number <= self._refill_until)
            labelled = _range_of(rows, self._outbox_id, len(entries) - 1)
            return [
                await send(*entry, declared, rows=labelled._replace(part=part) if part else labelled)
                for part, entry in enumerate(entries)
            ]

        # The index has to cover the gaps of a restore.
        indexed = [rows[0]._replace(events=0, frames=pack(before)), *rows] if before else rows
        stored = await (store() if self._indexer is None else self._indexer.send(indexed, declared, store))
        self.entries += len(stored)
        if announcements is not None:
            sizes = sum(events for _, events in entries), sum(len(data) for data, _ in entries)
            announcements.record_sent(rows[-1].number, *sizes, has_stated=bool(before))
        return stored

    def _require_current_key(self) -> None:
        """Raise `TransportTimeout` if the route's key is not available, or the voters know a newer one."""
        log = self._log
        route = self._route
        is_outdated = route.secrecy == "none" and log.secrecy.policy_epoch < self._policy_epoch
        if is_outdated or log.stamp(route) is None or log.current_keys.epochs(route) < self._key_epochs:
            log.require_ownership(route)
            log.policy_sync.request_keys()
            raise key_is_late(route)

    async def _reseal(self, rows: list[Row], outdated: list[Row]) -> list[Row]:
        resealed = await self._log.current_keys.reseal(self._route, outdated)
        growth_bytes = sum(
            len(new.frames) - len(old.frames) for new, old in zip(resealed, outdated, strict=True)
        )
        await self._outbox.replace(resealed, growth_bytes)
        by_number = {row.number: row for row in resealed}
        return [by_number.get(row.number, row) for row in rows]

    async def _enter_generation(self, declared: DeclareResponse) -> DeclareResponse:
        """Refill a new generation of the stream. Return the declaration with which to continue."""
        outbox = self._outbox
        assert outbox.declared is not None
        self._damaged = True
        # A run that has crashed may not have saved how far it had sent.
        self._refill_until = max(self._refill_until, outbox.last_at_start)
        while True:
            stream = await self._log.stored_rows(self._route.addr, self._outbox_id)
            if stream.generation != declared.generation:
                raise StoreDamaged("the broker has lost data again", path="jetstream")
            if stream.is_counted:
                await self._refill(declared, stream)
                return declared
            if not stream.has_lost_end and declared.stream == outbox.declared.stream:
                # Later rows have already overtaken the lost ones, so waiting would keep no order.
                self._refill_at = asyncio.get_running_loop().time() + RECOUNT_S
                return structs.replace(declared, generation=outbox.declared.generation)
            self.error = StoreUnavailable(
                "the broker has lost data, and the voters are still counting what is left",
                path="jetstream",
                because="unsure",
            )
            await asyncio.sleep(RETRY_S)

    async def _refill(self, declared: DeclareResponse, stream: StoredRowsResponse) -> None:
        """Store the confirmed rows that the stream does not have. They then need an attestation again.

        Unconfirmed rows lose their receipts from the first lost row on, so that `_send` repeats them.
        """
        outbox = self._outbox
        self._log.require_only_copy()
        self._require_current_key()
        await outbox.until(lambda: outbox.written >= outbox.confirmed)
        # A full disk must not keep the broker from being refilled.
        with contextlib.suppress(StoreUnavailable):
            await self._evict()
        after = 0
        receipts: list[BrokerReceipt] = []
        while lost := await self._next_lost(stream, after, outbox.confirmed):
            if not receipts:
                await self._announce(max(outbox.confirmed, outbox.last_batch), declared, is_refill=True)
            receipts += [BrokerReceipt(lost[0].number - 1, *row) for row in await self._store(lost, declared)]
            self.refilled += sum(row.events for row in lost)
            after = lost[-1].number
        await self._end_backlog(outbox.confirmed, declared)
        if receipts:
            outbox.receipts.clear()
            outbox.receipts.extend((*receipts[:-1], receipts[-1]._replace(number=outbox.confirmed)))
            outbox.confirmed = receipts[0].number
            self._unconfirmed = False
            return
        intact = max(outbox.confirmed, min(outbox.sent, outbox.written))
        if lost := await self._next_lost(stream, outbox.confirmed, intact):
            intact = lost[0].number - 1
        outbox.keep_receipts(intact)

    async def _next_lost(self, stream: StoredRowsResponse, after: int, last: int) -> list[Row]:
        """Return the next consecutive rows that the stream does not have, for one entry."""

        def is_lost(row: Row) -> bool:
            return not stream.has(row.number, row.at_ms)

        while rows := await self._outbox.read(after, last):
            if (first := next(filter(is_lost, rows), None)) is None:
                after = rows[-1].number
            elif lost := list(takewhile(is_lost, await self._next_rows(first.number - 1, last))):
                return lost
            else:
                after = first.number  # It was evicted meanwhile.
        return []

    async def confirm(self) -> None:
        """Look for attestations of the rows that were sent, and for a new generation.

        It raises the errors of `VoterClient.ask`.
        """
        outbox = self._outbox
        if outbox.declared is None or self._must_verify():
            outbox.notify()
            return
        if not self._answered:
            # Sending waits for a verification, so find out first whether one is possible again.
            try:
                await self._declare()
            except MeshfoldError as error:
                if error.retryable:
                    raise
        stream = await self._log.watch.current(
            self._route.address, outbox.declared.generation, awaits_attestation=bool(outbox.receipts)
        )
        may_refill = asyncio.get_running_loop().time() >= self._refill_at
        if (stream.generation != outbox.declared.generation and may_refill) or not self._answered:
            self.verify_soon()
        await self._confirm_receipts(stream.attested_seq)
        outbox.notify()

    async def _confirm_receipts(self, attested_seq: int) -> None:
        outbox = self._outbox
        receipts = outbox.receipts
        now = asyncio.get_running_loop().time
        is_urgent = self.is_urgent or outbox.is_nearly_full
        while receipts and not self._must_verify() and (is_urgent or now() >= self._prove_at):
            oldest = receipts[0]
            self._overdue_at = self._overdue_at or now() + OVERDUE_S
            if oldest.seq > attested_seq and not is_urgent and now() < self._overdue_at:
                break
            digest = b"" if is_urgent else oldest.digest
            proof = await self._log.proofs.search(
                self._route.addr, self._writer, oldest.seq, digest=digest, is_urgent=is_urgent
            )
            self._overdue_at = now() + OVERDUE_S
            if self._must_verify() or not receipts or receipts[0] is not oldest or proof.result == "pending":
                break
            digests = attested_by(proof)
            if oldest.digest in digests and not proof.is_saved:
                self._prove_at = now() + UNSAVED_S
                break
            self._overdue_at = None
            expired_seq = proof.after if proof.result == "expired" else 0
            while receipts and (receipts[0].digest in digests or receipts[0].seq <= expired_seq):
                outbox.confirmed = receipts.popleft().number
            if receipts and receipts[0] is oldest:
                self._unconfirmed = True
                self.verify_soon()
