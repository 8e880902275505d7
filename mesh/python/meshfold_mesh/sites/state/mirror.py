"""Converts a bundle into a batch of a mirror.

The payloads of its frames go into the batch's payload section, so a metadata reader never receives them.
"""

import hashlib
from typing import Final

from meshfold_core.model.registry import FrameKind
from meshfold_mesh.durable import Sections
from meshfold_mesh.durable.entry import WITH_GAPS_SEQ, has_gaps, is_progress, unpack
from meshfold_mesh.durable.reading.home_position import Completeness, HomeEntry, pack_entries, unpack_entries
from meshfold_mesh.durable.reading.mirrored import MIRRORED_BATCH, MIRRORED_PAYLOADS, MirroredBatch
from meshfold_mesh.sites.messages import Bundle
from meshfold_security.frame import HEADER_BYTES, SIGNATURE_BYTES, Flags, Header

__all__ = ("ends_between_chunks", "split_frame", "wrap", "wrap_statement")

#: The limit of the event count in the header of a frame.
BATCH_EVENTS_MAX: Final = 2**16 - 1


def split_frame(frame: bytes) -> tuple[bytes, bytes]:
    """Split a frame into the frame with a digest in place of its payload, and the payload.

    The frame's signature remains valid.

    :raises FrameRejected: if its header is invalid
    """
    middle = HEADER_BYTES + Header.parse(frame).meta_len
    payload = frame[middle:-SIGNATURE_BYTES]
    return frame[:middle] + (payload and hashlib.sha256(payload).digest()) + frame[-SIGNATURE_BYTES:], payload


def wrap_statement(completeness: Completeness, end_of_loss: HomeEntry | None = None) -> Sections:
    """Return a mirror batch without frames, which is a progress report.

    :param end_of_loss: see `MirroredBatch.end_of_loss`
    """
    entries = b"" if end_of_loss is None else pack_entries([end_of_loss])
    meta = MirroredBatch(b"", [], after_gap=bool(entries), entries=entries, completeness=completeness)
    return Sections(
        WITH_GAPS_SEQ if entries else 1, 0, MIRRORED_BATCH.encode(meta), MIRRORED_PAYLOADS.encode([])
    )


def ends_between_chunks(bundle: Bundle) -> bool:
    """Return whether the next bundle continues the last batch of this one.

    :raises FrameRejected: if the bundle is malformed
    """
    header = Header.parse(unpack(bundle.frames)[-1])
    return header.kind is FrameKind.CHUNK and not header.flags & Flags.LAST


def wrap(
    number: int,
    bundle: Bundle,
    *,
    payloads: bool,
    after_gap: bool = False,
    has_overtaken: bool = False,
    completeness: Completeness | None = None,
) -> Sections:
    """Return the mirror batch for a bundle. One with nothing but progress reports is itself a report.

    Any other has the bundle's number of events, and at least 1, so that the voters count events as at home.

    :param payloads: whether the bundle's frames include their payloads
    :raises FrameRejected: if the bundle has no frames, or their entries do not match them
    """
    parts = [split_frame(frame) if payloads else (frame, b"") for frame in unpack(bundle.frames)]
    unpack_entries(bundle.entries, len(parts))
    frames = [frame for frame, _ in parts]
    meta = MirroredBatch(
        bundle.voucher, frames, after_gap, has_overtaken, bundle.entries, completeness or Completeness()
    )
    has_events = not all(is_progress(frame) for frame, _ in parts)
    if not has_events:
        # A history opens only the reports with gaps.
        number = WITH_GAPS_SEQ if any(has_gaps(Header.parse(frame)) for frame, _ in parts) else 1
    return Sections(
        number,
        min(max(1, bundle.events), BATCH_EVENTS_MAX) if has_events else 0,
        MIRRORED_BATCH.encode(meta),
        MIRRORED_PAYLOADS.encode([payload for _, payload in parts if payloads]),
    )
