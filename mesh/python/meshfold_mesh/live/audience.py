"""`Audience`: who reads the routes of this node live.

Outgoing bridges ask it, and `presence` keeps it up to date.
"""

from __future__ import annotations

from typing import Protocol

from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.member.directory import MEMBER_TIMEOUT_S, Directory
from meshfold_mesh.member.route_claims import RouteUse

__all__ = ("Announcer", "Audience")


class Announcer(Protocol):
    """Makes the owners and the readers of routes known to each other."""

    def seek(self) -> None:
        """Ask the voters soon, because this node uses or owns one more route."""
        ...

    async def announced(self, address: str) -> None:
        """Return when the voters were told that this node shares a route or has a use, or did not answer."""
        ...


class Audience:
    """The readers that heartbeats show, those that the voters have named,
    and those that send no heartbeats.
    """

    def __init__(self, directory: Directory, clock: HybridClock) -> None:
        self._directory = directory
        self._clock = clock
        #: contacts that the voters introduced and that may not have sent a heartbeat yet, with the routes
        #: that concern both of us. The form is empty for a route that the contact owns.
        self.introduced: dict[bytes, set[RouteUse]] = {}
        self._metadata_asked_ns: dict[str, int] = {}

    def metadata_asked(self, address: str) -> None:
        """Record that a node that sends no heartbeats reads the metadata of a route."""
        self._metadata_asked_ns[address] = self._clock.mono_ns()

    def is_read(self, address: str) -> bool:
        """Whether a member says in its heartbeats that it reads the events or the metadata of a route."""
        return bool(self._directory.users("d", address) or self._directory.users("m", address))

    def has_reader(self, address: str) -> bool:
        """Whether a node reads the events of a route live, as it has said itself or the voters have."""
        wanted = RouteUse("d", address)
        introduced = any(wanted in uses for uses in self.introduced.values())
        return introduced or bool(self._directory.users("d", address))

    def wants_metadata(self, address: str) -> bool:
        """Whether a living node reads the metadata of a route without its payloads."""
        if self._directory.users("m", address):
            return True
        asked_ns = self._metadata_asked_ns.get(address)
        return asked_ns is not None and self._clock.mono_ns() - asked_ns < MEMBER_TIMEOUT_S * 1e9
