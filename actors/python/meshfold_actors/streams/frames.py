"""The frames of byte streams. Each frame is one event of the route of a port.

    kind u8 | stream id, 16 bytes | index u64, little-endian | body

The index counts the frames of one stream from 0, so a reader notices gaps and duplicates.
"""

import struct
from dataclasses import dataclass
from typing import Final

from meshfold_core.errors import DecodeError
from meshfold_core.model.crossing import FRAMES

__all__ = ("BEGIN", "DATA", "END", "ERROR", "FRAME_BYTES_MAX", "STREAMS_MAX", "Frame")

#: The kinds of frames. The body is the content type, the data, nothing, and the reason.
BEGIN, DATA, END, ERROR = range(4)
#: The size of the largest body. With it, a capacity in events is also a bound in bytes.
FRAME_BYTES_MAX: Final = 256 * 1024
#: How many streams may be open on one port.
STREAMS_MAX: Final = 64
_HEADER: Final = struct.Struct("<B16sQ")


@dataclass(frozen=True, slots=True)
class Frame:
    """A frame of a byte stream."""

    kind: int
    stream: bytes
    index: int
    body: bytes = b""

    def encode(self) -> bytes:
        """Return the value of the event."""
        return _HEADER.pack(self.kind, self.stream, self.index) + self.body

    @classmethod
    def decode(cls, data: bytes) -> Frame:
        """Read the value of an event.

        :raises DecodeError: if it is not a frame
        """
        if _HEADER.size <= len(data) <= _HEADER.size + FRAME_BYTES_MAX:
            kind, stream, index = _HEADER.unpack_from(data)
            if kind in (DATA, END, ERROR) or (kind, index) == (BEGIN, 0):
                return cls(kind, stream, index, data[_HEADER.size :])
        raise DecodeError("this is not a frame of a byte stream", reason="decode", schema=FRAMES.name)
