"""An outbox on a real store agrees with lists of rows, through sending, eviction, purges and crashes."""

import asyncio
import time
from itertools import accumulate
from pathlib import Path
from random import Random
from typing import Any, NamedTuple
from unittest.mock import Mock

import msgspec
import pytest

import meshfold as mf
from mesh.tests.support.models import CountingStore, Model, Steps, check_model
from meshfold_mesh.durable.disk import outbox as module
from meshfold_mesh.durable.disk.local_rows import LocalRows
from meshfold_mesh.durable.disk.local_store import LATE_S
from meshfold_mesh.durable.disk.outbox import BACKLOG_MS, BrokerReceipt, Outbox
from meshfold_mesh.durable.disk.write_ahead_log import Row
from meshfold_mesh.durable.entry import pack
from meshfold_mesh.durable.writing.sender import OutboxSender
from meshfold_mesh.protocol.purge import Tombstone
from meshfold_mesh.protocol.store import DeclareResponse, Retention
from meshfold_native import link_to
from meshfold_security.frame import HEADER_BYTES, SCHEMA_ID
from meshfold_security.outbox_keys import OutboxKeys
from meshfold_security.reseal import DraftKeyring
from meshfold_security.stamps import Stamp
from meshfold_security.stored import PROGRESS_SCHEMA
from security.tests.parties import Mesh, Party

ROUTE = mf.route("edge/line/count", int, retention="1d")
#: Rows have multiples of 100 bytes, so they often reach a limit exactly.
LIMIT_BYTES = 800
MEMORY_BYTES = 500
EVICTED_BYTES = 300
RECEIPTS_SAVED = 3
UNSAVED_ROWS = 1


class Progress(NamedTuple):
    declared: DeclareResponse | None
    confirmed: int
    receipts: list[BrokerReceipt]
    stamp: int


def size_of(rows: list[Row]) -> int:
    return sum(len(row.frames) for row in rows)


