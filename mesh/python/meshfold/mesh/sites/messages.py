"""What the two ends of a link say to each other, as MessagePack inside the tunnel."""

from __future__ import annotations

import hashlib
import struct
from typing import Annotated, Final

import msgspec
from meshfold.core.errors import FrameRejected

__all__ = (
    "IN_FLIGHT_MAX",
    "WINDOW_BYTES",
    "Data",
    "Mark",
    "Message",
    "Offer",
    "Parcel",
    "Ping",
    "Receipt",
    "Signed",
    "decode",
    "encode",
)


#: Bytes of all lanes, and parcels of one, that may be sent before a receipt.
WINDOW_BYTES: Final = 2 * 1024 * 1024
IN_FLIGHT_MAX: Final = 256

_Number = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
_LaneId = Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]
_Text = Annotated[str, msgspec.Meta(max_length=512)]


class Parcel(msgspec.Struct, frozen=True, array_like=True):
    """Original frames of one producer and key epoch."""

    events: Annotated[int, msgspec.Meta(ge=0, le=2**32 - 1)]
    #: see `meshfold.security.voucher`; on the wire it is empty if the parcel before has the same
    voucher: Annotated[bytes, msgspec.Meta(max_length=4096)]
    #: as `entry.pack` joins them
    frames: Annotated[bytes, msgspec.Meta(min_length=1, max_length=1024 * 1024)]

    def __repr__(self) -> str:
        return f"Parcel({self.events} events, REDACTED)"


class Mark(msgspec.Struct, frozen=True, array_like=True):
    """A place in a lane: the sums and the hash chain of all parcels up to there."""

    parcels: _Number = 0
    events: _Number = 0
    size_bytes: _Number = 0
    digest: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)] = bytes(32)

    def after(self, parcel: Parcel) -> Mark:
        """Return the mark behind the next parcel."""
        sizes = struct.pack(">II", parcel.events, len(parcel.voucher))
        digest = hashlib.sha256(self.digest + sizes + parcel.voucher + parcel.frames).digest()
        return Mark(
            self.parcels + 1, self.events + parcel.events, self.size_bytes + len(parcel.frames), digest
        )


class Offer(msgspec.Struct, frozen=True, array_like=True, tag=0):
    """The sender's checkpoint: it has the parcels after `floor`, up to `head`."""

    lane: _LaneId
    #: rises with each offer of this route in one run
    serial: _Number
    route: _Text
    #: whether the route has the contract `latest`, whose values do not expire
    latest: bool
    floor: Mark
    head: Mark


class Receipt(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The receiver's checkpoint, in answer to an offer: all up to `head` reached its disk, but for `missed` events."""

    lane: _LaneId
    serial: _Number
    head: Mark
    missed: _Number = 0
    #: numbers of later parcels that it holds in memory
    held: Annotated[tuple[int, ...], msgspec.Meta(max_length=IN_FLIGHT_MAX)] = ()
    #: why it takes nothing at the moment; the other fields then say nothing
    refused: _Text = ""


class Signed(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """An offer or a receipt, and its signature."""

    statement: Annotated[bytes, msgspec.Meta(max_length=8192)]


class Data(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """A parcel and its number, from 1."""

    lane: _LaneId
    number: _Number
    parcel: Parcel


class Ping(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Asks whether the other end is there, or answers that."""

    answer: bool


Message = Offer | Receipt | Signed | Data | Ping
_DECODER: Final[msgspec.msgpack.Decoder[Message]] = msgspec.msgpack.Decoder(Message)
encode: Final = msgspec.msgpack.encode


def decode(data: bytes) -> Message:
    """Return a message.

    :raises FrameRejected: with reason `decode` if it is malformed
    """
    try:
        return _DECODER.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise FrameRejected("decode", str(error)) from None
