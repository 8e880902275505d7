"""The replication state of one route in one direction of a link.

The journal saves each `Channel` in the same transaction as its bundles.
"""

from typing import NamedTuple

import msgspec

from meshfold_mesh.durable.offset import SequenceRanges
from meshfold_mesh.durable.reading.home_position import START, HomePosition
from meshfold_mesh.protocol.latest_routes import HISTORY_AND_LATEST
from meshfold_mesh.sites.messages import (
    Bundle,
    ChannelOffset,
    CompactRetention,
    PartialBundle,
    Replaced,
    StoredTotals,
)
from meshfold_mesh.sites.state.chunk_runs import OpenRun
from meshfold_mesh.sites.state.mirror_contents import MirrorContents

__all__ = ("Channel", "EarlyBundles", "Gap", "Statement")


class Gap(NamedTuple):
    """A range of bundles that the sender discarded: from an offset to the floor of its signed offer."""

    after: ChannelOffset
    offer: bytes


class Statement(msgspec.Struct, frozen=True):
    """The last offer or receipt that the peer sent."""

    #: the statement exactly as the peer signed it
    signed: bytes = b""
    head: ChannelOffset = ChannelOffset()
    #: the wall-clock time at which it arrived
    at_ms: int = 0
    #: the journal time since which the offer's oldest bundle has been waiting
    since_ms: int = 0


class EarlyBundles(msgspec.Struct):
    """Bundles that arrived out of order, ahead of missing ones.

    They are not in the hash chain yet, so they have no offset. On the sender, only `events` is set.
    """

    numbers: SequenceRanges = msgspec.field(default_factory=SequenceRanges)
    events: int = 0
    size_bytes: int = 0
    #: the bundle that is still arriving, which the fields above do not count
    begun: PartialBundle = msgspec.field(default_factory=PartialBundle)

    @property
    def first(self) -> int | None:
        """The lowest bundle number, or None if there are no early bundles."""
        return self.numbers.ranges[0][0] if self.numbers.ranges else None

    def add(self, number: int, bundle: Bundle) -> None:
        """Add a bundle that is not recorded yet."""
        self.numbers.add(number, number)
        self.events += bundle.events
        self.size_bytes += bundle.size_bytes

    def remove_first(self, bundle: Bundle) -> None:
        """Remove the bundle with the lowest number."""
        number, last = self.numbers.ranges[0]
        self.numbers.ranges[:1] = [(number + 1, last)] if number < last else []
        self.events -= bundle.events
        self.size_bytes -= bundle.size_bytes


class Channel(msgspec.Struct):
    """One route in one direction of a link.

    The journal holds the bundles after `floor` up to `head`, plus the early bundles.
    """

    key: int
    route: str
    outgoing: bool
    #: identifies the hash chain; the sender picks a new id if the two ends disagree
    id: bytes
    #: see `Offer`
    latest: bool
    floor: ChannelOffset = ChannelOffset()
    head: ChannelOffset = ChannelOffset()
    statement: Statement = Statement()
    #: the numbers of all bundles that have ever been sent
    sent: SequenceRanges = msgspec.field(default_factory=SequenceRanges)
    early: EarlyBundles = msgspec.field(default_factory=EarlyBundles)
    open_run: OpenRun = msgspec.field(default_factory=OpenRun)
    #: the number of events lost in gaps, and the most recent gaps
    missed: int = 0
    gaps: list[Gap] = []
    #: the number of bundles stored in this mesh (incoming) or acknowledged to their producers (outgoing)
    done: int = 0
    #: the generation of this mesh's store (incoming), or the collector's cursor in it (outgoing)
    cursor: bytes = b""
    #: number and digest of the mirror's entries whose loss the voters might not notice yet
    entries: list[tuple[int, bytes]] = []
    #: events that never entered the channel, because the sender's store lost them or they failed verification
    skipped: int = 0
    #: events in the sender's store that wait for room in the channel
    unread: int = 0
    #: what the receiving mesh has reported as stored (outgoing)
    held: StoredTotals = StoredTotals()
    #: why the receiver currently rejects the channel
    refused: str = ""
    #: see `Offer`
    has_history: bool = False
    #: the position at home of the last entry that is in the channel (outgoing), or was stored in order
    position: HomePosition = START
    #: see `IncomingProgress`
    owed: HomePosition | None = None
    #: the bundle with the newest route statement; on the receiver 0 once its voters have recorded that
    route_statement: int = 0
    retention: CompactRetention = CompactRetention()
    replaced: Replaced = Replaced()
    #: what this mesh's store still has (incoming)
    contents: MirrorContents = msgspec.field(default_factory=MirrorContents)

    @property
    def delivery(self) -> str:
        """The kind of the route, as in `DeclareRoute`."""
        if not self.latest:
            return "at_least_once"
        return HISTORY_AND_LATEST if self.has_history else "latest"

    @property
    def skips_values(self) -> bool:
        """Whether the route retains only its latest values, so that a snapshot makes up for any event."""
        return self.latest and not self.has_history

    @property
    def theirs(self) -> ChannelOffset:
        """The peer's head, according to its last statement."""
        return self.statement.head

    @property
    def size_bytes(self) -> int:
        """The size of the channel's bundles in the journal."""
        return self.head.size_bytes - self.floor.size_bytes + self.early.size_bytes

    @property
    def backlog(self) -> int:
        """The number of bundles of an outgoing channel that have no receipt yet."""
        return max(0, self.head.bundles - max(self.theirs.bundles, self.floor.bundles))
