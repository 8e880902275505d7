"""`CommitMarker`: records the last acknowledged transaction outside of the database.

SQLite takes any damage in its write-ahead log for an interrupted write, and silently drops all transactions
from there on. The marker shows whether one of them was acknowledged.

The file has two slots, which are written in turn: `generation 8 | index 8 | term 8 | crc32c 4`.
"""

from __future__ import annotations

import errno
import os
import struct
from pathlib import Path
from typing import Final, NamedTuple

from meshfold_native import crc32c

__all__ = ("SLOT_BYTES", "Commit", "CommitMarker")

_FIELDS: Final = struct.Struct(">QQQ")
#: Each slot has a disk block of its own, so that a torn write cannot reach the other one.
SLOT_BYTES: Final = 4096


class Commit(NamedTuple):
    """Identifies a transaction of the log. A later one compares greater."""

    #: increases with each transaction that does more than append entries
    generation: int = 0
    #: the last index of the log
    last_index: int = 0
    term: int = 0


def _encode(commit: Commit) -> bytes:
    fields = _FIELDS.pack(*commit)
    return (fields + crc32c(fields).to_bytes(4, "big")).ljust(SLOT_BYTES, b"\0")


def _decode(slot: bytes) -> Commit | None:
    commit = Commit(*_FIELDS.unpack_from(slot.ljust(_FIELDS.size)))
    return commit if slot.startswith(_encode(commit)[: _FIELDS.size + 4]) else None


class CommitMarker:
    """The two slots on disk."""

    def __init__(self, path: Path) -> None:
        """Read the file, if it exists. Raises `OSError`."""
        self.path = path
        data = path.read_bytes() if path.exists() else b""
        self._slots = [_decode(data[offset : offset + SLOT_BYTES]) for offset in (0, SLOT_BYTES)]

    @property
    def newest(self) -> Commit | None:
        """The newest commit in a valid slot, or None."""
        return max((commit for commit in self._slots if commit is not None), default=None)

    @property
    def is_intact(self) -> bool:
        """Whether both slots are valid."""
        return None not in self._slots

    def write(self, commit: Commit) -> None:
        """Replace the older slot, or all invalid ones. It is durable on return. Raises `OSError`."""
        invalid = [number for number, slot in enumerate(self._slots) if slot is None]
        descriptor = os.open(self.path, os.O_WRONLY | os.O_CREAT, 0o600)
        try:
            for number in invalid or [int(self._slots[0] == self.newest)]:
                if os.pwrite(descriptor, _encode(commit), number * SLOT_BYTES) < SLOT_BYTES:
                    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
                # Unlike `fsync`, this does not write the inode, too. macOS does not have it.
                getattr(os, "fdatasync", os.fsync)(descriptor)
                self._slots[number] = commit
        finally:
            os.close(descriptor)
