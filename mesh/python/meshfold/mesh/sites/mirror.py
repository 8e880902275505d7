"""A parcel as a batch of a mirror. The payloads of its frames are in the payload section, so a reader of metadata never has them."""

from __future__ import annotations

import hashlib
from typing import Final, NamedTuple

import msgspec

from meshfold.core.errors import FrameRejected
from meshfold.mesh.live.batch import Batch
from meshfold.mesh.sites.messages import Parcel, encode
from meshfold.mesh.store import Sections
from meshfold.mesh.store.entry import unpack
from meshfold.security.frame import HEADER_BYTES, SIGNATURE_BYTES, Header

__all__ = ("Mirrored", "split_frame", "unwrap", "wrap")

DIGEST_BYTES: Final = 32


class Mirrored(NamedTuple):
    """What a batch of a mirror has. Nothing in it is verified."""

    #: of the site at the other end of the link; empty if that site forwarded the frames
    fingerprint: str
    voucher: bytes
    frames: list[bytes]
    #: whether the sender gave up earlier events, and none is still to come
    after_gap: bool


def split_frame(frame: bytes) -> tuple[bytes, bytes]:
    """Return a frame with the digest of its payload in place of the payload, and the payload. Its signature stays valid.

    :raises FrameRejected: if its header is invalid
    """
    middle = HEADER_BYTES + Header.parse(frame).meta_len
    payload = frame[middle:-SIGNATURE_BYTES]
    return frame[:middle] + (payload and hashlib.sha256(payload).digest()) + frame[-SIGNATURE_BYTES:], payload


def wrap(
    number: int, parcel: Parcel, fingerprint: str, *, payloads: bool, after_gap: bool = False
) -> Sections:
    """Return the batch of a parcel.

    :param payloads: whether its frames have them
    :raises FrameRejected: if it has no frames
    """
    parts = [split_frame(frame) if payloads else (frame, b"") for frame in unpack(parcel.frames)]
    meta = Mirrored(fingerprint, parcel.voucher, [frame for frame, _ in parts], after_gap)
    return Sections(number, 1, encode(meta), encode([payload for _, payload in parts if payloads]))


def unwrap(batch: Batch) -> Mirrored:
    """Return the frames of a batch. A reader of payloads gets whole frames, and so none of those that came without.

    :raises FrameRejected: with reason `decode` if it is malformed
    """
    try:
        mirrored = msgspec.msgpack.decode(batch.meta, type=Mirrored)
        if batch.payload is None:
            return mirrored
        payloads = msgspec.msgpack.decode(batch.payload, type=list[bytes])
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise FrameRejected("decode", str(error)) from None
    frames = [
        frame[: -DIGEST_BYTES - SIGNATURE_BYTES] + payload + frame[-SIGNATURE_BYTES:] if payload else frame
        for frame, payload in zip(mirrored.frames, payloads, strict=False)
    ]
    return mirrored._replace(frames=frames)
