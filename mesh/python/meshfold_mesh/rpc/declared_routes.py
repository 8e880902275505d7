"""Looks up the declarations of routes, which the voters keep."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable
from typing import Any, Final, Protocol

from meshfold_core.errors import ConfigError, NoQuorum, NotLeader, TransportTimeout
from meshfold_core.model.address import Address
from meshfold_core.model.route import Route
from meshfold_mesh.protocol.call import Call, Responses
from meshfold_mesh.protocol.declarations import (
    DECLARATION_FIND,
    DECLARATION_LIST,
    DeclaredRoute,
    FindDeclaration,
    FoundDeclaration,
    ListDeclarations,
    list_declarations,
)
from meshfold_mesh.protocol.local_routes import LocalRoute

__all__ = (
    "Asking",
    "ask_voters",
    "declaration_for_reading",
    "declarations",
    "look_up",
    "no_declaration",
    "stored_route",
)

QUERY_TIMEOUT_S: Final = 3.0


class _Admin(Protocol):
    def query[RequestT, ResponseT](
        self, call: Call[RequestT, ResponseT], request: RequestT, /, *, timeout: float
    ) -> Awaitable[ResponseT]: ...


class _Inspector(Protocol):
    async def own_local_route(self, address: Address) -> LocalRoute: ...

    async def local_routes(self, address: Address) -> Responses[LocalRoute]: ...


class _Diagnostics(Protocol):
    @property
    def inspector(self) -> _Inspector: ...


class Asking(Protocol):
    """The parts of a `Node` that query the mesh."""

    @property
    def admin(self) -> _Admin:
        """See `Node.admin`."""
        ...

    @property
    def diagnostics(self) -> _Diagnostics:
        """See `Node.diagnostics`."""
        ...


async def ask_voters[RequestT, ResponseT](
    node: Asking, call: Call[RequestT, ResponseT], request: RequestT
) -> ResponseT:
    """Send a query to the voters, and give up after a few seconds.

    Raises the same errors as `NodeAdmin.query`.
    """
    try:
        async with asyncio.timeout(2 * QUERY_TIMEOUT_S):
            return await node.admin.query(call, request, timeout=QUERY_TIMEOUT_S)
    except TimeoutError:
        raise TransportTimeout("no voter responded", timeout_s=2 * QUERY_TIMEOUT_S) from None


async def look_up(node: Asking, address: Address) -> FoundDeclaration:
    """Return what the leading voter knows of a route. Raises the same errors as `NodeAdmin.query`."""
    return await ask_voters(node, DECLARATION_FIND, FindDeclaration(address.text))


async def declaration_for_reading(node: Asking, address: Address) -> DeclaredRoute | None:
    """Return the declaration of a route, or None. If the voters have no leader, any of them may respond.

    Raises the same errors as `NodeAdmin.query`.
    """
    try:
        return (await look_up(node, address)).declared
    except NoQuorum, NotLeader, TransportTimeout:
        page = await ask_voters(node, DECLARATION_LIST, ListDeclarations(pattern=address.text))
        if not page.routes:
            raise
        return page.routes[0]


def declarations(node: Asking, after: str = "") -> AsyncGenerator[DeclaredRoute]:
    """Yield the declarations of the routes that a node may use, in the order of their addresses.

    Raises the same errors as `NodeAdmin.query`.
    """
    return list_declarations(lambda query: ask_voters(node, DECLARATION_LIST, query), after)


def no_declaration(address: Address) -> ConfigError:
    """Return the error for a route, a call or a setpoint that has no declaration."""
    kind = {"query": "call", "write": "setpoint"}.get(address.plane, "route")
    name = address.short if kind == "route" else "/".join(address.tokens[2:5])
    declarer = "publishes on it" if kind == "route" else "serves it"
    return ConfigError(
        f"the {kind} {name} has no declaration",
        fix=f"compare its name with `meshfold route ls`, or start a node that {declarer}",
        item=name,
    )


async def stored_route(node: Asking, address: Address) -> Route[Any]:
    """Return a durable route as it is declared, or a local route on this machine.

    :raises ConfigError: if it is live, is a local route on another machine, or has no declaration
    :raises MeshfoldError: in the same cases as `NodeAdmin.query`
    """
    inspector = node.diagnostics.inspector
    declared = await declaration_for_reading(node, address)
    try:
        own = await inspector.own_local_route(address)
    except TransportTimeout:
        if declared is None:
            raise
    else:
        if own.state is not None:
            return own.state.route_at(address).with_options(local=True)
    if declared is None:
        responses = await inspector.local_routes(address)
        for located in responses.answers.values():
            if located.state is not None:
                return located.state.route_at(address).with_options(local=True)
        raise _not_declared(address, responses)
    if declared.storage == "live":
        raise ConfigError(
            f"no events are stored for {address.short}, because it is declared as a live route",
            fix="`meshfold route ls` lists the stored routes",
            item=address.short,
        )
    return declared.route()


def _not_declared(address: Address, responses: Responses[LocalRoute]) -> ConfigError:
    if holders := ", ".join(name for name, located in responses.answers.items() if located.address):
        return ConfigError(
            f"{address.short} is a local route, which is stored only on {holders}",
            fix="run the command on that machine, with --context STATE_DIRECTORY/context.json",
            item=address.short,
        )
    absent = {*responses.offline, *(text.partition(":")[0] for text in responses.silent)}
    if owners := absent.intersection(address.tokens):
        return ConfigError(
            f"{address.short} has no declaration, and may be local to {min(owners)}, which is offline",
            fix="`meshfold route ls` lists the stored routes",
            item=address.short,
        )
    return no_declaration(address)
