"""The formats that Meshfold writes to disk, and their versions.

Whoever opens a file or folder checks its version first.
A newer one raises `NewerFormat` before anything is changed or repaired.

The version of a folder is in its file `format-version`, and counts for everything in it that has no version
of its own. A folder without that file has version 1. Raise a version whenever the present code would misread
what the next one writes.
"""

from __future__ import annotations

import os
from enum import Enum
from pathlib import Path
from typing import Final

import msgspec

from meshfold_core.errors import NewerFormat, StoreDamaged
from meshfold_core.files import sync_path

__all__ = ("VERSION_FILE", "Format")

VERSION_FILE: Final = "format-version"
_DIGITS_MAX: Final = 9


class _Versioned(msgspec.Struct):
    version: int


class Format(Enum):
    """A format on disk: what it is called, and the version that this Meshfold writes."""

    #: context, keys, identity, grants, logins, policy, replay windows, schemas and audit logs,
    #: also below `nodes/`
    STATE_FOLDER = ("state folder", 1)
    #: the sealed root, the issuer, and join tokens
    AUTHORITY_FOLDER = ("authority folder", 1)
    #: the log, its snapshots and votes, and the keys of routes
    CONTROL_LOG = ("control log", 1)
    #: outboxes with their row log, positions of readers, and local copies of changelogs
    LOCAL_STORE = ("local store", 1)
    LINK_FOLDER = ("folder of a link", 1)
    LINK_JOURNAL = ("journal of a link", 1)
    BACKUP = ("backup", 2)
    HISTORY = ("history", 1)
    #: the engine writes this version, in `core/stores/src/segment.rs`
    EVENT_LOG = ("event log", 1)
    FENCE = ("fence", 1)
    PACKS_FOLDER = ("folder of packs", 1)
    #: also the file of a `Memory` or a `SnapshotStore`
    KEYSPACE = ("keyspace", 1)
    CHECKPOINT = ("checkpoint", 1)
    GUARDED_WRITE = ("guarded write", 1)
    NETWORK_STORE = ("store of a network", 1)
    #: the last version that a gateway has accepted, with the files that it names
    GATEWAY_FILE = ("saved gateway file", 1)

    @property
    def title(self) -> str:
        """What messages call it."""
        return self.value[0]

    @property
    def version(self) -> int:
        """The version that this Meshfold writes, and the newest that it reads."""
        return self.value[1]

    def check(self, version: int, path: Path | str) -> None:
        """Return unless a version that was read from a path is newer than ours.

        :raises NewerFormat: if it is
        """
        if version > self.version:
            raise NewerFormat(
                f"a newer Meshfold has written the {self.title} in {path}:"
                f" its format has version {version}, and this one reads up to {self.version}",
                fix="upgrade Meshfold. The data is not damaged, and was not changed",
                path=str(path),
                version=version,
                supported=self.version,
            )

    def check_record(self, data: bytes, path: Path | str) -> None:
        """As `check`, for a MessagePack array that begins with its version, or a map with `version`.

        Other data passes.
        """
        try:
            head = msgspec.msgpack.decode(data, type=list[msgspec.Raw] | _Versioned)
            version = msgspec.msgpack.decode(head[0], type=int) if isinstance(head, list) else head.version
        except (msgspec.MsgspecError, IndexError):
            return
        self.check(version, path)

    def check_folder(self, folder: Path) -> None:
        """As `check`, for a folder.

        One that is missing or closed passes, because the caller will say so in its own words.

        :raises StoreDamaged: if its version is not a number
        """
        path = folder / VERSION_FILE
        try:
            text = path.read_bytes().strip() if path.is_file() else b"1"
        except (OSError, ValueError):
            return
        if not text.isdigit() or len(text) > _DIGITS_MAX:
            raise StoreDamaged(
                f"{path} does not hold the number of a version", fix="restore it", path=str(path), offset=0
            )
        self.check(int(text), folder)

    def mark_folder(self, folder: Path) -> None:
        """Write our version into a folder that has none. It is on disk on return.

        :raises NewerFormat, StoreDamaged: as `check_folder`
        :raises OSError: if it cannot be written
        """
        self.check_folder(folder)
        path = folder / VERSION_FILE
        if path.exists():
            return
        # Several processes may do this at once.
        fresh = path.with_suffix(f".{os.getpid()}")
        fresh.unlink(missing_ok=True)
        with os.fdopen(os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.write(b"%d\n" % self.version)
        sync_path(fresh)
        fresh.replace(path)
        sync_path(folder)
