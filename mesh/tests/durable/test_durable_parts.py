"""The state machines of durable routes, against simple models."""

import asyncio
import os
import random
import shutil
import sys
from pathlib import Path

import pytest
from msgspec import structs

from mesh.tests.support.storing import COUNTS
from meshfold.core import Graph
from meshfold.core.errors import StoreDamaged, StoreUnavailable, TransportTimeout
from meshfold_mesh.base.producer_keys import SourceKey
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable import ReaderOffset, Retention
from meshfold_mesh.durable.disk.local_store import LocalStore, OutboxTotals
from meshfold_mesh.durable.disk.write_ahead_log import BLOCK_BYTES, OpenRow, Row
from meshfold_mesh.durable.entry import SNAPSHOT_SCHEMA
from meshfold_mesh.durable.offset import UnfinishedRange
from meshfold_mesh.durable.reading.latest_table import LatestTable
from meshfold_mesh.protocol.store import StreamOffset
from meshfold_mesh.protocol.store_summary import StoreSummary, StreamSummary
from meshfold_mesh.voter.store.catalog.counted_messages import SPANS_MAX
from meshfold_mesh.voter.store.catalog.usage import RouteUsage
from meshfold_ops.cli.store_check import StoreState, assess_store
from meshfold_security.stamps import Stamp


@pytest.mark.seeds(range(5))
def test_usage_counts_what_is_above_its_floor_and_keeps_the_limits(seed: int) -> None:
    chance = random.Random(seed)
    usage = RouteUsage("")
    stored = dict[int, tuple[int, int]]()
    retention = Retention(chance.uniform(50, 500), chance.randint(5000, 50_000), chance.randint(200, 2000))
    for seq in range(1, 800):
        stored[seq] = chance.randint(1, 200), chance.randint(1, 9)
        usage.messages.add(StreamOffset(seq, seq * 10**9), *stored[seq], retention)
        usage.expire(retention, seq * 10**9)
        stored = {number: one for number, one in stored.items() if number >= usage.messages.floor_seq}
        assert (usage.messages.entries, usage.messages.events) == (
            len(stored),
            sum(events for _, events in stored.values()),
        )
        assert sum(size for size, _ in stored.values()) == usage.messages.size_bytes <= retention.size_bytes
        assert (
            usage.messages.events <= (retention.events or 0) * 1.1
            and len(stored) <= (retention.age_s or 0) * 1.1
        )
        assert len(stored) >= min(seq, 25) and len(usage.messages.spans) <= SPANS_MAX


async def after_a_crash(folder: Path) -> list[Row]:
    """Return the rows in a copy of the files of an open store."""
    copy = shutil.copytree(folder, folder.with_name("copy"))
    store = LocalStore(copy / "db")
    try:
        await store.recover_open_row("r")
        return await store.rows("r", 0, 1 << 30)
    finally:
        await store.close()
        shutil.rmtree(copy)


