"""The disks of simulated machines.

Files are real, but syncs return immediately, and a test can make a disk appear full. Killing a process loses
nothing that it has written, as on a machine that stays powered on, and releases its file locks.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import re
import shutil
import sqlite3
import stat
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from meshfold_testing.machine.scheduler import Process, Sleeper

__all__ = ("connect_database", "disk_usage", "lock_file", "sync_file", "write_file")

DISK_BYTES: Final = 100 * 10**9
#: Seconds between two attempts to lock a file.
LOCK_RETRY_S: Final = 0.01
_WRITES: Final = re.compile(r"\s*(INSERT|UPDATE|DELETE|REPLACE)", re.IGNORECASE)
_REAL: Final[dict[str, Any]] = {"flock": fcntl.flock, "connect": sqlite3.connect, "usage": shutil.disk_usage}


class _Usage(NamedTuple):
    total: int
    used: int
    free: int


def disk_usage(process: Process, path: Any) -> _Usage:
    """`shutil.disk_usage`."""
    _REAL["usage"](path)
    used = DISK_BYTES if process.machine.disk_full_faults else DISK_BYTES // 10
    return _Usage(DISK_BYTES, used, DISK_BYTES - used)


def sync_file(process: Process, file: Any) -> None:
    """`os.fsync`. It fails on a full disk, as it does where the system allots blocks late."""
    if process.machine.disk_full_faults and stat.S_ISREG(os.fstat(_descriptor(file)).st_mode):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def write_file(write: Callable[..., int], process: Process, descriptor: int, *arguments: Any) -> int:
    """`os.write` or `os.pwrite`."""
    sync_file(process, descriptor)
    return write(descriptor, *arguments)


def _descriptor(file: Any) -> int:
    return file if isinstance(file, int) else int(file.fileno())


def lock_file(process: Process, file: Any, operation: int) -> None:
    """`fcntl.flock`. Others run while it waits."""
    descriptor = _descriptor(file)
    while True:
        try:
            _REAL["flock"](descriptor, operation | fcntl.LOCK_NB)
            break
        except BlockingIOError:
            if operation & fcntl.LOCK_NB:
                raise
        Sleeper(process).sleep(LOCK_RETRY_S)
    process.world.file_locks[descriptor] = process
    if not isinstance(file, int):
        process.world.locked_files[descriptor] = file
    process.at_exit[descriptor] = partial(_unlock, process, descriptor, os.fstat(descriptor))


def _unlock(process: Process, descriptor: int, locked: os.stat_result) -> None:
    """The descriptor may have been closed since, and given to another file."""
    with contextlib.suppress(OSError):
        if process.world.file_locks[descriptor] is process and os.path.samestat(os.fstat(descriptor), locked):
            _REAL["flock"](descriptor, fcntl.LOCK_UN)


class _Database(sqlite3.Connection):
    """A connection whose changes fail while its disk is full."""

    process: Process

    def execute(self, sql: str, parameters: Any = (), /) -> sqlite3.Cursor:
        self._check_room(sql)
        return super().execute(sql, parameters)

    def executemany(self, sql: str, parameters: Any, /) -> sqlite3.Cursor:
        rows = list(parameters)
        if rows:
            self._check_room(sql)
        return super().executemany(sql, rows)

    def close(self) -> None:
        self.process.at_exit.pop(self, None)
        super().close()

    def _check_room(self, sql: str) -> None:
        if self.process.machine.disk_full_faults and _WRITES.match(sql):
            error = sqlite3.OperationalError("database or disk is full")
            error.sqlite_errorcode = sqlite3.SQLITE_FULL
            error.sqlite_errorname = "SQLITE_FULL"
            raise error


def connect_database(process: Process, *arguments: Any, **options: Any) -> sqlite3.Connection:
    """`sqlite3.connect`.

    When the process ends, the connection is closed, and an open transaction is rolled back.
    """
    # The turns of an event loop are not always run by the same real thread.
    options["check_same_thread"] = False
    # Nothing else runs while SQLite waits for a lock, so that would only cost real time.
    options["timeout"] = 0
    database: sqlite3.Connection = _REAL["connect"](*arguments, **{"factory": _Database, **options})
    if isinstance(database, _Database):
        database.process = process
    process.at_exit[database] = database.close
    # A file that is damaged or locked gives the same error to its user later.
    with contextlib.suppress(sqlite3.Error):
        database.execute("PRAGMA synchronous = OFF")
    database.set_authorizer(_keep_synchronous_off)
    return database


def _keep_synchronous_off(action: int, name: str | None, value: str | None, *_: object) -> int:
    sets_it = action == sqlite3.SQLITE_PRAGMA and name == "synchronous" and value is not None
    return sqlite3.SQLITE_IGNORE if sets_it else sqlite3.SQLITE_OK
