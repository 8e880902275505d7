"""Header prediction, the fast path for opening event frames.

Most event frames differ from their predecessor only in counters, timestamp and lengths. After a frame has
passed every check, its keys are cached together with the remaining header fields. A later frame with the same
fields needs no key or epoch lookup. Its signature and authentication tags are still verified. So are its
member, grant, incarnation, policy, time and replay window: trusting those checks for a while would delay a
revocation.
"""

import struct
from hashlib import sha256
from typing import Final

import msgspec

from meshfold_core.ports.access import Decision
from meshfold_native import SectionKey, VerifyingKey
from meshfold_security.compress import unpack
from meshfold_security.frame import HEADER_BYTES, SIGNATURE_BYTES, Flags, Header
from meshfold_security.freshness import CLOCK_MS_MAX
from meshfold_security.identity import Identity
from meshfold_security.stamps import stamp_ms

__all__ = ("Prediction",)

#: Everything in a header except the number of events, first number, counter, timestamp and lengths.
FIXED: Final = struct.Struct(">6s2x24s8x8s24x24s")
#: The fields of `Header` from `n_events` to `schema_id`.
_FIELDS: Final = struct.Struct(">6xH8s8s8sQIIQQII8s")
#: Larger frames are not predicted. The lookups are a small part of their cost.
PREDICTED_BYTES_MAX: Final = 16 * 1024


class Prediction(msgspec.Struct):
    """What is known about the next whole, encrypted and signed frame of one sender on one route."""

    header: Header
    fixed: tuple[bytes, ...]
    #: the prediction is valid while these three are unchanged
    sender: Identity
    decision: Decision
    revision: int
    #: when the key epochs end, in ms since 1970
    until_ms: int
    #: the key of the replay window
    window: tuple[bytes, ...]
    public: VerifyingKey
    #: the signed bytes before the header
    signed: bytes
    #: for each section: the key, and the associated data after the header
    meta: tuple[SectionKey, bytes]
    payload: tuple[SectionKey, bytes]

    def match(self, frame: bytes, wall_ms: int) -> Header | None:
        """Return the header of a frame if it is as predicted, recent, and fits the length of the frame."""
        if not HEADER_BYTES < len(frame) <= PREDICTED_BYTES_MAX or FIXED.unpack_from(frame) != self.fixed:
            return None
        header = tuple.__new__(Header, self.header[:2] + _FIELDS.unpack_from(frame) + self.header[-2:])
        sent_ms = stamp_ms(header.hlc)
        usual = (
            len(frame) == HEADER_BYTES + header.meta_len + header.payload_len + SIGNATURE_BYTES
            and 0 < header.first_seq < header.first_seq + header.n_events < 2**63
            and -CLOCK_MS_MAX <= sent_ms - wall_ms <= CLOCK_MS_MAX
            and 0 < sent_ms < self.until_ms
            and wall_ms < self.until_ms
        )
        return header if usual else None

    def open(self, header: Header, frame: bytes) -> tuple[bytes, bytes] | None:
        """Return metadata and payload of a frame that matches. None if its signature or a tag is not valid.

        :raises FrameRejected: with reason `inflate`
        """
        middle = HEADER_BYTES + header.meta_len
        raw = frame[:HEADER_BYTES]
        sealed = frame[middle:-SIGNATURE_BYTES]
        if not self.public.holds(
            frame[-SIGNATURE_BYTES:], self.signed + frame[:middle] + sha256(sealed).digest()
        ):
            return None
        meta = self.meta[0].open(header.frame_ctr, frame[HEADER_BYTES:middle], b"MF1m" + raw + self.meta[1])
        payload = self.payload[0].open(header.frame_ctr + 1, sealed, b"MF1d" + raw + self.payload[1])
        if meta is None or payload is None:
            return None
        return (
            unpack(meta) if header.flags & Flags.ZSTD_META else meta,
            unpack(payload) if header.flags & Flags.ZSTD_PAYLOAD else payload,
        )
