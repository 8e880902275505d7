"""`LogDatabase`: a list of records in SQLite. Each has a checksum, because SQLite has none."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import sqlite3
from collections.abc import Generator, Iterator, Mapping
from pathlib import Path
from typing import Final

from meshfold_native import crc32c

__all__ = ("LogDatabase", "Unreadable", "WriteRefused")

#: Small pages write the fewest bytes for an entry. The exclusive lock saves the file of shared memory.
_SETTINGS: Final = """
PRAGMA page_size = 1024;
PRAGMA locking_mode = EXCLUSIVE;
PRAGMA journal_mode = WAL;
PRAGMA synchronous = FULL;
PRAGMA fullfsync = ON;
PRAGMA secure_delete = OFF;
PRAGMA journal_size_limit = 2097152;
"""
_TABLE: Final = (
    "CREATE TABLE IF NOT EXISTS control_log (position INTEGER PRIMARY KEY, checksum INT, body BLOB)"
)
_DAMAGE_CODES: Final = (sqlite3.SQLITE_ERROR, sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)


class Unreadable(Exception):
    """The database or one of its records is damaged."""


class WriteRefused(OSError):
    """The disk did not accept a write. The database is unchanged, and the write may be repeated."""


@contextlib.contextmanager
def _translate_errors() -> Generator[None]:
    try:
        yield
    except UnicodeDecodeError as error:  # SQLite has quoted a damaged schema in its message.
        raise Unreadable("malformed database schema") from error
    except sqlite3.Error as error:
        code = getattr(error, "sqlite_errorcode", 0)
        if code == sqlite3.SQLITE_FULL:
            raise WriteRefused(errno.ENOSPC, os.strerror(errno.ENOSPC)) from error
        if code == sqlite3.SQLITE_IOERR_WRITE:
            # SQLite does not say whether the cause is a quota, a size limit or the device.
            raise WriteRefused(errno.EIO, "the disk refused a write") from error
        if code & 0xFF in _DAMAGE_CODES:
            raise Unreadable(str(error)) from error
        raise OSError(errno.EIO, str(error)) from error


def _checksum(position: int, body: bytes) -> int:
    return crc32c(body) ^ position


class LogDatabase:
    """Records at the positions 0, 1, 2 and so on. Every method may raise `OSError` and `Unreadable`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._wal = path.with_name(f"{path.name}-wal")
        self._connection: sqlite3.Connection | None = None
        self._process = os.getpid()

    @property
    def _db(self) -> sqlite3.Connection:
        if self._connection is None:
            raise OSError(errno.EBADF, "the log is closed")
        return self._connection

    def open(self, *, create: bool) -> None:
        """Connect. Call `close` even if this raises."""
        if create:
            with contextlib.suppress(FileExistsError):
                self.path.touch(mode=0o600, exist_ok=False)
        elif not self.path.exists():
            raise Unreadable("the file is missing")
        with _translate_errors():
            self._connection = sqlite3.connect(self.path, isolation_level=None, check_same_thread=False)
            # Only `close` may end the connection. If the garbage collector of a forked child did,
            # it would checkpoint and delete the write-ahead log that the parent still uses.
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(self._connection))
            self._db.text_factory = bytes
            self._db.executescript(_SETTINGS)
            if create:
                self._db.execute(_TABLE)

    def read(self) -> Iterator[bytes]:
        """Yield the records up to the first damaged one, and then check the structure of the file."""
        with _translate_errors():
            position = 0
            # One query for each record, because a cursor reads ahead and would fail one record early.
            query = "SELECT checksum, body FROM control_log WHERE position = ?"
            while rows := self._db.execute(query, (position,)).fetchall():
                checksum, body = rows[0]
                if not isinstance(body, bytes) or checksum != _checksum(position, body):
                    raise Unreadable("a record does not match its checksum")
                yield body
                position += 1
            if self._db.execute("PRAGMA integrity_check(1)").fetchall() != [(b"ok",)]:
                raise Unreadable("it fails the integrity check of SQLite")

    def checkpoint(self) -> None:
        """Copy the write-ahead log into the main file, and sync that."""
        with _translate_errors():
            self._db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()

    def write(self, records: Mapping[int, bytes], *, delete_from: int | None = None) -> None:
        """Delete the records from a position on, and store others, in one durable transaction.

        :raises WriteRefused: if nothing was changed; after any other error, that is unknown
        """
        rows = [(position, _checksum(position, body), body) for position, body in records.items()]
        with _translate_errors(), self._db:
            self._db.execute("BEGIN")
            if delete_from == 0:
                # Without a condition, SQLite frees the pages and does not write them again.
                self._db.execute("DELETE FROM control_log")
            elif delete_from is not None:
                self._db.execute("DELETE FROM control_log WHERE position >= ?", (delete_from,))
            self._db.executemany("INSERT OR REPLACE INTO control_log VALUES (?, ?, ?)", rows)
        # Raises if another program has opened the database, and has deleted the file with this transaction.
        self._wal.stat()

    def replace_file(self, records: Mapping[int, bytes]) -> None:
        """Replace a damaged database by a new one, and close it. The caller syncs the folder."""
        new = LogDatabase(self.path.with_suffix(".new"))
        new._wal.unlink(missing_ok=True)
        new.path.unlink(missing_ok=True)
        with contextlib.closing(new):
            new.open(create=True)
            new.write(records)
            new.checkpoint()
        self.close()
        self._wal.unlink(missing_ok=True)
        new.path.replace(self.path)

    def close(self, *, keep_wal: bool = False) -> None:
        """Close the connection. Idempotent.

        :param keep_wal: keep the write-ahead log, which SQLite deletes even if it could not read all of it
        """
        connection = self._connection
        if connection is None or os.getpid() != self._process:
            return
        self._connection = None
        link = self._wal.with_suffix(".kept")
        if keep_wal:
            with contextlib.suppress(OSError):
                link.unlink(missing_ok=True)
                os.link(self._wal, link)
        connection.close()
        ctypes.pythonapi.Py_DecRef(ctypes.py_object(connection))
        if keep_wal:
            with contextlib.suppress(OSError):
                link.replace(self._wal)
                link.unlink(missing_ok=True)
