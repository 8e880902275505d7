"""What the function of an operation works with."""

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from starlette.requests import Request

from meshfold_connectors.api.access import Access
from meshfold_connectors.api.addresses import Kind, address_of
from meshfold_connectors.api.declarations import DeclarationCache
from meshfold_connectors.api.queue_pool import QueuePool
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_mesh.node import Node
from meshfold_mesh.node.tokens.principal import ClientVerb, TokenPrincipal

__all__ = ("RequestContext", "Services")


@dataclass(frozen=True, slots=True)
class Services:
    """The parts that all requests of a server share."""

    node: Node
    access: Access
    routes: DeclarationCache
    queues: QueuePool
    #: set when the server stops, which ends the streams
    stopping: asyncio.Event


class RequestContext:
    """An authenticated request."""

    def __init__(self, services: Services, request: Request, principal: TokenPrincipal) -> None:
        self.services = services
        self.node = services.node
        self.request = request
        self.principal = principal
        self.traceparent = request.headers.get("traceparent")
        self.tracestate = request.headers.get("tracestate")
        #: the route without a history that the response streams
        self.followed: Route[Any] | None = None

    @property
    def target(self) -> str:
        """The route in the path."""
        return "{owner}/{family}/{stream}".format_map(self.request.path_params)

    def authorize(self, verb: ClientVerb, kind: Kind = "route") -> Address:
        """Check the permission for the route in the path, and return its address."""
        address = address_of(self.target, kind)
        self.principal.require(verb, self.target)
        return address

    async def route(self, verb: ClientVerb, kind: Kind = "route") -> Route[Any]:
        """Like `authorize`, but return the route. Without the permission, its existence stays hidden."""
        return await self.services.routes.get(self.authorize(verb, kind), self.charge)

    def readable(self, events: Iterable[Event[Any]]) -> list[Event[Any]]:
        """Return the events without those from before the `reads_since` of the token's role."""
        since_ns = self.principal.reads_since_ns
        return [event for event in events if since_ns is None or event.time >= since_ns]

    def charge(self, work: int) -> None:
        """See `Access.charge`."""
        self.services.access.charge(self.principal, work)

    def count(self, *, size_bytes: int = 0, events: int = 0) -> None:
        """Charge for data that was already transferred, which delays the token's next requests."""
        self.services.access.work.add(self.principal.name, size_bytes // 1024 + events // 8)

    def hold(self, route: Route[Any]) -> None:
        """See `Access.hold`."""
        self.services.access.hold(self.principal, route.address)

    async def reauthorize(self) -> None:
        """Check that the token of a long request is still valid, and may still read the route."""
        principal = await self.services.access.authenticate(self.request)
        if principal is not self.principal:
            self.principal = principal
            self.authorize("reads")
