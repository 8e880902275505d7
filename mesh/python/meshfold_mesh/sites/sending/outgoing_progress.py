"""Determines up to which position at home the outgoing channels of a link have all entries.

For this site's routes, that is a position in its store. For forwarded routes, it is the last one that an
incoming link has stated in their mirrors.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping
from typing import Final, NamedTuple

from meshfold_mesh.durable.reading.home_position import START, Completeness, HomePosition
from meshfold_mesh.protocol.site_names import origin_of
from meshfold_mesh.sites.sending.exporter import ChannelExporter
from meshfold_mesh.sites.sending.statement_sender import Collected
from meshfold_mesh.sites.sending.store_follower import StoreFollower

__all__ = ("OutgoingProgress",)

#: An entry no longer exists if a collector is still idle this many seconds after the voters have named it.
GONE_S: Final = 3.0


class _Unread(NamedTuple):
    position: HomePosition
    #: when the voters named it, by the clock of the event loop
    known_s: float


class OutgoingProgress:
    """The progress of one link.

    :param exporters: a live mapping from the name of a channel
    :param carries: returns whether the link has a channel for an address, or is going to have one
    :param wake: called when `collected` may have changed
    """

    def __init__(
        self,
        store: StoreFollower,
        exporters: Mapping[str, ChannelExporter],
        carries: Callable[[str], bool],
        wake: Callable[[], object],
    ) -> None:
        self._store = store
        self._exporters = exporters
        self._carries = carries
        self._wake = wake
        self._now = asyncio.get_running_loop().time
        #: by address: the newest entry, if it may not be in the route's channel
        self._unread: dict[str, _Unread] = {}
        self._wanted: HomePosition | None = START
        #: By origin: the statement that applies, and a newer one whose entry the voters have yet to count.
        #: Each has the position of that entry.
        self._stated: dict[str, tuple[HomePosition, Completeness]] = {}
        self._uncounted: dict[str, tuple[HomePosition, Completeness]] = {}
        self._add(store.newest)

    def want(self, position: HomePosition) -> None:
        """Record that a collector has read an entry of this mesh's store."""
        self._wanted = max(self._wanted or START, position)
        self._store.want(position)

    def _add(self, addresses: Collection[str]) -> None:
        for address in filter(self._carries, addresses):
            self._unread[address] = _Unread(self._store.newest[address], self._now())

    def on_changes(self, addresses: Collection[str]) -> None:
        """Apply a response of the voters."""
        self._add(addresses)
        if self._wanted is not None and (counted := self._store.counted) is not None:
            self._wanted = None if counted >= self._wanted else self._wanted
            self._wake()

    def _has_read(self, address: str, position: HomePosition) -> bool:
        """Return whether a channel has the entries of its route up to a position in this mesh's store."""
        if (unread := self._unread.get(address)) is None:
            return True
        exporter = self._exporters.get(address)
        if exporter is None:
            is_read = not self._carries(address)
        else:
            is_read = exporter.position >= unread.position or exporter.idle_s >= unread.known_s + GONE_S
        if is_read or address not in self._store.newest:
            del self._unread[address]
            return True
        return exporter is not None and exporter.position >= position

    def _update_statements(self, counted: HomePosition) -> None:
        for address, exporter in self._exporters.items():
            if (stated := exporter.stated) is not None:
                origin = origin_of(address)
                if origin not in self._stated or stated[0] > self._stated[origin][0]:
                    # Under load, the newest one is never counted yet.
                    known = self._uncounted.setdefault(origin, stated)
                    if known[0] < stated[0] <= counted:
                        self._uncounted[origin] = stated
        for origin, stated in list(self._uncounted.items()):
            if stated[0] <= counted:
                self._stated[origin] = self._uncounted.pop(origin)
                self._wake()

    def collected(self) -> dict[str, Collected]:
        """Return how far the channels of each origin are complete. This site is the empty string."""
        if (counted := self._store.counted) is None:
            return {}
        self._update_statements(counted)
        bounds = {"": (counted, Completeness(counted))} | self._stated
        collected = {
            origin: Collected(stated.until, dict.fromkeys(filter(self._carries, stated.lagging), False))
            for origin, (_, stated) in bounds.items()
        }
        for address in {**self._exporters, **self._unread}:
            if (origin := origin_of(address)) in bounds and self._carries(address):
                collected[origin].routes.setdefault(address, self._has_read(address, bounds[origin][0]))
        return {origin: own for origin, own in collected.items() if own.routes}
