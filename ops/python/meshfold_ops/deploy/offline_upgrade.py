"""Upgrades one machine from Meshfold 0.4, and leaves backups with which 0.4 starts again.

A backup is a plain copy beside its original, so a rollback only renames it. It gets its name when it is
complete and on disk, and nothing is changed before all backups have their names. So a run may end at any
point, and the next one completes it. Stored events are not rewritten, because only their producers can sign
them. The nodes of both releases ignore each other's messages, so a device of 0.4 keeps recording instead of
stopping at a level that it does not know.
"""

import contextlib
import json
import os
import re
import shutil
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

from meshfold_core.errors import ConfigError
from meshfold_core.files import replace_file, sync_path
from meshfold_core.formats import VERSION_FILE
from meshfold_mesh.base.folders import FolderLock
from meshfold_mesh.base.state_version import check_state_version, needs_upgrade, upgrade_state_version
from meshfold_ops.deploy.systemd import UNITS

__all__ = ("BACKUP_SUFFIX", "UpgradeStep", "has_data", "plan_upgrade", "run_upgrade")

BACKUP_SUFFIX: Final = ".backup-0.4"
#: The files that the processes of a state directory keep locked.
LOCK_FILES: Final = ("lock", "running")
#: The command in a unit of 0.4, and its state directory.
_OLD_COMMAND: Final = re.compile(r'("meshfold" "node" "run") "--dir" ("[^"]*")')

StepKind = Literal["state directory", "NATS store", "systemd unit"]


@dataclass(frozen=True)
class UpgradeStep:
    """What the upgrade does with one folder or file."""

    path: Path
    #: All are copied. Then a state directory gets its new version, and a unit the new name of an option
    kind: StepKind
    state: Literal["pending", "done"]
    backup: Path
    #: the size of the copy that is still to be made
    size_bytes: int


def has_data(folder: Path) -> bool:
    """Return whether a folder is a state directory, or the `store_dir` of a NATS server."""
    return (folder / VERSION_FILE).is_file() or (folder / "jetstream").is_dir()


def plan_upgrade(folders: Sequence[Path], units: Path = UNITS) -> list[UpgradeStep]:
    """Return what `run_upgrade` will do with some folders and their systemd units. Nothing is changed.

    :param folders: state directories, and the `store_dir` of NATS servers
    :raises ConfigError: if a folder is neither, or a file system has no room for its backups
    :raises UnsupportedFormat: if this release cannot read a state directory
    :raises OSError: if a folder cannot be read
    """
    resolved = dict.fromkeys(folder.resolve() for folder in folders)
    plan = [*map(_plan_folder, resolved), *_plan_units(units, resolved)]
    needed_bytes = Counter[int]()
    for step in (step for step in plan if step.state == "pending"):
        parent = step.path.parent
        device = parent.stat().st_dev
        # The copies of an interrupted run are removed first.
        needed_bytes[device] += step.size_bytes - _size_of(step.backup) - _size_of(_partial_backup(step))
        if needed_bytes[device] > shutil.disk_usage(parent).free:
            raise ConfigError(
                f"the backups need {needed_bytes[device]:,} bytes in {parent}, which has less free space",
                fix="make room there",
                item=str(parent),
            )
    return plan


def _backup_of(path: Path) -> Path:
    return path.with_name(path.name + BACKUP_SUFFIX)


def _partial_backup(step: UpgradeStep) -> Path:
    return step.backup.with_name(step.backup.name + ".partial")


def _plan_folder(folder: Path) -> UpgradeStep:
    if not has_data(folder):
        raise ConfigError(
            f"{folder} is neither a state directory nor the `store_dir` of a NATS server",
            fix=f"name a folder that contains `{VERSION_FILE}` or `jetstream`",
            item=str(folder),
        )
    is_state = (folder / VERSION_FILE).is_file()
    path = folder if is_state else folder / "jetstream"
    kind: StepKind = "state directory" if is_state else "NATS store"
    # A store does not show which release has used it, so its backup is never replaced.
    if needs_upgrade(folder) if is_state else not _backup_of(path).exists():
        return UpgradeStep(path, kind, "pending", _backup_of(path), _size_of(path))
    check_state_version(folder)
    return UpgradeStep(path, kind, "done", _backup_of(path), 0)


def _plan_units(units: Path, folders: Collection[Path]) -> Iterator[UpgradeStep]:
    for path in sorted(units.glob("*.service")):
        is_readable = path.is_file() and not path.is_symlink() and os.access(path, os.R_OK)
        command = _OLD_COMMAND.search(path.read_text(errors="replace")) if is_readable else None
        if command and Path(json.loads(command[2])).resolve() in folders:
            yield UpgradeStep(path, "systemd unit", "pending", _backup_of(path), _size_of(path))


def run_upgrade(plan: Sequence[UpgradeStep], on_copy: Callable[[UpgradeStep], None]) -> None:
    """Make the backups of the pending steps, and then their changes. All is on disk on return.

    :param on_copy: called before each copy
    :raises ConfigError: if a node runs in one of the folders, a file changes during its copy, or a copy fails
    :raises OSError: if a file cannot be written; call this again
    """
    pending = [step for step in plan if step.state == "pending"]
    with contextlib.ExitStack() as locks:
        for path in (path for step in pending for path in _listing(step.path)):
            if path.name in LOCK_FILES and path.is_file():
                locks.enter_context(FolderLock(path.parent, "process", name=path.name, fix="stop it first"))
        for step in pending:
            on_copy(step)
            _copy(step)
        os.sync()
        for step in pending:
            _partial_backup(step).rename(step.backup)
            sync_path(step.backup.parent)
        for step in pending:
            if step.kind == "state directory":
                upgrade_state_version(step.path)
            elif step.kind == "systemd unit":
                text = _OLD_COMMAND.sub(r'\1 "--state-dir" \2', step.path.read_text())
                replace_file(step.path, text.encode(), step.path.stat().st_mode & 0o777)


def _copy(step: UpgradeStep) -> None:
    """Copy a folder or a file with its owners. An earlier backup is outdated if 0.4 has run since."""
    copy = _partial_backup(step)
    if step.kind == "systemd unit":
        shutil.copy2(step.path, copy)
        return
    if copy.exists():
        shutil.rmtree(copy)
    if step.backup.exists():
        # It is renamed first, so that an interruption leaves no incomplete backup.
        shutil.rmtree(step.backup.rename(copy))
    before = _listing(step.path)
    try:
        shutil.copytree(step.path, copy, symlinks=True)
    except shutil.Error as error:
        source, _, reason = error.args[0][0]
        raise ConfigError(f"cannot copy {source}: {reason}", item=source) from None
    if _listing(step.path) != before:
        raise ConfigError(
            f"{step.path} has changed while it was copied",
            fix="stop the NATS server and all nodes of this machine",
            item=str(step.path),
        )
    for path in before if os.geteuid() == 0 else ():
        owner = path.lstat()
        os.chown(copy / path.relative_to(step.path), owner.st_uid, owner.st_gid, follow_symlinks=False)


def _listing(path: Path) -> dict[Path, tuple[int, int]]:
    """Return the size and the modification time of a file, or of a folder and everything in it."""
    statuses = ((entry, entry.lstat()) for entry in (path, *path.rglob("*")))
    return {entry: (status.st_size, status.st_mtime_ns) for entry, status in statuses}


def _size_of(path: Path) -> int:
    return sum(size_bytes for size_bytes, _ in _listing(path).values()) if path.exists() else 0
