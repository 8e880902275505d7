"""The disks of simulated machines.

Files are real, but syncs return immediately, and a test can make a disk appear full. Killing a process loses
nothing that it has written, as on a machine that stays powered on, and releases its file locks. A power cut
discards what is only in the `PageCache`.
"""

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
from urllib.parse import unquote, urlsplit

from meshfold_testing.machine.scheduler import Process, Sleeper

__all__ = (
    "connect_database",
    "disk_usage",
    "lock_file",
    "open_descriptor",
    "open_file",
    "rename_file",
    "sync_file",
    "truncate_file",
    "write_file",
)

DISK_BYTES: Final = 100 * 10**9
#: Seconds between two attempts to lock a file.
LOCK_RETRY_S: Final = 0.01
_WRITES: Final = re.compile(r"\s*(INSERT|UPDATE|DELETE|REPLACE)", re.IGNORECASE)
_REAL: Final[dict[str, Any]] = {
    "flock": fcntl.flock,
    "connect": sqlite3.connect,
    "usage": shutil.disk_usage,
    "open": open,
    "os.open": os.open,
}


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
    _check_room(process, file)
    process.world.page_cache.sync(_descriptor(file))


def _check_room(process: Process, file: Any) -> None:
    if process.machine.disk_full_faults and stat.S_ISREG(os.fstat(_descriptor(file)).st_mode):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def write_file(write: Callable[..., int], process: Process, descriptor: int, data: Any, *offset: int) -> int:
    """`os.write` or `os.pwrite`."""
    _check_room(process, descriptor)
    process.world.page_cache.overwrite(descriptor, offset[0] if offset else None, memoryview(data).nbytes)
    return write(descriptor, data, *offset)


def open_file(process: Process, file: Any, mode: str = "r", *arguments: Any, **options: Any) -> Any:
    """The built-in `open`."""
    call = partial(_REAL["open"], file, mode, *arguments, **options)
    if isinstance(file, int) or options.get("opener") or set(mode).isdisjoint("wax+"):
        return call()
    return _open_for_writing(process, file, call, truncates="w" in mode)


def open_descriptor(
    process: Process, path: Any, flags: int, mode: int = 0o777, *, dir_fd: int | None = None
) -> Any:
    """`os.open`."""
    call = partial(_REAL["os.open"], path, flags, mode, dir_fd=dir_fd)
    if dir_fd is not None or not flags & (os.O_WRONLY | os.O_RDWR):
        return call()
    return _open_for_writing(process, path, call, truncates=bool(flags & os.O_TRUNC))


def _open_for_writing(process: Process, path: Any, call: Callable[[], Any], *, truncates: bool) -> Any:
    cache = process.world.page_cache
    exists = cache.track(process.machine, path)
    if exists and truncates:
        cache.overwrite(path, 0)
    opened = call()
    if not exists:
        cache.track(process.machine, path, is_new=True)
    return opened


def truncate_file(truncate: Callable[..., None], process: Process, path: Any, length: int) -> None:
    """`os.truncate` or `os.ftruncate`."""
    if not isinstance(path, int):
        process.world.page_cache.track(process.machine, path)
    process.world.page_cache.overwrite(path, length)
    truncate(path, length)


def rename_file(rename: Callable[..., None], process: Process, src: Any, dst: Any, **folders: Any) -> None:
    """`os.rename` or `os.replace`."""
    rename(src, dst, **folders)
    if not folders:
        process.world.page_cache.renamed(src, dst)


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
    path = os.fsdecode(arguments[0] if arguments else options["database"])
    if path.startswith("file:"):
        path = unquote(urlsplit(path).path)
    for suffix in ("", "-wal", "-shm", "-journal"):
        process.world.page_cache.add_database(path + suffix)
    # A file that is damaged or locked gives the same error to its user later.
    with contextlib.suppress(sqlite3.Error):
        database.execute("PRAGMA synchronous = OFF")
    database.set_authorizer(_keep_synchronous_off)
    return database


def _keep_synchronous_off(action: int, name: str | None, value: str | None, *_: object) -> int:
    sets_it = action == sqlite3.SQLITE_PRAGMA and name == "synchronous" and value is not None
    return sqlite3.SQLITE_IGNORE if sets_it else sqlite3.SQLITE_OK
