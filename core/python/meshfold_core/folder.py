"""Confined file access for templates and connectors.

A path is checked once, after its symbolic links have been resolved. After that, `Folder` follows no links and
accepts only plain file names. This prevents path traversal, both through a link that is created after the
check and through a name that was read from a file.
"""

import contextlib
import errno
import os
import stat
from pathlib import Path
from typing import BinaryIO, Final, Literal, Self

__all__ = ("Folder", "open_to_read", "read_at_most")

#: The flags for opening an intermediate folder. With `O_PATH`, no permission to list the folder is required.
_PASS: Final = getattr(os, "O_PATH", os.O_RDONLY) | os.O_DIRECTORY | os.O_NOFOLLOW


class Folder:
    """A handle to an open folder, usable as a context manager. Templates get one from `Effects.open_folder`.

    All methods raise `OSError` on failure, including for a name that is empty, is `.` or `..`, or contains
    `/`. Other processes may write to the same folder, so treat its contents as untrusted input.

    :param path: an absolute path without symbolic links or `..`
    :param make: whether to create the folder and any missing parents, and sync them to disk
    """

    def __init__(self, path: Path, *, make: bool = False) -> None:
        if not path.is_absolute():
            raise OSError(errno.EINVAL, "the path is not absolute", str(path))
        self.path = Path(path.anchor)
        self._descriptor = os.open(path.anchor, _PASS)
        try:
            for name in path.parts[1:]:
                if make:
                    self.make_folder(name)
                parent = self._descriptor
                self._descriptor = os.open(_plain(name), _PASS, dir_fd=parent)
                os.close(parent)
                self.path /= name
        except BaseException:
            self.close()
            raise

    def open(self, name: str, mode: Literal["rb", "xb", "x+b", "a+b"], *, access: int = 0o666) -> BinaryIO:
        """Open a regular file. Rejects symbolic links, and pipes and devices, which could block forever.

        :param mode: as for the built-in `open`
        :param access: the permissions of a new file, before the umask is applied
        """

        def opener(_: object, flags: int) -> int:
            opened = os.open(name, flags | os.O_NOFOLLOW | os.O_NONBLOCK, access, dir_fd=self._descriptor)
            if not stat.S_ISREG(os.fstat(opened).st_mode):
                os.close(opened)
                raise OSError(errno.EINVAL, "it is not a regular file", name)
            return opened

        return open(str(self.path / _plain(name)), mode, opener=opener)

    def read(self, name: str, bytes_max: int) -> bytes:
        """Return the contents of a regular file. Raises `OSError` if it is larger than `bytes_max`."""
        with self.open(name, "rb") as file:
            data = file.read(min(os.fstat(file.fileno()).st_size, bytes_max) + 1)
            if len(data) <= bytes_max and (more := file.read(1)):
                # The file has grown, or its file system does not report sizes.
                data += more + file.read(bytes_max - len(data))
        if len(data) > bytes_max:
            raise OSError(errno.EFBIG, f"it has more than {bytes_max} bytes", name)
        return data

    def status(self, name: str) -> os.stat_result | None:
        """Return the status of an entry, or None if it does not exist. Symbolic links are not followed."""
        try:
            return os.stat(_plain(name), dir_fd=self._descriptor, follow_symlinks=False)
        except FileNotFoundError:
            return None

    def names(self) -> list[str]:
        """Return the names of all entries, sorted."""
        opened = os.open(".", os.O_RDONLY, dir_fd=self._descriptor)
        try:
            return sorted(os.listdir(opened))
        finally:
            os.close(opened)

    def make_folder(self, name: str, *, access: int = 0o777) -> None:
        """Create a folder unless the name exists, and sync the change to disk."""
        if self.status(name) is None:
            with contextlib.suppress(FileExistsError):
                os.mkdir(name, access, dir_fd=self._descriptor)
            self.sync()

    def replace(self, source: str, target: str) -> None:
        """Rename an entry atomically, replacing any existing target, and sync the change to disk."""
        os.replace(_plain(source), _plain(target), src_dir_fd=self._descriptor, dst_dir_fd=self._descriptor)
        self.sync()

    def remove(self, name: str) -> None:
        """Remove a file or a link, if it exists."""
        with contextlib.suppress(FileNotFoundError):
            os.unlink(_plain(name), dir_fd=self._descriptor)

    def sync(self) -> None:
        """Sync the folder's entries to disk."""
        opened = os.open(".", os.O_RDONLY, dir_fd=self._descriptor)
        try:
            os.fsync(opened)
        finally:
            os.close(opened)

    def close(self) -> None:
        """Close the handle. Files that were opened through it stay open. Idempotent."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _plain(name: str) -> str:
    if name in ("", ".", "..") or "/" in name or "\0" in name:
        raise OSError(errno.EINVAL, "it is not the plain name of a file", name[:300])
    return name


def open_to_read(path: Path) -> BinaryIO:
    """Open a regular file for reading, through its parent `Folder`. Raises `OSError`."""
    with Folder(path.parent) as folder:
        return folder.open(path.name, "rb")


def read_at_most(path: Path, bytes_max: int) -> bytes:
    """Read a regular file through its parent `Folder`. Raises `OSError`, including if it is too large."""
    with Folder(path.parent) as folder:
        return folder.read(path.name, bytes_max)
