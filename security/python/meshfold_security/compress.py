"""zstd compression of frame sections, with a limit on the decompressed size.

Sections are compressed before they are encrypted. `zstandard` allocates whatever size the compressed data
declares, and ignores `max_output_size` in that case. To stop decompression bombs, `unpack` checks the
declared size first. The output can never exceed it.
"""

import threading
from functools import cache
from typing import Final

import zstandard

from meshfold_core.errors import FrameRejected

__all__ = ("SECTION_BYTES_MAX", "pack", "unpack")

SECTION_BYTES_MAX: Final = 4 * 1024 * 1024
_WINDOW_MAX: Final = 8 * 1024 * 1024
#: The faster levels gain nothing overall, because their larger frames take longer to hash.
_LEVEL: Final = 1
_LARGE_BYTES: Final = 128 * 1024


class _Contexts(threading.local):
    """One compressor and one decompressor for each thread.

    Creating them for each call would cost 10 % more time.
    """

    def __init__(self) -> None:
        self.packer = zstandard.ZstdCompressor(level=_LEVEL, write_content_size=True)
        self.unpacker = zstandard.ZstdDecompressor(max_window_size=_WINDOW_MAX)


_CONTEXTS: Final = _Contexts()


@cache
def _keep_free_memory() -> None:
    """Stop glibc from returning the buffers of large frames to the operating system.

    Returning them costs a page fault for every 4 KiB of the next frame. glibc retains twice the size of the
    largest block that was freed; see the dynamic `M_MMAP_THRESHOLD` in mallopt(3).
    """
    bytes(SECTION_BYTES_MAX)


def pack(data: bytes) -> bytes:
    """Compress data. The result can be larger than the input; use the input then."""
    if len(data) > _LARGE_BYTES:
        _keep_free_memory()
    return _CONTEXTS.packer.compress(data)


def unpack(data: bytes) -> bytes:
    """Decompress data that `pack` returned.

    :raises FrameRejected: with reason `inflate` if the data is invalid or too large.
        Never more than the limit is allocated
    """
    try:
        params = zstandard.get_frame_parameters(data)
        if (
            params.dict_id
            or not 0 <= params.content_size <= SECTION_BYTES_MAX
            or params.window_size > _WINDOW_MAX
        ):
            raise FrameRejected("inflate", "compressed data with an invalid size, window or dictionary")
        if params.content_size > _LARGE_BYTES:
            _keep_free_memory()
        out = _CONTEXTS.unpacker.decompress(data, allow_extra_data=False)
        if len(out) != params.content_size:
            raise FrameRejected("inflate", "compressed data does not have the size that it states")
    except (zstandard.ZstdError, MemoryError, OverflowError) as error:
        raise FrameRejected("inflate", str(error)) from None
    return out
