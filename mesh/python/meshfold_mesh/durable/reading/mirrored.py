"""`MirroredBatch`: a batch of a mirror, which holds original frames of another site.

Their payloads are in the batch's payload section, so a reader of metadata never has them.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from meshfold_core.record_codec import Codec
from meshfold_mesh.durable.reading.home_position import Completeness, HomeEntry, unpack_entries
from meshfold_security.frame import SIGNATURE_BYTES

__all__ = ("MIRRORED_BATCH", "MIRRORED_PAYLOADS", "MirroredBatch", "unwrap")

DIGEST_BYTES: Final = 32
MIRRORED_PAYLOADS: Final = Codec("log.mirrored_payloads", list[bytes])


class MirroredBatch(NamedTuple):
    """What a batch of a mirror has. Nothing in it is verified."""

    voucher: bytes
    frames: list[bytes]
    #: Whether the sender dropped earlier events, none of which will still arrive. In a batch without
    #: frames: whether the store has lost events before its one entry, and the link cannot refill them.
    after_gap: bool
    #: Whether earlier frames are still to arrive, as with `newest_first`.
    has_overtaken: bool = False
    #: where the frames were stored at home; see `pack_entries`
    entries: bytes = b""
    #: A batch may have nothing else, not even a voucher.
    completeness: Completeness = Completeness()

    def end_of_loss(self) -> HomeEntry | None:
        """Return the entry before which the batch says that events are lost, if it does.

        :raises FrameRejected: if that is malformed
        """
        return unpack_entries(self.entries, 1)[0] if self.after_gap and not self.frames else None

    def with_entries(self) -> Iterator[tuple[bytes, HomeEntry]]:
        """Yield each frame with its entry at home.

        :raises FrameRejected: if the entries do not match the frames
        """
        entries = unpack_entries(self.entries, len(self.frames)) if self.frames else []
        for frame, entry in zip(self.frames, entries, strict=True):
            yield frame, entry._replace(has_overtaken=True) if self.has_overtaken else entry


MIRRORED_BATCH: Final = Codec("log.mirrored_batch", MirroredBatch)


def unwrap(meta: bytes, payload: bytes | None) -> MirroredBatch:
    """Return the frames of a batch.

    A reader of payloads gets whole frames, and therefore skips those that arrived without a payload.

    :raises FrameRejected: with reason `decode` if it is malformed
    """
    mirrored = MIRRORED_BATCH.decode_untrusted(meta)
    if payload is None:
        return mirrored
    payloads = MIRRORED_PAYLOADS.decode_untrusted(payload)
    frames = [
        frame[: -DIGEST_BYTES - SIGNATURE_BYTES] + own + frame[-SIGNATURE_BYTES:] if own else frame
        for frame, own in zip(mirrored.frames, payloads, strict=False)
    ]
    return mirrored._replace(frames=frames)
