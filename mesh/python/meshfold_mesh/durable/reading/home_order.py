"""`HomeOrder`: releases the frames of several routes of a site in the order in which that site stored them.

A link sends each route separately, so one can arrive far ahead of another. A frame is held until the link has
stated that the reader's other routes of that site are complete up to its position. Other sites and local
routes do not wait. This module uses no network and no clock.

Invariants:
- The reader's stream offset stays before the entries with held frames, so nothing here has to be saved.
- Frames beyond the memory limit are discarded, latest first, and read again when it is their turn.

The link does not store them in order, because an alarm would then wait for a backlog of pictures that no
consumer reads with it.
"""

import heapq
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, count
from typing import Any, Final, NamedTuple

from meshfold_core.model.route import Route
from meshfold_core.model.route_finder import RouteFinder
from meshfold_core.ports.invariants import register_invariants
from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.durable.reading.frames import StoredFrame
from meshfold_mesh.durable.reading.home_position import START, Completeness, HomePosition
from meshfold_mesh.protocol.partition import Partition
from meshfold_mesh.protocol.store import StreamOffset

__all__ = ("HomeOrder", "may_need_order")

#: The memory limit of one reader, and what a frame counts beyond its own size.
HELD_BYTES_MAX: Final = 64 * 1024 * 1024
FRAME_BYTES: Final = 512


def _has_several(routes: Sequence[Route[Any]], site: str) -> bool:
    """Return whether more than one route of a site can match."""
    own = [
        address
        for address in (route.addr for route in routes)
        if address.site == site or address.site in address.placeholders
    ]
    return len(own) > 1 or any(token != address.site for address in own for token in address.placeholders)


def may_need_order(routes: Sequence[Route[Any]]) -> bool:
    """Return whether a reader of these routes may get several routes of one other site."""
    return any(_has_several(routes, site) for route in routes if (site := route.addr.site) is not None)


def _key(entry: StreamMessage) -> HomePosition:
    return HomePosition(entry.time_ns, entry.seq)


@dataclass(slots=True, eq=False)
class _Entry:
    """An entry of a mirror with held frames."""

    #: where a reader has to continue to get it
    before: StreamOffset
    stored_ns: int
    frames: int = 0


class _Held(NamedTuple):
    position: HomePosition
    arrival: int
    frame: StoredFrame
    entry: _Entry

    @property
    def size_bytes(self) -> int:
        return len(self.frame.data) + FRAME_BYTES


@dataclass(slots=True, eq=False)
class _Site:
    heap: list[_Held] = field(default_factory=list[_Held])
    size_bytes: int = 0
    #: in the order of the stream
    entries: dict[_Entry, None] = field(default_factory=dict[_Entry, None])
    #: the reader's routes are complete up to here, by the last statement
    complete: HomePosition = START
    offline_max_ns: int = 0
    #: the furthest that they have been since frames began to wait, and when that was stored
    furthest: HomePosition = START
    advanced_ns: int = 0
    #: whether frames are released without waiting, until the routes advance
    is_overdue: bool = False
    #: the frames from this position on are discarded, and the first entry that had one
    discarded: tuple[HomePosition, _Entry] | None = None
    #: While entries are read again: the last one that was taken. The frames before a position are skipped up
    #: to an entry, because they have been released.
    taken: HomePosition | None = None
    released: tuple[HomePosition, HomePosition] = (START, START)
    #: whether the chunks of a batch are arriving
    is_inside_batch: bool = False

    @property
    def first_entry(self) -> _Entry | None:
        entries = [next(iter(self.entries))] if self.entries else []
        if self.discarded is not None:
            entries.append(self.discarded[1])
        return min(entries, key=lambda entry: HomePosition.of(entry.before), default=None)

    def may_release(self, position: HomePosition) -> bool:
        return self.is_overdue or position <= self.complete

    @property
    def has_next(self) -> bool:
        return bool(self.heap) and self.may_release(self.heap[0].position)

    @property
    def needs_discarded(self) -> bool:
        if self.heap or self.discarded is None or self.is_inside_batch:
            return False
        return self.may_release(self.discarded[0])

    def is_due(self, now_ns: int) -> bool:
        first = self.first_entry
        if first is None or self.is_overdue:
            return False
        return now_ns >= max(first.stored_ns, self.advanced_ns) + self.offline_max_ns

    def remove(self, held: _Held) -> None:
        self.size_bytes -= held.size_bytes
        held.entry.frames -= 1
        if not held.entry.frames:
            del self.entries[held.entry]

    def discard_from(self, position: HomePosition, entry: _Entry) -> None:
        if self.discarded is not None:
            position = min(position, self.discarded[0])
            entry = min(entry, self.discarded[1], key=lambda entry: HomePosition.of(entry.before))
        self.discarded = position, entry


