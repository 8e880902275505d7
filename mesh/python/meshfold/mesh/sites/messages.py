"""What the two ends of a link say to each other, as MessagePack inside the tunnel."""

from __future__ import annotations

import hashlib
import struct
from typing import Annotated, Final, Literal, NamedTuple, TypeVar

import msgspec

from meshfold.core.errors import FrameRejected
from meshfold.core.model.registry import FrameKind
from meshfold.mesh.base.converters import DESCRIPTION_BYTES_MAX
from meshfold.mesh.protocol.lineage import DEPTH_MAX
from meshfold.mesh.sites.rules import Budget
from meshfold.mesh.store.entry import SNAPSHOT_SCHEMA, is_for_reader
from meshfold.security.frame import Flags, Header

__all__ = (
    "ANSWER_BYTES_MAX",
    "IN_FLIGHT_MAX",
    "RANGES_MAX",
    "VOUCHERS_MAX",
    "WINDOW_BYTES",
    "Ask",
    "Data",
    "LaneReceipt",
    "Mark",
    "Message",
    "Offer",
    "Packet",
    "Parcel",
    "Ping",
    "Signed",
    "SiteAnswer",
    "decode",
    "decode_packet",
    "encode",
    "ends_batch",
    "events_of",
    "short_voucher",
)


#: Bytes of all lanes, and parcels of one, that may be sent before a receipt.
WINDOW_BYTES: Final = 2 * 1024 * 1024
IN_FLIGHT_MAX: Final = 256
#: Ranges of parcels that a receiver holds ahead of missing ones. A reader can fill more gaps than that.
RANGES_MAX: Final = 200
#: Vouchers of a lane that a sender refers to by their hash. A receiver remembers twice as many.
VOUCHERS_MAX: Final = 32
ANSWER_BYTES_MAX: Final = 256 * 1024
#: A parcel counts as at least so large, so that the other site cannot fill the disk with tiny ones.
PARCEL_BYTES_MIN: Final = 512

T = TypeVar("T")
_Number = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
_LaneId = Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]
_Text = Annotated[str, msgspec.Meta(max_length=512)]


class Parcel(msgspec.Struct, frozen=True, array_like=True):
    """Original frames of one producer and key epoch."""

    events: Annotated[int, msgspec.Meta(ge=0, le=2**32 - 1)]
    #: see `meshfold.security.voucher`; on the wire, one that was sent before is replaced by `short_voucher`
    voucher: Annotated[bytes, msgspec.Meta(max_length=4096 + DESCRIPTION_BYTES_MAX)]
    #: as `entry.pack` joins them
    frames: Annotated[bytes, msgspec.Meta(min_length=1, max_length=1024 * 1024)]

    @property
    def size_bytes(self) -> int:
        """The space that it takes."""
        return max(len(self.voucher) + len(self.frames), PARCEL_BYTES_MIN)


def short_voucher(voucher: bytes) -> bytes:
    """Return the 8 bytes that stand for a voucher."""
    return hashlib.sha256(voucher).digest()[:8]


def ends_batch(header: Header, *, payloads: bool = True) -> bool:
    """Return whether a batch ends in a frame."""
    ends = header.kind is FrameKind.EVENT or header.flags & Flags.LAST
    return bool(ends) and is_for_reader(header, payloads=payloads)


def events_of(header: Header, *, payloads: bool = True) -> int:
    """Return how many events end in a frame."""
    counts = ends_batch(header, payloads=payloads) and header.schema_id != SNAPSHOT_SCHEMA
    return header.n_events if counts else 0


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
            self.parcels + 1, self.events + parcel.events, self.size_bytes + parcel.size_bytes, digest
        )


class Offer(msgspec.Struct, frozen=True, array_like=True, tag=0):
    """The sender's statement: it has the parcels after `floor`, up to `head`."""

    lane: _LaneId
    #: rises with each offer of this route in one run
    serial: _Number
    route: _Text
    #: whether the route has the contract `latest`, whose values do not expire
    latest: bool
    floor: Mark
    head: Mark
    #: how long the oldest parcel without a receipt has waited
    lag_ms: _Number = 0


class LaneReceipt(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The receiver's statement, in answer to an offer: all up to `head` reached its disk, but for `missed` events."""

    lane: _LaneId
    serial: _Number
    head: Mark
    missed: _Number = 0
    #: first and last numbers of later parcels that reached its disk, their events, and whether it wants no more of such
    early: Annotated[tuple[tuple[_Number, _Number], ...], msgspec.Meta(max_length=RANGES_MAX)] = ()
    early_events: _Number = 0
    full: bool = False
    #: its priority for the route, and its budget
    rank: _Number | None = None
    budget: Budget | None = None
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
    #: if readers may get it before earlier ones: the first and the last number of its run
    overtakes: tuple[_Number, _Number] | None


class Ping(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Asks whether the other end is there, or answers that."""

    answer: bool


class Ask(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Asks for the record of the other site's voters, the causes of an event, or the spans of a trace or of an event."""

    id: _LaneId
    command: Literal["recipient", "why", "trace", "event"]
    subject: _Text
    #: falls with every node that passes the query on
    depth: Annotated[int, msgspec.Meta(ge=0, le=DEPTH_MAX)]


class SiteAnswer(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """A record or a JSON document; empty if the site has none."""

    id: _LaneId
    document: Annotated[bytes, msgspec.Meta(max_length=ANSWER_BYTES_MAX)]


Message = Offer | LaneReceipt | Signed | Data | Ping | Ask | SiteAnswer


class Packet(NamedTuple):
    """What the tunnel encrypts."""

    message: Message
    #: whether a lane of the sender lags. Every packet says so, because the relay can choose which ones arrive
    behind: bool = False


_MESSAGES: Final[msgspec.msgpack.Decoder[Message]] = msgspec.msgpack.Decoder(Message)
_PACKETS: Final = msgspec.msgpack.Decoder(Packet)
encode: Final = msgspec.msgpack.encode


def decode(data: bytes) -> Message:
    """Return a message.

    :raises FrameRejected: with reason `decode` if it is malformed
    """
    return _decode(_MESSAGES, data)


def decode_packet(data: bytes) -> Packet:
    """Return a packet. Raises as `decode`."""
    return _decode(_PACKETS, data)


def _decode(decoder: msgspec.msgpack.Decoder[T], data: bytes) -> T:
    try:
        return decoder.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise FrameRejected("decode", str(error)) from None
