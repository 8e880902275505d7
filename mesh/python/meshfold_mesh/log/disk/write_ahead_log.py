"""A write-ahead log for small rows and values, in front of the database of a `LocalStore`.

It writes one block where a SQLite transaction writes eight or more. A record is
`salt 8 | length u32 | CRC-32 u32 | rows, values`. Each record starts at a block boundary, so a torn write
cannot corrupt an earlier one. Only records with the salt that is in the database are valid, so one
transaction can atomically absorb the rows and empty the log.
"""

from __future__ import annotations

import fcntl
import os
import struct
import sys
import zlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from meshfold_core.files import sync_path

__all__ = ("SALT_BYTES", "Row", "WriteAheadLog")

BLOCK_BYTES: Final = 4096
#: No record begins beyond this size. The file is then written again from its start,
#: which needs no new blocks.
FILE_BYTES: Final = 256 * BLOCK_BYTES
#: More is not worth writing twice.
RECORD_BYTES_MAX: Final = 4 * BLOCK_BYTES
SALT_BYTES: Final = 8
_HEAD: Final = struct.Struct(f">{SALT_BYTES}sII")


class Row(NamedTuple):
    """An encrypted batch in the outbox of a route."""

    route: str
    number: int
    at_ms: int
    events: int
    #: as `entry.pack` joins them
    frames: bytes


class WriteAheadLog:
    """The rows and values that are not in the database yet. After an error, close it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._salt: bytes | None = None
        self._end = 0
        self.rows: list[Row] = []
        #: in the order in which they were last written
        self.values: dict[str, bytes] = {}

    def recover(self, salt: bytes | None) -> None:
        """Create the file, or read its rows. It blocks, and raises `OSError`.

        The log accepts no more rows until `restart`, because the rows or the salt may be only in the page
        cache.
        """
        self.path.touch(mode=0o600)
        sync_path(self.path.parent)
        data = self.path.read_bytes()
        self.rows = []
        self.values = {}
        for at in range(0, len(data) - _HEAD.size, BLOCK_BYTES):
            written_salt, size, checksum = _HEAD.unpack_from(data, at)
            body = data[at + _HEAD.size : at + _HEAD.size + size]
            if written_salt == salt and zlib.crc32(written_salt + body) == checksum:
                self._add(*msgspec.msgpack.decode(body, type=tuple[list[Row], dict[str, bytes]]))

    def restart(self, salt: bytes) -> None:
        """Begin again, after the database has committed the rows and a new salt."""
        self._salt = salt
        self._end = 0
        self.rows = []
        self.values = {}

    @property
    def is_fresh(self) -> bool:
        """Whether nothing was appended since `restart`."""
        return self._salt is not None and not self._end

    def _add(self, rows: Sequence[Row], values: Mapping[str, bytes]) -> None:
        self.rows += rows
        for key, value in values.items():
            self.values.pop(key, None)
            self.values[key] = value

    def append(self, rows: Sequence[Row], values: Mapping[str, bytes]) -> bool:
        """Write a record, and wait for the disk.

        Return False if the database has to take it instead. Raises `OSError`.
        """
        size = sum(len(row.frames) for row in rows) + sum(map(len, values.values()))
        if self._salt is None or self._end >= FILE_BYTES or size > RECORD_BYTES_MAX:
            return False
        body = msgspec.msgpack.encode((rows, values))
        record = _HEAD.pack(self._salt, len(body), zlib.crc32(self._salt + body)) + body
        record += bytes(-len(record) % BLOCK_BYTES)
        _write_synced(self.path, record, self._end)
        self._end += len(record)
        self._add(rows, values)
        return True

    def close(self) -> None:
        """Discard the rows, and accept no more. Idempotent."""
        self._salt = None
        self.rows = []
        self.values = {}


def _write_synced(path: Path, data: bytes, offset: int) -> None:
    file = os.open(path, os.O_WRONLY)
    try:
        written = 0
        while written < len(data):
            written += os.pwrite(file, data[written:], offset + written)
        if sys.platform == "darwin":
            # There, `fsync` leaves the data in the cache of the disk.
            fcntl.fcntl(file, fcntl.F_FULLFSYNC)
        else:
            os.fdatasync(file)
    finally:
        os.close(file)