class HomeOrder:
    """The held frames of one reader.

    :param partitions: see `ReaderOffset.partitions`
    :param holds_overtaking: whether the frames that `newest_first` has sent ahead wait, too
    """

    def __init__(
        self, routes: Sequence[Route[Any]], partitions: Mapping[str, Partition], *, holds_overtaking: bool
    ) -> None:
        self._given = routes
        self._routes = RouteFinder(routes)
        self._partitions = partitions
        self._holds_overtaking = holds_overtaking
        #: by name; None for a site with only one route
        self._sites: dict[str, _Site | None] = {}
        #: those with held or discarded frames, and those of them that may have something to do
        self._waiting: dict[_Site, None] = {}
        self._active: dict[_Site, None] = {}
        self._size_bytes = 0
        self._arrivals = count()
        #: while entries are read again: the furthest one that had been read
        self._furthest: HomePosition | None = None
        register_invariants(self)

    def check_invariants(self) -> None:
        """Assert that each held frame is counted once, and keeps the offset before its entry."""
        sites = [site for site in self._sites.values() if site is not None]
        assert self._size_bytes == sum(held.size_bytes for site in sites for held in site.heap), "miscounted"
        for site in sites:
            assert {held.entry for held in site.heap} == site.entries.keys(), "an entry is not tracked"
            assert (site in self._waiting) == (site.first_entry is not None), "a site is not tracked"

    def _site(self, route: Route[Any]) -> _Site | None:
        if (name := route.addr.site) is None:
            return None
        if name not in self._sites:
            self._sites[name] = _Site() if _has_several(self._given, name) else None
        return self._sites[name]

    def applies_to(self, route: Route[Any]) -> bool:
        """Return whether the frames of a route have to go through `add`."""
        return self._site(route) is not None

    def has_taken(self, frame: StoredFrame) -> bool:
        """Return whether the entry of a frame is being read again only for the sake of another site."""
        if self._furthest is None:
            return False
        if (position := _key(frame.entry)) > self._furthest:
            self._furthest = None
            for other in filter(None, self._sites.values()):
                other.taken = None
            return False
        site = self._site(frame.route)
        return site is None or site.taken is None or position <= site.taken

    def add_chunk(self, frame: StoredFrame) -> None:
        """Record that a frame is a part of a batch that is not complete yet."""
        if (site := self._site(frame.route)) is not None:
            site.is_inside_batch = True

    def add(
        self, outer: StoredFrame, frames: Sequence[StoredFrame], stated: Completeness, before: StreamOffset
    ) -> list[StoredFrame]:
        """Take a batch of a mirror, and return those of its original frames that do not wait for their turn.

        :param before: where a reader has to continue to get the batch again
        """
        site = self._site(outer.route)
        assert site is not None
        site.is_inside_batch = False
        entry = _Entry(before, outer.entry.time_ns)
        released = (
            site.released[0] if site.taken is not None and _key(outer.entry) <= site.released[1] else START
        )
        unordered: list[StoredFrame] = []
        for frame in frames:
            assert frame.crossing is not None
            position = frame.crossing.home.position
            if frame.crossing.has_overtaken and not self._holds_overtaking:
                unordered.append(frame)
            elif site.discarded is not None and position >= site.discarded[0]:
                site.discard_from(position, entry)
            elif position >= released:
                # The entry would keep all its frames in memory.
                held = _Held(position, next(self._arrivals), _without_data(frame), entry)
                heapq.heappush(site.heap, held)
                site.entries[entry] = None
                entry.frames += 1
                site.size_bytes += held.size_bytes
                self._size_bytes += held.size_bytes
        self._apply(site, stated, outer.entry.time_ns)
        if self._size_bytes > HELD_BYTES_MAX:
            self._make_room(max(self._waiting, key=lambda site: site.size_bytes))
        return unordered

    def _apply(self, site: _Site, stated: Completeness, stored_ns: int) -> None:
        awaited = (position for address, position in stated.lagging.items() if self._reads(address))
        site.complete = min([stated.until, *awaited])
        site.offline_max_ns = int(stated.offline_max_s * 1e9)
        if site.complete > site.furthest or not (site in self._waiting or site.is_overdue):
            site.furthest = site.complete
            site.advanced_ns = stored_ns
            site.is_overdue = False
        if site.first_entry is not None:
            self._waiting[site] = self._active[site] = None

    def _reads(self, address: str) -> bool:
        if (route := self._routes.get(address)) is None:
            return False
        partition = self._partitions.get(self._routes.given(route).address)
        return partition is None or partition.has(route.addr)

    def _make_room(self, site: _Site) -> None:
        """Discard the later half of a site's frames. If one entry is that large, stop waiting instead."""
        frames = sorted(site.heap)
        middle = bisect_left(list(accumulate(held.size_bytes for held in frames)), site.size_bytes // 2)
        kept = bisect_left(frames, frames[middle].position, key=lambda held: held.position)
        if not kept:
            site.is_overdue = True
            self._active[site] = None
            return
        site.heap = frames[:kept]
        for held in frames[kept:]:
            site.discard_from(held.position, held.entry)
            site.remove(held)
            self._size_bytes -= held.size_bytes

    def stop_waiting(self, now_ns: int) -> None:
        """Release the frames that wait for a route which has not advanced for `offline_max`.

        Call it only at the end of the stream, because a later entry may have what they wait for.
        """
        for site in self._waiting:
            if site.is_due(now_ns):
                site.is_overdue = True
                self._active[site] = None

    def has_waiting(self, route: Route[Any]) -> bool:
        """Return whether frames of the site of a route wait."""
        return self._site(route) in self._waiting

    def end_site(self, route: Route[Any]) -> None:
        """Release the frames of the site of a route, because it was removed. Call it only if some wait."""
        site = self._site(route)
        assert site is not None
        site.is_overdue = True
        self._active[site] = None

    def _next_site(self) -> _Site | None:
        while self._active:
            site = next(iter(self._active))
            if site.has_next or site.needs_discarded:
                return site
            del self._active[site]
        return None

    @property
    def is_ready(self) -> bool:
        """Whether `upcoming` or `read_again` has something."""
        return self._next_site() is not None

    def upcoming(self) -> tuple[StoredFrame, bool] | None:
        """Return the next frame, and whether earlier ones are still missing. Call `pop` when it is taken."""
        site = self._next_site()
        if site is None or not site.heap:
            return None
        return site.heap[0].frame, site.heap[0].position > site.complete

    def pop(self) -> None:
        """Remove the frame of `upcoming`."""
        site = next(iter(self._active))
        held = heapq.heappop(site.heap)
        site.remove(held)
        self._size_bytes -= held.size_bytes
        if not site.heap and site.discarded is None:
            del self._waiting[site]

    def read_again(self, read: StreamOffset) -> StreamOffset | None:
        """Return after which entry the reader has to continue, if it is the turn of discarded frames.

        :param read: the last entry that it has read
        """
        site = self._next_site()
        if site is None or site.heap or site.discarded is None:
            return None
        here = HomePosition.of(read)
        self._furthest = max(here, self._furthest or here)
        for other in filter(None, self._sites.values()):
            if other.taken is not None:
                other.taken = max(other.taken, here)
        position, entry = site.discarded
        site.discarded = None
        site.taken = HomePosition.of(entry.before)
        site.released = position, here
        site.complete = START
        del self._waiting[site]
        return min(entry.before, read, key=HomePosition.of)

    def _first_entry(self) -> _Entry | None:
        entries = filter(None, (site.first_entry for site in self._waiting))
        return min(entries, key=lambda entry: HomePosition.of(entry.before), default=None)

    @property
    def resume_after(self) -> StreamOffset | None:
        """Where a new reader has to continue to get the frames that wait. None if there are none."""
        entry = self._first_entry()
        return None if entry is None else entry.before

    @property
    def oldest_ns(self) -> int | None:
        """When the first of these frames was stored here."""
        entry = self._first_entry()
        return None if entry is None else entry.stored_ns


def _without_data(frame: StoredFrame) -> StoredFrame:
    return frame._replace(entry=frame.entry._replace(data=b""))
