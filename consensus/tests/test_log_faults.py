"""The control log on a disk that loses power, is full, fails or returns wrong data:
no acknowledged entry is lost.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import random
import threading
from pathlib import Path

import pytest

from consensus.tests.disks import WAL, FaultyDisk, PowerCut, read_files, write_files
from meshfold.consensus import RaftLog
from meshfold.core.errors import ConfigError, NoQuorum, StoreDamaged
from meshfold_consensus.commit_marker import SLOT_BYTES
from meshfold_consensus.entries import Entry, Kind, Snapshot
from meshfold_consensus.log_store import DATABASE, MARKER, LogStore


@pytest.fixture
def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FaultyDisk:
    """The disk under the log in `tmp_path`."""
    return FaultyDisk(tmp_path, monkeypatch)


def limit_pages(log: RaftLog, pages: int) -> None:
    """Let SQLite report a full disk if the database grows beyond this size, or beyond its present one."""
    log._store._database._db.execute(f"PRAGMA max_page_count = {pages}").fetchall()


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
@pytest.mark.parametrize("seed", range(150))
@pytest.mark.covers("HF9")
@pytest.mark.soak
async def test_power_cut_at_any_operation_keeps_what_was_acknowledged(
    disk: FaultyDisk, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This includes compactions, and recoveries from an earlier power cut."""
    monkeypatch.setattr("meshfold_consensus.raft_log.COMPACT_BYTES", 600)
    rng = random.Random(seed)
    acked: dict[str, bytes] = {}
    #: what a cut left open: it may be there or not, but not anything else
    maybe: dict[str, bytes | None] = {}
    highest = 0
    terms = 0
    for _ in range(12):
        disk.cut_power_after(rng.randint(1, 40))
        log = None
        try:
            log = RaftLog.alone(disk.folder)
            stored = {key: saved.value for key, saved in (await log.snapshot()).items()}
            for key, value in stored.items():
                assert value == acked.get(key) or (key in maybe and value == maybe[key]), f"seed {seed}"
            for key in acked:
                assert key in stored or (key in maybe and maybe[key] is None), f"seed {seed}: {key} is lost"
            acked = stored
            maybe = {}
            status = log.status()
            assert status.term > terms, f"seed {seed}: term {status.term} twice"
            assert status.commit >= highest, f"seed {seed}"
            terms = status.term
            while True:
                key = f"k{rng.randrange(6)}"
                value = rng.randbytes(rng.randrange(80))
                if key in acked and rng.random() < 0.2:
                    maybe = {key: None}
                    index = await log.delete(key)
                    del acked[key]
                else:
                    maybe = {key: value}
                    index = await log.put(key, value)
                    acked[key] = value
                assert index > highest, f"seed {seed}: index {index} twice"
                highest = index
                maybe = {}
        except (PowerCut, NoQuorum) as error:
            assert "PowerCut" in repr(error), f"seed {seed}: refused without a cut"
        if log is not None:
            await log.close()
        disk.crash(rng)


