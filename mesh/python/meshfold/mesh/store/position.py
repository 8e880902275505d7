"""`Position`: how far a reader has come. The event numbers decide what is new; the place in the stream only saves time."""

from __future__ import annotations

from typing import Final

import msgspec

from meshfold.core.errors import DecodeError
from meshfold.mesh.protocol.store import Anchor

__all__ = ("SOURCES_MAX", "TIMES", "Position", "Seen")

#: Incarnations that a position remembers. Beyond that it forgets the one that has been silent longest.
SOURCES_MAX: Final = 4096
#: Gaps of one incarnation that can still be filled. Beyond that the oldest is given up.
GAPS_MAX: Final = 256
#: The source route tag + this + sender has no event numbers, but the times of that sender's frames with an origin.
TIMES: Final = b"times of"


class Seen(msgspec.Struct, array_like=True):
    """The event numbers of one incarnation that a reader has: a high-water mark and the gaps below it."""

    #: (first, last), sorted, with a gap between any two
    ranges: list[tuple[int, int]] = []
    #: the store's number of the entry that was read last
    entry_seq: int = 0

    @property
    def last(self) -> int:
        """The highest number; 0 if there is none."""
        return self.ranges[-1][1] if self.ranges else 0

    def leading(self, first: int, last: int) -> int:
        """Return how many numbers from `first` on, up to `last`, are here without a gap."""
        for low, high in reversed(self.ranges):
            if low <= first:
                return max(0, min(high, last) - first + 1)
        return 0

    def add(self, first: int, last: int) -> None:
        """Add the numbers from `first` to `last`."""
        apart: list[tuple[int, int]] = []
        for low, high in self.ranges:
            if high + 1 < first or last + 1 < low:
                apart.append((low, high))
            else:
                first = min(first, low)
                last = max(last, high)
        ranges = self.ranges = sorted([*apart, (first, last)])
        if len(ranges) > GAPS_MAX + 1:
            ranges[:2] = [(ranges[0][0], ranges[1][1])]


class Position(msgspec.Struct, array_like=True):
    """Where a reader continues. It stays valid when the broker loses data and is refilled."""

    #: the last entry that was read completely
    anchor: Anchor = Anchor()
    #: where the reader began, by the broker's clock: 0 at the first entry; None at the newest, until the voters have named it
    since_ns: int | None = 0
    #: by route tag + producer + incarnation, the one that was heard last at the end
    sources: dict[bytes, Seen] = {}

    def has(self, source: bytes, first: int, last: int) -> bool:
        """Return whether the reader has all these numbers of a source."""
        seen = self.sources.get(source)
        return seen is not None and seen.leading(first, last) > last - first

    def touch(self, source: bytes) -> Seen:
        """Return the numbers of a source, to add to them."""
        seen = self.sources[source] = self.sources.pop(source, Seen())
        if len(self.sources) > SOURCES_MAX:
            del self.sources[next(iter(self.sources))]
        return seen

    def before(self, anchor: Anchor, source: bytes, first: int, last: int) -> Position:
        """Return a copy that continues at an earlier entry, and lacks these numbers of a source."""
        seen = self.sources[source]
        parts = (
            part
            for low, high in seen.ranges
            for part in ((low, min(high, first - 1)), (max(low, last + 1), high))
        )
        rest = Seen([(low, high) for low, high in parts if low <= high], seen.entry_seq)
        return Position(anchor, self.since_ns, {**self.sources, source: rest})

    def merge(self, other: Position) -> None:
        """Add the event numbers of another position."""
        for source, theirs in other.sources.items():
            seen = self.touch(source)
            for first, last in theirs.ranges:
                seen.add(first, last)

    def encode(self) -> bytes:
        """Return the position as bytes."""
        return msgspec.msgpack.encode(self)

    @classmethod
    def decode(cls, data: bytes) -> Position:
        """Return the position that `encode` wrote.

        :raises DecodeError: if it is something else
        """
        try:
            return msgspec.msgpack.decode(data, type=cls)
        except msgspec.MsgspecError as error:
            raise DecodeError(f"not a position: {error}", reason="decode", schema="position") from None
