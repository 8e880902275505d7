"""The feed for the live values of a route.

The console reads a route like any other node, but only while a page shows it.
"""

import asyncio
import contextlib
from collections import Counter, deque
from collections.abc import AsyncGenerator, Iterable
from itertools import islice
from typing import Any, Final

from meshfold_core.concurrency.tasks import Subtasks
from meshfold_core.model.event import Event
from meshfold_core.model.keys import FullKey
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_mesh.live import Bridge
from meshfold_mesh.node import Node
from meshfold_mesh.protocol.call import Record
from meshfold_mesh.route_lookup.routes import LOAD_S, ReadArguments, find_route
from meshfold_ops.console.event_rows import EventRow, Point, point_of, rows_of
from meshfold_ops.console.schedule import next_step

__all__ = ("RouteFeed",)

KEYS_MAX: Final = 100
#: With more keys, a page forgets the older half.
KNOWN_KEYS_MAX: Final = 1_000_000
#: The maximum number of chart points per update. A faster route shows the newest, and counts the rest.
POINTS_MAX: Final = 200
#: The number of events to retain, so that their causes are still known when the user opens them.
RETAINED_EVENTS: Final = 2000
RETAINED_BYTES: Final = 4 * 1024 * 1024
#: Rows of the table of recent events.
RECENT_MAX: Final = 25


class _Values(Record, frozen=True):
    keys: int
    latest: list[EventRow]
    #: the last events that have arrived, the newest first
    recent: list[EventRow]
    #: the time in ms, the key and the numbers of each new event, and how many were left out so far
    points: list[Point]
    skipped: int


class _StoredValues:
    """The latest event of each key of a route with a history, the most recent last."""

    def __init__(self) -> None:
        self.events: dict[FullKey, Event[Any]] = {}
        self.batches = 0
        self.is_loaded = asyncio.Event()

    async def follow(self, node: Node, route: Route[Any]) -> None:
        try:
            async with contextlib.aclosing(
                node.diagnostics.inspector.follow_latest(route, LOAD_S)
            ) as batches:
                async for batch in batches:
                    self._add(batch.events)
        finally:
            self.is_loaded.set()

    def _add(self, events: Iterable[Event[Any]]) -> None:
        for event in events:
            self.events.pop(event.full_key, None)
            self.events[event.full_key] = event
        if len(self.events) > KNOWN_KEYS_MAX:
            self.events = dict(islice(self.events.items(), len(self.events) - KNOWN_KEYS_MAX // 2, None))
        self.batches += 1
        self.is_loaded.set()


class RouteFeed:
    """Reads routes for pages. Pages that show the same route share its bridge."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._pages: Counter[str] = Counter()
        #: how each of these routes is read; its first page decides
        self._options: dict[str, tuple[Route[Any], ReadArguments]] = {}

    async def __call__(self, text: str) -> AsyncGenerator[_Values]:
        """Yield the recent events, the latest value of each key, and the chart points since the last update.

        :raises GrantDenied: as soon as no grant allows reading the route
        :raises ConfigError: if there is no such route
        :raises MeshfoldError: in the same cases as `Bridge.ready`, if the values have to come from the store
        """
        route, options = await find_route(self._node, text)
        require = self._node.diagnostics.inspector.require
        graph = self._node.bridge.graph
        require(Action.PAYLOAD_OPEN, route)
        graph.flow.retain(route, history=RETAINED_EVENTS, max_bytes=RETAINED_BYTES)
        recent: deque[Event[Any]] = deque(maxlen=RECENT_MAX)
        stored = _StoredValues()
        shown_batches = 0
        values = _Values(0, [], [], [], 0)
        async with self._reading(route, options) as bridge, Subtasks() as subtasks:
            following = subtasks.start(stored.follow(self._node, route)) if route.has_history else None
            with graph.stream(route, capacity=POINTS_MAX, overflow="drop_oldest", provisional=True) as stream:
                while True:
                    require(Action.PAYLOAD_OPEN, route)
                    if self._options[route.address][1]:
                        await bridge.ready(LOAD_S)
                    if following is not None:
                        await stored.is_loaded.wait()
                        if following.done():
                            following.result()
                    updates = list(stream.blocking(timeout=0))
                    events = [event for event in updates if not event.provisional]
                    recent.extend(events)
                    latest = stored.events if route.has_history else graph.latest_by_key(route)
                    # Lists that stay the same object are not sent again.
                    has_changed = (
                        bool(updates) or len(latest) != values.keys or stored.batches != shown_batches
                    )
                    shown_batches = stored.batches
                    values = _Values(
                        keys=len(latest),
                        latest=rows_of(islice(reversed(latest.values()), KEYS_MAX))
                        if has_changed
                        else values.latest,
                        recent=rows_of(reversed(recent)) if events else values.recent,
                        points=[point_of(event) for event in events[-POINTS_MAX:]],
                        skipped=sum(stream.counters.dropped.values()),
                    )
                    yield values
                    await next_step()

    @contextlib.asynccontextmanager
    async def _reading(self, route: Route[Any], options: ReadArguments) -> AsyncGenerator[Bridge]:
        route, options = self._options.get(route.address, (route, options))
        bridge = self._node.bridge.read(route, **options)
        self._options[route.address] = route, options
        self._pages[route.address] += 1
        try:
            yield bridge
        finally:
            self._pages[route.address] -= 1
            if not self._pages[route.address]:
                del self._pages[route.address], self._options[route.address]
                await asyncio.shield(bridge.close())
