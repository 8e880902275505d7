"""The routes of a mesh: their declarations, and which nodes use them."""

from itertools import groupby
from typing import TYPE_CHECKING, Any, Final, Literal, TypedDict

import msgspec

from meshfold_core.concurrency.tasks import Subtasks
from meshfold_core.errors import MeshfoldError
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route, Secrecy
from meshfold_mesh.protocol.call import Record
from meshfold_mesh.protocol.declarations import DeclaredRoute, Storage
from meshfold_mesh.protocol.route_rows import RouteRow, RowsQuery
from meshfold_mesh.protocol.store import (
    DURABLE_ROUTES,
    DURABLE_STATE,
    ListedRoute,
    ListRoutes,
    RouteState,
    RouteStateQuery,
    list_routes,
)
from meshfold_mesh.route_lookup.declarations import (
    ask_voters,
    declaration_for_reading,
    declarations,
    no_declaration,
)
from meshfold_mesh.route_lookup.responses import require_response
from meshfold_mesh.rpc.declared_routes import stored_route

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = (
    "LOAD_S",
    "MeshRoute",
    "ReadArguments",
    "RouteCatalog",
    "describe_route",
    "find_route",
    "latest_stored",
    "require_declaration",
    "stored_if_known",
    "stored_route",
    "stored_routes",
    "stored_state",
    "whole_catalog",
)

#: Seconds to wait for stored values.
LOAD_S: Final = 30.0


class MeshRoute(Record, frozen=True, kw_only=True, omit_defaults=True):
    """A route of the mesh.

    `declared_by`, `schema`, `storage` and `secrecy` come from its declaration, and are None if it has none,
    or if the voters did not respond. The other fields come from the running nodes.
    """

    route: str
    address: str
    declared_by: str | None
    schema: dict[str, Any] | None = None
    storage: Storage | None = None
    secrecy: Secrecy | None = None
    #: of its declaration
    lazy_bytes: int | None = None
    #: the fields of `RouteRow` for `node`, its busiest owner; None if no running node has the route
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


class RouteCatalog(Record, frozen=True):
    """Routes by address, and the nodes that did not respond."""

    routes: list[MeshRoute]
    silent: tuple[str, ...]


class ReadArguments(TypedDict, total=False):
    """Arguments of `node.bridge.read`."""

    latest: bool
    since: Literal["last"]


async def _used_routes(node: Node, only: Address | None = None) -> RouteCatalog:
    """Return the routes that the running nodes use, or only one, without their declarations.

    :raises TransportTimeout: if no node responds
    """
    request = RowsQuery(("routes",), None if only is None else [only.short])
    responses = require_response(await node.diagnostics.inspector.rows(request))
    rows = [(name, row) for name, response in responses.answers.items() for row in response.routes]
    rows = [(name, row) for name, row in rows if only is None or row.address == only.text]
    rows.sort(key=lambda named: (named[1].address, named[1].direction == "share", named[1].published))
    groups = groupby(rows, lambda named: named[1].address)
    return RouteCatalog([_merged(list(group)) for _, group in groups], responses.silent)


def _merged(rows: list[tuple[str, RouteRow]]) -> MeshRoute:
    node, busiest = rows[-1]
    return MeshRoute(
        route=busiest.route,
        address=busiest.address,
        declared_by=None,
        direction=busiest.direction,
        live=busiest.live,
        published=busiest.published,
        node=node,
        owners={name: row.published for name, row in rows if row.direction == "share"},
        readers=sorted(name for name, row in rows if row.direction == "read"),
        local=sorted(name for name, row in rows if row.direction == "local"),
    )


def _with_declaration(used: MeshRoute | None, declared: DeclaredRoute) -> MeshRoute:
    name = Address.parse(declared.address).short
    return msgspec.structs.replace(
        used or MeshRoute(route=name, address=declared.address, declared_by=None, node=None, owners={}),
        declared_by=declared.declared_by,
        schema=declared.schema,
        storage=declared.storage,
        secrecy=declared.secrecy,
        lazy_bytes=declared.lazy_bytes,
    )