@pytest.mark.covers("HF1")
async def test_a_full_disk_is_a_typed_error_and_the_log_goes_on_when_there_is_space(
    disk: FaultyDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Meanwhile a single voter answers reads, and keeps the leases of others alive."""
    monkeypatch.setattr("meshfold_consensus.raft_log.DISK_RETRY_S", 0.001)
    log = RaftLog.alone(disk.folder)
    kept = await log.put("kept", b"1")
    limit_pages(log, 1)
    with pytest.raises(NoQuorum, match="No space left.*may or may not be applied.*free some disk space"):
        await log.put("unsure", b"x" * 20_000)
    with pytest.raises(NoQuorum, match="No space left.*free some disk space"):
        await log.put("refused", b"")
    assert set(await log.snapshot()) == {"kept"}
    assert log.may_answer() and log.leader is not None
    await asyncio.get_running_loop().run_in_executor(log._thread, limit_pages, log, 10_000)
    await log.state.grown(kept)
    await log.put("later", b"2")
    await log.close()
    log = RaftLog.alone(disk.folder)
    assert set(await log.snapshot()) == {"kept", "unsure", "later"}
    await log.close()


@pytest.mark.parametrize("failing", ["commit", "mark"])
@pytest.mark.covers("HF4")
async def test_a_failed_sync_is_not_trusted_again_until_a_restart(disk: FaultyDisk, failing: str) -> None:
    log = RaftLog.alone(disk.folder)
    await log.put("kept", b"1")

    def fail_once(step: str) -> None:
        if step == failing:
            disk.on_step = lambda step: None
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    disk.on_step = fail_once
    with pytest.raises(NoQuorum, match="Input/output error"):
        await log.put("unknown", b"2")
    # The disk answers again, but what is on it is unknown.
    with pytest.raises(NoQuorum, match="restart the voter"):
        await log.put("refused", b"3")
    with pytest.raises(NoQuorum, match="restart the voter"):
        await log.compare_and_set("refused", b"3", 0)
    assert "unknown" not in log.state.values
    await log.close()
    log = RaftLog.alone(disk.folder)
    assert "kept" in await log.snapshot()
    assert await log.put("again", b"4") > 1
    await log.close()


@pytest.mark.parametrize("number", [errno.EIO, errno.EROFS, errno.EACCES, errno.ENOSPC])
@pytest.mark.covers("HF5")
def test_a_disk_that_cannot_be_used_at_the_start_is_a_config_error(disk: FaultyDisk, number: int) -> None:
    for broken in ("write", "commit", "mark"):

        def fail(step: str, broken: str = broken) -> None:
            if step == broken:
                raise OSError(number, os.strerror(number))

        disk.on_step = fail
        with pytest.raises(ConfigError, match=os.strerror(number)):
            LogStore(disk.folder)
        disk.on_step = lambda step: None
        LogStore(disk.folder).close()


@pytest.mark.covers("HF5")
async def test_a_log_file_that_is_gone_truncated_or_a_folder_is_named(tmp_path: Path) -> None:
    log = RaftLog.alone(tmp_path)
    await log.put("a", b"1")
    crashed = read_files(tmp_path)
    await log.close()
    path = tmp_path / DATABASE
    for size in (path.stat().st_size // 2, 0):
        os.truncate(path, size)
        with pytest.raises(StoreDamaged, match=r"log\.db is damaged"):
            RaftLog.alone(tmp_path)
    del crashed[WAL]
    with pytest.raises(StoreDamaged, match="acknowledged changes are missing"):
        RaftLog.alone(write_files(tmp_path, crashed))
    path.unlink()
    with pytest.raises(StoreDamaged, match=r"log\.db .* missing"):
        RaftLog.alone(tmp_path)
    path.mkdir()
    with pytest.raises(ConfigError, match="unable to open"):
        RaftLog.alone(tmp_path)


def test_opening_writes_the_write_ahead_log_again(tmp_path: Path) -> None:
    """After a failed sync, Linux returns pages that it will never write."""
    with contextlib.closing(LogStore(tmp_path)) as store:
        store.append([Entry(1, 1, Kind.COMMAND, b"only in memory")])
        crashed = read_files(tmp_path)
    assert b"only in memory" not in crashed[DATABASE]
    with contextlib.closing(LogStore(write_files(tmp_path, crashed))):
        assert b"only in memory" in (tmp_path / DATABASE).read_bytes()


def test_nothing_is_acknowledged_after_the_write_ahead_log_was_deleted(tmp_path: Path) -> None:
    """Another program that opens the database does that when it ends."""
    with contextlib.closing(LogStore(tmp_path)) as store:
        (tmp_path / WAL).unlink()
        with pytest.raises(FileNotFoundError):
            store.save_vote(1, 1)
        assert store.poisoned


async def test_a_compaction_keeps_state_versions_and_the_ids_of_commands(
    disk: FaultyDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    from meshfold_consensus.commands import Command, Op

    monkeypatch.setattr("meshfold_consensus.raft_log.COMPACT_BYTES", 2000)
    log = RaftLog.alone(disk.folder)
    once = Command(Op.PUT, "once", b"1", id=b"id-1")
    first = await log.submit(once)
    for at in range(100):
        await log.put(f"k{at % 3}", bytes(50))
    assert first is not None and log._store.base_index > first and log._store.log_bytes < 3000
    expected = dict(await log.snapshot())
    await log.close()
    log = RaftLog.alone(disk.folder)
    assert dict(await log.snapshot()) == expected
    # The retry of a command whose answer was lost, after restart and compaction, changes nothing.
    assert await log.submit(once) == first
    assert await log.submit(Command(Op.PUT, "once", b"other", id=b"id-1")) == first
    found = await log.get("once")
    assert found is not None and found.value == b"1"
    await log.close()


async def test_a_compaction_that_fails_changes_nothing(
    disk: FaultyDisk, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("meshfold_consensus.raft_log.COMPACT_BYTES", 1000)
    log = RaftLog.alone(disk.folder)
    compact = log._store.compact

    def compact_on_full_disk(snapshot: Snapshot) -> None:
        disk.is_full = True
        try:
            compact(snapshot)
        finally:
            disk.is_full = False

    monkeypatch.setattr(log._store, "compact", compact_on_full_disk)
    for at in range(60):
        await log.put(f"k{at}", bytes(30))
    assert "cannot be compacted now: No space left on device" in caplog.text
    monkeypatch.setattr(log._store, "compact", compact)
    for at in range(60, 200):
        await log.put(f"k{at}", bytes(30))
    assert len(await log.snapshot()) == 200
    await log.close()
    log = RaftLog.alone(disk.folder)
    assert len(await log.snapshot()) == 200
    await log.close()


async def test_a_watch_that_is_behind_the_history_gets_current_values_first(
    disk: FaultyDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_consensus.key_values.HISTORY_MAX", 4)
    log = RaftLog.alone(disk.folder)
    indexes = [await log.put(f"k{at % 2}", bytes([at])) for at in range(10)]
    seen = []
    async for change in log.watch("k", after=1):
        seen.append((change.index, change.key, change.value))
        if change.index == indexes[-1]:
            break
    assert [index for index, _, _ in seen] == sorted({index for index, _, _ in seen})
    assert seen[-4:] == [(indexes[at], f"k{at % 2}", bytes([at])) for at in range(6, 10)]
    await log.close()


def test_a_vote_survives_and_a_truncated_tail_does_not(tmp_path: Path) -> None:
    store = LogStore(tmp_path)
    store.save_vote(7, 3)
    store.append([Entry(index, 7, Kind.COMMAND, b"x") for index in range(1, 6)])
    store.append([Entry(4, 8, Kind.EMPTY)])
    store.close()
    store = LogStore(tmp_path)
    assert (store.hard.term, store.hard.vote) == (8, 0)
    assert [(entry.index, entry.term) for entry in store.entries] == [(1, 7), (2, 7), (3, 7), (4, 8)]
    store.compact(Snapshot(3, 7, b"state"))
    assert [entry.index for entry in store.entries] == [4]
    store.append([Entry(5, 8, Kind.COMMAND, b"y")])
    crashed = read_files(tmp_path)
    store.close()
    store = LogStore(write_files(tmp_path, crashed))
    assert store.snapshot == Snapshot(3, 7, b"state")
    assert [entry.index for entry in store.entries] == [4, 5]
    store.close()


@pytest.mark.parametrize("slot", [None, 0, SLOT_BYTES])
@pytest.mark.parametrize("index", [2, 4], ids=["replaced", "appended"])
@pytest.mark.covers("HF3")
def test_the_loss_of_the_last_transaction_is_damage_even_with_a_lost_slot(
    tmp_path: Path, index: int, slot: int | None
) -> None:
    with contextlib.closing(LogStore(tmp_path)) as store:
        store.append([Entry(number, 1, Kind.EMPTY) for number in range(1, 4)])
        store.append([Entry(index, 2, Kind.EMPTY)])
        files = read_files(tmp_path)
    marker = bytearray(files[MARKER])
    if slot is not None:
        marker[slot] ^= 1
    with pytest.raises(StoreDamaged):
        LogStore(write_files(tmp_path, {**files, WAL: files[WAL][:-1], MARKER: bytes(marker)}))


@pytest.mark.covers("HF10")
async def test_behind_a_disk_that_stands_still_only_so_many_wait(
    disk: FaultyDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Further callers wait until the disk works again. Reads are still possible."""
    monkeypatch.setattr("meshfold_consensus.raft_log.WAITING_MAX", 8)
    log = RaftLog.alone(disk.folder)
    before = await log.put("before", b"1")
    goes_on = threading.Event()
    stands = threading.Event()
    batches: list[str] = []

    def stand_still(step: str) -> None:
        if step == "write":
            batches.append(step)
            stands.set()
            assert goes_on.wait(100)

    disk.on_step = stand_still
    puts = [asyncio.ensure_future(log.put(f"k{at}", b"v")) for at in range(40)]
    assert await asyncio.to_thread(stands.wait, 100)
    found = await log.get("before")
    assert found is not None and not any(put.done() for put in puts)
    goes_on.set()
    indexes = await asyncio.gather(*puts)
    assert indexes == sorted(indexes) == list(range(before + 1, before + 41))
    assert len(batches) >= 40 // 8
    await log.close()
