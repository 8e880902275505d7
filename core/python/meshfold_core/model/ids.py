"""The string form of event ids.

An id has 52 characters: the base32 encoding of the producer, incarnation, route tag and sequence number.
"""

import base64
import re
import struct

from meshfold_core.errors import WiringError

__all__ = ("event_id", "parse_event_id")

#: The last character has one bit of the id, and four that are zero.
_CANONICAL = re.compile("[a-z2-7]{51}[aq]")
#: `int` decodes base32 ten times as fast as `base64` does, but has other digits.
_AS_DIGITS = str.maketrans("abcdefghijklmnopqrstuvwxyz234567", "0123456789abcdefghijklmnopqrstuv")


def event_id(producer: bytes, incarnation: bytes, route_tag: bytes, seq: int) -> str:
    """Return the id of an event from three 8-byte tags and the sequence number.

    :raises WiringError: if the number is negative or has more than 64 bits
    """
    try:
        raw = struct.pack(">8s8s8sQ", producer, incarnation, route_tag, seq)
    except struct.error:
        raise WiringError(
            f"{seq!r:.60} is not an event number", fix="use an int from 0 to 2^64 - 1"
        ) from None
    return base64.b32encode(raw).decode().rstrip("=").lower()


def parse_event_id(text: str) -> tuple[bytes, bytes, bytes, int]:
    """Split an event id into (producer, incarnation, route tag, sequence number).

    :raises WiringError: if `text` is not an event id in canonical form
    """
    if not _CANONICAL.fullmatch(text):
        raise WiringError(
            f"{text[:60]!r} is not an event id",
            fix="copy one from `event.id` or `meshfold route latest`"
            + (", or select by route with `meshfold why --route`" if "/" in text else ""),
            item=text,
        )
    raw = (int(text.translate(_AS_DIGITS), 32) >> 4).to_bytes(32)
    producer, incarnation, route_tag, seq = struct.unpack(">8s8s8sQ", raw)
    return producer, incarnation, route_tag, seq
