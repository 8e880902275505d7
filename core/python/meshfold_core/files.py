"""Writing small files so that they survive a power failure."""

import os
from pathlib import Path

__all__ = ("replace_file", "sync_path")


def sync_path(path: Path) -> None:
    """Wait until the contents of a file, or the names in a folder, are on disk. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def replace_file(path: Path, data: bytes, mode: int = 0o666) -> None:
    """Replace a file atomically and durably. A symbolic link is replaced, not followed.

    :param mode: the permissions of the new file, before the umask
    :raises OSError: with the name of the file, which the system leaves out if the disk is full
    """
    temporary = path.with_name(path.name + ".new")
    try:
        # What has this name may be a link, or readable by others.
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
