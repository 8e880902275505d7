"""Backups of a voter: its keys, its issuer and the control log in one file, encrypted with the secret of the root key."""

from __future__ import annotations

import contextlib
import os
import tempfile
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import msgspec
from meshfold.core.errors import ConfigError
from meshfold.mesh.base.files import write_private
from meshfold.mesh.member.context import Context
from meshfold.mesh.member.enrolment import AuthorityFolder, RootLock
from meshfold.mesh.voter.rebuild import Rebuilt, rebuild
from meshfold.security import Identity, seal_secret, unseal_secret

__all__ = ("BACKUP_BYTES_MAX", "create_backup", "restore_backup")

MAGIC: Final = b"meshfold-backup/1\n"
BACKUP_BYTES_MAX: Final = 1 << 30
TRIES_MAX: Final = 50
#: What a backup contains.
PATTERNS: Final = ("*", "authority/**/*", "voter/**/*", "nodes/*/*")
#: Files that begin with these names are left out. They are large, and a copy of a database in use is not consistent.
LEFT_OUT: Final = ("audit.log", "durable.db")
#: The entry of a backup that has its time.
CREATED: Final = "backup-created"


def create_backup(folder: Path, lock: RootLock) -> bytes:
    """Return a backup of the voter in a state folder. The voter may run: the backup is what a crash would have left.

    :raises ConfigError: if the folder is not a voter's, the lock is not that of the root key, or the files keep changing
    :raises OSError: if a file cannot be read
    """
    if not (folder / "authority").is_dir() or not (folder / "voter").is_dir():
        raise ConfigError(
            f"{folder} has no control log", fix="name the folder of a voter that has run", item="--dir"
        )
    AuthorityFolder.open(folder / "authority").root(lock)
    for _ in range(TRIES_MAX):
        with contextlib.suppress(FileNotFoundError):
            before = _files(folder)
            content = {name: (folder / name).read_bytes() for name in before}
            content[CREATED] = f"{datetime.now(UTC):%Y-%m-%d %H:%M:%S} UTC".encode()
            # Logs may have grown. Every other change replaces, adds or removes a file.
            if _files(folder) == before:
                return MAGIC + seal_secret(
                    msgspec.msgpack.encode(content), passphrase=lock.passphrase, key=lock.key
                )
    raise ConfigError(
        f"the files in {folder} keep changing", fix="stop this voter for the backup", item="--dir"
    )


def _files(folder: Path) -> dict[str, int]:
    """Return the inode of each file by its relative path."""
    matching = (path for pattern in PATTERNS for path in folder.glob(pattern))
    paths = sorted(path for path in matching if path.is_file() and not path.name.startswith(LEFT_OUT))
    if sum(path.stat().st_size for path in paths) > BACKUP_BYTES_MAX // 2:
        raise ConfigError(
            f"{folder} is too large for a backup", fix="move other files out of it", item="--dir"
        )
    return {str(path.relative_to(folder)): path.stat().st_ino for path in paths}


def restore_backup(
    backup: bytes, folder: Path, lock: RootLock, *, newer_policy: bytes = b"", dry_run: bool = False
) -> tuple[Rebuilt, str | None]:
    """Create a state folder in which the saved voter is the only voter. It appears completely or not at all.

    :param newer_policy: as for `rebuild`
    :param dry_run: check the backup, and create nothing
    :returns: what the voter starts from, and the time of the backup if it has one
    :raises ConfigError: if the folder is not empty, the backup is damaged, or the lock is the wrong one
    :raises StoreDamaged: if the saved control log is damaged
    :raises OSError: if the folder cannot be written
    """
    if folder.exists() and any(folder.iterdir()):
        raise ConfigError(f"{folder} is not empty", fix="restore into a new folder", item="--dir")
    files = _unpack(backup, lock)
    created = files.pop(CREATED, b"").decode() or None
    folder.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder.parent) as temporary:
        fresh = Path(temporary) / "state"
        for name, content in files.items():
            for parent in reversed(Path(name).parents):
                (fresh / parent).mkdir(mode=0o700, exist_ok=True)
            write_private(fresh / name, content)
        (fresh / "authority" / "invites").mkdir(mode=0o700, exist_ok=True)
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
    return rebuilt, created


def _unpack(backup: bytes, lock: RootLock) -> dict[str, bytes]:
    with contextlib.suppress(msgspec.MsgspecError):
        if backup.startswith(MAGIC):
            packed = unseal_secret(backup[len(MAGIC) :], passphrase=lock.passphrase, key=lock.key)
            files = msgspec.msgpack.decode(packed, type=dict[str, bytes])
            if not any(name.startswith("/") or ".." in name.split("/") for name in files):
                return files
    raise ConfigError("the file is not a backup", fix="name a file that `meshfold backup` wrote", item="FILE")