async def whole_catalog(node: Node) -> RouteCatalog:
    """Return the routes that are declared, and those that running nodes use without a declaration.

    :raises TransportTimeout: if no node responds
    """

    async def from_voters() -> tuple[list[DeclaredRoute], list[ListedRoute]]:
        return [declared async for declared in declarations(node)], await stored_routes(node, states=True)

    async with Subtasks() as subtasks:
        listing = subtasks.start(from_voters())
        catalog = await _used_routes(node)
        try:
            all_declared, stored = await listing
        except MeshfoldError as error:
            silent = catalog.silent or (f"the voters, who keep the declarations: {error}",)
            return RouteCatalog(catalog.routes, silent)
    routes = {route.address: route for route in catalog.routes}
    events = {listed.address: listed.state.events for listed in stored if listed.state is not None}
    for declared in all_declared:
        address = declared.address
        if address in routes or Address.parse(address).layer != "internal":
            route = _with_declaration(routes.get(address), declared)
            routes[address] = msgspec.structs.replace(route, stored_events=events.get(address))
    return RouteCatalog([routes[address] for address in sorted(routes)], catalog.silent)


async def stored_routes(node: Node, *, states: bool = False) -> list[ListedRoute]:
    """Return the durable routes that a node may read, without those of the mesh itself.

    :raises TransportTimeout: if the voters do not respond in time
    """
    listed = await list_routes(
        lambda query: ask_voters(node, DURABLE_ROUTES, query), ListRoutes(states=states)
    )
    return [route for route in listed if Address.parse(route.address).layer != "internal"]


async def require_declaration(node: Node, address: Address) -> DeclaredRoute:
    """Return the declaration of a route, as `declaration_for_reading` does.

    :raises ConfigError: if it has none
    """
    if (declared := await declaration_for_reading(node, address)) is None:
        raise no_declaration(address)
    return declared


async def describe_route(node: Node, text: str) -> tuple[MeshRoute, tuple[str, ...]]:
    """Return a route, and the nodes that did not respond.

    A declared route is also found while its owner is offline, and a route that a node uses also while the
    voters are.

    :raises ConfigError: if it has no declaration, and no node uses it
    :raises MeshfoldError: in the same cases as `NodeAdmin.query`, if no node uses it
    """
    address = Address.parse(text)
    async with Subtasks() as subtasks:
        lookup = subtasks.start(declaration_for_reading(node, address))
        catalog = await _used_routes(node, address)
        used = next(iter(catalog.routes), None)
        try:
            declared = await lookup
        except MeshfoldError as error:
            if used is None or not error.retryable:
                raise
            return used, catalog.silent or (f"the voters, who keep the declarations: {error}",)
    if declared is not None:
        return _with_declaration(used, declared), catalog.silent
    if used is None:
        raise no_declaration(address)
    return used, catalog.silent


async def stored_state(node: Node, text: str) -> RouteState | None:
    """Return what the store has of a durable route; None for another route.

    Raises the same errors as `NodeAdmin.query`.
    """
    return (await ask_voters(node, DURABLE_STATE, RouteStateQuery(text))).state


async def stored_if_known(node: Node, text: str) -> RouteState | None:
    """Like `stored_state`, but also return None if the query fails or times out."""
    try:
        return await stored_state(node, text)
    except MeshfoldError:
        return None


async def find_route(node: Node, text: str) -> tuple[Route[Any], ReadArguments]:
    """Return a route as it is declared, and the arguments with which `node.bridge.read` follows it.

    Raises the same errors as `require_declaration`.
    """
    route = (await require_declaration(node, Address.parse(text))).route()
    if not route.is_durable:
        return route, ReadArguments()
    return route, {"since": "last"} if route.has_history else {"latest": True}


async def latest_stored(
    node: Node, route: Route[Any], device: str | None = None, key: str | None = None
) -> list[Event[Any]]:
    """Return the latest stored event of each selected device and key, ordered by event time.

    Raises the same errors as `Node.latest`.
    """
    latest = await node.latest(route, device=device, key=key, timeout=LOAD_S)
    return sorted(latest.values(), key=lambda event: (event.time, event.seq))
