"""`Channel`: how far one route has come in one direction of a link. The journal saves it."""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from meshfold_mesh.log.offset import SequenceRanges
from meshfold_mesh.sites.chunk_runs import OpenRun
from meshfold_mesh.sites.messages import Bundle, ChannelOffset, PartialBundle, Shortened, StoredTotals

__all__ = ("Channel", "EarlyBundles", "Gap", "Statement")


class Gap(NamedTuple):
    """Bundles that the sender gave up: those after a mark, up to the floor of its signed offer."""

    after: ChannelOffset
    offer: bytes


class Statement(msgspec.Struct, frozen=True):
    """The last offer or receipt of the other end."""

    #: as that end signed it
    signed: bytes = b""
    head: ChannelOffset = ChannelOffset()
    #: when it came, by the wall clock
    at_ms: int = 0
    #: since when the oldest bundle of an offer has waited, by the journal's clock
    since_ms: int = 0


class EarlyBundles(msgspec.Struct):
    """Bundles that reached the receiver ahead of missing ones.

    They have no mark yet. The sender knows only their `events`.
    """

    numbers: SequenceRanges = msgspec.field(default_factory=SequenceRanges)
    events: int = 0
    size_bytes: int = 0
    #: the bundle that is still arriving; it is not counted above
    begun: PartialBundle = msgspec.field(default_factory=PartialBundle)

    @property
    def first(self) -> int | None:
        """The lowest number; None if there is none."""
        return self.numbers.ranges[0][0] if self.numbers.ranges else None

    def add(self, number: int, bundle: Bundle) -> None:
        """Count a bundle that is not among them yet."""
        self.numbers.add(number, number)
        self.events += bundle.events
        self.size_bytes += bundle.size_bytes

    def remove_first(self, bundle: Bundle) -> None:
        """Forget the bundle with the lowest number."""
        number, last = self.numbers.ranges[0]
        self.numbers.ranges[:1] = [(number + 1, last)] if number < last else []
        self.events -= bundle.events
        self.size_bytes -= bundle.size_bytes


class Channel(msgspec.Struct):
    """One route in one direction.

    The journal has its bundles after `floor`, up to `head`, and the early ones.
    """

    key: int
    route: str
    outgoing: bool
    #: names one hash chain; the sender chooses another if the ends disagree
    id: bytes
    latest: bool
    floor: ChannelOffset = ChannelOffset()
    head: ChannelOffset = ChannelOffset()
    statement: Statement = Statement()
    #: the numbers that were ever sent
    sent: SequenceRanges = msgspec.field(default_factory=SequenceRanges)
    early: EarlyBundles = msgspec.field(default_factory=EarlyBundles)
    open_run: OpenRun = msgspec.field(default_factory=OpenRun)
    #: events in gaps, and the last gaps
    missed: int = 0
    gaps: list[Gap] = []
    #: bundles that are in this mesh's store (incoming), or were acknowledged to their producers (outgoing)
    done: int = 0
    #: the generation of that store (incoming), or the offset in it (outgoing)
    cursor: bytes = b""
    #: number and digest of the mirror's entries whose loss the voters might not notice yet
    entries: list[tuple[int, bytes]] = []
    #: events that the sender's store had lost, or that could not be verified,
    #: before they came into the channel
    skipped: int = 0
    #: events in the sender's store that wait for room in the channel
    unread: int = 0
    #: what the receiving mesh has stored. The receiver keeps only `shortened` here
    held: StoredTotals = StoredTotals()
    #: why the receiver takes nothing
    refused: str = ""

    @property
    def theirs(self) -> ChannelOffset:
        """The head of the other end, by its last statement."""
        return self.statement.head

    @property
    def shortened(self) -> Shortened | None:
        """See `StoredTotals`."""
        return self.held.shortened

    @shortened.setter
    def shortened(self, shortened: Shortened | None) -> None:
        self.held = msgspec.structs.replace(self.held, shortened=shortened)

    @property
    def size_bytes(self) -> int:
        """The size of its bundles in the journal."""
        return self.head.size_bytes - self.floor.size_bytes + self.early.size_bytes

    @property
    def backlog(self) -> int:
        """The bundles of an outgoing channel that wait for a receipt."""
        return max(0, self.head.bundles - max(self.theirs.bundles, self.floor.bundles))
