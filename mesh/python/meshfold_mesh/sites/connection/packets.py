"""The packets that the tunnel encrypts, encoded as MessagePack.

Packets carry and acknowledge the segments of a stream.
"""

from typing import Annotated, Final, NamedTuple

import msgspec

from meshfold_core.record_codec import Codec
from meshfold_mesh.sites.messages import Number

__all__ = ("PACKET", "SPAN_MAX", "Acknowledgement", "Packet", "Ping", "Segment")

#: The maximum distance from the first missing segment to the last segment that may be sent.
SPAN_MAX: Final = 1024


class Acknowledgement(NamedTuple):
    """A selective acknowledgement of the received segments."""

    #: the highest packet counter received
    seen: Number = 0
    #: the first missing segment, and a bitmap of the later segments that arrived, lowest bit first
    missing: Number = 0
    held: Annotated[bytes, msgspec.Meta(max_length=SPAN_MAX // 8)] = b""


class Segment(msgspec.Struct, frozen=True, array_like=True, tag=0):
    """A list of messages, and its sequence number in the stream."""

    number: Number
    deflated: bool
    body: bytes


class Ping(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """A keepalive probe, or the response to one."""

    answer: bool
    #: the sender's monotonic clock
    clock_ms: Number


class Packet(NamedTuple):
    """One message of the tunnel."""

    acknowledgement: Acknowledgement
    #: whether one of the sender's channels lags. It is in every packet, because the relay could drop packets
    #: selectively
    lagging: bool
    content: Segment | Ping | None


#: A site of level 3 decodes no packet, and none of its own is decoded, so it is as if offline.
PACKET: Final = Codec("link.packet", Packet, since=4)
