"""Tracks which nodes read the live routes of this node.

Outgoing bridges query `Audience`, and the `presence` package keeps it up to date.
"""

from typing import Protocol

from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.member.directory import MEMBER_TIMEOUT_S, Directory
from meshfold_mesh.member.route_claims import RouteUse

__all__ = ("Announcer", "Audience")


class Announcer(Protocol):
    """Introduces the owners and the readers of routes to each other."""

    def seek(self) -> None:
        """Schedule a discovery request to the voters, because this node uses or owns another route."""
        ...

    async def announced(self, address: str) -> None:
        """Wait until the voters were notified that this node shares or uses a route, or did not respond."""
        ...


class Audience:
    """The known readers: from heartbeats, from the voters' introductions, and from metadata requests."""

    def __init__(self, directory: Directory, clock: HybridClock) -> None:
        self._directory = directory
        self._clock = clock
        #: Contacts that the voters introduced and that may not have sent a heartbeat yet, with the routes
        #: that they have in common with this node. The form is empty for a route that the contact owns.
        self.introduced: dict[bytes, set[RouteUse]] = {}
        self._metadata_asked_ns: dict[str, int] = {}

    def metadata_asked(self, address: str) -> None:
        """Record that a node that sends no heartbeats reads the metadata of a route."""
        self._metadata_asked_ns[address] = self._clock.mono_ns()

    def is_read(self, address: str) -> bool:
        """Return whether a member's heartbeats report that it reads the events or metadata of a route."""
        return bool(self._directory.users("d", address) or self._directory.users("m", address))

    def has_reader(self, address: str) -> bool:
        """Return whether a route has a live reader, according to heartbeats or to the voters."""
        wanted = RouteUse("d", address)
        introduced = any(wanted in uses for uses in self.introduced.values())
        return introduced or bool(self._directory.users("d", address))

    def wants_metadata(self, address: str) -> bool:
        """Return whether an online node reads the metadata of a route without its payloads."""
        if self._directory.users("m", address):
            return True
        asked_ns = self._metadata_asked_ns.get(address)
        return asked_ns is not None and self._clock.mono_ns() - asked_ns < MEMBER_TIMEOUT_S * 1e9
