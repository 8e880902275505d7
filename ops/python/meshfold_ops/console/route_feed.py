"""The feed for the live values of a route.

The console reads a route like any other node, but only while a page shows it.
"""

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Iterable
from itertools import islice
from typing import Any, Final

from meshfold_core.concurrency.tasks import Subtasks
from meshfold_core.errors import MeshfoldError
from meshfold_core.model.event import Event
from meshfold_core.model.keys import FullKey
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_core.model.versions import first_id, is_newer_version
from meshfold_mesh.live import Bridge
from meshfold_mesh.node import Node
from meshfold_mesh.protocol.call import Record
from meshfold_mesh.protocol.node_queries import LATEST, LatestQuery
from meshfold_mesh.route_lookup.routes import LOAD_S, ReadArguments, find_route
from meshfold_native import offer_corrections
from meshfold_ops.console.event_rows import EventRow, Point, point_of, results_among, rows_of
from meshfold_ops.console.schedule import next_step
from meshfold_ops.lookup.closed_periods import ClosedResults, find_closed_times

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
#: Seconds between queries to a producer that does not respond.
CONFIRM_S: Final = 3.0
#: Seconds between queries for the closed periods of the results on a page.
CLOSED_S: Final = 5.0


class _Values(Record, frozen=True):
    #: for a route with a history: when the feed began. It has not seen the corrections before that
    since_ms: int | None
    keys: int
    latest: list[EventRow]
    #: the last events that have arrived, the newest first
    recent: list[EventRow]
    #: the new points by their places, None for a withdrawal; and how many were left out so far
    points: dict[str, Point | None]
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
            if not event.withdrawn:
                self.events[event.full_key] = event
        if len(self.events) > KNOWN_KEYS_MAX:
            self.events = dict(islice(self.events.items(), len(self.events) - KNOWN_KEYS_MAX // 2, None))
        self.batches += 1
        self.is_loaded.set()


class _EarlierValues:
    """The values of a live route that the console has received before a page was opened.

    They may have changed since. A producer that still runs sends its newer values, but a bridge drops the
    unchanged ones as duplicates. So they are hidden until their producer responds.
    """

    def __init__(self, events: Iterable[Event[Any]]) -> None:
        self._unconfirmed = {event.id: event for event in events}

    def hides(self, event: Event[Any]) -> bool:
        return event.id in self._unconfirmed

    def without_unconfirmed(self, latest: dict[FullKey, Event[Any]]) -> dict[FullKey, Event[Any]]:
        if not self._unconfirmed:
            return latest
        return {key: event for key, event in latest.items() if not self.hides(event)}

    async def confirm(self, node: Node) -> None:
        routes = {event.producer: event.route for event in self._unconfirmed.values()}
        while routes:
            for peer in (await node.diagnostics.inspector.peers()).by_name.values():
                if (producer := peer.identity.tag) in routes:
                    with contextlib.suppress(MeshfoldError):
                        newest = (await peer.ask(LATEST, LatestQuery(routes[producer].address))).event
                        del routes[producer]
                        self._unconfirmed = {
                            event_id: event
                            for event_id, event in self._unconfirmed.items()
                            if newest is None or event.incarnation.hex() != newest.incarnation
                        }
            await asyncio.sleep(CONFIRM_S)


class _RecentValues:
    """The newest version or update of the last readings and results, by their places."""

    def __init__(self) -> None:
        self._events: dict[str, Event[Any]] = {}

    def add(self, events: Iterable[Event[Any]]) -> dict[str, Event[Any]]:
        """Return those of the events that are news."""
        added: dict[str, Event[Any]] = {}
        for event in events:
            # A result keeps its place in its updates, its corrections and a rewind.
            is_result = event.result_id is not None
            place = f"{event.result_id} {event.time} {event.device}" if is_result else first_id(event)
            known = self._events.get(place)
            if known is None or not (known.id == event.id or is_newer_version(known, event)):
                self._events.pop(place, None)
                self._events[place] = added[place] = event
        self._events = dict(list(self._events.items())[-POINTS_MAX:])
        return added

    def newest(self) -> list[Event[Any]]:
        """Return the events of the table, the newest first."""
        return [event for event in reversed(self._events.values()) if not event.withdrawn][:RECENT_MAX]


class _ClosedPeriods:
    """Follows the closed periods of the results on a page."""

    def __init__(self) -> None:
        self.times = ClosedResults({})

    async def follow(self, node: Node, shown: Callable[[], Iterable[Event[Any]]]) -> None:
        while True:
            if results := results_among(shown()):
                self.times = await find_closed_times(node, results) or self.times
                await asyncio.sleep(CLOSED_S)
            else:
                await next_step()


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
        earlier = _EarlierValues(() if route.is_durable else graph.latest_by_key(route).values())
        stored = _StoredValues()
        recent = _RecentValues()
        closed = _ClosedPeriods()
        newest: list[Event[Any]] = []
        shown: object = None
        values = _Values(time.time_ns() // 10**6 if route.has_history else None, 0, [], [], {}, 0)
        async with self._reading(route, options) as bridge, Subtasks() as subtasks:
            following = subtasks.start(stored.follow(self._node, route)) if route.has_history else None
            subtasks.start(earlier.confirm(self._node))
            if route.has_history:
                subtasks.start(closed.follow(self._node, lambda: (*newest, *recent.newest())))
            # What the graph retains of an earlier visit may have been corrected since.
            with graph.stream(
                route,
                replay_latest=not route.has_history,
                capacity=POINTS_MAX,
                overflow="drop_oldest",
                provisional=True,
            ) as stream:
                offer_corrections(graph, stream.number)
                while True:
                    require(Action.PAYLOAD_OPEN, route)
                    if self._options[route.address][1]:
                        await bridge.ready(LOAD_S)
                    if following is not None:
                        await stored.is_loaded.wait()
                        if following.done():
                            following.result()
                    events = [event for event in stream.blocking(timeout=0) if not earlier.hides(event)]
                    latest = earlier.without_unconfirmed(
                        stored.events if route.has_history else graph.latest_by_key(route)
                    )
                    newest = list(islice(reversed(latest.values()), KEYS_MAX))
                    if not values.recent and (route.has_history or not events):
                        events = [*reversed(newest[:RECENT_MAX]), *events]
                    added = recent.add(events[-POINTS_MAX:])
                    # Lists that stay the same object are not sent again.
                    state = len(latest), stored.batches, closed.times
                    has_changed = bool(events) or state != shown
                    shown = state
                    values = _Values(
                        since_ms=values.since_ms,
                        keys=len(latest),
                        latest=rows_of(newest, closed.times) if has_changed else values.latest,
                        recent=rows_of(recent.newest(), closed.times) if has_changed else values.recent,
                        points={place: None if it.withdrawn else point_of(it) for place, it in added.items()},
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
