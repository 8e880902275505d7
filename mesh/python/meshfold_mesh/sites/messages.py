"""What the two ends of a link say to each other, as MessagePack on their line."""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Callable
from typing import Annotated, Final, NamedTuple, TypeVar

import msgspec

from meshfold_core.errors import FrameRejected
from meshfold_core.model.registry import FrameKind
from meshfold_mesh.base.converters import DESCRIPTION_BYTES_MAX
from meshfold_mesh.log.entry import SNAPSHOT_SCHEMA, is_for_reader
from meshfold_mesh.sites.rules import Budget
from meshfold_security.frame import Flags, Header

__all__ = (
    "FRAGMENT_BYTES_MIN",
    "FRAMES_BYTES_MAX",
    "IN_FLIGHT_BYTES_MAX",
    "IN_FLIGHT_MAX",
    "PROBLEMS_MAX",
    "PROBLEM_CHARACTERS_MAX",
    "RANGES_MAX",
    "VOUCHERS_MAX",
    "VOUCHER_BYTES_MAX",
    "Bundle",
    "BundleFragment",
    "BundleTrailer",
    "ChannelOffset",
    "ChannelReceipt",
    "Message",
    "Number",
    "Offer",
    "PartialBundle",
    "Problems",
    "RpcFragment",
    "Shortened",
    "Signed",
    "StoredReport",
    "StoredTotals",
    "decode_messages",
    "decode_statement",
    "decoder_of",
    "encode",
    "ends_batch",
    "events_of",
    "short_voucher",
)


#: Bytes and bundles of one channel that may be sent before a receipt.
IN_FLIGHT_BYTES_MAX: Final = 4 * 1024 * 1024
IN_FLIGHT_MAX: Final = 256
#: Ranges of bundles that a receiver holds ahead of missing ones. A reader can fill more gaps than that.
RANGES_MAX: Final = 200
#: Vouchers of a channel that a sender refers to by their hash. A receiver remembers twice as many.
VOUCHERS_MAX: Final = 32
VOUCHER_BYTES_MAX: Final = 4096 + DESCRIPTION_BYTES_MAX
FRAMES_BYTES_MAX: Final = 1024 * 1024
#: Each fragment of a bundle but the last has at least so many bytes, however little room there is.
FRAGMENT_BYTES_MIN: Final = 512
#: Problems that one end tells the other, and the length of each subject and text.
PROBLEMS_MAX: Final = 10
PROBLEM_CHARACTERS_MAX: Final = 300
#: A bundle counts as at least so large, so that the other site cannot fill the disk with tiny ones.
BUNDLE_BYTES_MIN: Final = 512

T = TypeVar("T")
Number = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
_ChannelId = Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]
_Text = Annotated[str, msgspec.Meta(max_length=512)]
_Problem = Annotated[str, msgspec.Meta(max_length=PROBLEM_CHARACTERS_MAX)]


class Bundle(msgspec.Struct, frozen=True, array_like=True):
    """Original frames of one producer and key epoch."""

    events: Annotated[int, msgspec.Meta(ge=0, le=2**32 - 1)]
    #: see `meshfold_security.voucher`; on the wire, one that was sent before is replaced by `short_voucher`
    voucher: Annotated[bytes, msgspec.Meta(max_length=VOUCHER_BYTES_MAX)]
    #: as `entry.pack` joins them
    frames: Annotated[bytes, msgspec.Meta(min_length=1, max_length=FRAMES_BYTES_MAX)]

    @property
    def size_bytes(self) -> int:
        """The space that it takes."""
        return max(len(self.voucher) + len(self.frames), BUNDLE_BYTES_MIN)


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


class ChannelOffset(msgspec.Struct, frozen=True, array_like=True):
    """A place in a channel: the sums and the hash chain of all bundles up to there."""

    bundles: Number = 0
    events: Number = 0
    size_bytes: Number = 0
    digest: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)] = bytes(32)

    def after(self, bundle: Bundle) -> ChannelOffset:
        """Return the mark behind the next bundle."""
        sizes = struct.pack(">II", bundle.events, len(bundle.voucher))
        digest = hashlib.sha256(self.digest + sizes + bundle.voucher + bundle.frames).digest()
        return ChannelOffset(
            self.bundles + 1, self.events + bundle.events, self.size_bytes + bundle.size_bytes, digest
        )


