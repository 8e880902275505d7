"""Atomic replacement of files, and atomic appends.

Paths must come from `Effects.check_path`.
"""

import contextlib
import fcntl
import hashlib
import os
import stat
from collections.abc import Generator
from pathlib import Path
from typing import Final

from meshfold_core.folder import Folder

__all__ = ("Draft", "repair")

#: Files are copied and compared in parts of this size.
_PART_BYTES: Final = 1 << 20
#: A journal holds the data being appended, followed by its start offset in this many bytes.
_OFFSET_BYTES: Final = 8


def repair(target: Path) -> None:
    """Remove the part of a value that was being appended during a crash. Raises `OSError`."""
    with contextlib.suppress(FileNotFoundError), Folder(target.parent) as folder:
        if folder.status(_journal_of(target.name)) is not None:
            with _whole(folder, target.name):
                pass


def _journal_of(name: str) -> str:
    return f".meshfold-{hashlib.sha256(os.fsencode(name)).hexdigest()[:16]}.append"


@contextlib.contextmanager
def _whole(folder: Folder, name: str) -> Generator[int]:
    """Open and lock a file for appending, and roll back any incomplete append before and after."""
    with contextlib.ExitStack() as stack:
        target = stack.enter_context(folder.open(name, "a+b")).fileno()
        fcntl.flock(target, fcntl.LOCK_EX)
        _roll_back(folder, name, target)
        stack.callback(_roll_back, folder, name, target)
        yield target


def _roll_back(folder: Folder, name: str, target: int) -> None:
    """Remove the journal. If the file ends with a part of it, remove that first.
    What others have written stays.
    """
    with contextlib.suppress(FileNotFoundError), folder.open(_journal_of(name), "rb") as journal:
        size = journal.seek(max(os.fstat(journal.fileno()).st_size - _OFFSET_BYTES, 0))
        begin = int.from_bytes(journal.read(_OFFSET_BYTES))
        end = os.fstat(target).st_size
        journal.seek(0)
        parts = (os.pread(target, _PART_BYTES, at) for at in range(begin, end, _PART_BYTES))
        if begin < end < begin + size and all(part == journal.read(len(part)) for part in parts):
            os.ftruncate(target, begin)
            os.fsync(target)
        folder.remove(_journal_of(name))


class Draft:
    """A temporary file beside its target. The target changes only in `replace` and `append`.
    All methods raise `OSError`.
    """

    def __init__(self, target: Path, *, make_folders: bool) -> None:
        self.target = target
        self._name = f".meshfold-{os.urandom(8).hex()}.tmp"
        with contextlib.ExitStack() as stack:
            self._folder = stack.enter_context(Folder(target.parent, make=make_folders))
            stack.callback(self._folder.remove, self._name)
            self.file = stack.enter_context(self._folder.open(self._name, "x+b"))
            before = self._folder.status(target.name)
            if before is not None and not stat.S_ISLNK(before.st_mode):
                os.fchmod(self.file.fileno(), before.st_mode & 0o777)
            self._stack = stack.pop_all()

    def replace(self) -> int:
        """Make the draft the target, on disk. Return its size."""
        self._rename(self.target.name)
        return self.file.tell()

    def append(self) -> int:
        """Add the draft to the target, on disk. Return the size of the target.
        After an error, it has its old size.
        """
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
        self._folder.replace(self._name, name)

    def close(self) -> None:
        """Remove what is left of the draft."""
        self._stack.close()
