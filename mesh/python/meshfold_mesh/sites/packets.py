"""What the tunnel encrypts: packets, as MessagePack. They acknowledge and carry the segments of a stream."""

from __future__ import annotations

from typing import Annotated, Final, NamedTuple

import msgspec

from meshfold_mesh.sites.messages import Number, decoder_of

__all__ = ("SPAN_MAX", "Acknowledgement", "Packet", "Ping", "Segment", "decode_packet")

#: Segments from the first one that is missing to the last one that may be sent.
SPAN_MAX: Final = 1024


class Acknowledgement(NamedTuple):
    """What has arrived."""

    #: the highest counter of a packet
    seen: Number = 0
    #: the first segment that is missing, and a bit for each later one that is here, from the lowest
    missing: Number = 0
    held: Annotated[bytes, msgspec.Meta(max_length=SPAN_MAX // 8)] = b""


class Segment(msgspec.Struct, frozen=True, array_like=True, tag=0):
    """A list of messages, and its place in the stream."""

    number: Number
    deflated: bool
    body: bytes


class Ping(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Asks for a packet of the other end, or answers that."""

    answer: bool
    #: the sender's monotonic clock
    clock_ms: Number


class Packet(NamedTuple):
    """One message of the tunnel."""

    acknowledgement: Acknowledgement
    #: whether a channel of the sender lags. Every packet says so,
    #: because the relay can choose which ones arrive
    lagging: bool
    content: Segment | Ping | None


decode_packet: Final = decoder_of(msgspec.msgpack.Decoder(Packet))
