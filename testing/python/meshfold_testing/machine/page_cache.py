"""Records how to undo the changes of files that are not synced yet, so that a power cut can discard them.

It covers the contents of files that Python code opens by their path. Changes of folders are durable at once.
"""

import contextlib
import os
import stat
from dataclasses import dataclass, field
from io import FileIO
from typing import Any

__all__ = ("PageCache",)


@dataclass
class _File:
    path: str
    #: the machine that has last opened it for writing
    machine: object
    synced_bytes: int
    #: the offsets and former contents of overwritten or truncated ranges, oldest first
    overwritten: list[tuple[int, bytes]] = field(default_factory=list[tuple[int, bytes]])


def _inode(file: Any) -> tuple[int, int] | None:
    """Identify a regular file, given its path or descriptor."""
    try:
        status = os.stat(file)
    except OSError, ValueError:
        return None
    return (status.st_dev, status.st_ino) if stat.S_ISREG(status.st_mode) else None


def _absolute(path: Any) -> str:
    return os.path.abspath(os.fsdecode(path))


class PageCache:
    """The files that the machines of one simulation write. A `file` is a path or a descriptor."""

    def __init__(self) -> None:
        self._files: dict[tuple[int, int] | None, _File] = {}
        self._databases: set[str] = set()

    def track(self, machine: object, path: Any, *, is_new: bool = False) -> bool:
        """Record that a machine writes a file. Return False if it is missing, or is a database."""
        if (inode := _inode(path)) is None or _absolute(path) in self._databases:
            return False
        known = self._files.get(inode)
        # The inode of a deleted file is used again.
        if is_new or known is None or known.machine is not machine or _inode(known.path) != inode:
            self._files[inode] = _File(_absolute(path), machine, os.stat(path).st_size)
        return True

    def add_database(self, path: str) -> None:
        """Leave a file of SQLite as it is at a power cut, because its syncs cannot be seen."""
        self._files.pop(_inode(path), None)
        self._databases.add(_absolute(path))

    def overwrite(self, file: Any, offset: int | None, size_bytes: int = -1) -> None:
        """Save a range that is about to change, by default up to the end. None is the current position."""
        if (known := self._files.get(_inode(file))) is None:
            return
        offset = os.lseek(file, 0, os.SEEK_CUR) if offset is None else offset
        if offset < known.synced_bytes:
            with contextlib.suppress(OSError), FileIO(known.path) as reader:
                reader.seek(offset)
                known.overwritten.append((offset, reader.read(size_bytes)))

    def sync(self, descriptor: int) -> None:
        """Make the current contents of a file durable."""
        if (known := self._files.get(_inode(descriptor))) is not None:
            known.synced_bytes = os.fstat(descriptor).st_size
            known.overwritten.clear()

    def renamed(self, source: Any, target: Any) -> None:
        """Follow a file or a folder to its new path."""
        source = _absolute(source)
        if os.path.isdir(target):
            for file in self._files.values():
                if file.path.startswith(source + os.sep):
                    file.path = _absolute(target) + file.path.removeprefix(source)
        elif (known := self._files.get(_inode(target))) is not None and known.path == source:
            known.path = _absolute(target)
        else:
            self._files.pop(_inode(target), None)

    def discard(self, machine: object) -> None:
        """Give each file of a machine the contents that it had at its last sync."""
        for inode, file in list(self._files.items()):
            if file.machine is machine:
                del self._files[inode]
                if _inode(file.path) == inode:
                    _restore(file)


def _restore(file: _File) -> None:
    status = os.stat(file.path)
    if not file.overwritten and status.st_size <= file.synced_bytes:
        return
    os.chmod(file.path, 0o600)
    with FileIO(file.path, "r+") as writer:
        os.chmod(file.path, stat.S_IMODE(status.st_mode))
        for offset, data in reversed(file.overwritten):
            writer.seek(offset)
            writer.write(data)
        writer.truncate(min(file.synced_bytes, writer.seek(0, os.SEEK_END)))
