"""Determines the durable routes on which a handler may have published, so that its checkpoint waits only for
those.

`Node.publish` identifies the calling handler through a context variable. An event is **anonymous** if any
handler could have published it, because it comes from `graph.publish` or from a thread without that variable.
Every handler that had a call in progress at that time waits for an anonymous event.
"""

import asyncio
import threading
from collections.abc import Callable, Iterable, Sequence
from contextvars import ContextVar
from typing import Any, Final, Unpack

from meshfold_core.graph import Graph
from meshfold_core.model.envelope import Envelope
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_mesh.base.reply import is_running_loop

__all__ = ("HandlerOutputs", "RouteAttribution")


#: The addresses on which the calling handler has published.
_ADDRESSES: Final[ContextVar[set[str] | None]] = ContextVar("addresses of a handler", default=None)


class RouteAttribution:
    """Counts the events of a shared route whose publisher is known. Thread-safe."""

    def __init__(self, graph: Graph, route: Route[Any], loop: asyncio.AbstractEventLoop) -> None:
        self.route = route
        self._graph = graph
        self._loop = loop
        self._lock = threading.Lock()
        #: with and without those that a thread is publishing now. Earlier events count as known
        self._begun = self._finished = graph.flow.published(route)

    def publisher(self) -> RouteAttribution | Graph:
        """Return the object through which the caller must publish: this one if the caller is known, or else
        the graph.
        """
        if (addresses := _ADDRESSES.get()) is not None:
            addresses.add(self.route.address)
            return self
        return (
            self
            if is_running_loop(self._loop) or threading.current_thread() is threading.main_thread()
            else self._graph
        )

    def try_publish[T](self, route: Route[T], value: T, **envelope: Unpack[Envelope]) -> Event[T]:
        """Call `Graph.try_publish`, and count the event."""
        with self._lock:
            self._begun += 1
        try:
            event = self._graph.try_publish(route, value, **envelope)
        except BaseException:
            self._add(-1, 0)
            raise
        with self._lock:
            self._finished += 1
        return event

    def publish_many[T](
        self, route: Route[T], values: Sequence[T], *, times: Sequence[int] | None, keys: Sequence[str] | None
    ) -> None:
        """Call `Graph.publish_many`, and count the events."""
        self._add(len(values), 0)
        try:
            self._graph.publish_many(route, values, times=times, keys=keys)
        except BaseException:
            self._add(-len(values), 0)
            raise
        self._add(0, len(values))

    async def apublish[T](self, route: Route[T], value: T, **envelope: Unpack[Envelope]) -> Event[T]:
        """Call `Graph.apublish`, and count the event. Await it in the node's event loop."""
        event = await self._graph.apublish(route, value, **envelope)
        self.count()
        return event

    def count(self, events: int = 1) -> None:
        """Count events whose publisher is known.

        Call it in the node's event loop, with no `await` after publishing.
        """
        self._add(events, events)

    def _add(self, begun: int, finished: int) -> None:
        with self._lock:
            self._begun += begun
            self._finished += finished

    def anonymous_min(self) -> int:
        """Return a lower bound for the number of anonymous events.

        It is exact unless a thread is publishing.
        """
        published = self._graph.flow.published(self.route)
        return published - self._begun

    def anonymous_max(self) -> int:
        """Return an upper bound for that number."""
        finished = self._finished
        return self._graph.flow.published(self.route) - finished


class HandlerOutputs:
    """The routes on which the calls of one handler may have published.

    :param shared: returns the routes that the node shares durably
    """

    def __init__(self, shared: Callable[[], Iterable[RouteAttribution]]) -> None:
        self._shared = shared
        self._addresses: set[str] = set()
        #: the anonymous events before the first call that `take` has not covered;
        #: None if there is no such call
        self._before: dict[RouteAttribution, int] | None = None

    def begin_call(self) -> None:
        """Attribute to the handler what the current task or thread publishes from now on."""
        _ADDRESSES.set(self._addresses)
        if self._before is None:
            self._before = self._anonymous()

    def _anonymous(self) -> dict[RouteAttribution, int]:
        return {shared: shared.anonymous_min() for shared in self._shared()}

    def take(self, *, is_calling: bool) -> set[str]:
        """Return the addresses on which it may have published since the last time.

        :param is_calling: whether a call has not returned yet
        """
        before = self._before
        self._before = self._anonymous() if is_calling else None
        if before is None:
            return set()
        return self._addresses | {
            shared.route.address
            for shared in self._shared()
            if shared.anonymous_max() > before.get(shared, 0)
        }
