"""The routes in an operator's saved state, which record the schema of each saved value.

The engine can convert saved values, but not results derived from them, such as sums and keys. Those remain
valid after a compatible change to an input, but may be wrong after a mapper. In that case the state is
rejected, unless `Schema.accepts` was called with `keep_state=True`.
"""

from collections.abc import Callable, Container, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from meshfold_core.errors import SchemaMismatch, WiringError
from meshfold_core.record_codec import Codec
from meshfold_core.schema.compatibility import keeps_state_of
from meshfold_core.schema.descriptor import parse_description
from meshfold_native import route_index

if TYPE_CHECKING:
    from meshfold_core.model.route import Route
    from meshfold_native import GraphBase

__all__ = ("save_routes", "successors")

#: A route, and the function that converts saved values to its schema if they need that.
Successor = tuple["Route[Any]", Callable[[bytes], bytes] | None]


class _SavedRoute(NamedTuple):
    address: str
    #: how the engine's values name the route
    number: int
    description: bytes


_ROUTES: Final = Codec("operator.routes", list[_SavedRoute])


def save_routes(graph: GraphBase, routes: Sequence[Route[Any]]) -> bytes:
    """Return the routes of an operator as a part of its state."""
    rows = [
        _SavedRoute(route.address, route_index(graph, route), route.schema.description) for route in routes
    ]
    return _ROUTES.encode(rows)


def successors(
    name: str, data: bytes, routes: Sequence[Route[Any]], inputs: Container[int]
) -> dict[int, Successor]:
    """Return what has become of each saved route: the route with its address, or else the one in its place.

    :param name: of the operator
    :param inputs: the places in `routes` of those that it reads
    :raises SchemaMismatch: if an input has a schema for which the state may be wrong
    :raises WiringError: if `save_routes` did not write the data
    """
    try:
        saved = _ROUTES.decode(data)
    except (ValueError, msgspec.MsgspecError) as error:
        raise WiringError(f"the saved state of {name} is not valid: {error}", item=name) from None
    by_address = {route.address: route for route in routes}
    read = {route.address for place, route in enumerate(routes) if place in inputs}
    moved: dict[int, Successor] = {}
    for place, old in enumerate(saved):
        route = by_address.get(old.address) or (routes[place] if len(routes) == len(saved) else None)
        if route is None:
            continue
        if old.description == route.schema.description:
            moved[old.number] = route, None
            continue
        if route.address in read:
            _check_input(name, route, old.description)
        moved[old.number] = route, _on_demand(route, old.description)
    return moved


def _on_demand(route: Route[Any], description: bytes) -> Callable[[bytes], bytes]:
    """An output may have any new schema, as long as the state has no value of it."""
    return lambda data: route.schema.converter(description)(data)


def _check_input(name: str, route: Route[Any], description: bytes) -> None:
    saved = parse_description(description)
    if not keeps_state_of(route.schema, saved):
        schema = route.schema
        raise SchemaMismatch(
            f"the saved state of {name} was computed from {route.text} with the schema {saved['name']}"
            f" v{saved['version']},"
            f" and cannot be converted to {schema.name} v{schema.version}",
            fix="give the operator another name, so that it starts without state; or,"
            " if its sums and keys remain valid, accept the old schema with keep_state=True",
            reason="compat",
            route=route.text,
            item=name,
            expected=schema.name,
            found=saved["name"],
            newer=saved["version"] > schema.version,
        )
