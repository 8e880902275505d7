"""All operations, with their paths and costs. The server and the OpenAPI document are built from this."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final, Literal, get_args, get_type_hints

from meshfold_connectors.api.context import RequestContext
from meshfold_connectors.api.declarations import ALL_NODES_WORK, VOTER_WORK
from meshfold_connectors.api.operations import call, consume, correct, follow, publish, read, routes, why

__all__ = ("OPERATIONS", "Operation")


@dataclass(frozen=True)
class Operation:
    """An endpoint. The annotations of its function declare its input and its results."""

    method: Literal["GET", "POST", "PUT"]
    path: str
    function: Callable[[RequestContext, Any], Awaitable[Any]]
    #: what it costs of the budgets `api_work` and `api_open_requests`
    work: int = 10
    weight: int = 1

    @cached_property
    def input(self) -> Any:
        """The type of its query parameters for GET, and otherwise of its body."""
        return get_type_hints(self.function)["query" if self.method == "GET" else "body"]

    @cached_property
    def results(self) -> tuple[Any, ...]:
        """The types that its function returns."""
        result = get_type_hints(self.function)["return"]
        return get_args(result) or (result,)


_NAME: Final = "{owner}/{family}/{stream}"
_ROUTE: Final = f"/v1/routes/{_NAME}"
_CONSUMER: Final = _ROUTE + "/consumers/{consumer}"

OPERATIONS: Final = (
    Operation("GET", "/v1/routes", routes.list_routes, 10 * VOTER_WORK, weight=8),
    Operation("GET", _ROUTE, routes.get_route),
    Operation("PUT", _ROUTE, routes.declare_route, 20 * VOTER_WORK),
    Operation("POST", f"{_ROUTE}/events", publish.publish),
    Operation("GET", f"{_ROUTE}/events", read.history, 5 * VOTER_WORK, weight=8),
    Operation("POST", _ROUTE + "/events/{id}/replace", correct.replace, 10 * VOTER_WORK, weight=8),
    Operation("POST", _ROUTE + "/events/{id}/withdraw", correct.withdraw, 10 * VOTER_WORK, weight=8),
    Operation("GET", f"{_ROUTE}/latest", read.latest, 5 * VOTER_WORK, weight=8),
    Operation("GET", f"{_ROUTE}/follow", follow.follow, 2 * VOTER_WORK),
    Operation("POST", f"{_CONSUMER}/fetch", consume.fetch, 50),
    Operation("POST", f"{_CONSUMER}/ack", consume.ack),
    Operation("POST", f"{_CONSUMER}/reject", consume.reject),
    Operation("POST", f"/v1/calls/{_NAME}", call.call),
    Operation("POST", f"/v1/writes/{_NAME}", call.write),
    Operation("GET", "/v1/events/{id}/why", why.why, ALL_NODES_WORK, weight=8),
)
