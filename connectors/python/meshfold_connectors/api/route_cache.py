"""Caches the declarations of routes, so that most requests need no query."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Any, Final

from meshfold_connectors.api.lookup import shared_route, stored_declaration
from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import MeshfoldError
from meshfold_core.model.address import Address
from meshfold_core.model.route import Route
from meshfold_mesh.node import Node
from meshfold_mesh.route_lookup.routes import stored_state

__all__ = ("ALL_NODES_WORK", "VOTER_WORK", "RouteCache")

ROUTES_MAX: Final = 4096
#: The seconds after which a declaration is looked up again, and that a request waits for the result.
MAX_AGE_S: Final = 10.0
REFRESH_S: Final = 1.0
#: The work units of a query to the voters, and of one to all nodes.
VOTER_WORK: Final = 100
ALL_NODES_WORK: Final = 4000


class RouteCache:
    """The routes that requests have named. A declaration stays in use while the mesh is unreachable.

    :param declared: routes that need no lookup
    """

    def __init__(self, node: Node, scope: Scope, declared: Iterable[Route[Any]]) -> None:
        self._node = node
        self._scope = scope
        self.declared = {route.address: route for route in declared if not route.placeholders}
        self._cached: dict[str, tuple[Route[Any], float]] = {}

    async def get(self, address: Address, charge: Callable[[int], None]) -> Route[Any]:
        """Return a route, and `charge` the work of a lookup. It raises the errors of `shared_route`."""
        if address.text in self.declared:
            return self.declared[address.text]
        if address.text not in self._cached:
            return await self._look_up(address, charge)
        route, at_s = self._cached[address.text]
        if self._scope.loop.time() - at_s < MAX_AGE_S:
            return route
        self._put(route)
        await asyncio.wait([self._scope.isolate("lookup", self._refresh(address, charge))], timeout=REFRESH_S)
        return await self.get(address, charge)

    def forget(self, address: Address) -> None:
        """Make the next request look a route up again."""
        self._cached.pop(address.text, None)

    def _put(self, route: Route[Any]) -> None:
        self._cached.pop(route.address, None)
        self._cached[route.address] = route, self._scope.loop.time()
        if len(self._cached) > ROUTES_MAX:
            del self._cached[next(iter(self._cached))]

    async def _refresh(self, address: Address, charge: Callable[[int], None]) -> None:
        try:
            await self._look_up(address, charge)
        except MeshfoldError as error:
            if not error.retryable:
                self.forget(address)

    async def _look_up(self, address: Address, charge: Callable[[int], None]) -> Route[Any]:
        charge(VOTER_WORK)
        state = await stored_state(self._node, address.text) if address.plane == "read" else None
        if state is not None:
            route = stored_declaration(address, state)
        else:
            charge(ALL_NODES_WORK)
            route = await shared_route(self._node, address)
        if address.plane == "read" and not route.has_history:
            # Such a route passes through the node's graph, which cannot change its schema.
            in_graph = (known for known in self._node.graph.routes() if known.addr == address)
            route = next((known for known in in_graph if known.latest == route.latest), route)
        self._put(route)
        return route
