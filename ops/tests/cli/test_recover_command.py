"""A control log that is damaged: the commands say where, what that costs, and go on when told to."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from mesh.tests.support.forked_command import run_forked
from meshfold.consensus import RaftLog
from meshfold.core.errors import StoreDamaged
from meshfold_consensus.disk import OsDisk

pytestmark = pytest.mark.slow


def meshfold(*words: str) -> subprocess.CompletedProcess[str]:
    """Run a command."""
    return run_forked(words)


@pytest.mark.covers("HF3")
async def test_a_damaged_log_names_the_command_that_gives_up_its_end(tmp_path: Path) -> None:
    folder = tmp_path / "voter" / "00112233" / "raft"
    log = RaftLog.alone(folder)
    await log.put("kept", b"1")
    length = (folder / "log.1").stat().st_size
    highest = await log.put("lost", b"2")
    await log.close()
    damaged = bytearray((folder / "log.1").read_bytes())
    damaged[length + 10] ^= 1
    (folder / "log.1").write_bytes(bytes(damaged))
    with pytest.raises(StoreDamaged, match=f"meshfold voter recover {folder} --recover-to {length}"):
        RaftLog.alone(folder)

    # Not with another number by mistake: what is damaged before it stays damage.
    refused = meshfold("voter", "recover", str(tmp_path), "--recover-to", str(length + 20))
    assert refused.returncode == 2, refused.stdout
    done = meshfold("voter", "recover", str(tmp_path), "--recover-to", str(length), "--json")
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    assert (found["keys"], found["commit"] >= highest) == (1, True)
    log = RaftLog.alone(folder)
    assert list(await log.snapshot()) == ["kept"]
    assert await log.put("next", b"3") > highest
    await log.close()


def test_a_folder_without_a_log_and_one_in_use_are_refused_in_one_line(tmp_path: Path) -> None:
    refused = meshfold("voter", "recover", str(tmp_path), "--recover-to", "0")
    assert refused.returncode == 2
    assert "no control log" in refused.stderr and len(refused.stderr.splitlines()) == 1
    (tmp_path / "log.1").touch()
    disk = OsDisk(tmp_path, "hub")
    refused = meshfold("voter", "recover", str(tmp_path), "--recover-to", "0")
    disk.close()
    assert refused.returncode == 2
    assert "open in another process" in refused.stderr


async def test_the_log_of_one_of_several_voters_is_given_up_nowhere(tmp_path: Path) -> None:
    folder = tmp_path / "voter" / "00112233" / "raft"
    log = RaftLog.alone(folder)
    await log.put("kept", b"1")
    await log.change_members([1], learners=[2])
    await log.close()
    (entries,) = folder.glob("log.*")
    data = bytearray(entries.read_bytes())
    data[len(data) // 2] ^= 1
    entries.write_bytes(bytes(data))
    with pytest.raises(StoreDamaged, match="leave this voter out") as caught:
        RaftLog.alone(folder)
    assert "--recover-to" not in str(caught.value)
    copy = tmp_path / "copy"
    shutil.copytree(folder, copy)
    for name in (tmp_path, folder, copy):
        refused = meshfold("voter", "recover", str(name), "--recover-to", "0")
        assert refused.returncode == 2 and "one of several voters" in refused.stderr
    assert entries.read_bytes() == (copy / entries.name).read_bytes() == bytes(data)
