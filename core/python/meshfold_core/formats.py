"""The on-disk formats and their versions.

Code that opens a file or folder checks its version first. Any other version raises `UnsupportedFormat`
before anything is modified or repaired.

A folder's version is stored in its `format-version` file and applies to all contents that have no version of
their own. A folder without that file is new. Increment a version whenever the current code would misread what
the new code writes. `check` must then also accept the versions of earlier releases, from format level 3 on.
The check comes first because an older program mistakes a newer file for a damaged one, and repairs it by
discarding data.
"""

import os
from enum import Enum
from pathlib import Path
from typing import Final

import msgspec

from meshfold_core.errors import StoreDamaged, UnsupportedFormat
from meshfold_core.files import sync_path

__all__ = ("VERSION_FILE", "Format", "folder_version")

VERSION_FILE: Final = "format-version"
_DIGITS_MAX: Final = 9


class _Versioned(msgspec.Struct):
    version: int


def folder_version(folder: Path) -> int:
    """Return the format version of a folder.

    It is 0 for a missing or unreadable folder, because the caller reports that with a more specific error.

    :raises StoreDamaged: if its version is not a number
    """
    path = folder / VERSION_FILE
    try:
        text = path.read_bytes().strip() if path.is_file() else b"0"
    except OSError, ValueError:
        return 0
    if not text.isdigit() or len(text) > _DIGITS_MAX:
        raise StoreDamaged(
            f"{path} does not hold the number of a version", fix="restore it", path=str(path), offset=0
        )
    return int(text)


class Format(Enum):
    """An on-disk format: its display name, and the version that this release writes."""

    #: context, keys, identity, grants, logins, policy, replay windows, schemas and audit logs,
    #: also below `nodes/`
    STATE_FOLDER = ("state folder", 4)
    #: the encrypted root, the issuer, and join tokens
    AUTHORITY_FOLDER = ("authority folder", 3)
    #: the log, its snapshots and votes, and the keys of routes
    CONTROL_LOG = ("control log", 3)
    #: outboxes with their write-ahead log, consumer offsets, and local copies of changelogs
    LOCAL_STORE = ("local store", 3)
    LINK_FOLDER = ("folder of a link", 3)
    LINK_JOURNAL = ("journal of a link", 3)
    BACKUP = ("backup", 4)
    HISTORY = ("history", 3)
    #: the engine writes this version, in `core/stores/src/segment.rs`
    EVENT_LOG = ("event log", 1)
    FENCE = ("fence", 1)
    PACKS_FOLDER = ("folder of packs", 1)
    #: also the file of a `Memory` or a `SnapshotStore`
    KEYSPACE = ("keyspace", 1)
    CHECKPOINT = ("checkpoint", 3)
    GUARDED_WRITE = ("guarded write", 1)
    NETWORK_STORE = ("store of a network", 3)
    #: the last version that a gateway accepted, with the files that it references
    GATEWAY_FILE = ("saved gateway file", 1)

    @property
    def title(self) -> str:
        """The name of the format in messages."""
        return self.value[0]

    @property
    def version(self) -> int:
        """The version that this release writes and reads."""
        return self.value[1]

    def check(self, version: int, path: Path | str) -> None:
        """Check that this release supports a version that was read from `path`.

        :param version: 0 stands for data that has no version yet
        :raises UnsupportedFormat: if it does not
        """
        if version in (0, self.version):
            return
        writer = "a newer Meshfold"
        fix = "upgrade Meshfold"
        if version < self.version:
            writer = "an earlier Meshfold"
            fix = "open it with that version, or move it away and start again"
        raise UnsupportedFormat(
            f"{writer} has written the {self.title} in {path}:"
            f" its format has version {version}, and this one reads version {self.version}",
            fix=f"{fix}. The data is not damaged, and was not changed",
            path=str(path),
            version=version,
            supported=self.version,
        )

    def check_record(self, data: bytes, path: Path | str) -> None:
        """Like `check`, for a MessagePack array that starts with its version, or a map with a `version` key.

        Data of any other shape passes the check.
        """
        try:
            head = msgspec.msgpack.decode(data, type=list[msgspec.Raw] | _Versioned)
            version = msgspec.msgpack.decode(head[0], type=int) if isinstance(head, list) else head.version
        except msgspec.MsgspecError, IndexError:
            return
        self.check(version, path)

    def check_folder(self, folder: Path) -> None:
        """Like `check`, for the `folder_version` of a folder."""
        self.check(folder_version(folder), folder)

    def mark_folder(self, folder: Path) -> None:
        """Write the current version to a folder that has no version file, and sync it to disk.

        :raises UnsupportedFormat, StoreDamaged: as `check_folder`
        :raises OSError: if it cannot be written
        """
        self.check_folder(folder)
        path = folder / VERSION_FILE
        if path.exists():
            return
        # Several processes may do this concurrently.
        fresh = path.with_suffix(f".{os.getpid()}")
        fresh.unlink(missing_ok=True)
        with os.fdopen(os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.write(b"%d\n" % self.version)
        sync_path(fresh)
        fresh.replace(path)
        sync_path(folder)
