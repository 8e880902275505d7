"""A write-ahead log for small rows and values, in front of the database of a `LocalStore`.

It writes one block where a SQLite transaction writes eight or more. A record is `salt 8 | length u32 | CRC-32
u32 | rows, values`. Each record starts at a block boundary, so a torn write cannot corrupt an earlier one.
Only records with the salt that is in the database are valid, so one transaction can atomically absorb the
rows and empty the log.

One thread writes both the log and the database. A native thread for the log is only a seventh faster, and an
fsync in the event loop would stop heartbeats and leases when the disk stalls.
"""

import fcntl
import os
import struct
import sys
import zlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from meshfold_core.files import sync_path
from meshfold_core.record_codec import Codec

__all__ = ("SALT_BYTES", "OpenRow", "Row", "WriteAheadLog")

BLOCK_BYTES: Final = 4096
#: No record begins beyond this size. The file is then written again from its start,
#: which needs no new blocks.
FILE_BYTES: Final = 256 * BLOCK_BYTES
#: For more, the overhead of a transaction is less than an additional copy.
RECORD_BYTES_MAX: Final = 32 * BLOCK_BYTES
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


_BODY: Final = Codec("outbox.write_ahead_record", tuple[list[Row], dict[str, bytes]])


class OpenRow(Row):
    """A row that is still growing: the next row of its route has the same number, and replaces it.

    It makes events durable before their batch is complete. Only after a crash is it read and sent.
    """

    __slots__ = ()


class WriteAheadLog:
    """The rows and values that are not in the database yet. After an error, close it."""

    def __init__(self, path: Path) -> None:
        self._first_path = path
        #: the number of the current file; earlier ones are segments
        self.number = 0
        self._has_file = False
        #: where the record of each appended row begins, by route and number
        self.positions: dict[tuple[str, int], int] = {}
        self._salt: bytes | None = None
        self._end = 0
        self.rows: list[Row] = []
        #: in the order in which they were last written
        self.values: dict[str, bytes] = {}

    def path_of(self, number: int) -> Path:
        """Return the path of a file of this log."""
        return Path(f"{self._first_path}.{number}") if number else self._first_path

    @property
    def path(self) -> Path:
        """The current file."""
        return self.path_of(self.number)

    def _create_file(self) -> None:
        self.path.touch(mode=0o600)
        sync_path(self.path.parent)
        self._has_file = True

    def recover(self, salt: bytes | None, number: int) -> None:
        """Create the file, or read its rows. It blocks, and raises `OSError`.

        The log accepts no more rows until `restart`, because the rows or the salt may be only in the page
        cache.
        """
        self.number = number
        self._create_file()
        data = self.path.read_bytes()
        self.rows = []
        self.values = {}
        for at in range(0, len(data) - _HEAD.size, BLOCK_BYTES):
            written_salt, size, checksum = _HEAD.unpack_from(data, at)
            body = data[at + _HEAD.size : at + _HEAD.size + size]
            if written_salt == salt and zlib.crc32(written_salt + body) == checksum:
                self._add(*_BODY.decode(body))

    def adopt(self, rows: Sequence[Row], values: Mapping[str, bytes]) -> None:
        """Add rows and values without writing them, and accept no more until `restart`."""
        self._salt = None
        self._add(rows, values)

    def read(self, number: int, position: int) -> list[Row]:
        """Return the rows of a record in a segment, or none if it is missing or corrupt. Raises `OSError`."""
        try:
            with self.path_of(number).open("rb") as file:
                file.seek(position)
                salt, size, checksum = _HEAD.unpack(file.read(_HEAD.size))
                body = file.read(min(size, FILE_BYTES))
        except FileNotFoundError, struct.error:
            return []
        return _BODY.decode(body)[0] if zlib.crc32(salt + body) == checksum else []

    def truncate(self) -> None:
        """Cut off what earlier rounds have left in the file. Raises `OSError`."""
        os.truncate(self.path, self._end)

    @property
    def size_bytes(self) -> int:
        """The bytes that were appended since `restart`."""
        return self._end

    @property
    def is_synced(self) -> bool:
        """Whether all rows were appended by this process, and so are known to be on disk."""
        return self._salt is not None

    def restart(self, salt: bytes, number: int) -> None:
        """Begin again, after the database has committed the rows, a new salt and the file's number."""
        self._has_file &= number == self.number
        self.number = number
        self.positions = {}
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
        body = _BODY.encode((list(rows), dict(values)))
        record = _HEAD.pack(self._salt, len(body), zlib.crc32(self._salt + body)) + body
        record += bytes(-len(record) % BLOCK_BYTES)
        if not self._has_file:
            self._create_file()
        _write_synced(self.path, record, self._end)
        self.positions |= {(row.route, row.number): self._end for row in rows}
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
