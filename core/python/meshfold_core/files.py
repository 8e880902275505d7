"""Crash-safe writes of small files."""

import os
import threading
from pathlib import Path

__all__ = ("replace_file", "sync_path")


def sync_path(path: Path) -> None:
    """Flush a file's contents, or a folder's entries, to disk with fsync. Raises `OSError`."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def replace_file(path: Path, data: bytes, mode: int = 0o666, *, is_shared: bool = False) -> None:
    """Replace a file atomically and durably. A symbolic link is replaced, not followed.

    :param mode: the permissions of the new file, before the umask
    :param is_shared: whether other processes may replace it at the same time. The last one wins
    :raises OSError: if the write fails. The error always names the file, even if the disk is full
    """
    writer = f".{threading.get_native_id()}" if is_shared else ""
    temporary = path.with_name(f"{path.name}{writer}.new")
    try:
        # An existing file with this name could be a symbolic link, or be readable by other users.
        temporary.unlink(missing_ok=True)
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    except OSError as error:
        error.filename = error.filename or str(path)
        raise
    sync_path(path.parent)
