"""Opens and replaces files for templates. Paths come from `Effects.check_path`, so they have no links.

No link is followed here. One that appears after the check is an error, and cannot lead out of the allowed folders.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
from collections.abc import Generator
from pathlib import Path
from typing import BinaryIO, Final

__all__ = ("Draft", "open_to_read")

#: Opens a folder on the way. With `O_PATH`, that needs no right to list it.
_PASS: Final = getattr(os, "O_PATH", os.O_RDONLY) | os.O_DIRECTORY | os.O_NOFOLLOW


@contextlib.contextmanager
def _folder_of(path: Path, *, make: bool = False) -> Generator[int]:
    folder = os.open(path.anchor, _PASS)
    try:
        for name in path.parent.parts[1:]:
            if make and not os.access(name, os.F_OK, dir_fd=folder):
                with contextlib.suppress(FileExistsError):
                    os.mkdir(name, dir_fd=folder)
                _sync(folder)
            parent, folder = folder, os.open(name, _PASS, dir_fd=folder)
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


class Draft:
    """A temporary file beside its target. The target changes only in `replace` and `append`. All methods raise `OSError`."""

    def __init__(self, target: Path, *, make_folders: bool) -> None:
        self.target, self._name = target, f".meshfold-{os.urandom(8).hex()}.tmp"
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
        self.file.flush()
        os.fsync(self.file.fileno())
        os.replace(self._name, self.target.name, src_dir_fd=self._folder, dst_dir_fd=self._folder)
        _sync(self._folder)
        return self.file.tell()

    def append(self) -> int:
        """Add the draft to the target, on disk. Return the size of the target. After an error, it has its old size."""
        self.file.seek(0)
        opened = _open(self._folder, self.target.name, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        self._stack.callback(os.close, opened)
        before = os.fstat(opened).st_size
        try:
            with os.fdopen(opened, "ab", closefd=False) as target:
                shutil.copyfileobj(self.file, target)
            os.fsync(opened)
        except OSError:
            os.ftruncate(opened, before)
            raise
        if not before:
            _sync(self._folder)
        return os.fstat(opened).st_size

    def close(self) -> None:
        """Remove what is left of the draft."""
        self._stack.close()

    def _remove(self) -> None:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._name, dir_fd=self._folder)
