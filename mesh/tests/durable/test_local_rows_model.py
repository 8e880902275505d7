"""The rows of an outbox stay readable without a voter, and their keys and schemas are erased after them."""

import contextlib
from collections.abc import Generator
from typing import Any, cast

import pytest

import meshfold as mf
from mesh.tests.support.models import CountingStore, Model, Steps, check_model
from meshfold_core.errors import StoreUnavailable
from meshfold_mesh.durable.disk.delayed_rows import DELAYS_MAX, PRECISION_MS, DelayedRows
from meshfold_mesh.durable.disk.local_rows import TRANSFER_MS, LocalRows
from meshfold_mesh.durable.disk.local_store import OutboxTotals
from meshfold_mesh.durable.disk.resealer import ROW_EPOCHS
from meshfold_mesh.durable.disk.write_ahead_log import Row
from meshfold_mesh.protocol.purge import Tombstone
from meshfold_testing.machine.scheduler import current

pytestmark = pytest.mark.slow

VERSIONS: list[mf.Route[Any]] = [
    mf.route("edge/line/count", kind, retention="1d") for kind in (int, str, float)
]
NAME = VERSIONS[0].address


class PlainKeys:
    """`OutboxKeys` for a keyring that has every key. It keeps only their epochs."""

    def __init__(self) -> None:
        self.kept = set[bytes]()
        self.exported = set[bytes]()

    @property
    def needs_export(self) -> bool:
        return self.kept != self.exported

    def keep(self, epochs: bytes) -> None:
        self.kept.add(epochs)

    def retain(self, needed: set[bytes]) -> None:
        self.kept &= needed

    def export(self) -> bytes:
        self.exported = set(self.kept)
        return b" ".join(sorted(self.kept))

    def restore(self, exported: bytes) -> None:
        self.kept = set(exported.split())
        self.exported = set(self.kept)


