"""`Outbox`: the encrypted batches of one route at their producer.

A row is written to disk, sent, and then confirmed once the control log has counted its entry. Only
then may it be evicted. It is kept for as long as the route's retention and the outbox size allow, so that a
broker which loses data can be refilled.
"""

import asyncio
import contextlib
import math
from collections import deque
from collections.abc import Callable
from itertools import islice, takewhile
from typing import Any, Final, NamedTuple

import msgspec

from meshfold_core.errors import FrameRejected, StoreUnavailable
from meshfold_core.model.route import Route
from meshfold_core.ports.invariants import register_invariants
from meshfold_core.record_codec import Codec
from meshfold_mesh.durable.disk.local_rows import LocalRows, is_report
from meshfold_mesh.durable.disk.local_store import OutboxTotals
from meshfold_mesh.durable.disk.write_ahead_log import OpenRow, Row
from meshfold_mesh.durable.entry import ENTRY_BYTES_MAX, pack, unpack
from meshfold_mesh.durable.position import ProducerPosition
from meshfold_mesh.protocol.purge import Tombstone
from meshfold_mesh.protocol.store import DeclareResponse, Retention
from meshfold_native import link_to
from meshfold_security import Header
from meshfold_security.stamps import NO_STAMP, Stamp, last_stamp

__all__ = ("BrokerReceipt", "Outbox", "load_rows", "longest_age_s")

#: Bytes of unsent rows that are also kept in memory.
RECENT_BYTES_MAX: Final = 16 * 1024 * 1024
#: Rows are evicted in steps of a sixteenth of the outbox, within this range.
EVICTED_BYTES_MIN: Final = 64 * 1024
EVICTED_BYTES_MAX: Final = 4 * 1024 * 1024
#: The longest time between two searches for expired rows.
AGE_CHECK_S: Final = 60.0
#: Receipts that are saved. After a restart the rows of the others are sent again.
RECEIPTS_SAVED_MAX: Final = 4096
#: Progress of more rows is saved at once.
UNSAVED_ROWS_MAX: Final = 40
#: Unsent rows are a backlog if the oldest has waited this long.
BACKLOG_MS: Final = 2000
#: Seconds that re-encrypted rows wait for the disk.
REPLACE_S: Final = 1.0
#: The corrections of the clock that are remembered.
CORRECTIONS_MAX: Final = 64


class BrokerReceipt(NamedTuple):
    """An entry that the broker has acknowledged. With it, all rows up to `number` are sent."""

    number: int
    seq: int
    digest: bytes


class _Progress(msgspec.Struct):
    declared: DeclareResponse | None = None
    confirmed: int = 0
    receipts: list[BrokerReceipt] = []
    #: for when every row was evicted
    stamp: Stamp = NO_STAMP
    #: a row, and `Outbox.position` after it
    position: tuple[int, ProducerPosition] = (0, ProducerPosition())
    corrections: tuple[tuple[int, int], ...] = ()


_PROGRESS: Final = Codec("outbox.progress", _Progress)


def longest_age_s(retention: Retention, declared: DeclareResponse | None) -> float | None:
    """Return how long the broker keeps a route.

    The voters may keep it longer than its writer has requested.
    """
    return retention.longest((declared and declared.retention) or retention).age_s


async def load_rows(rows: LocalRows, retention: Retention) -> None:
    """Make an outbox readable before a writer has opened it. It raises the errors of `LocalStore`."""
    await rows.load()
    if (value := await rows.store.get(f"outbox/{rows.name}")) and not rows.confirmed:
        progress = _PROGRESS.decode(value)
        rows.confirmed = progress.confirmed
        rows.sent = progress.receipts[-1].number if progress.receipts else progress.confirmed
        rows.age_s = longest_age_s(retention, progress.declared)


