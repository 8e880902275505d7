"""Where a frame of another site was stored at home, and how far the routes of that site are complete here."""

import struct
from collections.abc import Iterable
from itertools import groupby
from typing import Final, NamedTuple

from meshfold_core.errors import FrameRejected
from meshfold_mesh.protocol.call import Count
from meshfold_mesh.protocol.field_types import INT64_MAX, Measure
from meshfold_mesh.protocol.store import StreamOffset

__all__ = ("START", "Completeness", "HomeEntry", "HomePosition", "pack_entries", "unpack_entries")

#: The number of consecutive frames of an entry, its time, its number and its flags.
_ENTRY: Final = struct.Struct(">HQQB")
_REFILLED: Final = 1
_OVERTAKEN: Final = 2


class HomePosition(NamedTuple):
    """The position of an entry in a stream. The time comes first, because a new stream reuses numbers."""

    time_ns: Count = 0
    seq: Count = 0

    @classmethod
    def of(cls, offset: StreamOffset) -> HomePosition:
        """Return the position of an entry."""
        return cls(offset.time_ns, offset.seq)

    @property
    def previous(self) -> HomePosition:
        """The highest position before this one."""
        return HomePosition(self.time_ns, max(0, self.seq - 1))


START: Final = HomePosition()


class HomeEntry(NamedTuple):
    """What a site says about the entry that had a frame. It affects only the order of its own routes."""

    position: HomePosition = START
    #: see `Batch.is_refilled`
    is_refilled: bool = False
    #: whether the frame has overtaken earlier ones on a previous link
    has_overtaken: bool = False


class Completeness(NamedTuple):
    """A link's statement that the mirrors of a site have all its entries up to a position.

    It refers to what was stored up to its own entry, and replaces the earlier statements about that site.
    """

    #: for all routes that the link carries, including those that the site has not created yet
    until: HomePosition = START
    #: the exceptions, by the address of their mirror
    lagging: dict[str, HomePosition] = {}  # noqa: RUF012 - never modified
    #: how long readers wait for a route that does not advance
    offline_max_s: Measure = 0.0


def pack_entries(entries: Iterable[HomeEntry]) -> bytes:
    """Encode the entry of each frame. The results for consecutive frames can be concatenated."""
    return b"".join(
        _ENTRY.pack(
            len(list(frames)),
            *entry.position,
            _REFILLED * entry.is_refilled | _OVERTAKEN * entry.has_overtaken,
        )
        for entry, frames in groupby(entries)
    )


def unpack_entries(data: bytes, frames: int) -> list[HomeEntry]:
    """Return the entry of each frame. Without any data, they are all at the start.

    :raises FrameRejected: with reason `format` if the data is not about so many frames
    """
    if not data:
        return [HomeEntry()] * frames
    rows = [] if len(data) % _ENTRY.size else list(_ENTRY.iter_unpack(data))
    if sum(row[0] for row in rows) != frames or any(max(row[1:3]) > INT64_MAX for row in rows):
        raise FrameRejected("format", "the positions do not match the frames")
    entries: list[HomeEntry] = []
    for count, time_ns, seq, flags in rows:
        position = HomePosition(time_ns, seq)
        entries += [HomeEntry(position, bool(flags & _REFILLED), bool(flags & _OVERTAKEN))] * count
    return entries
