"""A writer cannot use up the space of the control log that other writers, or the mesh itself, need."""

import asyncio
import random
from pathlib import Path

import pytest

from consensus.tests.disks import SimDisk
from meshfold.consensus import RaftLog
from meshfold.core.errors import TooLarge
from meshfold_consensus import Command, Op
from meshfold_consensus.applied_commands import AppliedCommands
from meshfold_consensus.key_value_store import KeyValueStore
from meshfold_consensus.storage_quota import APPS_BYTES_MAX, StorageQuota

FOLDER = Path("control")
SIZE = 512 * 1024


@pytest.fixture
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """Limits of 1000 bytes and 5 keys for each owner, and 16 times as many bytes in total."""
    monkeypatch.setattr("meshfold_consensus.storage_quota.OWNER_BYTES_MAX", 1000)
    monkeypatch.setattr("meshfold_consensus.storage_quota.OWNER_KEYS_MAX", 5)
    monkeypatch.setattr("meshfold_consensus.storage_quota.APPS_BYTES_MAX", 16_000)


@pytest.mark.usefixtures("small")
async def test_an_owner_that_fills_its_share_leaves_room_for_others_and_for_the_mesh() -> None:
    disk = SimDisk()
    log = RaftLog.alone(FOLDER, disk=disk)
    await log.put("app/greedy/a", bytes(800))
    with pytest.raises(TooLarge, match="greedy"):
        await log.put("app/greedy/b", bytes(200))
    for at in range(4):
        await log.put(f"app/greedy/{at}", b"")
    with pytest.raises(TooLarge, match="6 of 5 keys"):
        await log.put("app/greedy/5", b"")
    await log.put("app/modest/a", bytes(700))
    await log.put("policy", bytes(5000))
    await log.put("grant/00", bytes(5000))
    await log.close()
    # What takes up more than a newer version allows stays readable, may shrink,
    # and stops nothing of the mesh's own.
    log = RaftLog.alone(FOLDER, disk=disk)
    await log.snapshot()
    assert log.state.usage.of("greedy") == (800 + 12 + 4 * 12, 5)
    await log.put("app/greedy/a", bytes(10))
    await log.delete("app/greedy/0")
    await log.put("policy", bytes(6000))
    await log.put("app/third/a", bytes(700))
    await log.close()


async def test_many_owners_that_take_all_they_can_leave_room_for_the_next() -> None:
    usage = StorageQuota()
    value = 1 << 20

    def fill(owner: str) -> int:
        """Store smaller and smaller values until none is accepted. Returns the number of bytes."""
        size = value
        number = 0
        while size:
            command = Command(Op.PUT, f"app/{owner}/{number}", bytes(size))
            try:
                with usage.room_for(command, None):
                    pass
            except TooLarge as error:
                assert owner in str(error) and "delete keys" in error.fix
                size //= 2
                continue
            usage.count(command.key, size + len(command.key), 1)
            number += 1
        return usage.of(owner)[0]

    taken = [fill(f"greedy-{number}") for number in range(200)]
    assert taken[0] > 3 * value and sum(taken) < APPS_BYTES_MAX
    assert taken == sorted(taken, reverse=True) and taken[100] > 50_000 and taken[-1] > 10_000


@pytest.mark.usefixtures("small")
async def test_commands_that_wait_together_take_no_more_than_one_after_the_other() -> None:
    log = RaftLog.alone(FOLDER, disk=SimDisk())
    puts = [log.put(f"app/greedy/{at}", bytes(300)) for at in range(5)]
    found = await asyncio.gather(*puts, return_exceptions=True)
    assert [isinstance(one, TooLarge) for one in found] == [False, False, True, True, True]
    await log.close()


@pytest.mark.seeds(range(20))
def test_usage_is_what_the_state_holds_whatever_happened(seed: int) -> None:
    rng = random.Random(seed)
    state = KeyValueStore()
    for index in range(1, 200):
        key = f"{rng.choice(('app/a/', 'app/b/', 'grant/'))}{rng.randrange(8)}"
        command = Command(rng.choice((Op.PUT, Op.PUT, Op.DELETE)), key, rng.randbytes(rng.randrange(50)))
        with state.room_for(command):
            state.apply(index, command)
        if rng.random() < 0.05:
            loaded = KeyValueStore()
            loaded.load(state.dump(1))
            assert loaded.usage.owners() == state.usage.owners(), f"seed {seed}"
            state.load(state.dump(1))
    wanted = {
        owner: (
            sum(len(key) + len(one.value) for key, one in state.snapshot(f"app/{owner}/").items()),
            len(state.snapshot(f"app/{owner}/")),
        )
        for owner in "ab"
        if state.snapshot(f"app/{owner}/")
    }
    assert state.usage.owners() == wanted, f"seed {seed}"


def test_changes_kept_for_watches_are_bounded_by_their_bytes() -> None:
    state = KeyValueStore()
    for index in range(1, 101):
        state.apply(index, Command(Op.PUT, "app/a/one", bytes(SIZE)))
    kept, upto = state.changes("app/", 90, 100)
    assert [one.index for one in kept] == list(range(91, 101)) and upto == 100
    # A watch that is further behind is given the current value.
    assert [one.index for one in state.changes("app/", 0, 100)[0]] in ([], [100])
    assert sum(len(one.value or b"") for one in state._history) <= 16 * SIZE


def test_a_busy_writer_makes_the_log_forget_no_command_of_others() -> None:
    commands = AppliedCommands()
    honest = b"honest--" + bytes(8)
    commands.add(honest, 1)
    for number in range(20_000):
        commands.add(b"busy----" + number.to_bytes(8, "big"), number + 2)
    assert commands.index_of(honest) == 1
    assert commands.index_of(b"busy----" + (19_999).to_bytes(8, "big")) == 20_001
    assert commands.index_of(b"busy----" + bytes(8)) is None
    again = AppliedCommands()
    again.load(commands.dump())
    assert again.dump() == commands.dump() and len(commands.dump()) < 5000


def test_commands_of_many_writers_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshfold_consensus.applied_commands.COMMANDS_MAX", 100)
    commands = AppliedCommands()
    for number in range(1000):
        commands.add(number.to_bytes(8, "big") + bytes(8), number)
    assert len(commands.dump()) == 100
    assert commands.index_of((999).to_bytes(8, "big") + bytes(8)) == 999
