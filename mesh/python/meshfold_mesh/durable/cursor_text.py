"""The text format of every cursor: a fingerprint of the query and a compressed record, safe in a URL.

A cursor is not authenticated, because it grants nothing: a forged one only changes which events its user
gets. The fingerprint detects a cursor of another route, method or selection.
"""

import base64
import hashlib
import zlib
from typing import Final

from meshfold_core.errors import FrameRejected, WiringError
from meshfold_core.record_codec import VersionedCodec

__all__ = ("CURSOR_BYTES_MAX", "cursor_record", "cursor_text", "invalid_cursor")


#: The size limit of a record before compression.
CURSOR_BYTES_MAX: Final = 1024 * 1024
#: The maximum compression ratio, so that the work for a forged cursor is proportional to its length.
RATIO_MAX: Final = 16


def cursor_text(record: bytes, query: tuple[object, ...]) -> str:
    """Return the cursor for an encoded record."""
    # Decompression ignores the padding.
    compressed = zlib.compress(record).ljust(len(record) // RATIO_MAX + 1, b"\0")
    return base64.urlsafe_b64encode(_fingerprint(query) + compressed).decode().rstrip("=")


def cursor_record[T](text: str, codec: VersionedCodec[T], query: tuple[object, ...]) -> T:
    """Return the record of a cursor.

    :raises WiringError: if it is malformed, or belongs to another query
    """
    try:
        fingerprint = _fingerprint(query)
        data = base64.urlsafe_b64decode(text + "==")
        if not data.startswith(fingerprint):
            raise invalid_cursor()
        data = data.removeprefix(fingerprint)
        size_max = min(CURSOR_BYTES_MAX, RATIO_MAX * len(data))
        return codec.decode_untrusted(zlib.decompressobj().decompress(data, size_max))
    except ValueError, TypeError, FrameRejected, zlib.error:
        raise invalid_cursor() from None


def invalid_cursor() -> WiringError:
    """Return the error for a malformed or foreign cursor."""
    return WiringError(
        "this is not a cursor of this query",
        fix="pass it unchanged to the method that returned it, with the same route, since and conditions",
        item="cursor",
    )


def _fingerprint(query: tuple[object, ...]) -> bytes:
    return hashlib.sha256(repr(query).encode()).digest()[:6]
