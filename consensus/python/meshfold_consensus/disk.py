"""The file system interface of the durable log.

Written data is durable after `sync` on the file. The creation or removal of a file is durable after
`sync_folder`. Tests substitute a `Disk` that loses unsynced writes, tears writes, fills up or fails.
"""

import contextlib
import fcntl
import os
from pathlib import Path
from typing import Protocol

from meshfold_core.errors import ConfigError
from meshfold_core.files import sync_path

__all__ = ("Disk", "DiskFile", "OsDisk")


class DiskFile(Protocol):
    """An open file. Every call may raise OSError."""

    def read(self) -> bytes:
        """Return the whole content."""
        ...

    def write(self, data: bytes, at: int) -> None:
        """Write all of `data` at the offset `at`. If it raises, a part may have been written."""
        ...

    def truncate(self, size: int) -> None:
        """Set the length of the file; new bytes are zero."""
        ...

    def sync(self) -> None:
        """Make the content and the length durable."""
        ...

    def close(self) -> None:
        """Close the file. Idempotent."""
        ...


class Disk(Protocol):
    """The folder of one log. Every call may raise OSError."""

    def open(self, name: str) -> DiskFile:
        """Open a file. It is created if it does not exist."""
        ...

    def names(self) -> set[str]:
        """Return the names of all files."""
        ...

    def remove(self, name: str) -> None:
        """Delete a file if it exists."""
        ...

    def sync_folder(self) -> None:
        """Make created and removed files durable."""
        ...

    def close(self) -> None:
        """Release the folder for other processes. Idempotent."""
        ...


class OsFile:
    """A file of the operating system."""

    def __init__(self, path: Path) -> None:
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        self._open = True

    def read(self) -> bytes:
        """Return the whole content."""
        size = os.fstat(self._descriptor).st_size
        parts: list[bytes] = []
        at = 0
        while at < size and (part := os.pread(self._descriptor, size - at, at)):
            parts.append(part)
            at += len(part)
        return b"".join(parts)

    def write(self, data: bytes, at: int) -> None:
        """Write all of `data`, with as many system calls as needed."""
        rest = memoryview(data)
        while rest:
            written = os.pwrite(self._descriptor, rest, at)
            rest = rest[written:]
            at = at + written

    def truncate(self, size: int) -> None:
        """Set the length of the file; new bytes are zero."""
        os.ftruncate(self._descriptor, size)

    def sync(self) -> None:
        """Call `fsync`."""
        os.fsync(self._descriptor)

    def close(self) -> None:
        """Close the file."""
        if self._open:
            self._open = False
            os.close(self._descriptor)


class OsDisk:
    """A folder of the file system. It is locked against other processes until `close`."""

    def __init__(self, folder: Path, owner: str) -> None:
        """Lock the folder. It is created if it does not exist.

        :param owner: the name that other processes report if they try to open the folder too
        :raises ConfigError: if the folder cannot be used, or is open in another process;
            the message names that process
        """
        self._folder = folder
        try:
            folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            lock = os.open(folder / "lock", os.O_RDWR | os.O_CREAT, 0o600)
        except OSError as error:
            raise ConfigError(
                f"cannot use the control log in {folder}: {error.strerror}",
                fix="choose a folder that is writable",
                item=str(folder),
            ) from error
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.ftruncate(lock, 0)
            os.pwrite(lock, f"process {os.getpid()} ({owner})".encode(), 0)
        except BlockingIOError:
            holder = os.pread(lock, 200, 0).decode(errors="replace") or "unknown"
            os.close(lock)
            raise ConfigError(
                f"the control log in {folder} is open in another process: {holder}",
                fix="stop that process first, or choose another folder",
                item=str(folder),
                holder=holder,
            ) from None
        except OSError as error:
            os.close(lock)
            raise ConfigError(
                f"cannot lock the control log in {folder}: {error.strerror}", item=str(folder)
            ) from error
        self._lock: int | None = lock

    def open(self, name: str) -> DiskFile:
        """Open a file."""
        return OsFile(self._folder / name)

    def names(self) -> set[str]:
        """Return the names of all files."""
        return {path.name for path in self._folder.iterdir()}

    def remove(self, name: str) -> None:
        """Delete a file if it exists."""
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._folder / name)

    def sync_folder(self) -> None:
        """Call `fsync` for the folder."""
        sync_path(self._folder)

    def close(self) -> None:
        """Unlock the folder."""
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None
