"""Hash linking of small stored frames, which saves signature verifications during catch-up.

The metadata of each linked frame starts with a digest of the previous frame. The signature of the last frame
in a run therefore covers the whole run, and a reader that catches up verifies only that one. Each frame still
has its own signature for readers that receive it alone.

Invariant: no content of a frame is returned unless a valid signature of its sender covers the frame, either
directly or through the links.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterable
from typing import Final, NamedTuple

from meshfold_native import SectionKey
from meshfold_security.compress import unpack
from meshfold_security.frame import HEADER_BYTES, SIGNATURE_BYTES, Flags

__all__ = ("LINKED_BYTES_MAX", "LINK_BYTES", "LinkedFrame", "follow_links", "inflate", "link_to")

#: 128 bits resist second preimages. A collision would only let a sender vouch for two of its own frames.
LINK_BYTES: Final = 16
#: A larger frame is not linked to, because its signature is a small part of its cost.
LINKED_BYTES_MAX: Final = 4096
#: A run ends when it has this size after decompression. A small frame can inflate to megabytes.
INFLATED_BYTES: Final = 1024 * 1024
_FLAGS: Final = Flags.ENC | Flags.SIG | Flags.LINKED
_COMPRESSED: Final = Flags.ZSTD_META | Flags.ZSTD_PAYLOAD
#: The fields of a header that a run has in common: version, suite and kind; route, sender and incarnation;
#: generation; schema and key.
_COMMON: Final = struct.Struct(">3sx2s2x24s8x4s28x24s")
_OWN: Final = struct.Struct(">3xB2xH24xQ8xQQII")


class LinkedFrame(NamedTuple):
    """A frame of a run. Its sections are decrypted, but still compressed."""

    flags: int
    n_events: int
    hlc: int
    meta: bytes
    payload: bytes


def link_to(frame: bytes) -> bytes:
    """Return the digest that links the next frame to this one, or empty bytes if this one is too large."""
    return hashlib.sha256(frame).digest()[:LINK_BYTES] if len(frame) <= LINKED_BYTES_MAX else b""


def follow_links(
    previous: bytes,
    frames: Iterable[bytes],
    meta_key: tuple[SectionKey, bytes],
    payload_key: tuple[SectionKey, bytes],
) -> list[LinkedFrame]:
    """Decrypt frames as long as each continues the one before it.

    The caller must verify the signature of the last one.

    :param meta_key: the key of the previous frame's metadata, with the associated data after the header;
        `payload_key` likewise
    """
    common = _COMMON.unpack_from(previous)
    _, n_events, first_seq, _, _, _, _ = _OWN.unpack_from(previous)
    linked: list[LinkedFrame] = []
    for frame in frames:
        next_seq = first_seq + n_events
        flags, n_events, first_seq, counter, hlc, meta_bytes, payload_bytes = _OWN.unpack_from(frame)
        middle = HEADER_BYTES + meta_bytes
        is_whole = len(frame) == middle + payload_bytes + SIGNATURE_BYTES <= LINKED_BYTES_MAX
        is_next = first_seq == next_seq and n_events > 0 and counter < 1 << 63
        if not (
            is_whole and is_next and flags & ~_COMPRESSED == _FLAGS and _COMMON.unpack_from(frame) == common
        ):
            break
        head = frame[:HEADER_BYTES]
        meta = meta_key[0].open(counter, frame[HEADER_BYTES:middle], b"MF1m" + head + meta_key[1])
        payload = payload_key[0].open(
            counter + 1, frame[middle:-SIGNATURE_BYTES], b"MF1d" + head + payload_key[1]
        )
        if (
            meta is None
            or payload is None
            or meta[:LINK_BYTES] != hashlib.sha256(previous).digest()[:LINK_BYTES]
        ):
            break
        linked.append(LinkedFrame(flags, n_events, hlc, meta[LINK_BYTES:], payload))
        previous = frame
    return linked


def inflate(frames: Iterable[LinkedFrame]) -> list[LinkedFrame]:
    """Decompress frames from the start until their total size reaches `INFLATED_BYTES`, and return them.

    Raises the same errors as `unpack`.
    """
    inflated: list[LinkedFrame] = []
    size_bytes = 0
    for frame in frames:
        meta = unpack(frame.meta) if frame.flags & Flags.ZSTD_META else frame.meta
        payload = unpack(frame.payload) if frame.flags & Flags.ZSTD_PAYLOAD else frame.payload
        inflated.append(frame._replace(meta=meta, payload=payload) if frame.flags & _COMPRESSED else frame)
        size_bytes += len(meta) + len(payload)
        if size_bytes >= INFLATED_BYTES:
            break
    return inflated
