"""Lists, describes and creates routes."""

import contextlib
from typing import Any, Final, Literal

from msgspec import UNSET

from meshfold_connectors.api.addresses import address_of
from meshfold_connectors.api.context import RequestContext
from meshfold_connectors.api.messages import NoInput, RouteDeclaration, RouteInfo, RoutePage, RoutesQuery
from meshfold_connectors.api.values import json_schema, or_none
from meshfold_connectors.route_entry import RouteEntry
from meshfold_core.durations import to_seconds
from meshfold_core.errors import MeshfoldError, TooLarge, WiringError
from meshfold_core.model.address import Address
from meshfold_core.model.route import Route
from meshfold_core.schema.expanded_size import check_expanded_size
from meshfold_mesh.node.tokens.principal import ClientVerb, TokenPrincipal
from meshfold_mesh.route_lookup.declarations import declarations, look_up

__all__ = ("declare_route", "get_route", "list_routes")

SCHEMA_CHARS_MAX: Final = 16 * 1024
_ROUTE_VERBS: Final[tuple[ClientVerb, ...]] = ("reads", "publishes", "declares")
_REQUESTS: Final[dict[tuple[str, str, str], Literal["call", "write"]]] = {
    ("query", "logical", "query_request"): "call",
    ("write", "logical", "request"): "write",
}


def _info(principal: TokenPrincipal, address: Address, schema: dict[str, Any], is_durable: bool) -> RouteInfo:
    """Describe a route. It has no permissions if the API has no path for it."""
    kind = _REQUESTS.get((address.plane, address.layer, address.variant))
    name = address.short if kind is None else "/".join(address.tokens[2:5])
    verbs: tuple[ClientVerb, ...] = ("calls",) if kind else ("reads",) if address.site else _ROUTE_VERBS
    has_path = "/" in name and not address.placeholders
    version = schema.get("version")
    unit = schema.get("unit")
    return RouteInfo(
        route=name,
        kind=kind or ("durable" if is_durable else "live"),
        schema=json_schema(schema),
        version=version if isinstance(version, int) else 1,
        permissions=[verb for verb in verbs if has_path and principal.allows(verb, name)],
        unit=unit if isinstance(unit, str) else UNSET,
    )


async def list_routes(context: RequestContext, query: RoutesQuery) -> RoutePage:
    """List the routes, calls and setpoints that the caller may use."""
    own = context.services.routes.own
    infos = {
        text: _info(context.principal, route.addr, route.schema.descriptor(), route.is_durable)
        for text, route in own.items()
        if text > query.cursor
    }
    page = RoutePage([], complete=True)
    usable = 0
    try:
        async with contextlib.aclosing(declarations(context.node, query.cursor)) as listed:
            async for declared in listed:
                context.count(events=1)
                address = Address.parse(declared.address)
                info = _info(context.principal, address, declared.schema, declared.storage != "live")
                if info.permissions and infos.setdefault(declared.address, info) is info:
                    usable += 1
                if usable == query.limit:
                    break
    except MeshfoldError as error:
        if not (error.retryable and own):
            raise
        page.complete = False
    for text in sorted(text for text, info in infos.items() if info.permissions):
        page.routes.append(infos[text])
        if len(page.routes) == query.limit:
            page.cursor = text
            break
    return page


async def get_route(context: RequestContext, query: NoInput) -> RouteInfo:
    """Describe a route."""
    verbs = _ROUTE_VERBS[:1] if address_of(context.target, "route").site else _ROUTE_VERBS
    allowed: list[ClientVerb] = [verb for verb in verbs if context.principal.allows(verb, context.target)]
    route = await context.route(allowed[0] if allowed else verbs[0])
    return _info(context.principal, route.addr, route.schema.descriptor(), route.is_durable)


async def declare_route(context: RequestContext, body: RouteDeclaration) -> RouteInfo:
    """Create a durable route, or change its schema.

    It is idempotent, so a client can send it at each start. It never shortens the retention. Other API nodes
    use a changed schema within ten seconds.
    """
    address = context.authorize("declares")
    if address.text in context.services.routes.own:
        raise WiringError(
            f"this node declares {address.short} itself", fix="edit its gateway file", item=address.short
        )
    if len(repr(body.schema)) > SCHEMA_CHARS_MAX:
        raise TooLarge(
            f"the schema has more than {SCHEMA_CHARS_MAX} characters",
            fix="use the type `json` for parts of it",
            item="schema",
        )
    entry = RouteEntry(
        address=context.target,
        schema=body.schema,
        retention=body.retention,
        version=body.version,
        unit=or_none(body.unit),
    )
    route = entry.route().at(address)
    check_expanded_size(route.schema.descriptor())
    context.hold(route)
    await context.node.bridge.append(route, [])
    context.services.routes.forget(address)
    await _require_applied(context, route)
    return _info(context.principal, address, route.schema.descriptor(), True)


async def _require_applied(context: RequestContext, route: Route[Any]) -> None:
    """The voters accept a writer with a longer retention even if it may not change the declaration."""
    declared = (await look_up(context.node, route.addr)).declared
    if declared is None or (kept := declared.retention) is None or declared.is_pinned:
        return
    wanted = route.retention or "forever"
    if kept.age_s is not None and (wanted == "forever" or to_seconds(wanted, "retention") > kept.age_s):
        raise WiringError(
            f"{declared.declared_by} has declared that {route.text} is retained {kept.text}",
            fix=f'to change that, the serving node needs `declares = ["{route.text}"]` in rules.toml',
            item=route.text,
            because="conflict",
        )
