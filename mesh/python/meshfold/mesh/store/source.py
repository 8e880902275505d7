"""`Source`: where a durable reader gets its batches."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal, Protocol

from meshfold.core import Route
from meshfold.mesh.live.batch import Batch
from meshfold.mesh.protocol.store import RouteState
from meshfold.mesh.store.follower import Follower
from meshfold.mesh.store.position import Position

__all__ = ("Source",)


class Source(Protocol):
    """The routes of this mesh, or one of another site. `DurableLog` describes the methods."""

    def follow(self, routes: Sequence[Route[Any]], position: Position | None = None) -> Follower:
        """Return a reader of batches."""
        ...

    def stored_as(self, route: Route[Any]) -> Route[Any]:
        """Return the route of this mesh's stream that has the events."""
        ...

    async def state(self, route: Route[Any]) -> RouteState | None:
        """Return what the voters know of a route."""
        ...

    async def awaits_newer_program(self, batch: Batch) -> bool:
        """Return whether a reader should wait before a batch whose schema it cannot read."""
        ...

    async def acknowledge(
        self, route: Route[Any], producer: bytes, incarnation: bytes, seq: int, level: Literal["stored"]
    ) -> None:
        """Tell a producer how far a reader has come."""
        ...
