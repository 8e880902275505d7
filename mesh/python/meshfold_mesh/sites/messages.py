"""The messages that the two ends of a link exchange, encoded as MessagePack."""

import hashlib
import struct
from typing import Annotated, Any, Final, NamedTuple, cast

import msgspec

from meshfold_core.errors import FrameRejected
from meshfold_core.model.registry import FrameKind
from meshfold_core.record_codec import Codec
from meshfold_mesh.base.converters import DESCRIPTION_BYTES_MAX
from meshfold_mesh.durable.entry import PROGRESS_SCHEMA, SNAPSHOT_SCHEMA, is_for_reader, unpack
from meshfold_mesh.durable.reading.home_position import HomeEntry, HomePosition, unpack_entries
from meshfold_mesh.protocol.store import Retention
from meshfold_mesh.sites.rules import Budget
from meshfold_security.frame import Flags, Header

__all__ = (
    "FRAGMENT_BYTES_MIN",
    "FRAMES_BYTES_MAX",
    "IN_FLIGHT_BYTES_MAX",
    "IN_FLIGHT_MAX",
    "MESSAGES",
    "PROBLEMS_MAX",
    "PROBLEM_CHARACTERS_MAX",
    "RANGES_MAX",
    "STATED_MAX",
    "STATED_ROUTES_MAX",
    "STATEMENT",
    "VOUCHERS_MAX",
    "VOUCHER_BYTES_MAX",
    "Bundle",
    "BundleFragment",
    "BundleTrailer",
    "ChannelOffset",
    "ChannelReceipt",
    "CompactRetention",
    "CompleteUntil",
    "Message",
    "Number",
    "Offer",
    "PartialBundle",
    "Problems",
    "Replaced",
    "RpcFragment",
    "Signed",
    "StoredReport",
    "StoredTotals",
    "ends_batch",
    "events_of",
    "short_voucher",
)


#: The maximum bytes and bundles of a channel that may be in flight without a receipt.
IN_FLIGHT_BYTES_MAX: Final = 4 * 1024 * 1024
IN_FLIGHT_MAX: Final = 256
#: The maximum ranges of early bundles that a receiver holds. A reader can fill more gaps than this.
RANGES_MAX: Final = 200
#: The number of recent vouchers per channel that a sender refers to by hash. A receiver remembers twice as
#: many.
VOUCHERS_MAX: Final = 32
VOUCHER_BYTES_MAX: Final = 4096 + DESCRIPTION_BYTES_MAX
FRAMES_BYTES_MAX: Final = 1024 * 1024
#: The minimum size of every fragment except the last, even if the window has less room.
FRAGMENT_BYTES_MIN: Final = 512
#: The maximum problems that an end reports to its peer, and the maximum length of each subject and message.
PROBLEMS_MAX: Final = 10
PROBLEM_CHARACTERS_MAX: Final = 300
#: The routes in one `CompleteUntil`, and the routes and origins that a receiver keeps of them.
STATED_ROUTES_MAX: Final = 16
STATED_MAX: Final = 1024
#: The minimum size that a bundle counts as, so that the remote site cannot fill the disk with tiny bundles.
BUNDLE_BYTES_MIN: Final = 512

Number = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
_ChannelId = Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]
_Text = Annotated[str, msgspec.Meta(max_length=512)]
_Problem = Annotated[str, msgspec.Meta(max_length=PROBLEM_CHARACTERS_MAX)]


class Bundle(msgspec.Struct, frozen=True, array_like=True):
    """Original frames of one producer and key epoch."""

    events: Annotated[int, msgspec.Meta(ge=0, le=2**32 - 1)]
    #: see `meshfold_security.voucher`; on the wire, one that was sent before is replaced by `short_voucher`
    voucher: Annotated[bytes, msgspec.Meta(max_length=VOUCHER_BYTES_MAX)]
    #: the frames, joined by `entry.pack`
    frames: Annotated[bytes, msgspec.Meta(min_length=1, max_length=FRAMES_BYTES_MAX)]
    #: where each was stored at home; see `pack_entries`
    entries: Annotated[bytes, msgspec.Meta(max_length=FRAMES_BYTES_MAX)] = b""

    @property
    def size_bytes(self) -> int:
        """The size that counts against limits and quotas."""
        return max(len(self.voucher) + len(self.frames) + len(self.entries), BUNDLE_BYTES_MIN)

    @property
    def home_entries(self) -> list[HomeEntry]:
        """The entry of each frame. It is empty if the bundle is malformed."""
        try:
            return unpack_entries(self.entries, len(unpack(self.frames)))
        except FrameRejected:
            return []


def short_voucher(voucher: bytes) -> bytes:
    """Return the 8-byte hash that replaces a voucher that was sent before."""
    return hashlib.sha256(voucher).digest()[:8]


def ends_batch(header: Header, *, payloads: bool = True) -> bool:
    """Return whether this frame completes a batch other than a progress report."""
    ends = header.kind is FrameKind.EVENT or header.flags & Flags.LAST
    return bool(ends) and header.schema_id != PROGRESS_SCHEMA and is_for_reader(header, payloads=payloads)


def events_of(header: Header, *, payloads: bool = True) -> int:
    """Return the number of events that this frame completes."""
    counts = ends_batch(header, payloads=payloads) and header.schema_id != SNAPSHOT_SCHEMA
    return header.n_events if counts else 0


