"""The backup file format: the keys, the issuer and the control log of one voter.

A line with the format's name and version is followed by a `SealedBackup`, which contains the files by path.
Writing a backup needs no secret from the operator. Reading one needs the root key.
"""

import contextlib
import re
from pathlib import Path
from typing import Final

import msgspec

from meshfold_core.errors import ConfigError, FrameRejected
from meshfold_core.formats import Format
from meshfold_core.record_codec import Codec
from meshfold_mesh.base.state_version import check_state_version
from meshfold_mesh.member.enrolment.authority_folder import BACKUP_KEY, AuthorityFolder, RootLock
from meshfold_security import Authority, unseal_secret
from meshfold_security.backup import SealedBackup
from meshfold_security.issuer import IssuerCertificate

__all__ = ("BACKUP_BYTES_MAX", "Backup", "create_backup", "is_complete", "open_backup")

_FIRST_LINE: Final = re.compile(rb"meshfold-backup/([0-9]{1,9})\n")
BACKUP_BYTES_MAX: Final = 1 << 30
TRIES_MAX: Final = 50
#: What a backup contains.
PATTERNS: Final = ("*", "authority/**/*", "voter/**/*", "nodes/*/*")
#: Files with these prefixes are excluded. They are large, and a copy of a database that is in use would be
#: inconsistent.
LEFT_OUT: Final = ("audit.", "durable.db")


class Backup(msgspec.Struct, frozen=True):
    """What a backup holds."""

    #: Unix time, by the clock of its voter
    created_ms: int
    #: by their paths in the state directory
    files: dict[str, bytes]

    def __repr__(self) -> str:
        return "Backup(REDACTED)"


_BACKUP: Final = Codec("backup.content", Backup)


def create_backup(folder: Path, now_ms: int) -> bytes:
    """Return a backup of the voter in a state directory. This call blocks.

    The voter may be running, because the backup is crash-consistent.

    :raises ConfigError: if the folder is not a voter's, its backup key is damaged, or the files keep changing
    :raises UnsupportedFormat: if a newer version has written the folder
    :raises OSError: if a file cannot be read
    """
    check_state_version(folder)
    if not (folder / "authority").is_dir() or not (folder / "voter").is_dir():
        raise ConfigError(
            f"{folder} has no control log", fix="name the folder of a voter that has run", item="--state-dir"
        )
    authority = AuthorityFolder.open(folder / "authority")
    key_path = authority.path / BACKUP_KEY
    key_record = key_path.read_bytes()
    sealed_root = (authority.path / "root.sealed").read_bytes()
    content = _BACKUP.encode(Backup(now_ms, _read_files(folder)))
    try:
        sealed = SealedBackup.seal(content, key_record, authority.issuer, sealed_root)
    except FrameRejected:
        raise ConfigError(
            f"the root has not signed the key in {key_path}",
            fix="copy this file from another voter, or from a restored backup",
            item=str(key_path),
        ) from None
    return b"meshfold-backup/%d\n" % Format.BACKUP.version + sealed.encode()


def _read_files(folder: Path) -> dict[str, bytes]:
    for _ in range(TRIES_MAX):
        with contextlib.suppress(FileNotFoundError):
            before = _inodes(folder)
            files = {name: (folder / name).read_bytes() for name in before}
            # Logs may have grown. Every other change replaces, adds or removes a file.
            if _inodes(folder) == before:
                return files
    raise ConfigError(f"the files in {folder} keep changing", fix="try again", item="--state-dir")


def _inodes(folder: Path) -> dict[str, int]:
    """Return the inode of each file by its relative path."""
    matching = (path for pattern in PATTERNS for path in folder.glob(pattern))
    paths = sorted(path for path in matching if path.is_file() and not path.name.startswith(LEFT_OUT))
    if sum(path.stat().st_size for path in paths) > BACKUP_BYTES_MAX // 2:
        raise ConfigError(
            f"{folder} is too large for a backup", fix="move other files out of it", item="--state-dir"
        )
    return {str(path.relative_to(folder)): path.stat().st_ino for path in paths}


def is_complete(raw: bytes) -> bool:
    """Return whether a backup can be parsed. Only `open_backup` verifies its content."""
    try:
        SealedBackup.decode(raw.partition(b"\n")[2])
    except FrameRejected:
        return False
    return True


def open_backup(raw: bytes, lock: RootLock, source: str) -> Backup:
    """Check the signature of a backup against the root, and decrypt it.

    :param source: the name of its file, for errors
    :raises ConfigError: if it is not a backup, it was modified, no voter of its mesh has signed it, or the
        lock is the wrong one
    :raises UnsupportedFormat: if a newer version has written it
    """
    first_line = _FIRST_LINE.match(raw)
    fix = "name a file that a voter or `meshfold voter backup` has written"
    if first_line is None:
        raise ConfigError(f"{source} is not a backup", fix=fix, item="FILE")
    Format.BACKUP.check(int(first_line[1]), source)
    try:
        sealed = SealedBackup.decode(raw[first_line.end() :])
        secret = unseal_secret(sealed.sealed_root, passphrase=lock.passphrase, key=lock.key)
        root = Authority.from_secret(IssuerCertificate.parse(sealed.certificate).cluster, secret)
        backup = _BACKUP.decode(sealed.open(root))
    except (FrameRejected, msgspec.MsgspecError) as error:
        raise ConfigError(
            f"{source} was changed, or no voter of its mesh has signed it: {error}", fix=fix, item="FILE"
        ) from None
    if any(name.startswith("/") or ".." in name.split("/") for name in backup.files):
        raise ConfigError(f"{source} names files outside of its folder", fix=fix, item="FILE")
    return backup
