"""The routes of a mesh, as their owners describe them."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping
from itertools import groupby
from typing import TYPE_CHECKING, Any, Final, Literal, TypedDict, cast

import msgspec

from meshfold_core.concurrency.tasks import Subtasks
from meshfold_core.errors import ConfigError, MeshfoldError, TransportTimeout
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route, Secrecy
from meshfold_core.schema import Schema
from meshfold_mesh.protocol.call import Record
from meshfold_mesh.protocol.route_rows import RouteRow, Rows, RowsQuery
from meshfold_mesh.protocol.store import (
    DURABLE_ROUTES,
    DURABLE_STATE,
    ListedRoute,
    ListRoutes,
    RoutePage,
    RouteState,
    RouteStateQuery,
    list_routes,
)
from meshfold_mesh.route_lookup.responses import not_found, require_response

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = (
    "LOAD_S",
    "MeshRoute",
    "ReadArguments",
    "RouteCatalog",
    "catalog_of",
    "current_values",
    "describe_route",
    "find_route",
    "latest_stored",
    "stored_if_known",
    "stored_route",
    "stored_routes",
    "stored_state",
    "whole_catalog",
)

QUERY_TIMEOUT_S: Final = 3.0
#: Seconds to wait for stored values.
LOAD_S: Final = 30.0


class MeshRoute(Record, frozen=True, kw_only=True, omit_defaults=True):
    """A route of the mesh.

    The fields that come from `RouteRow` describe `node`, its busiest owner. They are None if only the store
    knows the route.
    """

    route: str
    address: str
    schema: dict[str, Any]
    schema_id: str | None = None
    secrecy: Secrecy
    direction: Literal["local", "share", "read"] | None = None
    live: bool | None = None
    published: int | None = None
    node: str | None
    #: the events that each has published
    owners: dict[str, int]
    readers: list[str] | None = None
    #: the nodes that have the route, but do not share it
    local: list[str] = []
    #: in `whole_catalog`: how many events the store has, if the route is durable
    stored_events: int | None = None

    def as_route(self) -> Route[Any]:
        """Return it with the schema that its owner names."""
        return Route(Address.parse(self.address), Schema.from_descriptor(self.schema), self.secrecy)


class RouteCatalog(Record, frozen=True):
    """Routes by address, and the nodes that did not respond."""

    routes: list[MeshRoute]
    silent: tuple[str, ...]


class ReadArguments(TypedDict, total=False):
    """Arguments of `Node.read`."""

    latest: bool
    since: Literal["last"]


async def catalog_of(node: Node, only: Address | None = None) -> RouteCatalog:
    """Return all routes that the nodes know, or only one.

    :raises TransportTimeout: if no node responds
    """
    request = RowsQuery(("routes",), None if only is None else [only.short])
    responses = require_response(await node.diagnostics.inspector.rows(request))
    rows = [(name, row) for name, response in responses.answers.items() for row in response.routes]
    rows = [(name, row) for name, row in rows if only is None or row.address == only.text]
    rows.sort(key=lambda named: (named[1].address, named[1].direction == "share", named[1].published))
    groups = groupby(rows, lambda named: named[1].address)
    return RouteCatalog([_merged(list(group), responses.answers) for _, group in groups], responses.silent)


async def whole_catalog(node: Node) -> RouteCatalog:
    """Return the routes that the nodes know, and those that only the store does.

    Raises the same errors as `catalog_of`.
    """
    async with Subtasks() as subtasks:
        listing = subtasks.start(stored_routes(node, states=True))
        catalog = await catalog_of(node)
        try:
            stored = await listing
        except MeshfoldError as error:
            silent = catalog.silent or (f"the voters, who know the stored routes: {error}",)
            return RouteCatalog(catalog.routes, silent)
    routes = {route.address: route for route in catalog.routes}
    for listed in stored:
        if listed.state is not None:
            route = routes.get(listed.address) or _only_stored(Address.parse(listed.address), listed.state)
            routes[listed.address] = msgspec.structs.replace(route, stored_events=listed.state.events)
    return RouteCatalog([routes[address] for address in sorted(routes)], catalog.silent)


async def stored_routes(node: Node, *, states: bool = False) -> list[ListedRoute]:
    """Return the durable routes that a node may read, without those of the mesh itself.

    :raises TransportTimeout: if the voters do not respond in time
    """

    async def fetch(query: ListRoutes) -> RoutePage:
        try:
            async with asyncio.timeout(2 * QUERY_TIMEOUT_S):
                return await node.admin.query(DURABLE_ROUTES, query, timeout=QUERY_TIMEOUT_S)
        except TimeoutError:
            raise TransportTimeout("no voter responded", timeout_s=2 * QUERY_TIMEOUT_S) from None

    listed = await list_routes(fetch, states=states)
    return [route for route in listed if Address.parse(route.address).layer != "internal"]


async def stored_route(node: Node, address: Address) -> Route[Any]:
    """Return a durable route with the schema that was stored last.

    :raises ConfigError: if it is not durable
    :raises MeshfoldError: in the same cases as `NodeAdmin.query`
    """
    stored = await stored_state(node, address.text)
    if stored is None:
        raise ConfigError(
            f"no events are stored for {address.short}",
            fix="`meshfold route ls` lists the stored routes",
            item=address.short,
        )
    return stored.declare(_only_stored(address, stored).as_route())


def _only_stored(address: Address, stored: RouteState) -> MeshRoute:
    return MeshRoute(
        route=address.short,
        address=address.text,
        schema=stored.schema,
        secrecy=cast("Secrecy", stored.secrecy),
        node=None,
        owners={},
    )


def _merged(rows: list[tuple[str, RouteRow]], responses: Mapping[str, Rows]) -> MeshRoute:
    node, busiest = rows[-1]
    return MeshRoute(
        **msgspec.structs.asdict(busiest),
        schema=responses[node].schemas[busiest.schema_id],
        node=node,
        owners={name: row.published for name, row in rows if row.direction == "share"},
        readers=sorted(name for name, row in rows if row.direction == "read"),
        local=sorted(name for name, row in rows if row.direction == "local"),
    )


async def describe_route(node: Node, text: str) -> tuple[MeshRoute, tuple[str, ...]]:
    """Return a route, and the nodes that did not respond.

    A durable route is also found while its owner is offline.

    :raises ConfigError: if there is no such route
    :raises TransportTimeout: if a node that did not respond may know it
    """
    address = Address.parse(text)
    catalog = await catalog_of(node, address)
    if catalog.routes:
        return catalog.routes[0], catalog.silent
    stored = await stored_if_known(node, text)
    if stored is None:
        raise not_found(f"route {text}", catalog.silent, "`meshfold route ls` lists them")
    return _only_stored(address, stored), catalog.silent


async def stored_state(node: Node, text: str) -> RouteState | None:
    """Return what the voters know of a durable route; None for another route.

    Raises the same errors as `NodeAdmin.query`.
    """
    return (await node.admin.query(DURABLE_STATE, RouteStateQuery(text), timeout=QUERY_TIMEOUT_S)).state


async def stored_if_known(node: Node, text: str) -> RouteState | None:
    """Like `stored_state`, but also return None if the query fails or times out."""
    try:
        async with asyncio.timeout(2 * QUERY_TIMEOUT_S):
            return await stored_state(node, text)
    except (MeshfoldError, TimeoutError):
        return None


async def find_route(node: Node, text: str) -> tuple[Route[Any], ReadArguments]:
    """Return a route, and the arguments with which `Node.read` follows it.

    Raises the same errors as `describe_route`.
    """
    route, _ = await describe_route(node, text)
    stored = None if route.owners and route.published and route.live else await stored_if_known(node, text)
    if stored is None:
        return route.as_route(), ReadArguments()
    return stored.declare(route.as_route()), {"latest": True} if stored.delivery == "latest" else {
        "since": "last"
    }


async def latest_stored(node: Node, route: Route[Any], key: str | None = None) -> list[Event[Any]]:
    """Return the latest stored event of each key, or of one, ordered by event time.

    Raises the same errors as `Node.latest`.
    """
    latest = await node.latest(route, key=key, timeout=LOAD_S)
    return sorted(latest.values(), key=lambda event: (event.time, event.seq))


async def current_values(
    node: Node, route: Route[Any], key: str | None = None
) -> dict[str | None, Event[Any]]:
    """Return the stored values that a reader of a route from `find_route` does not receive, by key.

    A running owner only has the keys that it has published since it started. Raises the same errors as
    `Node.latest`, unless the route is read from its owner.
    """
    events: list[Event[Any]] = []
    if route.has_history:
        events = await latest_stored(node, route, key)
    elif not route.is_durable and (stored := await stored_if_known(node, route.address)) is not None:
        with contextlib.suppress(MeshfoldError):
            events = await latest_stored(node, stored.declare(route), key)
    return {event.key: event for event in events}
