"""A guard against decompression bombs in received Arrow messages.

A compressed message states its uncompressed size, and a reader would allocate that size first. Routes
therefore accept only uncompressed messages; the mesh compresses frames with its own limit. The message is a
flatbuffer: tables with a vtable of 16-bit slots.
"""

import struct
from typing import Final

__all__ = ("check_message",)

_CONTINUATION: Final = b"\xff\xff\xff\xff"
_RECORD_BATCH: Final = 3
#: Slots of the tables Message and RecordBatch, by the order of their fields.
_HEADER_TYPE = 1
_HEADER = 2
_COMPRESSION = 3


def check_message(data: bytes) -> None:
    """Check that the bytes are one message with an uncompressed record batch.

    :raises ValueError: if they are not
    """
    if len(data) < 8 or data[:4] != _CONTINUATION:
        raise ValueError("the data is not an Arrow message")
    (size,) = struct.unpack_from("<i", data, 4)
    if size < 8 or size > len(data) - 8:
        raise ValueError("the Arrow message has an invalid length")
    meta = data[8 : 8 + size]
    try:
        message = _u32(meta, 0)
        kind = _slot(meta, message, _HEADER_TYPE)
        if kind is None or meta[kind] != _RECORD_BATCH:
            raise ValueError("the Arrow message is not a record batch")
        header = _slot(meta, message, _HEADER)
        if header is None:
            raise ValueError("the Arrow message has no header")
        if _slot(meta, header + _u32(meta, header), _COMPRESSION) is not None:
            raise ValueError("a compressed Arrow body")
    except struct.error, IndexError:
        raise ValueError("the Arrow message has invalid offsets") from None


def _u32(meta: bytes, at: int) -> int:
    if at < 0:
        raise IndexError(at)
    (number,) = struct.unpack_from("<I", meta, at)
    return int(number)


def _slot(meta: bytes, table: int, slot: int) -> int | None:
    """Return the offset of a field in a table. None if the field has its default."""
    (back,) = struct.unpack_from("<i", meta, table)
    vtable = table - back
    if vtable < 0:
        raise IndexError(vtable)
    size, _ = struct.unpack_from("<HH", meta, vtable)
    at = 4 + 2 * slot
    if at + 2 > size:
        return None
    (offset,) = struct.unpack_from("<H", meta, vtable + at)
    return table + int(offset) if offset else None
