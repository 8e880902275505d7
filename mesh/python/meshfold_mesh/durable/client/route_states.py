"""Queries the voters for the states of routes, on behalf of readers."""

import contextlib
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from meshfold_core.errors import MeshfoldError
from meshfold_core.model.route import Route
from meshfold_mesh.durable.client.writers import Writers
from meshfold_mesh.member.route_claims import parse_address
from meshfold_mesh.member.wildcard_routes import WildcardRoutes
from meshfold_mesh.protocol.partition import Partition
from meshfold_mesh.protocol.store import (
    DURABLE_ROUTES,
    DURABLE_STATE,
    ListRoutes,
    RouteState,
    RouteStateQuery,
    RouteStateResponse,
    list_routes,
)
from meshfold_mesh.rpc.voter_client import VoterClient

__all__ = ("RouteStates",)


class RouteStates:
    """Serves all readers of one node."""

    def __init__(self, voters: VoterClient, wildcard_routes: WildcardRoutes, writers: Writers) -> None:
        self._voters = voters
        self._wildcard_routes = wildcard_routes
        self._writers = writers

    async def of_matches(
        self,
        routes: Sequence[Route[Any]],
        partitions: Mapping[str, Partition],
        *,
        layouts: bool = False,
        writers: bool = False,
    ) -> dict[str, RouteState]:
        """Return the stored routes that placeholders match, by address. Their keys are fetched meanwhile.

        It raises the errors of `VoterClient.ask`.

        :param writers: whether to fetch the identities of their writers, too
        """
        states: dict[str, RouteState] = {}
        ask = partial(self._voters.ask, DURABLE_ROUTES)
        for route in (route for route in routes if route.placeholders):
            query = ListRoutes("", route.addr.pattern, True, layouts, partitions.get(route.address), writers)
            for listed in await list_routes(ask, query):
                if listed.writer is not None:
                    self._writers.offer(listed.address, listed.writer)
                if listed.state is not None:
                    states[listed.address] = listed.state
                    self._wildcard_routes.want("m", parse_address(listed.address))
        return states

    async def state(self, address: str, timeout_s: float, gap_after: int | None = None) -> RouteState | None:
        """Return the state of a route, or None if the voters do not respond to one attempt.

        :param gap_after: reports that events are missing after this entry, so that the voters check the route
        """
        response = await self._ask(RouteStateQuery(address, gap_after), timeout_s)
        return None if response is None else response.state

    async def losses(self, address: str, timeout_s: float) -> RouteStateResponse | None:
        """Like `state`, with the events that the stream lacks."""
        return await self._ask(RouteStateQuery(address, losses=True), timeout_s)

    async def _ask(self, query: RouteStateQuery, timeout_s: float) -> RouteStateResponse | None:
        with contextlib.suppress(MeshfoldError):
            return await self._voters.ask_once(DURABLE_STATE, query, timeout_s)
        return None
