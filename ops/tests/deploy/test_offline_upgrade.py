"""`meshfold upgrade offline`, on the files that 0.4.0 has written."""

import contextlib
import itertools
import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import meshfold as mf
from integration.compatibility.saved_mesh import ARCHIVE, SavedMesh, extract, reopen
from meshfold.core.errors import ConfigError, UnsupportedFormat
from meshfold_core.formats import VERSION_FILE, Format, folder_version
from meshfold_mesh.base.folders import FolderLock
from meshfold_mesh.base.state_version import needs_upgrade
from meshfold_ops.cli.app import command_tree
from meshfold_ops.deploy.offline_upgrade import BACKUP_SUFFIX, plan_upgrade, run_upgrade

pytestmark = pytest.mark.slow

RELEASE = Path(__file__).parents[3] / "integration/compatibility/0.4.0"
UNIT = 'ExecStart="python" "-P" "-m" "meshfold" "node" "run" "{option}" "{folder}" "--app" "sampler"\n'


class Machine:
    """A voter, a member, a NATS store and the voter's unit."""

    def __init__(self, folder: Path) -> None:
        extract(RELEASE / ARCHIVE, folder / "archive")
        self.root = folder / "machine"
        self.voter = Path(shutil.copytree(folder / "archive/local/hub", self.root / "hub"))
        self.member = Path(shutil.copytree(folder / "archive/local/sensor", self.root / "sensor"))
        self.store = self.root / "nats/jetstream"
        self.store.mkdir(parents=True)
        (self.store / "1.blk").write_bytes(b"messages")
        self.unit = self.root / "meshfold.service"
        self.unit.write_text(UNIT.format(option="--dir", folder=self.voter))
        (self.root / "other.service").write_text(UNIT.format(option="--dir", folder="/elsewhere"))

    def upgrade(self, on_copy: Callable[[Any], None] = lambda step: None) -> None:
        run_upgrade(plan_upgrade([self.voter, self.member, self.store.parent], self.root), on_copy)

    def roll_back(self) -> None:
        for backup in list(self.root.rglob(f"*{BACKUP_SUFFIX}")):
            original = backup.with_name(backup.name.removesuffix(BACKUP_SUFFIX))
            shutil.rmtree(original, ignore_errors=True)
            backup.replace(original)

    def contents(self) -> dict[Path, tuple[bytes, int]]:
        files = (path for path in self.root.rglob("*") if path.is_file())
        return {path: (path.read_bytes(), path.stat().st_mode) for path in files}


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    # It would wait for the writes of all other tests.
    monkeypatch.setattr(os, "sync", lambda: None)
    return Machine(tmp_path)


def command(*words: object) -> None:
    command_tree()(["upgrade", "offline", *map(str, words)], standalone_mode=False)


def test_the_command_first_says_what_it_will_do(machine: Machine, capsys: pytest.CaptureFixture[str]) -> None:
    before = machine.contents()
    command(machine.voter, machine.store.parent)
    said = capsys.readouterr().out
    assert f"{machine.voter} will be copied to {machine.voter}{BACKUP_SUFFIX}" in said and "--yes" in said
    assert machine.contents() == before

    for expected in ("pending", "done"):
        command(machine.voter, machine.store.parent, "--yes", "--json")
        assert [step["state"] for step in json.loads(capsys.readouterr().out)["steps"]] == [expected] * 2


def test_a_voter_waits_for_the_upgrade(machine: Machine) -> None:
    before = machine.contents()
    with pytest.raises(UnsupportedFormat, match="meshfold upgrade offline"):
        mf.Node.open("hub", context=machine.voter / "context.json")
    assert machine.contents() == before


def test_a_member_upgrades_its_folder_when_it_starts() -> None:
    async def test(mesh: SavedMesh) -> None:
        assert needs_upgrade(mesh.folder("sensor"))
        await mesh.start("sensor")
        assert folder_version(mesh.folder("sensor")) == Format.STATE_FOLDER.version

    reopen(RELEASE, test)


class _Crash(BaseException):
    pass


def test_after_a_crash_at_any_step_it_is_repeated_and_the_backups_restore_all(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The second run crashes at the same step, and so also while it removes the backups of the first."""
    before = machine.contents()
    steps_left = [0]

    def crashing(operation: Callable[..., object]) -> Callable[..., object]:
        def run(*arguments: Any, **options: Any) -> object:
            steps_left[0] -= 1
            if not steps_left[0]:
                raise _Crash
            return operation(*arguments, **options)

        return run

    for name in ("mkdir", "rename", "replace", "rmdir"):
        monkeypatch.setattr(os, name, crashing(getattr(os, name)))
    for crash_at in itertools.count(1):
        has_crashed = False
        for _ in range(2):
            steps_left[0] = crash_at
            with contextlib.suppress(_Crash):
                machine.upgrade()
            has_crashed |= not steps_left[0]
        steps_left[0] = -1
        machine.upgrade()
        assert not needs_upgrade(machine.voter) and not needs_upgrade(machine.member)
        assert machine.unit.read_text() == UNIT.format(option="--state-dir", folder=machine.voter)
        machine.roll_back()
        # A crash in the replacement of the version can leave its temporary file.
        after = {path: file for path, file in machine.contents().items() if path.suffix != ".new"}
        assert after == before, f"after a crash at step {crash_at}"
        if not has_crashed:
            break
    assert crash_at > 10


def test_nothing_is_upgraded_while_a_node_or_the_server_runs(machine: Machine) -> None:
    with FolderLock(machine.member, "node", name="running"), pytest.raises(ConfigError, match="in use"):
        machine.upgrade()
    copy_file = shutil.copyfile

    def write_meanwhile(source: Any, target: Any, **options: Any) -> object:
        with (machine.store / "1.blk").open("ab") as file:
            file.write(b"more")
        return copy_file(source, target, **options)

    with pytest.MonkeyPatch.context() as patch, pytest.raises(ConfigError, match="has changed while"):
        patch.setattr(shutil, "copyfile", write_meanwhile)
        machine.upgrade()
    assert needs_upgrade(machine.voter) and not list(machine.root.rglob(f"*{BACKUP_SUFFIX}"))


def test_another_folder_or_a_newer_version_is_rejected(machine: Machine) -> None:
    with pytest.raises(ConfigError, match="neither a state directory"):
        plan_upgrade([machine.root])
    (machine.member / VERSION_FILE).write_text(str(Format.STATE_FOLDER.version + 1))
    with pytest.raises(UnsupportedFormat, match="newer Meshfold"):
        plan_upgrade([machine.member])
