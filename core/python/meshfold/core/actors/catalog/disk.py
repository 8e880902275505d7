"""Opens and replaces files for templates. Paths come from `Effects.check_path`, so they have no links.

No link is followed here. One that appears after the check is an error, and cannot lead out of the allowed folders.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import stat
from collections.abc import Generator
from pathlib import Path
from typing import BinaryIO, Final

__all__ = ("Draft", "open_to_read", "repair")

#: Opens a folder on the way. With `O_PATH`, that needs no right to list it.
_PASS: Final = getattr(os, "O_PATH", os.O_RDONLY) | os.O_DIRECTORY | os.O_NOFOLLOW
#: Files are copied and compared in parts of this size.
_PART_BYTES: Final = 1 << 20
#: A journal has what is being appended, and then in so many bytes where it begins.
_OFFSET_BYTES: Final = 8


@contextlib.contextmanager
def _folder_of(path: Path, *, make: bool = False) -> Generator[int]:
    folder = os.open(path.anchor, _PASS)
    try:
        for name in path.parent.parts[1:]:
            if make and not os.access(name, os.F_OK, dir_fd=folder):
                with contextlib.suppress(FileExistsError):
                    os.mkdir(name, dir_fd=folder)
                _sync(folder)
            parent = folder
            folder = os.open(name, _PASS, dir_fd=folder)
            os.close(parent)
        yield folder
    finally:
        os.close(folder)


def _sync(folder: int) -> None:
    opened = os.open(".", os.O_RDONLY, dir_fd=folder)
    try:
        os.fsync(opened)
    finally:
        os.close(opened)


def _open(folder: int, name: str, flags: int) -> int:
    """Open a regular file. A pipe or a device could block forever."""
    opened = os.open(name, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o666, dir_fd=folder)
    if not stat.S_ISREG(os.fstat(opened).st_mode):
        os.close(opened)
        raise OSError(f"{name} is not a regular file")
    return opened


def open_to_read(path: Path) -> BinaryIO:
    """Open a regular file. Raises `OSError`."""
    with _folder_of(path) as folder:
        return os.fdopen(_open(folder, path.name, os.O_RDONLY), "rb")


def repair(target: Path) -> None:
    """Remove the part of a value that was being appended during a crash. Raises `OSError`."""
    with contextlib.suppress(FileNotFoundError), _folder_of(target) as folder:
        os.stat(_journal_of(target.name), dir_fd=folder)
        with _whole(folder, target.name):
            pass


def _journal_of(name: str) -> str:
    return f".meshfold-{hashlib.sha256(os.fsencode(name)).hexdigest()[:16]}.append"


@contextlib.contextmanager
def _whole(folder: int, name: str) -> Generator[int]:
    """Open and lock a file to append to it. Before and afterwards, take back an append that is not complete."""
    with contextlib.ExitStack() as stack:
        target = _open(folder, name, os.O_RDWR | os.O_CREAT | os.O_APPEND)
        stack.callback(os.close, target)
        fcntl.flock(target, fcntl.LOCK_EX)
        _roll_back(folder, name, target)
        stack.callback(_roll_back, folder, name, target)
        yield target


def _roll_back(folder: int, name: str, target: int) -> None:
    """Remove the journal. If the file ends with a part of it, remove that first. What others have written stays."""
    with contextlib.suppress(FileNotFoundError):
        with os.fdopen(_open(folder, _journal_of(name), os.O_RDONLY), "rb") as journal:
            size = journal.seek(-_OFFSET_BYTES, os.SEEK_END)
            begin = int.from_bytes(journal.read())
            end = os.fstat(target).st_size
            journal.seek(0)
            parts = (os.pread(target, _PART_BYTES, at) for at in range(begin, end, _PART_BYTES))
            if begin < end < begin + size and all(part == journal.read(len(part)) for part in parts):
                os.ftruncate(target, begin)
                os.fsync(target)
        os.unlink(_journal_of(name), dir_fd=folder)


class Draft:
    """A temporary file beside its target. The target changes only in `replace` and `append`. All methods raise `OSError`."""

    def __init__(self, target: Path, *, make_folders: bool) -> None:
        self.target = target
        self._name = f".meshfold-{os.urandom(8).hex()}.tmp"
        with contextlib.ExitStack() as stack:
            self._folder = stack.enter_context(_folder_of(target, make=make_folders))
            opened = _open(self._folder, self._name, os.O_RDWR | os.O_CREAT | os.O_EXCL)
            stack.callback(self._remove)
            self.file: BinaryIO = stack.enter_context(os.fdopen(opened, "w+b"))
            with contextlib.suppress(FileNotFoundError):
                os.fchmod(opened, os.stat(target.name, dir_fd=self._folder).st_mode & 0o777)
            self._stack = stack.pop_all()

    def replace(self) -> int:
        """Make the draft the target, on disk. Return its size."""
        self._rename(self.target.name)
        return self.file.tell()

    def append(self) -> int:
        """Add the draft to the target, on disk. Return the size of the target. After an error, it has its old size."""
        with _whole(self._folder, self.target.name) as target:
            size = self.file.tell()
            before = os.fstat(target).st_size
            done = 0
            self.file.write(before.to_bytes(_OFFSET_BYTES))
            self._rename(_journal_of(self.target.name))
            try:
                while done < size:
                    done += os.write(
                        target, os.pread(self.file.fileno(), min(size - done, _PART_BYTES), done)
                    )
                os.fsync(target)
            except OSError:
                os.ftruncate(target, before)
                raise
            return os.fstat(target).st_size

    def _rename(self, name: str) -> None:
        self.file.flush()
        os.fsync(self.file.fileno())
        os.replace(self._name, name, src_dir_fd=self._folder, dst_dir_fd=self._folder)
        _sync(self._folder)

    def close(self) -> None:
        """Remove what is left of the draft."""
        self._stack.close()

    def _remove(self) -> None:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._name, dir_fd=self._folder)
