"""A parser for binary records with a fixed layout.

`Reader` checks every length, so a truncated or oversized record raises `FrameRejected` and nothing else.
"""

import struct
from typing import Any

from meshfold_core.errors import FrameRejected

__all__ = ("Reader",)


class Reader:
    """Reads fields from a byte string, one after the other.

    Raises `FrameRejected` with reason `short` if bytes are missing,
    and with reason `format` if bytes are left over.
    """

    def __init__(self, data: bytes) -> None:
        self._data = data
        #: How many bytes have been read.
        self.at = 0

    def take(self, size: int) -> bytes:
        """Return the next `size` bytes."""
        if self.at + size > len(self._data):
            raise FrameRejected("short", f"the record ends after {len(self._data)} bytes")
        part = self._data[self.at : self.at + size]
        self.at += size
        return part

    def unpack(self, form: str) -> tuple[Any, ...]:
        """Return the next fields, for a format of `struct`."""
        return struct.unpack(form, self.take(struct.calcsize(form)))

    def text(self) -> str:
        """Return the next string: a length byte followed by UTF-8."""
        (size,) = self.take(1)
        try:
            return self.take(size).decode()
        except UnicodeDecodeError:
            raise FrameRejected("format", "a string is not valid UTF-8") from None

    def end(self) -> None:
        """Check that no bytes are left."""
        if self.at != len(self._data):
            raise FrameRejected("format", f"{len(self._data) - self.at} bytes after the end of the record")