class OutboxModel(Model):
    async def start(self) -> Steps:
        self.node = Party(Mesh(), "edge")
        self.now_ms = 10_000
        self.seq = 0
        self.disk: list[Row] = []
        self.open_row: Row | None = None
        self.saved = Progress(None, 0, [], 0)
        self.evicted_events = 0
        await self.open()
        if self.maybe():
            await self.declare()
        return {
            self.add: 12,
            self.write: 4,
            self.send: 8,
            self.overtake_disk: 2,
            self.confirm: 5,
            self.save: 6,
            self.evict: 4,
            self.fill_and_evict: 2,
            self.declare: 1,
            self.reencrypt: 1,
            self.purge: 2,
            self.crash_and_reopen: 2,
        }

    async def open(self) -> None:
        node = self.node
        self.store = CountingStore(self.folder / "db")
        keys = OutboxKeys(ROUTE.addr, node.keys, node.keyring, DraftKeyring(node.keys, node.identity))
        rows = LocalRows(self.store, "r", ROUTE.addr, keys, lambda: self.now_ms)
        self.send_early = self.maybe(0.7)
        outbox = self.outbox = Outbox(rows, ROUTE, LIMIT_BYTES, send_early=self.send_early)
        assert not any((outbox.is_open, outbox.written, outbox.last, outbox.unsent, outbox.size_bytes))
        assert not any((outbox.last_at_start, outbox.stamp))
        outbox.on_change = self.on_change
        self.notified: tuple[int, ...] = ()
        await outbox.open()
        self.staged: list[Row] = []
        self.memory: list[Row] = []
        self.needs_schema = False
        #: the progress at the last call of `save`, and at the last one that could not wait
        self.offered = self.forced = self.saved
        self.declared, self.confirmed, self.receipts, self.stamp = self.saved
        newest = self.disk[-1].number if self.disk else 0
        self.last = self.written = self.last_at_start = self.last_batch = max(newest, self.sent)
        if self.disk:
            self.stamp = max(self.stamp, (self.disk[-1].at_ms + 1) * 2**16 - 1)
            if newest == self.last:
                self.last_batch = max((row.number for row in self.disk if row.events), default=0)
        assert rows.evicted[0] == (self.disk[0].number - 1 if self.disk else self.last)

    def on_change(self) -> None:
        self.notified = (self.outbox.last, self.outbox.confirmed, self.outbox.rows.events)

    async def crash_and_reopen(self) -> None:
        await self.store.close()
        self.disk += [self.open_row] if self.open_row else []
        self.open_row = None
        await self.open()

    @property
    def sent(self) -> int:
        return max([self.confirmed, *(receipt.number for receipt in self.receipts)])

    @property
    def rows(self) -> list[Row]:
        return self.disk + self.staged

    @property
    def progress(self) -> Progress:
        return Progress(self.declared, self.confirmed, self.receipts[:RECEIPTS_SAVED], self.stamp)

    def frames(self, events: int) -> list[bytes]:
        frame = bytearray(HEADER_BYTES)
        frame[SCHEMA_ID] = self.chance.randbytes(8) if events else PROGRESS_SCHEMA
        return [bytes(frame)] + [self.chance.randbytes(HEADER_BYTES)] * self.maybe(0.3)

    async def add(self) -> None:
        self.now_ms += self.chance.choice([0, 1, 1000, 1000])
        self.stamp = self.outbox.stamp = Stamp(max(self.stamp + 1, self.now_ms * 2**16))
        events = self.chance.randrange(4)
        frames = self.frames(events)
        self.last += 1
        self.last_batch = self.last if events else self.last_batch
        row = Row("r", self.last, self.now_ms, events, pack(frames))
        assert self.outbox.add(frames, events, self.now_ms) == row
        assert self.outbox.link == link_to(frames[-1])
        assert self.outbox.rows.description(ROUTE.schema.id)
        self.needs_schema = True
        self.staged.append(row)
        self.memory.append(row)

    async def write(self) -> None:
        rows = list(self.staged)
        if not rows or self.maybe(0.2):
            frames = self.frames(2)
            rows.append(self.outbox.open_row(frames, 2, self.now_ms))
            assert self.outbox.rows.description(ROUTE.schema.id)
            self.open_row = Row("r", self.last + 1, self.now_ms, 2, pack(frames))
        else:
            self.open_row = None
        waiting = asyncio.create_task(self.outbox.until(lambda: self.outbox.written == self.last))
        await self.store.write(rows, {})
        assert not (self.staged and waiting.done())
        self.outbox.record_written(rows[-1])
        # The second call finds waiters that are woken, but have not run yet.
        self.outbox.notify()
        self.outbox.notify()
        await asyncio.wait_for(waiting, 1)
        self.disk = self.rows
        self.staged = []
        self.written = self.last
        self.saved = self.offered

    async def read(self, after: int, last: int) -> list[Row]:
        size_bytes = self.chance.choice([1, 200, 300])
        rows = [row for row in self.rows if after < row.number <= last]
        fitting = sum(total <= size_bytes for total in accumulate(len(row.frames) for row in rows))
        rows = rows[: max(1, fitting)]
        assert await self.outbox.read(after, last, size_bytes) == rows
        return rows

    async def send(self) -> None:
        await self.read(self.chance.randint(0, self.last), self.chance.randint(0, self.written))
        if self.sent < (last := self.outbox.sendable):
            rows = await self.read(self.sent, last)
            self.seq += 1
            receipt = BrokerReceipt(rows[-1].number, self.seq, b"d") if rows else BrokerReceipt(last, 0, b"")
            self.receipts = [*self.receipts, receipt]
            self.outbox.acknowledged([receipt])
            self.outbox.notify()

    async def overtake_disk(self) -> None:
        """The broker gets a row before the disk does, which single steps rarely achieve."""
        for step in (self.write, self.add):
            await step()
            while self.sent < self.outbox.sendable:
                await self.send()
        for step in self.chance.choice([[self.purge], [self.save, self.crash_and_reopen]]):
            await self.compare()
            await step()

    async def confirm(self) -> None:
        if self.receipts:
            self.confirmed = self.outbox.confirmed = self.outbox.receipts.popleft().number
            self.receipts = self.receipts[1:]
            self.outbox.notify()
        elif self.confirmed < self.written and self.maybe():
            self.confirmed = self.written
            self.outbox.confirm_written()

    async def declare(self) -> None:
        """The broker has a new stream, without the unconfirmed rows."""
        self.declared = self.outbox.declared = DeclareResponse("stream", str(self.now_ms), b"ticket")
        self.seq = 0
        self.receipts = []
        self.outbox.receipts.clear()
        self.outbox.notify()

    async def save(self) -> None:
        progress = self.progress
        writes = self.store.writes
        may_wait = self.maybe(0.7)
        await (self.outbox.save(may_wait=True) if may_wait else self.outbox.save())
        is_little = progress.confirmed <= self.offered.confirmed + UNSAVED_ROWS
        if not (may_wait and is_little and self.rows and progress.declared == self.forced.declared):
            assert self.store.writes - writes == (not progress == self.offered == self.forced)
            self.saved = self.forced = progress
        else:
            assert self.store.writes == writes
            if self.maybe(0.3):
                await self.save_overdue()
        self.offered = progress
        value = await self.store.get("outbox/r")
        stored = module._PROGRESS.decode(value) if value else module._Progress()
        assert msgspec.structs.astuple(stored)[: len(self.saved)] == self.saved

    async def save_overdue(self) -> None:
        """Deferred progress is written after some time, and then an idle outbox writes nothing more."""
        writes = []
        for _ in range(3):
            await asyncio.sleep(LATE_S)
            await self.outbox.save(may_wait=True)
            writes.append(self.store.writes)
        assert writes[0] == writes[-1]
        self.saved = self.progress

    def remove(self, gone: list[Row]) -> None:
        self.disk = self.disk[len(gone) :]
        self.evicted_events += sum(row.events for row in gone)
        if gone:
            assert self.outbox.rows.evicted == (gone[-1].number, gone[-1].at_ms)
            self.needs_schema &= bool(self.rows)
        if self.needs_schema or (gone and not self.rows):
            assert (self.outbox.rows._metadata.needed_until.get(ROUTE.schema.id) == 0) == self.needs_schema

    async def evict(self) -> None:
        choice = self.chance.choice
        retention = Retention(
            choice([None, None, 1, 2]), choice([300, 10**6, 10**6]), choice([None, None, 3])
        )
        gone = []
        for at, row in enumerate(self.disk):
            is_old = retention.age_s and self.now_ms - row.at_ms > retention.age_s * 1000
            later_events = sum(later.events for later in self.rows[at + 1 :])
            is_surplus = retention.events is not None and later_events >= retention.events
            needs_room = size_of(self.rows[at:]) > min(retention.size_bytes, 0.75 * LIMIT_BYTES)
            if row.number > self.confirmed or not (is_old or is_surplus or needs_room):
                break
            gone.append(row)
        options: dict[str, Any] = {"may_wait": True} if self.maybe() else {}
        await self.outbox.evict(retention, self.now_ms, **options)
        step_bytes = max(EVICTED_BYTES, size_of(self.rows) // 16)
        if not (options and gone and gone[-1].number < self.confirmed and size_of(gone) < step_bytes):
            self.remove(gone)

    async def fill_and_evict(self) -> None:
        for _ in range(self.chance.randint(2, 7)):
            await self.add()
        await self.write()
        self.receipts = []
        self.outbox.receipts.clear()
        self.confirmed = self.written
        self.outbox.confirm_written()
        await self.evict()

    async def reencrypt(self) -> None:
        if self.staged and self.maybe():
            # The disk hangs. Sending continues after a short wait.
            began = time.monotonic()
            await self.outbox.replace(self.rows[-2:], 0)
            assert time.monotonic() - began == pytest.approx(module.REPLACE_S, abs=0.1)
            assert not self.outbox._waiting
        elif self.rows:
            await self.write()
            new = self.disk[-1] = self.disk[-1]._replace(frames=self.disk[-1].frames + bytes(100))
            self.memory = [new if row.number == new.number else row for row in self.memory]
            await self.outbox.replace([new], 100)

    async def purge(self) -> None:
        chance = self.chance
        if self.maybe(0.2):
            await self.declare()
            await self.send()
        has_ticket = self.maybe(0.7)
        has_generation = self.maybe(0.7)
        tombstone = Tombstone(
            b"ticket" if has_ticket else b"another",
            self.declared.generation if self.declared and has_generation else "another",
            end_seq=self.seq + chance.choice([-1, 0, 1, 1]),
            last_row=chance.choice([0, chance.randint(0, self.written), self.written]),
            last_row_ms=chance.choice([row.at_ms for row in self.disk] or [0]),
            purged_ms=self.now_ms,
        )
        purged = [
            row.number
            for row in self.disk
            if row.number <= tombstone.last_row and row.at_ms <= tombstone.last_row_ms
            if self.declared or row.number <= self.last_at_start
        ]
        if self.declared and has_ticket:
            removed = range(1, tombstone.end_seq) if has_generation else ()
            purged += [self.confirmed, *(number for number, seq, _ in self.receipts if seq in removed)]
        last = max(purged, default=0)
        dropping = asyncio.create_task(self.outbox.drop_purged(tombstone))
        if last > self.written:
            await asyncio.wait([dropping], timeout=0.1)
            await self.write()
        await dropping
        if last:
            self.confirmed = max(self.confirmed, last)
            self.receipts = [receipt for receipt in self.receipts if receipt.number > last]
            self.saved = self.offered = self.forced = self.progress
            self.remove([row for row in self.disk if row.number <= last])

    async def compare(self) -> None:
        outbox = self.outbox
        outbox.check_invariants()
        outbox.rows.check_invariants()
        assert await self.store.rows("r", 0, 2**30) == self.disk
        for name in ("last", "last_at_start", "written", "sent", "confirmed", "declared", "stamp"):
            assert getattr(outbox, name) == getattr(self, name), name
        assert list(outbox.receipts) == self.receipts
        assert (outbox.rows.sent, outbox.rows.confirmed) == (self.sent, self.confirmed)
        assert self.notified == (self.last, self.confirmed, sum(row.events for row in self.rows))
        assert outbox.rows.evicted_events == self.evicted_events
        size = size_of(self.rows)
        assert (outbox.size_bytes, outbox.is_nearly_full, outbox.is_full) == (size, size >= 700, size >= 800)
        assert outbox.synced_events == (2 if self.open_row and not self.staged else 0)
        assert outbox.unsent == len(range(self.sent, self.last_batch))
        self.memory = [
            row
            for at, row in enumerate(self.memory)
            if row.number > self.sent and size_of(self.memory[at:]) <= MEMORY_BYTES
        ]
        following = next((row for row in self.memory if row.number == self.sent + 1), None)
        assert outbox.sendable == (self.last if following and self.send_early else self.written)
        is_new = following and self.now_ms < following.at_ms + BACKLOG_MS
        assert outbox.backlog(self.now_ms) == (0 if is_new else outbox.unsent)


@pytest.mark.slow
def test_an_outbox_agrees_with_its_model(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "RECENT_BYTES_MAX", MEMORY_BYTES)
    monkeypatch.setattr(module, "EVICTED_BYTES_MIN", EVICTED_BYTES)
    monkeypatch.setattr(module, "RECEIPTS_SAVED_MAX", RECEIPTS_SAVED)
    monkeypatch.setattr(module, "UNSAVED_ROWS_MAX", UNSAVED_ROWS)
    check_model(OutboxModel, histories=14, steps=80)


async def test_deferred_progress_does_not_overwrite_a_later_save(tmp_path: Path) -> None:
    model = OutboxModel(Random(0), tmp_path)
    await model.start()
    await model.add()
    outbox = model.outbox
    await outbox.save()
    outbox.acknowledged([BrokerReceipt(1, 1, b"d")])
    await outbox.save(may_wait=True)
    outbox.receipts.clear()
    await outbox.save()
    await model.write()
    await model.crash_and_reopen()
    await model.store.close()
    assert model.outbox.sent == 0


async def test_sent_rows_stay_sent_if_early_sending_ends_while_the_node_is_offline(tmp_path: Path) -> None:
    model = OutboxModel(Random(0), tmp_path)
    await model.start()
    await model.declare()
    await model.add()
    await model.add()
    outbox = model.outbox
    outbox.acknowledged([BrokerReceipt(1, 1, b"d")])
    # The sender has woken for the second row, and has waited for its connection. No row is on disk yet.
    outbox.send_early = False
    log = Mock()
    log.current_keys.epochs.return_value = ()
    await OutboxSender(
        me=Mock(),
        log=log,
        route=ROUTE,
        outbox=outbox,
        declare=Mock(),
        evict=Mock(),
        indexer=None,
        announcements=None,
    )._send()
    await model.store.close()
    assert outbox.sent == 1


@pytest.mark.parametrize(("is_report", "sent", "last_batch"), [(True, 2, 1), (True, 3, 3), (False, 0, 2)])
async def test_after_a_restart_only_a_final_report_on_disk_is_not_a_batch(
    tmp_path: Path, is_report: bool, sent: int, last_batch: int
) -> None:
    model = OutboxModel(Random(0), tmp_path)
    await model.start()
    outbox = model.outbox
    # A snapshot has no events either.
    rows = [outbox.add(model.frames(1), 1, 1), outbox.add(model.frames(0 if is_report else 1), 0, 1)]
    await model.store.write(rows, {})
    outbox.add(model.frames(1), 1, 1)
    outbox.acknowledged([BrokerReceipt(sent, 1, b"d")])
    await outbox.save()
    reopened = Outbox(outbox.rows, ROUTE, LIMIT_BYTES, send_early=True)
    await reopened.open()
    await model.store.close()
    assert reopened.last_batch == last_batch
