"""`call`: declares a request and its answer, as `route` declares events."""

from __future__ import annotations

from types import UnionType
from typing import Any, Generic, TypeVar, overload

from meshfold_core.errors import WiringError
from meshfold_core.model.address import Address, check_site
from meshfold_core.model.route import Route, as_schema, path_parts
from meshfold_core.schema import Schema

__all__ = ("CallRoute", "call")

Request = TypeVar("Request")
Answer = TypeVar("Answer")


class CallRoute(Generic[Request, Answer]):
    """The address of a call, with the schemas of its request and its answer. Made by `call`. Immutable."""

    def __init__(self, request: Route[Request], answer: Route[Answer]) -> None:
        #: grants name the address of this one. No event is published on either
        self.request = request
        self.answer = answer

    @property
    def text(self) -> str:
        """`OWNER/FAMILY/NAME`, as the rules have it."""
        address = self.request.addr
        return "/".join(address.tokens[2:5]) + ("" if address.site is None else f"@{address.site}")

    def at_site(self, site: str) -> CallRoute[Request, Answer]:
        """Return this call at another site.

        It crosses the link with its deadline, and never begins after that.

        >>> call("press/control/stop", None, bool).at_site("oslo")
        <CallRoute press/control/stop@oslo from NoneType to bool>

        :raises WiringError: if the name is invalid
        """
        return CallRoute(self.request.at(self.request.addr.at_site(check_site(site))), self.answer)

    def __repr__(self) -> str:
        return f"<CallRoute {self.text} from {self.request.schema.name} to {self.answer.schema.name}>"


@overload
def call(
    path: str, request: Schema[Request] | type[Request], answer: Schema[Answer] | type[Answer]
) -> CallRoute[Request, Answer]: ...


@overload
def call(path: str, request: Schema[Request] | type[Request], answer: None) -> CallRoute[Request, None]: ...


@overload
def call(
    path: str, request: Schema[Request] | type[Request], answer: UnionType
) -> CallRoute[Request, Any]: ...


@overload
def call(
    path: str, request: UnionType | None, answer: Schema[Any] | type[Any] | UnionType | None
) -> CallRoute[Any, Any]: ...


def call(path: str, request: Any, answer: Any) -> CallRoute[Any, Any]:
    """Declare a call. One node answers it with `Node.serve`, and others ask with `Node.call`.

    >>> call("math/numbers/square", int, int)
    <CallRoute math/numbers/square from int to int>


    :param path: `OWNER/FAMILY/NAME`, as for a route. The node named `OWNER` may serve it without a rule
    :param request: the type of the request, or a `Schema`, or None.
        Compatible versions understand each other, as on a route
    :param answer: the same for the answer
    :raises WiringError: if the path is not valid, or has a placeholder
    :raises SchemaMismatch: if a type is not supported
    """
    return CallRoute(_route(path, "query_request", request), _route(path, "query_response", answer))


def _route(path: str, variant: str, schema: Any) -> Route[Any]:
    address = Address.of(*path_parts([path]), plane="query", variant=variant)
    if address.placeholders:
        raise WiringError(f"the call {path} has a placeholder", fix="name each of its parts", item=path)
    return Route(address, as_schema(type(None) if schema is None else schema))