class Outbox:
    """The rows of a route, numbered from 1 over all runs of the node.

    Its methods raise the errors of `LocalStore`.

    :param send_early: send rows while they are being written, and not after that
    """

    def __init__(self, rows: LocalRows, route: Route[Any], limit_bytes: int, *, send_early: bool) -> None:
        self.rows = rows
        self._route = route
        self.limit_bytes = limit_bytes
        #: the part of `limit_bytes` for which the disk has no room; see `DiskReserve`
        self.withheld_bytes = 0
        self.send_early = send_early
        self.is_open = False
        #: the last row that was added, and that was confirmed
        self.last = self.confirmed = 0
        #: if it has the latest values of its route: the last row that a snapshot includes. Later ones stay
        self.compacted: int | None = None
        #: the last row of the earlier runs
        self.last_at_start = 0
        #: the last row that is not a progress report. Nobody waits for later ones
        self.last_batch = 0
        self.receipts: deque[BrokerReceipt] = deque()
        #: the generation of the stream that has the confirmed rows
        self.declared: DeclareResponse | None = None
        self.size_bytes = 0
        self._recent: deque[Row] = deque()
        self._recent_bytes = 0
        #: the timestamp of the last events, of whichever run
        self.stamp = NO_STAMP
        #: the last event that this node has published on the route, if this is the outbox of those
        self.position = ProducerPosition()
        #: see `record_correction`
        self.corrections: tuple[tuple[int, int], ...] = ()
        #: the last version of an open row that is on disk
        self._synced: OpenRow | None = None
        #: for the next frame
        self.link = b""
        #: the progress that is known to be on disk, and the one that was last given to the store
        self._saved = self._pending_save = _Progress()
        self._age_checked_ms = 0
        self._waiting: dict[asyncio.Future[None], Callable[[], object]] = {}
        #: called by `notify`
        self.on_change: Callable[[], None] = lambda: None
        register_invariants(self)

    def check_invariants(self) -> None:
        """Assert the order of the row numbers, and the bounds of what is in memory."""
        if not self.is_open:
            return
        numbers = [0, self.confirmed, *(receipt.number for receipt in self.receipts), self.last]
        assert numbers == sorted(numbers), "rows are not added, sent and confirmed in order"
        assert max(self.last_batch, self.last_at_start) <= self.last, "a row number is used again"
        assert self.size_bytes >= 0, "the size is negative"
        for number, row in enumerate(self._recent, self.last - len(self._recent) + 1):
            assert row.number == number, "the rows in memory are not the newest ones"
            assert number > self.sent or is_report(row), "sent events stay in memory"
        assert self._recent_bytes == sum(len(row.frames) for row in self._recent), "memory is miscounted"
        assert self._recent_bytes <= RECENT_BYTES_MAX, "the rows in memory exceed their limit"
        assert len(self._pending_save.receipts) <= RECEIPTS_SAVED_MAX, "too many receipts are saved"

    @property
    def written(self) -> int:
        """The last row that is on disk. Setting it wakes the consumers of this node."""
        return self.rows.written if self.is_open else 0

    @written.setter
    def written(self, number: int) -> None:
        self.rows.set_written(number)

    async def open(self) -> None:
        """Continue where the last run stopped."""
        await self.rows.load()
        await self.rows.store.recover_open_row(self.rows.name)
        if value := await self.rows.store.get(f"outbox/{self.rows.name}"):
            self._saved = self._pending_save = _PROGRESS.decode(value)
        progress = self._saved
        self.declared = progress.declared
        self.confirmed = progress.confirmed
        self.receipts = deque(progress.receipts)
        self.corrections = progress.corrections
        last, self.rows.events, self.size_bytes, _ = await self.rows.store.totals(self.rows.name)
        newest = await self.rows.store.rows(self.rows.name, last - 1, 1)
        # A row has only the milliseconds of its timestamp.
        self.stamp = max([progress.stamp, *(last_stamp(row.at_ms) for row in newest)])
        self.last_batch = max(last, self.sent)
        if newest and is_report(newest[0]) and last >= self.sent:
            self.last_batch, _ = await self.rows.store.last_events(self.rows.name)
        self.last = max(last, self.sent)
        self.last_at_start = self.last
        if self.rows.is_shared:
            self.position = await self._last_position()
            if self.position != progress.position[1]:
                # The last row tells only of its own run, so this must be on disk with the next one.
                self._pending_save = msgspec.structs.replace(
                    progress, position=(self.last_batch, self.position)
                )
                self.rows.store.put_lazily(f"outbox/{self.rows.name}", _PROGRESS.encode(self._pending_save))
        self.rows.reopen(self.last, is_empty=not self.size_bytes)
        self.is_open = True
        self.notify()

    async def _last_position(self) -> ProducerPosition:
        """The saved position can be older than the last row, whose time then bounds those of its events."""
        saved_row, position = self._saved.position
        number, at_ms = await self.rows.store.last_events(self.rows.name)
        for row in await self.rows.store.rows(self.rows.name, number - 1, 1) if number > saved_row else ():
            with contextlib.suppress(FrameRejected):
                header = Header.parse(unpack(row.frames)[0])
                time_ns = (at_ms + 1) * 10**6
                return position.after(header.incarnation, header.first_seq + row.events - 1, time_ns, time_ns)
        return position

    async def save(self, *, may_wait: bool = False) -> None:
        """Save the send progress. If it is lost, rows are merely sent again.

        :param may_wait: allow deferring the write until something else is written. It is not deferred if the
            stream is new, or if the last timestamp is saved nowhere else
        """
        key = f"outbox/{self.rows.name}"
        receipts = list(islice(self.receipts, RECEIPTS_SAVED_MAX))
        is_on_disk = self.written >= self.last_batch and self.position.seq
        position = (self.last_batch, self.position) if is_on_disk else self._pending_save.position
        progress = _Progress(self.declared, self.confirmed, receipts, self.stamp, position, self.corrections)
        is_little = self.confirmed - self._pending_save.confirmed <= UNSAVED_ROWS_MAX
        if may_wait and is_little and self.size_bytes and self.declared == self._saved.declared:
            if progress != self._pending_save:
                self.rows.store.put_lazily(key, _PROGRESS.encode(progress))
            await self.rows.store.write_overdue()
        elif progress != self._saved or progress != self._pending_save:
            await self.rows.store.write((), {key: _PROGRESS.encode(progress)})
            self._saved = progress
        self._pending_save = progress

    @property
    def sent(self) -> int:
        """The last row that the broker has acknowledged."""
        return self.receipts[-1].number if self.receipts else self.confirmed

    @property
    def sendable(self) -> int:
        """The last row that may be sent."""
        return self.last if self.send_early and self._is_recent(self.sent + 1) else self.written

    def _is_recent(self, number: int) -> bool:
        return bool(self._recent) and self._recent[0].number <= number

    def backlog(self, now_ms: int) -> int:
        """Return the number of unsent rows if the oldest of them has waited long, or is only on disk.

        Otherwise return 0.
        """
        is_new = self._is_recent(self.sent + 1) and now_ms - self._recent[0].at_ms < BACKLOG_MS
        return 0 if is_new else self.unsent

    @property
    def unsent(self) -> int:
        """The number of rows that the broker has not acknowledged, without final progress reports."""
        return max(0, self.last_batch - self.sent)

    @property
    def is_full(self) -> bool:
        """Whether it takes no more events."""
        return self.size_bytes >= self.limit_bytes - self.withheld_bytes

    @property
    def is_nearly_full(self) -> bool:
        """Whether it has used half of the room that eviction keeps free."""
        return self.size_bytes >= (self.limit_bytes - self.withheld_bytes) * 7 // 8

    def notify(self) -> None:
        """Wake those calls of `until` whose conditions are true."""
        if self.is_open:
            self.rows.confirmed = self.confirmed
            self.rows.sent = self.sent
            self.rows.unsent = self.unsent
        self.on_change()
        for woken, condition in self._waiting.items():
            if not woken.done() and condition():
                woken.set_result(None)

    async def until(self, condition: Callable[[], object]) -> None:
        """Return when a condition is true. It must not raise, or change anything."""
        while not condition():
            woken = asyncio.get_running_loop().create_future()
            self._waiting[woken] = condition
            try:
                await woken
            finally:
                del self._waiting[woken]

    def add(self, frames: list[bytes], events: int, at_ms: int) -> Row:
        """Assign the next row number to a batch. The caller writes the row, and then sets `written`."""
        self.last += 1
        self.link = link_to(frames[-1])
        row = Row(self.rows.name, self.last, at_ms, events, pack(frames))
        if not is_report(row):
            self.last_batch = self.last
        self.rows.events += events
        self.size_bytes += len(row.frames)
        self.rows.add(row, self._route)
        self._recent.append(row)
        self._recent_bytes += len(row.frames)
        self._drop_recent()
        self.notify()
        return row

    def record_correction(self, last_row: int, time_ns: int) -> None:
        """Record that the rows up to a number were written before a time, although the clock was ahead."""
        self.corrections = (*self.corrections[1 - CORRECTIONS_MAX :], (last_row, time_ns))

    def written_before_ns(self, row: Row) -> int | None:
        """Return a time before which a row was written, if it has a later one."""
        times_ns = (time_ns for last_row, time_ns in self.corrections if row.number <= last_row)
        return min((time_ns for time_ns in times_ns if time_ns < row.at_ms * 10**6), default=None)

    def open_row(self, frames: list[bytes], events: int, at_ms: int) -> OpenRow:
        """Return a version of the next row. The caller writes it, and then calls `record_written`."""
        row = OpenRow(self.rows.name, self.last + 1, at_ms, events, pack(frames))
        self.rows.keep_readable(row, self._route)
        return row

    def record_written(self, row: Row) -> None:
        """Record that a row and all earlier ones are on disk."""
        self._synced = row if isinstance(row, OpenRow) else None
        if (number := row.number - isinstance(row, OpenRow)) != self.written:
            self.written = number

    @property
    def synced_events(self) -> int:
        """How many events of the next row are on disk."""
        return self._synced.events if self._synced and self._synced.number > self.last else 0

    def acknowledged(self, receipts: list[BrokerReceipt]) -> None:
        """Add the receipts of the next rows. The caller notifies."""
        self.receipts.extend(receipts)
        self._drop_recent()

    def keep_receipts(self, last_row: int) -> None:
        """Remove the receipts of all entries with a later row, or a part of one. The caller notifies."""
        receipts = self.receipts
        while receipts:
            previous = receipts[-2].number if len(receipts) > 1 else self.confirmed
            if previous < receipts[-1].number <= last_row:
                break
            receipts.pop()

    def confirm_written(self) -> None:
        """Confirm the rows on disk, which is all that those of a local route need."""
        self.confirmed = self.written
        self._drop_recent()
        self.notify()

    def _drop_recent(self) -> None:
        while self._recent and (self._recent_bytes > RECENT_BYTES_MAX or self._recent[0].number <= self.sent):
            self._recent_bytes -= len(self._recent.popleft().frames)

    async def read(self, after: int, last: int, size_bytes: int = ENTRY_BYTES_MAX) -> list[Row]:
        """Return the next rows after a number, up to `last`: as many as fit into a size, and at least one."""
        source = (
            self._recent
            if self._is_recent(after + 1)
            else await self.rows.store.rows(self.rows.name, after, size_bytes)
        )
        rows = list[Row]()
        size = 0
        for row in source:
            if row.number > after:
                size += len(row.frames)
                if row.number > last or (rows and size > size_bytes):
                    break
                rows.append(row)
        return rows

    async def replace(self, rows: list[Row], growth_bytes: int) -> None:
        """Replace rows with their re-encrypted versions, so that a resend has the same bytes.

        If the disk fails or hangs, it keeps the earlier versions. That must not block sending, because
        sending is what frees disk space.

        :param growth_bytes: how much larger they are than the earlier versions
        """
        by_number = {row.number: row for row in rows}
        self._recent = deque(by_number.get(row.number, row) for row in self._recent)
        self._recent_bytes = sum(len(row.frames) for row in self._recent)
        self._drop_recent()
        with contextlib.suppress(TimeoutError, StoreUnavailable):
            async with asyncio.timeout(REPLACE_S):
                await self.until(lambda: self.written >= rows[-1].number)
                await self.rows.replace(rows)
                self.size_bytes += growth_bytes

    async def evict(self, retention: Retention, now_ms: int, *, may_wait: bool = False) -> None:
        """Delete confirmed rows that the broker need not keep any more, or that take the space for new ones.

        :param may_wait: delete nothing until that is worth a transaction
        """
        size_bytes = min(retention.size_bytes, self.limit_bytes * 3 // 4)
        excess = OutboxTotals(
            self.confirmed if self.compacted is None else min(self.confirmed, self.compacted),
            # With 0, the progress reports before the first events would go, and a refill would lack them.
            self.rows.events - retention.events if retention.events else -1,
            self.size_bytes - size_bytes,
        )
        age_s = retention.age_s
        if may_wait and excess.events <= 0 and excess.size_bytes <= 0:
            period_ms = 1000 * min(AGE_CHECK_S, (age_s or math.inf) / 16)
            if age_s is None or 0 <= now_ms - self._age_checked_ms < period_ms:
                return
        self._age_checked_ms = now_ms
        before_ms = 0 if age_s is None else self.rows.written_since_ms(now_ms - int(age_s * 1000))
        bytes_min = min(max(EVICTED_BYTES_MIN, self.size_bytes // 16), EVICTED_BYTES_MAX) if may_wait else 0
        self._evicted(await self.rows.store.evict(self.rows.name, excess, before_ms, bytes_min=bytes_min))

    async def evict_oldest(self, size_bytes: int, kept_events: int) -> None:
        """Delete confirmed rows of this size, but none of the newest `kept_events`."""
        excess = OutboxTotals(self.confirmed, -1, size_bytes)
        events_max = self.rows.events - kept_events
        self._evicted(await self.rows.store.evict(self.rows.name, excess, 0, events_max=events_max))

    async def evict_up_to(self, number: int) -> None:
        """Delete rows that a confirmed snapshot replaces, or that were purged."""
        self._evicted(
            await self.rows.store.evict(self.rows.name, OutboxTotals(number, 0, self.size_bytes), 0)
        )

    async def drop_purged(self, tombstone: Tombstone) -> None:
        """Delete the rows that a purge has removed from the store, so that they are never sent again."""
        purged = 0
        if self.declared is not None and self.declared.ticket == tombstone.ticket:
            end_seq = tombstone.end_seq if self.declared.generation == tombstone.generation else 0
            numbers = (receipt.number for receipt in self.receipts if 0 < receipt.seq < end_seq)
            purged = max(numbers, default=self.confirmed)
        # Row numbers can be used again after a crash, but then with later times.
        last = min(tombstone.last_row, self.last if self.declared else self.last_at_start)
        while purged < last:
            rows = await self.read(purged, last)
            if not (stored := list(takewhile(lambda row: row.at_ms <= tombstone.last_row_ms, rows))):
                break
            purged = stored[-1].number
        if not purged:
            return
        await self.until(lambda: self.written >= purged)
        while self.receipts and self.receipts[0].number <= purged:
            self.receipts.popleft()
        self.confirmed = max(self.confirmed, purged)
        self._drop_recent()
        # The next run continues the numbers of an empty outbox from the saved progress.
        await self.save()
        await self.evict_up_to(purged)

    def _evicted(self, gone: OutboxTotals) -> None:
        self.rows.events -= gone.events
        self.size_bytes = max(0, self.size_bytes - gone.size_bytes)
        self.rows.record_evicted(gone)
        if gone.last and not self.size_bytes:
            self.rows.release(gone.last)
        self.notify()
