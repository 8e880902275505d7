"""`MirroredBatch`: a batch of a mirror, which holds original frames of another site.

Their payloads are in the batch's payload section, so a reader of metadata never has them.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import msgspec

from meshfold_core.errors import FrameRejected
from meshfold_security.frame import SIGNATURE_BYTES

__all__ = ("MirroredBatch", "unwrap")

DIGEST_BYTES: Final = 32


class MirroredBatch(NamedTuple):
    """What a batch of a mirror has. Nothing in it is verified."""

    voucher: bytes
    frames: list[bytes]
    #: Whether the sender dropped earlier events, none of which will still arrive.
    after_gap: bool


def unwrap(meta: bytes, payload: bytes | None) -> MirroredBatch:
    """Return the frames of a batch.

    A reader of payloads gets whole frames, and therefore skips those that arrived without a payload.

    :raises FrameRejected: with reason `decode` if it is malformed
    """
    try:
        mirrored = msgspec.msgpack.decode(meta, type=MirroredBatch)
        if payload is None:
            return mirrored
        payloads = msgspec.msgpack.decode(payload, type=list[bytes])
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise FrameRejected("decode", str(error)) from None
    frames = [
        frame[: -DIGEST_BYTES - SIGNATURE_BYTES] + own + frame[-SIGNATURE_BYTES:] if own else frame
        for frame, own in zip(mirrored.frames, payloads, strict=False)
    ]
    return mirrored._replace(frames=frames)
