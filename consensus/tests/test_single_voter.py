"""The control log of a single voter on a real disk: torn writes, damage, full disks, and a second process."""

from __future__ import annotations

import asyncio
import os
import shutil
from pathlib import Path

import pytest

from consensus.tests.disks import WAL, read_files, write_files
from meshfold.consensus import RaftLog
from meshfold.core.errors import ConfigError, StoreDamaged, TooLarge
from meshfold.core.ports import Versioned
from meshfold_consensus.log_store import DATABASE, MARKER, UNKNOWN_INDEXES, LogStore, Owner
from meshfold_consensus.repair import discard_damage

#: Entry 1 names the voter, and entry 2 begins its first term.
FIRST = 3


async def opened(folder: Path, recover_to: int | None = None) -> RaftLog:
    """Open the log in a folder, and wait until its term has begun."""
    if recover_to is not None:
        discard_damage(folder, recover_to)
    log = RaftLog.alone(folder)
    await log.snapshot()
    return log


async def test_values_survive_a_restart_and_each_opening_is_a_new_term(tmp_path: Path) -> None:
    log = await opened(tmp_path)
    term = log.status().term
    assert await log.put("a", b"1") == FIRST
    assert await log.put("b", b"2") == FIRST + 1
    assert await log.delete("a") == FIRST + 2
    assert log.status().term == term
    await log.close()
    log = await opened(tmp_path)
    assert log.status().term == term + 1
    assert await log.get("a") is None
    saved = await log.get("b")
    assert saved is not None
    assert (saved.value, saved.version) == (b"2", FIRST + 1)
    assert list(await log.snapshot()) == ["b"]
    await log.close()


async def test_compare_and_set_takes_the_version_only(tmp_path: Path) -> None:
    log = await opened(tmp_path)
    assert await log.compare_and_set("k", b"1", 0) == FIRST
    assert await log.compare_and_set("k", b"2", 0) is None
    index = await log.compare_and_set("k", b"2", FIRST)
    assert await log.get("k") == Versioned(b"2", index or 0)
    await log.close()


async def test_a_watch_yields_old_and_new_without_a_gap(tmp_path: Path) -> None:
    log = await opened(tmp_path)
    await log.put("x/1", b"1")
    seen: list[tuple[int, str]] = []

    async def follow() -> None:
        async for change in log.watch("x/"):
            seen.append((change.index, change.key))
            if len(seen) == 3:
                return

    task = asyncio.ensure_future(follow())
    await asyncio.sleep(0)
    await log.put("y", b"")
    await log.put("x/2", b"2")
    await log.put("x/3", b"3")
    await asyncio.wait_for(task, 20)
    assert seen == [(FIRST, "x/1"), (FIRST + 2, "x/2"), (FIRST + 3, "x/3")]
    await log.close()


@pytest.mark.covers("HF2")
async def test_a_torn_transaction_is_dropped_and_what_was_acknowledged_stays(tmp_path: Path) -> None:
    log = await opened(tmp_path)
    await log.put("kept", b"value")
    before = read_files(tmp_path)
    await log.put("never-acknowledged", b"x" * 20)
    after = read_files(tmp_path)
    await log.close()
    ends = range(len(before[WAL]), len(after[WAL]))
    # Every byte of the head of the frame, and samples of its page.
    for end in (*ends[:32], *ends[32::97], ends[-1]):
        log = await opened(write_files(tmp_path, {**before, WAL: after[WAL][:end]}))
        assert list(await log.snapshot()) == ["kept"]
        await log.close()


@pytest.mark.covers("HF7")
async def test_files_of_the_future_are_read_like_any(tmp_path: Path) -> None:
    log = await opened(tmp_path)
    index = await log.put("kept", b"value")
    await log.close()
    for name in (*os.listdir(tmp_path), ""):
        os.utime(tmp_path / name, (4_102_444_800, 4_102_444_800))
    log = await opened(tmp_path)
    assert list(await log.snapshot()) == ["kept"]
    assert await log.put("later", b"value") > index
    await log.close()


@pytest.mark.covers("HF3")
@pytest.mark.parametrize("name", [DATABASE, WAL])
async def test_a_damaged_entry_is_reported_and_a_recovery_never_reuses_its_index(
    tmp_path: Path, name: str
) -> None:
    log = await opened(tmp_path)
    first = await log.put("first", b"1")
    await log.put("second", b"to be damaged")
    highest = await log.put("third", b"3")
    term = log.status().term
    crashed = read_files(tmp_path)
    await log.close()
    files = crashed if name == WAL else read_files(tmp_path)
    files[name] = files[name].replace(b"to be damaged", b"to be DAMAGED")
    write_files(tmp_path, files)
    for _ in range(2):
        with pytest.raises(StoreDamaged, match=f"--recover-to {first}$"):
            await opened(tmp_path)
        assert (tmp_path / name).read_bytes() == files[name]
    with pytest.raises(StoreDamaged):
        discard_damage(tmp_path, first + 1)
    log = await opened(tmp_path, recover_to=first)
    assert list(await log.snapshot()) == ["first"]
    assert await log.put("fourth", b"4") > highest
    assert log.status().term > term
    await log.close()
    log = await opened(tmp_path)
    assert set(await log.snapshot()) == {"first", "fourth"}
    await log.close()


async def test_a_second_process_is_refused(tmp_path: Path) -> None:
    log = await opened(tmp_path)
    with pytest.raises(ConfigError, match=rf"open in another process: process {os.getpid()} \(voter-1\)"):
        await opened(tmp_path)
    await log.close()


async def test_an_entry_too_large_writes_nothing(tmp_path: Path) -> None:
    log = await opened(tmp_path)
    before = read_files(tmp_path)
    with pytest.raises(TooLarge):
        await log.put("k", bytes(2**20))
    assert read_files(tmp_path) == before
    assert await log.put("k", b"") == FIRST
    await log.close()


@pytest.mark.parametrize("wreck", ["deleted", "zeroed"])
async def test_a_lost_marker_is_damage_and_a_recovery_leaves_a_wide_gap(tmp_path: Path, wreck: str) -> None:
    log = await opened(tmp_path)
    highest = await log.put("kept", b"1")
    await log.close()
    marker = tmp_path / MARKER
    if wreck == "deleted":
        marker.unlink()
    else:
        marker.write_bytes(bytes(marker.stat().st_size))
    with pytest.raises(StoreDamaged, match="it is unknown which entries"):
        await opened(tmp_path)
    log = await opened(tmp_path, recover_to=highest)
    assert "kept" in await log.snapshot()
    assert await log.put("next", b"2") > highest + UNKNOWN_INDEXES
    await log.close()


async def test_the_log_of_another_node_is_refused_by_name(tmp_path: Path) -> None:
    log = await opened(tmp_path / "original")
    await log.put("grant/00", b"1")
    await log.close()
    copy = shutil.copytree(tmp_path / "original", tmp_path / "copy")
    press = Owner(2, (2,), {1: "hub", 2: "press"}.__getitem__)
    with pytest.raises(ConfigError, match="is the control log of hub, and not of press"):
        LogStore(copy, owner=press)
    log = await opened(copy)
    assert "grant/00" in log.state.values
    await log.close()


async def test_a_log_that_ever_named_another_member_cannot_be_cut(tmp_path: Path) -> None:
    """The discarded end could be the entry that names it, and both would then decide alone."""
    log = await opened(tmp_path)
    alone = log.status().commit
    await log.change_members([1], learners=[2])
    await log.close()
    with pytest.raises(ConfigError, match="one of several voters"):
        discard_damage(tmp_path, alone)
