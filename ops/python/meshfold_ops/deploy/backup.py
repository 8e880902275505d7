"""Restores the backup of a voter into a new state directory."""

import os
import tempfile
from dataclasses import replace
from pathlib import Path

from meshfold_core.errors import ConfigError
from meshfold_mesh.base.files import write_private
from meshfold_mesh.base.state_version import upgrade_state_version
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.enrolment import RootLock
from meshfold_mesh.member.enrolment.backup_file import Backup
from meshfold_mesh.voter.rebuild import RebuildResult, rebuild
from meshfold_security import Identity

__all__ = ("restore_backup",)


def restore_backup(
    backup: Backup, folder: Path, lock: RootLock, *, newer_policy: bytes = b"", dry_run: bool = False
) -> RebuildResult:
    """Atomically create a state directory in which the saved voter is the only voter.

    :param newer_policy: as for `rebuild`
    :param dry_run: check the backup, and create nothing
    :returns: what the voter starts from
    :raises ConfigError: if the folder is not empty, or the lock is the wrong one
    :raises UnsupportedFormat: if a newer version has written its files
    :raises StoreDamaged: if the saved control log is damaged
    :raises OSError: if the folder cannot be written
    """
    if folder.exists() and any(folder.iterdir()):
        raise ConfigError(f"{folder} is not empty", fix="restore into a new folder", item="--state-dir")
    folder.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder.parent) as temporary:
        fresh = Path(temporary) / "state"
        for name, content in backup.files.items():
            for parent in reversed(Path(name).parents):
                (fresh / parent).mkdir(mode=0o700, exist_ok=True)
            write_private(fresh / name, content)
        (fresh / "authority" / "invites").mkdir(mode=0o700, exist_ok=True)
        upgrade_state_version(fresh)
        context = replace(Context.load(fresh / "context.json"), pid=0)
        context.save(link=False)
        rebuilt = rebuild(
            context,
            context.member or Identity.parse(context.voters[0]).name,
            lock,
            newer_policy=newer_policy,
            dry_run=dry_run,
        )
        if not dry_run:
            fresh.replace(folder)
            os.sync()
    return rebuilt
