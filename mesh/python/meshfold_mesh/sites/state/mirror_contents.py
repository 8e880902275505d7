"""Tracks which events of an incoming channel its mirror still has.

The voters count the entries of a mirror, but these include duplicates, metadata and the events of other
channels. The importer therefore records where it has stored its own events, and compares that with the first
entry that the voters retain. `link verify` needs this, because equal journals prove only that the link has
worked.
"""

from typing import Final

import msgspec

from meshfold_mesh.sites.messages import CompactRetention

__all__ = ("EntryRange", "MirrorContents")

#: Beyond this number, neighbouring ranges are merged. A range counts as expired as soon as its first entry
#: has, so `readable` is then too low by up to 4 %.
ENTRY_RANGES_MAX: Final = 64
#: The newest ranges are not merged, because the next snapshot replaces only some of them.
UNMERGED: Final = 8


class EntryRange(msgspec.Struct, frozen=True, array_like=True):
    """The part of the stream in which a channel has stored some events."""

    first_seq: int
    last_seq: int
    events: int
    #: `Channel.done` after its last entry
    bundles: int
    #: whether it ends between the chunks of a batch
    is_open: bool = False

    def joined(self, later: EntryRange) -> EntryRange:
        """Return the range that covers both."""
        return msgspec.structs.replace(later, first_seq=self.first_seq, events=self.events + later.events)


class MirrorContents(msgspec.Struct):
    """What a mirror has of one channel. The journal saves it with the channel."""

    #: the generation of the stream to which the numbers of entries refer
    generation: str = ""
    ranges: list[EntryRange] = []
    #: see `MirrorState`
    floor_seq: int = 0
    purged_seq: int = 0
    retention: CompactRetention | None = None
    #: the bundles that were stored before the voters last confirmed that there was no further purge
    checked: int = 0
    readable: int = 0
    #: the events that were purged or lost, until they would have expired
    lost: int = 0

    def check_invariants(self) -> None:
        """Assert the limit, and that no event counts twice. The journal calls this."""
        assert len(self.ranges) <= ENTRY_RANGES_MAX, "too many ranges"
        assert self.readable == self._count(), "the readable events are not those of the retained ranges"

    def _count(self) -> int:
        return sum(stored.events for stored in self.ranges if stored.first_seq >= self.floor_seq)

    def add(self, stored: EntryRange) -> None:
        """Record new entries."""
        ranges = self.ranges
        ranges.append(ranges.pop().joined(stored) if ranges and ranges[-1].is_open else stored)
        if len(ranges) > ENTRY_RANGES_MAX:
            # The first range may have expired in part.
            places = range(1, len(ranges) - UNMERGED)
            at = min(places, key=lambda place: ranges[place].events + ranges[place + 1].events)
            ranges[at : at + 2] = [ranges[at].joined(ranges[at + 1])]
        self.readable = self._count()

    def extend(self, seq: int) -> None:
        """Record an entry without bundles."""
        if self.ranges:
            self.ranges[-1] = msgspec.structs.replace(self.ranges[-1], last_seq=seq)

    def expire(self, floor_seq: int) -> int:
        """Record that the entries before a number were removed.

        Return the number of bundles that have expired completely, or 0 if there are no further ones.
        """
        if floor_seq <= self.floor_seq:
            return 0
        self.floor_seq = floor_seq
        bundles = self._last_of([stored for stored in self.ranges if stored.last_seq < floor_seq]).bundles
        self.ranges = [stored for stored in self.ranges if stored.last_seq >= floor_seq]
        if (readable := self._count()) < self.readable:
            self.readable = readable
            self.lost = 0
        return bundles

    def last_seq_of(self, bundles: int) -> int:
        """Return an entry up to which the channel has stored only its first `bundles`, or 0."""
        return self._last_of([stored for stored in self.ranges if stored.bundles <= bundles]).last_seq

    @staticmethod
    def _last_of(ranges: list[EntryRange]) -> EntryRange:
        return ranges[-1] if ranges else EntryRange(0, 0, 0, 0)

    def withdraw(self, events: int, bundles: int) -> None:
        """Stop counting the newest `events`, because all after the first `bundles` are stored again."""
        ranges = self.ranges
        while ranges and ranges[-1].events <= events:
            events -= ranges.pop().events
        if ranges:
            last = ranges[-1]
            ranges[-1] = EntryRange(
                last.first_seq, last.last_seq, last.events - events, min(last.bundles, bundles)
            )
        self.checked = min(self.checked, bundles)
        self.readable = self._count()

    def lose_all(self, generation: str, purged_seq: int) -> None:
        """Record that the mirror is empty, after a purge or in a new generation of the stream."""
        self.lost += self.readable
        self.readable = 0
        self.ranges = []
        self.generation = generation
        self.floor_seq = 0
        self.purged_seq = purged_seq