class Offer(msgspec.Struct, frozen=True, array_like=True, tag=0):
    """The sender's statement: it has the bundles after `floor`, up to `head`."""

    channel: _ChannelId
    #: rises with each offer of this route in one run
    serial: Number
    route: _Text
    #: whether the route has only its latest values, which do not expire
    latest: bool
    floor: ChannelOffset
    head: ChannelOffset
    #: how long the oldest bundle without a receipt has waited
    lag_ms: Number = 0
    #: events that were published, and are not in the channel:
    #: those that never will be, and those that still wait in the store
    skipped: Number = 0
    unread: Number = 0


class PartialBundle(NamedTuple):
    """The first bytes of a bundle whose last fragment is missing. The number 0 stands for none."""

    number: Number = 0
    size_bytes: Number = 0
    crc: Number = 0


class ChannelReceipt(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The receiver's statement, in answer to an offer:
    all up to `head` reached its disk, but for `missed` events.
    """

    channel: _ChannelId
    serial: Number
    head: ChannelOffset
    missed: Number = 0
    #: first and last numbers of later bundles that reached its disk, their events,
    #: and whether it wants no more of such
    early: Annotated[tuple[tuple[Number, Number], ...], msgspec.Meta(max_length=RANGES_MAX)] = ()
    early_events: Number = 0
    full: bool = False
    #: its priority for the route, and its budget
    rank: Number | None = None
    budget: Budget | None = None
    #: where a bundle can be resumed
    begun: PartialBundle = PartialBundle()
    #: why it takes nothing at the moment; the other fields then say nothing
    refused: _Text = ""


class Signed(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """An offer or a receipt, and its signature."""

    statement: Annotated[bytes, msgspec.Meta(max_length=8192)]


class BundleTrailer(NamedTuple):
    """What the last fragment of a bundle says about it."""

    events: Annotated[int, msgspec.Meta(ge=0, le=2**32 - 1)]
    voucher_bytes: Annotated[int, msgspec.Meta(ge=0, le=VOUCHER_BYTES_MAX)]
    #: if readers may get it before earlier ones: the first and the last number of its run
    overtakes: tuple[Number, Number] | None


class BundleFragment(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Some bytes of a bundle: of its frames, and then of its voucher. Bundles are numbered from 1."""

    channel: _ChannelId
    number: Number
    offset: Number
    closing: BundleTrailer | None
    data: bytes


class Shortened(NamedTuple):
    """The space of a mirror allows less than the link's `retention`."""

    #: how long events stay there, and how many are gone
    kept_s: Number
    removed: Number


class StoredTotals(msgspec.Struct, frozen=True, array_like=True):
    """What readers at the receiving site can get of a channel."""

    #: the bundles that were stored there, and their events, as in a `ChannelOffset`
    bundles: Number = 0
    events: Number = 0
    shortened: Shortened | None = None


class StoredReport(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """The receiver's word on what it has stored in its mesh."""

    channel: _ChannelId
    held: StoredTotals


class Problems(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """All that keeps the sender from sending or storing, by subject."""

    problems: Annotated[dict[_Problem, _Problem], msgspec.Meta(max_length=PROBLEMS_MAX)]


class RpcFragment(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """The next bytes of a note. Only the last fragment has its kind and its deadline."""

    urgent: bool
    data: bytes
    kind: Annotated[str, msgspec.Meta(max_length=64)] | None
    deadline_ms: Number | None


Message = Signed | BundleFragment | StoredReport | Problems | RpcFragment


def decoder_of(decoder: msgspec.msgpack.Decoder[T]) -> Callable[[bytes], T]:
    """Return a function that decodes, and raises `FrameRejected` with reason `decode` for what
    is malformed.
    """

    def decode(data: bytes) -> T:
        try:
            return decoder.decode(data)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise FrameRejected("decode", str(error)) from None

    return decode


_STATEMENTS: Final[msgspec.msgpack.Decoder[Offer | ChannelReceipt]] = msgspec.msgpack.Decoder(
    Offer | ChannelReceipt
)
encode: Final = msgspec.msgpack.encode
decode_messages: Final = decoder_of(msgspec.msgpack.Decoder(list[Message]))
decode_statement: Final = decoder_of(_STATEMENTS)
