"""How much memory this process uses, how much Linux lets it have, and how it reuses large buffers."""

import contextlib
import ctypes
import functools
import os
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

__all__ = ("LARGE_BYTES", "MemoryUse", "keep_large_buffers_apart", "memory_use")

#: The size from which a buffer is large.
LARGE_BYTES: Final = 1024 * 1024
#: The parameters of `mallopt`.
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
#: By the controllers of a line in `/proc/self/cgroup`: the folder of the hierarchy, and the file with the
#: limit. Version 2 of cgroups names no controllers.
_LIMIT_FILES: Final = {
    "": ("sys/fs/cgroup", "memory.max"),
    "memory": ("sys/fs/cgroup/memory", "memory.limit_in_bytes"),
}


class MemoryUse(NamedTuple):
    """The memory of a process."""

    #: without the pages of files, which the system can take back
    used_bytes: int
    #: the lowest limit of its container or service, or else the memory of the machine
    limit_bytes: int


def memory_use(root: Path = Path("/")) -> MemoryUse | None:
    """Return the memory of this process, or None if the system does not tell."""
    try:
        _, resident, shared, *_ = map(int, (root / "proc/self/statm").read_text().split())
        page_bytes = os.sysconf("SC_PAGE_SIZE")
        limits = [page_bytes * os.sysconf("SC_PHYS_PAGES"), *_cgroup_limits(root)]
    except OSError, ValueError:
        return None
    return MemoryUse(page_bytes * (resident - shared), min(limits))


@functools.cache
def keep_large_buffers_apart() -> None:
    """Let glibc give large buffers pages of their own from now on, unless the user has configured it.

    By default it moves them into the heap once it has seen a few. Small allocations then split their space,
    and the heap grows for the next ones.
    """
    is_configured = "MALLOC_MMAP_THRESHOLD_" in os.environ or "malloc" in os.environ.get("GLIBC_TUNABLES", "")
    if hasattr(ctypes.pythonapi, "gnu_get_libc_version") and not is_configured:
        ctypes.pythonapi.mallopt(_M_MMAP_THRESHOLD, LARGE_BYTES)
        ctypes.pythonapi.mallopt(_M_TRIM_THRESHOLD, 2 * LARGE_BYTES)


def _cgroup_limits(root: Path) -> Iterator[int]:
    for line in (root / "proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers in _LIMIT_FILES:
            hierarchy, name = _LIMIT_FILES[controllers]
            group = PurePosixPath(path.lstrip("/"))
            for folder in (group, *group.parents):
                # A container sees its own group at the top, and a group without a limit says `max`.
                with contextlib.suppress(OSError, ValueError):
                    yield int((root / hierarchy / folder / name).read_text())
