"""Writing small files so that they survive a power failure."""

import os
from pathlib import Path

__all__ = ("sync_path",)


def sync_path(path: Path) -> None:
    """Wait until the contents of a file, or the names in a folder, are on disk. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
