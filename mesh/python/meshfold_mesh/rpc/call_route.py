"""Declares request-response calls between nodes, in the same way as `route` declares events."""

from functools import cached_property
from types import UnionType
from typing import Any, overload

from meshfold_core.errors import WiringError
from meshfold_core.model.address import Address, check_site
from meshfold_core.model.route import Route, as_schema, path_parts
from meshfold_core.schema import Schema

__all__ = ("CallRoute", "call")


class CallRoute[Request, Response]:
    """The address of a call, with the schemas of its request and response.

    Create it with `call`. It is immutable.
    """

    def __init__(self, request: Route[Request], response: Route[Response]) -> None:
        #: grants name the address of `request`. No event is published on either route
        self.request = request
        self.response = response

    @cached_property
    def text(self) -> str:
        """`OWNER/FAMILY/NAME`, as it is written in the rules."""
        address = self.request.addr
        return "/".join(address.tokens[2:5]) + ("" if address.site is None else f"@{address.site}")

    def at_site(self, site: str) -> CallRoute[Request, Response]:
        """Return the same call, addressed to another site.

        The request carries its deadline across the link, and the function never starts after that deadline.

        >>> call("press/control/stop", None, bool).at_site("oslo")
        <CallRoute press/control/stop@oslo from NoneType to bool>

        :raises WiringError: if the name is invalid
        """
        return CallRoute(self.request.at(self.request.addr.at_site(check_site(site))), self.response)

    def __repr__(self) -> str:
        return f"<CallRoute {self.text} from {self.request.schema.name} to {self.response.schema.name}>"


@overload
def call[Request, Response](
    path: str, request: Schema[Request] | type[Request], response: Schema[Response] | type[Response]
) -> CallRoute[Request, Response]: ...


@overload
def call[Request](
    path: str, request: Schema[Request] | type[Request], response: None
) -> CallRoute[Request, None]: ...


@overload
def call[Request](
    path: str, request: Schema[Request] | type[Request], response: UnionType
) -> CallRoute[Request, Any]: ...


@overload
def call(
    path: str, request: UnionType | None, response: Schema[Any] | type[Any] | UnionType | None
) -> CallRoute[Any, Any]: ...


def call(path: str, request: Any, response: Any) -> CallRoute[Any, Any]:
    """Declare a request-response call. A node serves it with `Node.serve`, and others use `Node.call`.

    >>> call("math/numbers/square", int, int)
    <CallRoute math/numbers/square from int to int>


    :param path: `OWNER/FAMILY/NAME`, as for a route. The node named `OWNER` may serve it without a rule
    :param request: the type of the request, or a `Schema`, or None.
        Compatible versions understand each other, as on a route
    :param response: the type of the response, given in the same way
    :raises WiringError: if the path is not valid, or has a placeholder
    :raises SchemaMismatch: if a type is not supported
    """
    return CallRoute(_route(path, "query_request", request), _route(path, "query_response", response))


def _route(path: str, variant: str, schema: Any) -> Route[Any]:
    address = Address.of(*path_parts([path]), plane="query", variant=variant)
    if address.placeholders:
        raise WiringError(
            f"the call {path} has a placeholder", fix="replace it with a concrete name", item=path
        )
    return Route(address, as_schema(type(None) if schema is None else schema))
