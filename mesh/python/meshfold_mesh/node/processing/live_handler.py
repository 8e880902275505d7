"""`LiveHandler`: the handler of a live or `latest` route. It has no offset."""

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import MeshfoldError, TransportTimeout
from meshfold_core.logs import get_logger
from meshfold_core.model.event import Event
from meshfold_core.model.failure_policy import Retry
from meshfold_core.model.route import Route
from meshfold_mesh.delivery.graph_events import GraphEvents
from meshfold_mesh.delivery.handler_calls import HandlerCalls
from meshfold_mesh.delivery.handler_spec import HandlerSpec
from meshfold_mesh.live import Bridge
from meshfold_mesh.live.bridges import Bridges
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.telemetry import Recorder

__all__ = ("LiveHandler",)

#: Seconds that `ready` waits for a first producer.
PRODUCER_S: Final = 1.0

_log = get_logger("meshfold.node")


class LiveHandler(Bridge):
    """See `Node.on`.

    :param read: subscribes the graph to the route. It returns the bridge, or None if a store reader already
        delivers the route
    """

    def __init__(
        self,
        *,
        me: ThisNode,
        bridges: Bridges,
        recorder: Recorder,
        scope: Scope,
        route: Route[Any],
        spec: HandlerSpec,
        read: Callable[[], Bridge | None],
    ) -> None:
        super().__init__(route, scope)
        self._graph = me.graph
        self._shutdown = me.shutdown
        self._bridges = bridges
        self._started_ms = me.clock.mono_ms()
        self._recorder = recorder
        self._spec = spec
        self._read = read
        self._tally: Counter[str] = Counter()
        self._calls: HandlerCalls[int] | None = None
        # Subscribe before the first await, so that the handler receives what the program publishes next.
        self._events = GraphEvents(me.graph, route, spec.name, self._is_old, provisional=spec.provisional)
        self._scope.defer(self._count_unhandled)
        self._scope.defer(self._events.close)
        self._handling = self._scope.child("handler")
        self._scope.spawn_threadsafe("handling", self._run)

    def _is_old(self, event: Event[Any]) -> bool:
        bridge = self._bridges.incoming.get(event.route.address)
        return bridge is not None and bridge.is_retained_from_before(event, self._started_ms)

    async def _run(self) -> None:
        spec = self._spec
        scope = self._handling
        bridge = self._read()
        what = f"the handler {spec.name} of {self.route.text}"
        calls = self._calls = HandlerCalls[int](
            graph=self._graph,
            recorder=self._recorder,
            scope=scope,
            shutdown=self._shutdown,
            spec=spec,
            retry=spec.retry or Retry(0),
            source=self._events,
            what=what,
            counters=self._tally,
        )
        scope.defer(self._shutdown.track(calls.running))
        scope.defer(partial(self._shutdown.finish, calls.running))
        scope.defer(calls.stop)
        scope.spawn("waiting for a producer", self._wait_for_producer(bridge))
        while (taken := await self._events.next()) is not None:
            event, ticket = taken
            calls.add([event], ticket)
            await calls.wait_for_room()

    async def _wait_for_producer(self, bridge: Bridge | None) -> None:
        if bridge is not None:
            try:
                await bridge.ready(PRODUCER_S)
            except TransportTimeout:
                pass
            except MeshfoldError as error:
                self._fail(error)
                return
        self._recover()

    def _count_unhandled(self) -> None:
        """Count the events that still wait at the end. Only a `latest` route delivers them again."""
        unhandled = self._tally["closed"] = self.counters["waiting"]
        if unhandled and not self.route.latest:
            _log.warning(
                "the handler %s has stopped, and drops the %d live events of %s that it has not handled;"
                " a route with retention= keeps them",
                self._spec.name,
                unhandled,
                self.route.text,
            )

    @property
    def counters(self) -> dict[str, Any]:
        """See `Handler.counters`."""
        queue = self._events.counters
        return {
            "handled": self._tally["handled"],
            "failed": self._tally["failed"],
            "waiting": queue.pending
            + (0 if self._calls is None else self._calls.waiting)
            - self._tally["closed"],
            "dead_letters": 0,
            "discarded": self._events.discarded_events,
            "dropped": dict(Counter(queue.dropped) + Counter(closed=self._tally["closed"])),
        }
