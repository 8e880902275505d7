"""Removes the temporary folders of `up` processes that were killed."""

import fcntl
import os
import shutil
import tempfile
import time
from pathlib import Path
from typing import Final

__all__ = ("PREFIX", "remove_stale")

PREFIX: Final = "meshfold-"
#: Younger folders are kept, because their process may not have the lock yet.
AGE_S_MIN: Final = 60.0


def remove_stale(folder: Path | None = None, *, now_s: float | None = None) -> list[Path]:
    """Remove the temporary meshes of this user whose lock nobody holds. Return their folders.

    :param folder: the folder with the meshes; None is the system's folder for temporary files
    :param now_s: seconds since 1970
    """
    now_s = time.time() if now_s is None else now_s
    removed: list[Path] = []
    for path in (folder or Path(tempfile.gettempdir())).glob(f"{PREFIX}*"):
        try:
            lock = path / "lock"
            mine = not path.is_symlink() and path.is_dir() and path.stat().st_uid == os.getuid()
            if not mine or now_s - lock.stat().st_mtime < AGE_S_MIN:
                continue
            with lock.open("rb") as file:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                shutil.rmtree(path)
        except OSError:
            # It is in use, or was removed meanwhile.
            continue
        removed.append(path)
    return removed
