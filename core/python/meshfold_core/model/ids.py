"""The string form of event ids.

An id has 52 characters: the base32 encoding of the producer, incarnation, route tag and sequence number.
"""

import base64
import binascii
import struct

from meshfold_core.errors import WiringError

__all__ = ("event_id", "parse_event_id")

_TEXT_LENGTH = 52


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
    try:
        if len(text) != _TEXT_LENGTH or not text.isascii():
            raise ValueError
        raw = base64.b32decode(text.upper() + "====")
        producer, incarnation, route_tag, seq = struct.unpack(">8s8s8sQ", raw)
        if event_id(producer, incarnation, route_tag, seq) != text:
            raise ValueError
    except ValueError, binascii.Error:
        raise WiringError(
            f"{text[:60]!r} is not an event id",
            fix="copy one from `event.id` or `meshfold route latest`"
            + (", or select by route with `meshfold why --route`" if "/" in text else ""),
            item=text,
        ) from None
    return producer, incarnation, route_tag, seq