class ChannelOffset(msgspec.Struct, frozen=True, array_like=True):
    """An offset in a channel: the totals and the hash chain of all bundles up to that point."""

    bundles: Number = 0
    events: Number = 0
    size_bytes: Number = 0
    digest: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)] = bytes(32)

    def after(self, bundle: Bundle) -> ChannelOffset:
        """Return the offset after appending `bundle`."""
        sizes = struct.pack(">III", bundle.events, len(bundle.voucher), len(bundle.entries))
        digest = hashlib.sha256(
            self.digest + sizes + bundle.voucher + bundle.entries + bundle.frames
        ).digest()
        return ChannelOffset(
            self.bundles + 1, self.events + bundle.events, self.size_bytes + bundle.size_bytes, digest
        )


class CompactRetention(Retention, frozen=True, array_like=True):
    """A retention that is encoded without the names of its fields."""

    @classmethod
    def of(cls, retention: Retention) -> CompactRetention:
        """Return the same limits."""
        return cls(*msgspec.structs.astuple(retention))


class Replaced(NamedTuple):
    """The latest values of a route do not need its first `bundles`, once the first `needed` are stored."""

    bundles: Number = 0
    needed: Number = 0


class Offer(msgspec.Struct, frozen=True, array_like=True, tag=0):
    """The sender's statement that it holds the bundles after `floor`, up to `head`."""

    channel: _ChannelId
    #: increases with each offer for this route within one run
    serial: Number
    route: _Text
    #: whether the route has latest values, which never expire
    latest: bool
    floor: ChannelOffset
    head: ChannelOffset
    #: how long the oldest bundle without a receipt has waited
    lag_ms: Number = 0
    #: published events that are not in the channel: those that never will be, and those that still wait in
    #: the store
    skipped: Number = 0
    unread: Number = 0
    #: with `latest`: whether the route also has a retention
    has_history: bool = False
    #: that of the route at its own site
    retention: CompactRetention = CompactRetention()
    replaced: Replaced = Replaced()


class PartialBundle(NamedTuple):
    """The received prefix of an incomplete bundle. A `number` of 0 means that there is none."""

    number: Number = 0
    size_bytes: Number = 0
    crc: Number = 0


class ChannelReceipt(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The receiver's response to an offer: everything up to `head` is on disk, except `missed` events."""

    channel: _ChannelId
    serial: Number
    head: ChannelOffset
    missed: Number = 0
    #: the ranges of later bundles that are on disk, their number of events, and whether the receiver has no
    #: room for more
    early: Annotated[tuple[tuple[Number, Number], ...], msgspec.Meta(max_length=RANGES_MAX)] = ()
    early_events: Number = 0
    full: bool = False
    #: the receiver's priority for the route, and its budget
    rank: Number | None = None
    budget: Budget | None = None
    #: where a bundle can be resumed
    begun: PartialBundle = PartialBundle()
    #: why the receiver currently rejects the channel; if set, the other fields are meaningless
    refused: _Text = ""


class Signed(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """An offer or a receipt, and its signature."""

    statement: Annotated[bytes, msgspec.Meta(max_length=8192)]


class BundleTrailer(NamedTuple):
    """The metadata of a bundle, which is sent with its last fragment."""

    events: Annotated[int, msgspec.Meta(ge=0, le=2**32 - 1)]
    voucher_bytes: Annotated[int, msgspec.Meta(ge=0, le=VOUCHER_BYTES_MAX)]
    #: the first and last number of the bundle's run, if readers may receive it before earlier bundles
    overtakes: tuple[Number, Number] | None
    entries_bytes: Annotated[int, msgspec.Meta(ge=0, le=FRAMES_BYTES_MAX)] = 0


class BundleFragment(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """A slice of a bundle's frames, entries and voucher. Bundles are numbered from 1."""

    channel: _ChannelId
    number: Number
    offset: Number
    closing: BundleTrailer | None
    data: bytes


class StoredTotals(msgspec.Struct, frozen=True, array_like=True):
    """How much of a channel is available to readers at the receiving site."""

    #: the number of stored bundles and events, as in a `ChannelOffset`
    bundles: Number = 0
    events: Number = 0
    #: see `MirrorContents`
    readable: Number = 0
    lost: Number = 0
    retention: CompactRetention | None = None


class StoredReport(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """The receiver's report of what it has stored in its mesh."""

    channel: _ChannelId
    held: StoredTotals


class Problems(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """The problems that prevent an end from sending or storing, by subject."""

    problems: Annotated[dict[_Problem, _Problem], msgspec.Meta(max_length=PROBLEMS_MAX)]


class RpcFragment(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """A slice of an RPC message. Only the last fragment carries the kind and the deadline."""

    urgent: bool
    data: bytes
    kind: Annotated[str, msgspec.Meta(max_length=64)] | None
    deadline_ms: Number | None


class CompleteUntil(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """The sender's statement about the entries of one origin, up to a position at home."""

    #: see `origin_of`
    origin: _Text
    #: By route: the bundles that have these entries, or None if some have yet to be sent. It has only the
    #: changes. A route that was never named has no entries.
    routes: Annotated[dict[_Text, Number | None], msgspec.Meta(max_length=STATED_ROUTES_MAX)]
    #: None if the next message continues the statement
    until: HomePosition | None
    #: whether the receiver has to discard the numbers that it has
    is_first: bool = False


Message = Signed | BundleFragment | StoredReport | Problems | RpcFragment | CompleteUntil

MESSAGES: Final = Codec("link.messages", list[Message])
STATEMENT: Final = Codec[Offer | ChannelReceipt]("link.statement", cast(Any, Offer | ChannelReceipt))
