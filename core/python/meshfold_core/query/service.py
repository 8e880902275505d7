"""The query service, which responds to queries that are published on a route."""

from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from meshfold_core.concurrency.closing import Closing
from meshfold_core.errors import MeshfoldError, QueueFull, WiringError
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event, queried_event
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_core.query import commands as ask
from meshfold_core.query import handlers
from meshfold_core.query import rows as say
from meshfold_core.schema import Schema
from meshfold_native import now_ns, wall_ns

if TYPE_CHECKING:
    from meshfold_core.access.authorizer import Authorizer
    from meshfold_core.features import Features
    from meshfold_core.kernel.edge import Subscription

__all__ = ("QueryService", "query_routes")

#: Maximum number of open watches of one service.
WATCHES_MAX: Final = 64
REQUESTS: Final[Schema[ask.Request]] = Schema.json(ask.Request, name="query-request")
RESPONSES: Final[Schema[say.QueryResponse]] = Schema.json(say.QueryResponse, name="query-answer")


def query_routes(owner: str) -> tuple[Route[ask.Request], Route[say.QueryResponse]]:
    """Return the request route and the response route of an owner's query service.

    :raises WiringError: if `owner` is not a valid route token
    """
    request = Address.of(owner, "query", "service", plane="query", layer="internal", variant="query_request")
    response = Address.of(
        owner, "query", "service", plane="query", layer="internal", variant="query_response"
    )
    return Route(request, REQUESTS), Route(response, RESPONSES)


def _deadline(features: Features, event: Event[ask.Request]) -> int:
    """Return when a request expires, in ns of the graph's monotonic clock.

    The deadline counts from the time the request was sent,
    or from its arrival if the clock of the sender is ahead.
    """
    sent = event.time - (wall_ns(features.kernel) - now_ns(features.kernel))
    return min(sent, event.ingest_time) + event.value.deadline_ms * 1_000_000


@dataclass
class _Watch:
    subscription: Subscription
    deadline: int
    left: int
    request: Event[ask.Request]


class QueryService(Closing):
    """Serves the requests on its request route in order, with the given permissions.

    Created by `Graph.serve_queries`. A response has the request as its parent. Its correlation id is that of
    the request, or else the request's event id. A `watch` produces several pages, the last of which has no
    `next`.
    """

    def __init__(self, features: Features, owner: str, authorizer: Authorizer) -> None:
        self.requests, self.responses = query_routes(owner)
        self._features = features
        self._authorizer = authorizer
        self._watches: deque[_Watch] = deque()
        self._subscription = features.kernel.observe(self.requests, self._on_request, replay_latest=False)

    def _on_request(self, event: Event[ask.Request]) -> None:
        request = event.value
        late = self._now() > _deadline(self._features, event)
        if late:
            message = f"the request waited longer than its deadline of {request.deadline_ms} ms"
            self._respond(event, say.QueryResponse(error="core.would_block", message=message))
        elif isinstance(request.command, ask.Watch):
            self._watch(event, request, request.command)
        else:
            self._respond(event, handlers.respond(self._features, self._authorizer, request))

    def _now(self) -> int:
        return now_ns(self._features.kernel)

    def _respond(self, request: Event[ask.Request], answer: say.QueryResponse) -> None:
        correlation = request.correlation or request.id
        self._features.kernel.publish(self.responses, answer, correlation=correlation, parents=(request,))

    def _watch(self, event: Event[ask.Request], request: ask.Request, command: ask.Watch) -> None:
        try:
            request.checked()
            watched = handlers.visible(
                self._features.kernel, self._authorizer, command.route, Action.PAYLOAD_OPEN
            )
            if not 1 <= command.count <= ask.PAGE_ROWS_MAX:
                raise WiringError(
                    f"a watch cannot return {command.count} events",
                    fix=f"use 1 to {ask.PAGE_ROWS_MAX}",
                    item="count",
                )
            self._sweep()
            if len(self._watches) >= WATCHES_MAX:
                raise QueueFull(
                    f"{WATCHES_MAX} watches are open, which is the limit",
                    fix="try again when one has ended",
                    route=watched.text,
                    capacity=WATCHES_MAX,
                )
        except MeshfoldError as error:
            self._respond(event, say.QueryResponse(error=error.code, message=str(error)))
            return

        def seen(event: Event[Any]) -> None:
            self._seen(watch, event)

        subscription = self._features.kernel.observe(watched, seen, replay_latest=False)
        watch = _Watch(subscription, _deadline(self._features, event), command.count, event)
        self._watches.append(watch)

    def _seen(self, watch: _Watch, event: Event[Any]) -> None:
        if watch not in self._watches:
            return
        allowed = self._authorizer.sees(Action.PAYLOAD_OPEN, event.route.addr)
        if self._now() > watch.deadline or not allowed:
            self._end(watch)
            return
        watch.left -= 1
        following = str(watch.left) if watch.left else None
        self._respond(watch.request, say.QueryResponse([say.EventRow(queried_event(event))], following))
        if not watch.left:
            self._end(watch, told=True)

    def _end(self, watch: _Watch, *, told: bool = False) -> None:
        self._watches.remove(watch)
        watch.subscription.close()
        if not told:
            self._respond(watch.request, say.QueryResponse())

    def _sweep(self) -> None:
        """End expired watches on routes without new events."""
        now = self._now()
        for watch in [watch for watch in self._watches if now > watch.deadline]:
            self._end(watch)

    def close(self) -> None:
        """Stop serving and close all watches. Idempotent."""
        self._subscription.close()
        for watch in list(self._watches):
            self._end(watch)
