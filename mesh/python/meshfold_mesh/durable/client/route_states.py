"""Queries the voters for the state of a route, on behalf of readers that can continue without it."""

from __future__ import annotations

import contextlib

from meshfold_core.errors import MeshfoldError
from meshfold_mesh.protocol.store import DURABLE_STATE, RouteState, RouteStateQuery, RouteStateResponse
from meshfold_mesh.rpc.voter_client import VoterClient

__all__ = ("RouteStates",)


class RouteStates:
    """Its methods make one attempt, and return None if the voters do not respond."""

    def __init__(self, voters: VoterClient) -> None:
        self._voters = voters

    async def state(self, address: str, timeout_s: float, gap_after: int | None = None) -> RouteState | None:
        """Return the state of a route.

        :param gap_after: reports that events are missing after this entry, so that the voters check the route
        """
        response = await self._ask(RouteStateQuery(address, gap_after), timeout_s)
        return None if response is None else response.state

    async def losses(self, address: str, timeout_s: float) -> RouteStateResponse | None:
        """Return the state of a route, with the events that the stream lacks."""
        return await self._ask(RouteStateQuery(address, losses=True), timeout_s)

    async def _ask(self, query: RouteStateQuery, timeout_s: float) -> RouteStateResponse | None:
        with contextlib.suppress(MeshfoldError):
            return await self._voters.ask_once(DURABLE_STATE, query, timeout_s)
        return None