class RowsModel(Model):
    """It is also the listener of the rows."""

    async def start(self) -> Steps:
        self.now_ms = 10**6
        self.disk: list[Row] = []
        #: by row number
        self.routes: dict[int, mf.Route[Any]] = {}
        self.route = VERSIONS[0]
        self.epoch = self.last = self.evicted = self.evicted_ms = 0
        #: by the time of writing
        self.sent_ms: dict[int, int] = {}
        #: by key epochs and schema id: the last row that was added while it was in use
        self.used: dict[bytes, int] = {}
        await self.open()
        return {
            self.add: 8,
            self.evict: 3,
            self.reencrypt: 2,
            self.send: 2,
            self.report: 1,
            self.clean_up: 4,
            self.crash_and_reopen: 3,
        }

    def added(self, row: Row) -> None:
        self.calls.append("added")

    def written(self) -> None:
        self.calls.append("written")

    def reopened(self) -> None:
        self.calls.append("reopened")

    async def open(self) -> None:
        self.store = CountingStore(self.folder / "db")
        self.keys = PlainKeys()
        rows = self.rows = LocalRows(
            self.store, NAME, self.route.addr, cast(Any, self.keys), lambda: self.now_ms
        )
        assert (rows.is_shared, rows.is_local) == (True, False)
        assert not any((rows.written, rows.sent, rows.events, rows.evicted_events, rows.last_at_start))
        assert not rows.has_expired(0)
        await rows.load()
        rows.age_s = 60
        rows.listeners[self] = None
        self.calls: list[str] = []
        self.last_at_start = self.last

    async def crash_and_reopen(self) -> None:
        await self.store.close()
        await self.open()

    def encrypted(self, row: Row) -> Row:
        frames = bytearray(b"\xff" * 100)
        frames[ROW_EPOCHS] = (b"%d" % self.epoch).zfill(ROW_EPOCHS.stop - ROW_EPOCHS.start)
        self.used[bytes(frames[ROW_EPOCHS])] = self.last
        return row._replace(frames=bytes(frames))

    async def add(self) -> None:
        self.last += 1
        self.now_ms += self.chance.choice([0, TRANSFER_MS])
        self.epoch += self.maybe(0.2)
        self.route = self.routes[self.last] = self.chance.choice(VERSIONS) if self.maybe(0.3) else self.route
        self.used[self.route.schema.id] = self.last
        row = Row(NAME, self.last, self.now_ms, 2, bytes(100))
        self.disk.append(row if self.maybe(0.1) else self.encrypted(row))
        self.rows.add(self.disk[-1], self.route)
        if self.maybe(0.15):
            with self.full_disk():
                await self.store.write(self.disk[-1:], {})
        await self.store.write(self.disk[-1:], {})
        self.rows.set_written(self.last)
        assert (self.calls, self.rows.report) == (["added", "written"], None)

    @contextlib.contextmanager
    def full_disk(self) -> Generator[None]:
        assert current.process is not None
        current.process.machine.disk_full_faults.append(self)
        with pytest.raises(StoreUnavailable):
            yield
        current.process.machine.disk_full_faults.clear()

    async def report(self) -> None:
        self.rows.set_report(report := Row(NAME, self.last, self.now_ms, 0, b""))
        assert (self.calls, self.rows.report) == (["written"], report)
        if self.maybe():
            self.rows.reopen(self.last, is_empty=not self.disk)
            assert (self.calls[1:], self.rows.report) == (["reopened", "written"], None)

    async def reencrypt(self) -> None:
        if self.disk:
            is_new_key = self.maybe()
            self.epoch += is_new_key
            at = self.chance.randrange(len(self.disk))
            self.disk[at] = self.encrypted(self.disk[at])
            if is_new_key and self.maybe():
                with self.full_disk():
                    await self.rows.replace([self.disk[at]])
                writes = self.store.writes
                await self.rows.replace([self.disk[at]])
                assert self.store.writes > writes
            await self.rows.replace([self.disk[at]])
            # One write of the key is enough for all rows.
            writes = self.store.writes
            if is_new_key and self.maybe():
                self.disk[-1] = self.encrypted(self.disk[-1])
                await self.rows.replace(self.disk[-1:])
                assert self.store.writes == writes

    async def send(self) -> None:
        if self.disk:
            self.rows.mark_sent(row := self.chance.choice(self.disk))
            if self.now_ms > row.at_ms + PRECISION_MS:
                self.sent_ms[row.at_ms] = self.now_ms + PRECISION_MS
            await self.store.write([], {"other": b"value"})

    async def evict(self) -> None:
        if not (gone := self.disk[: self.chance.randrange(6)]):
            self.rows.record_evicted(OutboxTotals())
            return
        del self.disk[: len(gone)]
        self.evicted = gone[-1].number
        self.evicted_ms = gone[-1].at_ms
        self.rows.record_evicted(await self.store.evict(NAME, OutboxTotals(self.evicted), self.now_ms + 1))
        if self.maybe(0.2):
            # Without the record of the eviction, its time is estimated. That is never too early.
            self.now_ms += TRANSFER_MS
            await self.crash_and_reopen()
            self.rows.reopen(self.last, is_empty=not self.disk)
            self.evicted_ms = self.disk[0].at_ms if self.disk else self.now_ms
            assert self.rows.evicted == (self.evicted, self.evicted_ms)
            self.rows.record_evicted(OutboxTotals(self.evicted, at_ms=self.evicted_ms))
        await self.store.write([], {"other": b"value"})
        if not self.disk:
            is_owner = self.maybe()
            if is_owner:
                self.rows.release(self.evicted)
            await self.rows.clean_up(is_owner=is_owner)
            assert not (self.names() if is_owner else self.keys.kept)

    def names(self) -> set[bytes]:
        return self.keys.kept | {
            route.schema.id for route in VERSIONS if self.rows.description(route.schema.id)
        }

    async def clean_up(self) -> None:
        await self.rows.clean_up(is_owner=True)
        assert all(self.used[name] >= self.evicted for name in self.names())
        writes = self.store.writes
        await self.rows.clean_up(is_owner=True)
        assert self.store.writes == writes
        if self.maybe(0.3):
            kept = self.keys.kept
            await self.crash_and_reopen()
            assert self.keys.kept == kept
            await self.rows.clean_up(is_owner=True)
            assert not self.store.writes

    async def compare(self) -> None:
        rows = self.rows
        await rows.load()
        rows.check_invariants()
        self.calls.clear()
        assert (rows.written, rows.evicted_events) == (self.last, 2 * self.evicted)
        assert rows.evicted == (self.evicted, self.evicted_ms)
        last_row = self.chance.randint(self.evicted, self.last)
        purged_ms = self.now_ms - self.chance.randrange(3) * TRANSFER_MS
        rows.tombstone = Tombstone(b"", "", 0, last_row, purged_ms, purged_ms) if self.maybe(0.8) else None
        for row in self.disk:
            schema = self.routes[row.number].schema
            assert rows.description(schema.id) == schema.description
            assert not any(row.frames) or row.frames[ROW_EPOCHS] in self.keys.kept
            was_stored = (
                row.number <= last_row and row.number <= self.last_at_start and row.at_ms <= purged_ms
            )
            assert rows.is_purged(row) == bool(rows.tombstone and was_stored)
            for at_ms in (row.at_ms - 1, row.at_ms):
                sent_ms = max([at_ms, *(sent for written, sent in self.sent_ms.items() if written <= at_ms)])
                assert rows.has_expired(at_ms) == (self.now_ms - sent_ms - TRANSFER_MS > 60_000)


def test_keys_and_schemas_are_kept_as_long_as_their_rows() -> None:
    check_model(RowsModel, histories=8, steps=80)


def test_the_rows_of_many_backlogs_expire_a_little_late_and_never_early() -> None:
    age_ms = 10**7
    delay_ms = 50_000
    delayed = DelayedRows()
    for now_ms in range(0, 3 * age_ms, 10_000):
        assert delayed.record(now_ms - delay_ms, now_ms)
        assert not delayed.record(now_ms - delay_ms + 1, now_ms + 1)
        delayed.forget_before(now_ms - age_ms)
        assert len(delayed.delays) <= DELAYS_MAX
        if now_ms >= age_ms:
            assert 0 <= now_ms - age_ms - delay_ms - delayed.written_since_ms(now_ms - age_ms) < age_ms / 10


def test_a_clock_that_was_ahead_does_not_keep_a_backlog_from_expiring() -> None:
    delayed = DelayedRows()
    delayed.record(1000, 10**9)
    delayed.record(50_000, 50_000)
    assert [delayed.written_since_ms(sent_ms) for sent_ms in (50_000, 60_000)] == [1000, 60_000]
