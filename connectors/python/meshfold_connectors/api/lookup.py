"""Finds the declaration of a route, a call or a setpoint, with a schema that validates values."""

from __future__ import annotations

import dataclasses
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Literal, cast

from meshfold_actors.files.document import schema_from
from meshfold_core.errors import ConfigError, WiringError
from meshfold_core.model.address import Address
from meshfold_core.model.route import Route, Secrecy
from meshfold_mesh.protocol.store import RouteState
from meshfold_mesh.route_lookup.responses import not_found
from meshfold_mesh.route_lookup.routes import catalog_of

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("Kind", "address_of", "shared_route", "stored_declaration")

Kind = Literal["route", "call", "write"]


def address_of(text: str, kind: Kind) -> Address:
    """Return the address for `OWNER/FAMILY/STREAM`. Raises `WiringError` if it is invalid."""
    address = Address.parse(text)
    if address.placeholders or (kind != "route" and address.site is not None):
        fix = "name a single route, or a call or a setpoint of this site"
        raise WiringError(f"{text} is not supported here", fix=fix, item=text)
    if kind == "call":
        return dataclasses.replace(address, plane="query", variant="query_request")
    return dataclasses.replace(address, plane="write", variant="request") if kind == "write" else address


def stored_declaration(address: Address, state: RouteState) -> Route[Any]:
    """Return a durable route with its current retention, so that publishing on it does not extend that."""
    route = Route(address, schema_from(state.schema), cast("Secrecy", state.secrecy))
    retention = state.retention
    if state.delivery == "latest":
        return route.with_options(latest=True, retention_bytes=retention.size_bytes)
    return route.with_options(
        retention=retention.age_s or "forever",
        retention_bytes=retention.size_bytes,
        retention_events=retention.events,
    )


async def shared_route(node: Node, address: Address) -> Route[Any]:
    """Return a route as the running nodes declare it. This queries all of them.

    :raises ConfigError: if none does
    :raises TransportTimeout: if a node that did not respond may declare it
    """
    catalog = await catalog_of(node, address)
    if catalog.routes:
        return Route(address, schema_from(catalog.routes[0].schema), catalog.routes[0].secrecy)
    kind = {"query": "call", "write": "setpoint"}.get(address.plane, "route")
    fix = "check its name, and that its node is running" + (
        ", or create it with PUT" if kind == "route" else ""
    )
    error = not_found(f"{kind} {'/'.join(address.tokens[2:5])}", catalog.silent, fix)
    if isinstance(error, ConfigError):
        error.fields["http_status"] = HTTPStatus.NOT_FOUND
    raise error
