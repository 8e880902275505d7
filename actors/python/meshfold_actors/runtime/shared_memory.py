"""Shared memory for passing large ticks and results to and from a worker process.

One process writes the data and sends its location through the pipe. The other copies the data out, after
which the writer may reuse the space.
"""

import mmap
import os
import sys
import tempfile
from typing import Final, NamedTuple, TypeAlias

__all__ = ("Packed", "SharedMemory")

#: Smaller data goes through the pipe, as does data that would grow the memory beyond the maximum.
SHARED_BYTES_MIN: Final = 32 * 1024
SHARED_BYTES_MAX: Final = 256 * 1024 * 1024


class _Place(NamedTuple):
    start: int
    end: int


#: What is sent through the pipe: some bytes, or their place.
Packed: TypeAlias = bytearray | _Place


class SharedMemory:
    """Memory without a name, which grows as needed. It is freed when both processes have closed it or ended.

    :param descriptor: of the other process's memory. None creates one
    """

    def __init__(self, descriptor: int | None = None) -> None:
        self.descriptor = _create() if descriptor is None else descriptor
        self._mapped = memoryview(b"")
        self._used = 0
        #: what to send for the last `room`
        self.last: Packed = bytearray()

    def reuse(self) -> None:
        """Record that the other process has read everything."""
        self._used = 0

    def room(self, size: int) -> bytearray | memoryview:
        """Return a buffer of this size, to be filled."""
        place = _Place(self._used, self._used + size)
        if size >= SHARED_BYTES_MIN and place.end <= SHARED_BYTES_MAX:
            if place.end > len(self._mapped):
                os.ftruncate(self.descriptor, 1 << place.end.bit_length())
            self._used = place.end
            self.last = place
        else:
            self.last = bytearray(size)
        return self.read(self.last)

    def read(self, packed: Packed) -> bytearray | memoryview:
        """Return the bytes that were sent. They are valid until the other process sends again."""
        if not isinstance(packed, _Place):
            return packed
        if packed.end > len(self._mapped):
            self._mapped = memoryview(mmap.mmap(self.descriptor, 0))
        return self._mapped[packed.start : packed.end]

    def close(self) -> None:
        """Release the memory."""
        self._mapped = memoryview(b"")
        os.close(self.descriptor)


def _create() -> int:
    # A Python that was built for an old C library, as those of conda are, lacks this function.
    if sys.platform == "linux" and hasattr(os, "memfd_create"):
        # Unlike /dev/shm, which has 64 MB in a container, this counts only as memory of the process.
        return os.memfd_create("meshfold actor")
    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())
