"""The control log of a single voter on a real disk: torn writes, damage, full disks, and a second process."""

import asyncio
import os
import shutil
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshfold.consensus import RaftLog
from meshfold.core.errors import ConfigError, StoreDamaged, TooLarge
from meshfold.core.ports import Versioned
from meshfold_consensus.commands import Command, Op
from meshfold_consensus.disk import OsDisk
from meshfold_consensus.hard_state import SLOT_BYTES
from meshfold_consensus.key_value_store import Index, KeyValueStore
from meshfold_consensus.log_store import LogStore, Owner
from meshfold_consensus.repair import discard_damage
from meshfold_consensus.wal import Entry, Kind, encode_entry, scan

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


@pytest.mark.slow
@pytest.mark.covers("HF2")
async def test_a_tail_torn_at_any_byte_is_cut_and_what_was_acknowledged_stays(tmp_path: Path) -> None:
    log = await opened(tmp_path)
    index = await log.put("kept", b"value")
    term = log.status().term
    await log.close()
    state = (tmp_path / "state").read_bytes()
    path = tmp_path / "log.1"
    whole = path.read_bytes()
    command = Command(Op.PUT, "never-acknowledged", b"x" * 20)
    torn = encode_entry(Entry(index + 1, term, Kind.COMMAND, command.encode()))
    for cut in range(len(torn)):
        path.write_bytes(whole + torn[:cut])
        (tmp_path / "state").write_bytes(state)
        log = await opened(tmp_path)
        assert list(await log.snapshot()) == ["kept"]
        await log.close()
        assert path.read_bytes() == whole + encode_entry(Entry(index + 1, term + 1, Kind.EMPTY))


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
async def test_a_fault_below_what_was_acknowledged_is_damage_with_its_offset(tmp_path: Path) -> None:
    log = await opened(tmp_path)
    begun = (tmp_path / "log.1").stat().st_size
    await log.put("one", b"1")
    first = (tmp_path / "log.1").stat().st_size
    await log.put("two", b"2")
    await log.close()
    path = tmp_path / "log.1"
    whole = path.read_bytes()
    for place in range(len(whole)):
        damaged = bytearray(whole)
        damaged[place] ^= 0x10
        path.write_bytes(bytes(damaged))
        with pytest.raises(StoreDamaged) as caught:
            await opened(tmp_path)
        assert caught.value.fields["offset"] == max(end for end in (0, begun, first) if end <= place)
    log = await opened(tmp_path, recover_to=first)
    assert list(await log.snapshot()) == ["one"]
    await log.close()


async def test_a_second_process_is_refused(tmp_path: Path) -> None:
    log = await opened(tmp_path)
    with pytest.raises(ConfigError, match=rf"open in another process: process {os.getpid()} \(voter-1\)"):
        await opened(tmp_path)
    await log.close()


async def test_an_entry_too_large_writes_nothing(tmp_path: Path) -> None:
    log = await opened(tmp_path)
    before = (tmp_path / "log.1").stat().st_size
    with pytest.raises(TooLarge):
        await log.put("k", bytes(2**20))
    assert (tmp_path / "log.1").stat().st_size == before
    assert await log.put("k", b"") == FIRST
    await log.close()


def test_scanning_random_prefixes_never_invents_entries() -> None:
    whole = b"".join(encode_entry(Entry(index, 1, Kind.COMMAND, b"v")) for index in range(1, 6))
    for cut in range(len(whole) + 1):
        scanned = scan(whole[:cut])
        assert [entry.index for entry in scanned.entries] == list(range(1, len(scanned.entries) + 1))
        assert scanned.end <= cut


@pytest.mark.parametrize("wreck", ["deleted", "zeroed"])
async def test_a_lost_state_file_is_damage_not_an_empty_log(tmp_path: Path, wreck: str) -> None:
    log = await opened(tmp_path)
    await log.put("kept", b"1")
    await log.close()
    state = tmp_path / "state"
    if wreck == "deleted":
        state.unlink()
    else:
        state.write_bytes(bytes(state.stat().st_size))
    length = (tmp_path / "log.1").stat().st_size
    with pytest.raises(StoreDamaged):
        await opened(tmp_path)
    assert (tmp_path / "log.1").stat().st_size == length
    log = await opened(tmp_path, recover_to=length)
    assert "kept" in await log.snapshot()
    await log.close()


async def test_a_term_is_never_handed_out_twice_when_its_slot_is_lost(tmp_path: Path) -> None:
    used: set[int] = set()
    for _ in range(4):
        log = await opened(tmp_path)
        assert log.status().term not in used
        used.add(log.status().term)
        await log.close()
        raw = bytearray((tmp_path / "state").read_bytes())
        newest = max((0, SLOT_BYTES), key=lambda at: int.from_bytes(raw[at : at + 8], "big"))
        if len(used) > 1:
            raw[newest + 9] ^= 1
            (tmp_path / "state").write_bytes(bytes(raw))


async def test_the_log_of_another_node_is_refused_by_name(tmp_path: Path) -> None:
    log = await opened(tmp_path / "original")
    await log.put("grant/00", b"1")
    await log.close()
    copy = shutil.copytree(tmp_path / "original", tmp_path / "copy")
    press = Owner(2, (2,), {1: "hub", 2: "press"}.__getitem__)
    with pytest.raises(ConfigError, match="is the control log of hub, and not of press"):
        LogStore(copy, OsDisk(copy, "press"), owner=press)
    log = await opened(copy)
    assert "grant/00" in log.state.values
    await log.close()


async def test_a_log_that_ever_named_another_member_cannot_be_cut(tmp_path: Path) -> None:
    """The discarded end could be the entry that names it, and both would then decide alone."""
    log = await opened(tmp_path)
    alone = (tmp_path / "log.1").stat().st_size
    await log.change_members([1], learners=[2])
    await log.close()
    with pytest.raises(ConfigError, match="one of several voters"):
        discard_damage(tmp_path, alone)


async def test_many_values_share_entries_and_no_page_of_changes_divides_one(tmp_path: Path) -> None:
    log = await opened(tmp_path)
    values = {f"{number:03}": bytes([number]) * 4000 for number in range(200)}
    await log.put_many("usage/", values)
    await log.close()
    log = await opened(tmp_path)
    saved = await log.snapshot("usage/")
    assert {key.removeprefix("usage/"): own.value for key, own in saved.items()} == values
    assert len({own.version for own in saved.values()}) == 4
    keys: list[str] = []
    after = 0
    while after < log.state.applied:
        changes, after = log.state.changes("usage/", after, 10)
        keys += (change.key for change in changes)
    assert keys == list(saved)
    await log.close()


@given(st.lists(st.tuples(st.sampled_from(["a/1", "a/2", "a/3", "b/1"]), st.none() | st.binary(max_size=3))))
def test_an_index_finds_what_a_scan_finds(writes: list[tuple[str, bytes | None]]) -> None:
    by_byte = Index("a/", lambda _, value: value)
    state = KeyValueStore()
    for index, (key, value) in enumerate(writes, 1):
        state.apply(index, Command(Op.DELETE, key) if value is None else Command(Op.PUT, key, value))
        if index == 4:
            state.load(state.dump(1))
        for byte in {byte for _, written in writes for byte in written or b""}:
            scanned = {key: own for key, own in state.snapshot("a/").items() if byte in own.value}
            assert state.find(by_byte, byte) == scanned