@pytest.mark.slow
@pytest.mark.seeds(range(2))
async def test_a_local_store_has_the_same_rows_after_a_crash_at_any_time(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.durable.disk.write_ahead_log.FILE_BYTES", 5 * BLOCK_BYTES)
    (folder := tmp_path / "node").mkdir()
    chance = random.Random(seed)
    store = LocalStore(folder / "db")
    model = list[Row]()
    for number in range(1, 41):
        model.append(
            row := Row("r", number, 0, 1, chance.randbytes(chance.choice([9] * 7 + [5000, 200_000])))
        )
        await store.write([row, row._replace(route="other")], {"value": b""} if chance.random() < 0.1 else {})
        if chance.random() < 0.15:
            last = number - chance.randrange(3)
            gone = await store.evict("r", OutboxTotals(last), 1)
            assert gone.events == sum(one.number <= last for one in model)
            del model[: gone.events]
        assert await store.rows("r", 0, 1 << 30) == await after_a_crash(folder) == model
        assert (await store.totals("r"))[1:3] == (len(model), sum(len(batch.frames) for batch in model))
    await store.close()
    (folder / "db-rows").unlink()
    assert await after_a_crash(folder) == model


@pytest.mark.parametrize("busy", [False, True])
async def test_a_write_that_fails_is_an_error_and_can_be_repeated(busy: bool, tmp_path: Path) -> None:
    (folder := tmp_path / "node").mkdir()
    store = LocalStore(folder / "db")
    rows = [Row("r", n, 0, 1, b"frames") for n in (1, 2, 3)]
    for row in rows[:2]:
        await store.write([row], {})
    log = (folder / "db-rows").rename(folder / "away")
    (folder / "db-rows").symlink_to("/dev/full")
    writes = [store.write([], {"value": bytes(200_000)})] if busy else []
    with pytest.raises(StoreUnavailable) as caught:
        await asyncio.gather(*writes, store.write(rows[2:], {}))
    assert caught.value.fields["because"] == ("full" if sys.platform == "linux" else "unsure")
    log.replace(folder / "db-rows")
    assert await store.rows("r", 0, 1 << 30) == await after_a_crash(folder) == rows[:2]
    await store.write(rows[2:], {})
    assert await after_a_crash(folder) == rows
    await store.close()


async def test_notes_in_the_row_log_are_read_in_order_also_after_a_crash(tmp_path: Path) -> None:
    (folder := tmp_path / "node").mkdir()
    store = LocalStore(folder / "db")
    await store.write([], {"n/a": b"1", "n/b": b"2", "n/c": b"3"})
    store.put_lazily("n/d", b"late")
    await store.write([], {"n/a": b"4", "n/b": b""})
    store.put_lazily("n/e", b"never written")
    crashed = LocalStore(shutil.copytree(folder, tmp_path / "copy") / "db")
    for opened in (store, crashed):
        assert await opened.scan("n/") == [b"3", b"late", b"4"]
        assert [await opened.get(f"n/{name}") for name in "abc"] == [b"4", None, b"3"]
        await opened.close()


async def test_expired_rows_are_deleted_many_at_a_time(tmp_path: Path) -> None:
    store = LocalStore(tmp_path / "db")
    await store.write([Row("r", n, n * 1000, 1, bytes(1024)) for n in range(1, 101)], {})
    kept = OutboxTotals(100, -1000, -(1 << 20))
    gone = [
        (await store.evict("r", kept, at_s * 1000, bytes_min=65_536)).events for at_s in (10, 70, 80, 101)
    ]
    assert gone == [0, 69, 0, 31]
    await store.close()


async def test_no_segment_keeps_the_old_frames_of_a_replaced_row(tmp_path: Path) -> None:
    (folder := tmp_path / "node").mkdir()
    store = LocalStore(folder / "db")
    rows = [Row("r", number, 0, 1, b"draft %02d" % number * 12_000) for number in range(1, 30)]
    for row in rows:
        await store.write([row], {})
    rows[15] = rows[15]._replace(frames=b"encrypted again")
    await store.replace([rows[15]])
    assert await after_a_crash(folder) == rows
    await store.evict("r", OutboxTotals(12), 1)
    assert await after_a_crash(folder) == rows[12:]
    await store.close()
    assert not [path.name for path in folder.iterdir() if b"draft 16" in path.read_bytes()]


@pytest.mark.slow
async def test_large_rows_stay_in_segments_until_they_are_evicted(tmp_path: Path) -> None:
    (folder := tmp_path / "node").mkdir()
    store = LocalStore(folder / "db")
    rows = [Row("r", number, 0, 1, os.urandom(100_000)) for number in range(1, 41)]
    for count, row in enumerate(rows, 1):
        await store.write([row, Row("other", row.number, 0, 1, b"small")], {})
        assert count % 6 > 1 or await after_a_crash(folder) == rows[:count]
    await store.evict("r", OutboxTotals(20), 1)
    assert await after_a_crash(folder) == rows[20:]
    assert len(await store.rows("other", 0, 1 << 30)) == 40
    await store.close()
    assert (folder / "db").stat().st_size < 1_000_000
    assert not (folder / "db-rows").exists()
    os.truncate(folder / "db-rows.2", 1000)
    with pytest.raises(StoreDamaged, match=r"db-rows\.2"):
        await after_a_crash(folder)


async def test_an_open_row_counts_only_if_no_row_has_replaced_it(tmp_path: Path) -> None:
    (folder := tmp_path / "node").mkdir()
    store = LocalStore(folder / "db")
    await store.write([OpenRow("r", 1, 0, 1, b"a")], {})
    await store.write([OpenRow("r", 1, 0, 2, b"ab")], {})
    assert await store.rows("r", 0, 1 << 30) == []
    assert await after_a_crash(folder) == [Row("r", 1, 0, 2, b"ab")]
    await store.write([Row("r", 1, 0, 3, b"abc")], {})
    assert await after_a_crash(folder) == [Row("r", 1, 0, 3, b"abc")]
    await store.close()


async def test_a_torn_write_damages_no_earlier_row(tmp_path: Path) -> None:
    (folder := tmp_path / "node").mkdir()
    store = LocalStore(folder / "db")
    rows = [Row("r", n, 0, 1, b"frames") for n in (1, 2, 3)]
    for row in rows:
        await store.write([row], {})
    os.truncate(folder / "db-rows", BLOCK_BYTES + 20)
    assert await after_a_crash(folder) == rows[:2]
    await store.close()


@pytest.mark.skipif(sys.platform == "darwin", reason="macOS syncs with fcntl")
async def test_a_written_row_survives_the_loss_of_all_that_was_not_synced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (folder := tmp_path / "node").mkdir()
    log = folder / "db-rows"
    synced = [b""]

    def sync(file: int) -> None:
        if os.path.samestat(os.fstat(file), log.stat()):
            synced.append(log.read_bytes())

    monkeypatch.setattr(os, "fdatasync", sync)
    store = LocalStore(folder / "db")
    rows = [Row("r", n, 0, 1, b"frames") for n in (1, 2, 3)]
    for row in rows:
        await store.write([row], {})
        log.write_bytes(synced[-1])
        assert await after_a_crash(folder) == rows[: row.number]
    await store.close()


async def test_calls_of_a_local_store_keep_their_order_behind_a_cancelled_write(tmp_path: Path) -> None:
    (folder := tmp_path / "node").mkdir()
    store = LocalStore(folder / "db")
    rows = [Row("r", n, 0, 1, b"frames") for n in (1, 2, 3)]
    await store.write(rows[:1], {})
    store.write(rows[1:2], {}).cancel()
    _, gone, _ = await asyncio.gather(
        store.write(rows[2:], {}), store.evict("r", OutboxTotals(2), 1), store.close()
    )
    assert gone.events == 2
    assert await after_a_crash(folder) == rows[2:]


def table(batches: list[Batch]) -> LatestTable:
    offset = ReaderOffset()
    values = LatestTable(offset)
    for batch in batches:
        if batch.schema_id != SNAPSHOT_SCHEMA:
            offset.touch(batch.source).add(batch.first_seq, batch.last_seq)
        values.apply(batch)
    return values


@pytest.mark.slow
def test_a_snapshot_gives_the_same_values_wherever_it_arrives() -> None:
    for seed in range(300):
        chance = random.Random(seed)
        log = list[Batch]()
        model = dict[str, tuple[int, int, bytes, int]]()
        clocks = [1, 2, 3]
        graphs = [Graph(producer=bytes([n]) * 8, incarnation=bytes(8)) for n in range(3)]
        taps = [graph.links.tap(COUNTS) for graph in graphs]
        tokens = sorted(chance.randrange(3) for _ in graphs)
        for seq in range(20):
            writer = chance.randint(0, min(2, seq // 5))
            key = chance.choice("abcdef")
            event = graphs[writer].publish(COUNTS, seq, key=key)
            batch = taps[writer].drain()
            assert batch is not None
            clocks[writer] += 3 * chance.randint(1, 9)
            if all(one.token <= tokens[writer] for one in log):
                value = tokens[writer], clocks[writer], batch.producer, event.seq
                model[key] = max(value, model.get(key, value))
            ids = batch.producer, batch.producer, batch.incarnation
            log.append(
                Batch(
                    seq,
                    COUNTS,
                    *ids,
                    event.seq,
                    1,
                    COUNTS.schema.id,
                    batch.meta,
                    batch.payload,
                    tokens[writer],
                    hlc=Stamp(clocks[writer]),
                )
            )
        trimmed, made, arrives = sorted(chance.randint(0, len(log)) for _ in range(3))
        base = table(log[:made])
        parts = [
            Batch(0, COUNTS, b"", b"", b"", 1, 1, SNAPSHOT_SCHEMA, one.meta, one.payload, base.token)
            for one in base.snapshot()
        ]
        found = table([*log[trimmed:arrives], *parts, *log[arrives:]])
        ids_by_key = {one.key: (one.batch().producer, one.batch().first_seq) for one in found}
        assert ids_by_key == {key: value[2:] for key, value in model.items()}, f"seed {seed}"


def test_doctor_names_each_weak_setting_of_a_server() -> None:
    summary = StoreSummary(routes=2, losses=0, stream="MF", replicas=1)
    store = StoreState(summary).with_config({"sync_interval": 120 * 10**9})
    detail, fix = assess_store({"cluster": "c"}, store)
    assert "sync_interval 120s" in detail and all(
        word in fix for word in ("--replicas 3", "to always", "strict")
    )
    assert "--replicas" not in assess_store({"cluster": "leaf", "server_name": "leaf"}, store)[1]
    detail, fix = assess_store({"cluster": "c"}, StoreState(StoreSummary(routes=2, losses=0)))
    assert "nothing is stored" in detail and "survive" not in detail and "needs 3" in fix
    assert "NATS servers" in assess_store({}, StoreState(TransportTimeout("no leader")))[1]
    replicated = structs.replace(summary, replicas=3)
    strong = StoreState(replicated).with_config({"sync_always": True, "strict": True})
    assert assess_store({"cluster": "c"}, strong)[1] == ""
    two = StoreState(
        structs.replace(replicated, other_streams={"fleet": StreamSummary(stream="F", replicas=1)})
    )
    assert assess_store({"cluster": "c"}, two)[1] == "nats stream edit F --replicas 3"
    for name, advice in (("10.0.0.1", "10.0.0.1"), ("Server name unknown at this time", "that is missing")):
        weakened = StoreState(structs.replace(replicated, offline=(name,)))
        assert f"server {advice}, or a new one" in assess_store({}, weakened)[1]


@pytest.mark.seeds(range(5))
def test_a_offset_without_unfinished_events_lacks_exactly_those(seed: int) -> None:
    chance = random.Random(seed)
    offset = ReaderOffset()
    for first in range(1, 3000, 100):
        offset.touch(SourceKey(b"a")).add(first, first + 89)
    had = {number for number in range(3100) if offset.has(SourceKey(b"a"), number, number)}
    lacking = set(chance.sample(sorted(had), 1000))
    unfinished = [UnfinishedRange(SourceKey(b"a"), number, number, 7) for number in sorted(lacking)]
    saved = ReaderOffset.decode(offset.without(StreamOffset(6, 0), unfinished).encode())
    for number in sorted(lacking)[:10]:
        saved.touch(SourceKey(b"a")).add(number, number)
        lacking.remove(number)
    assert {number for number in range(3100) if saved.has(SourceKey(b"a"), number, number)} == had - lacking
