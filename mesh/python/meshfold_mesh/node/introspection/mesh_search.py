"""Searches all nodes for retained events, and the store for those of a route, and merges the results.

An event records its causes but not its effects. To find effects, every node is therefore queried once for
each level of the tree.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from operator import attrgetter
from typing import Final

from msgspec import structs

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import MeshfoldError, WiringError
from meshfold_core.kernel.lineage_search import EventFilter
from meshfold_core.model.ids import parse_event_id
from meshfold_mesh.node.introspection.inspector import Inspector
from meshfold_mesh.protocol.event_search import (
    FIND_EVENTS,
    Effect,
    FindEvents,
    FoundEvent,
    FoundEvents,
    FoundLineage,
)
from meshfold_mesh.protocol.lineage import DEPTH_MAX, EVENTS_MAX, Cause

__all__ = ("MeshSearch",)

#: Maximum number of events whose causes are resolved concurrently.
WALKS_MAX: Final = 8


class MeshSearch:
    """One search. A node that did not respond is not queried again."""

    def __init__(self, inspector: Inspector) -> None:
        self._inspector = inspector
        self._nodes: dict[str, Callable[[FindEvents], Awaitable[FoundEvents]]] = {}
        self._silent: list[str] = []
        #: Whether events were omitted.
        self._is_truncated = False

    async def _find_nodes(self) -> None:
        inspector = self._inspector
        peers = await inspector.peers()
        self._silent = [f"{name}: it fell silent" for name in peers.silent if name not in peers.by_name]
        self._silent += (f"{name}: it is offline" for name in peers.offline)
        self._nodes = {name: partial(peer.ask, FIND_EVENTS) for name, peer in peers.by_name.items()}
        self._nodes[""] = partial(inspector.ask, None, FIND_EVENTS)

    async def _ask(self, request: FindEvents) -> dict[str, FoundEvent]:
        """Return the events from all nodes, by id. The response of an event's producer takes precedence."""

        async def ask(name: str) -> list[FoundEvent]:
            try:
                answer = await self._nodes[name](request)
            except MeshfoldError as error:
                del self._nodes[name]
                self._silent.append(f"{name or 'this node'}: {error}")
                return []
            self._is_truncated |= answer.more
            return answer.events

        names = sorted(self._nodes)
        events: dict[str, FoundEvent] = {}
        for name, answer in zip(names, await all_of(map(ask, names)), strict=True):
            events |= {row.event: row for row in answer if row.event not in events or row.node == name}
        return events

    async def lineage(self, wanted: EventFilter, limit: int) -> FoundLineage:
        """See `NodeDiagnostics.find_lineage`."""
        if type(limit) is not int or not 1 <= limit <= EVENTS_MAX:
            raise WiringError(f"limit cannot be {limit!r}", fix=f"use 1 to {EVENTS_MAX}", item="limit")
        await self._find_nodes()
        route = None if wanted.route is None else wanted.route.text
        trace = None if wanted.trace is None else wanted.trace.hex()
        events = await self._ask(FindEvents(route, trace, wanted.correlation, limit=limit))
        # One further event shows whether any are omitted.
        times = {event: row.time for event, row in events.items()} | await self._stored(wanted, limit + 1)
        newest = sorted(times, key=lambda event: (times[event], parse_event_id(event)[3]))[-limit:]
        trees: list[Cause] = []
        for start in range(0, len(newest), WALKS_MAX):
            trees += await all_of(self._inspector.why(event) for event in newest[start : start + WALKS_MAX])
        return FoundLineage(trees, self._is_truncated or len(times) > limit, sorted(self._silent))

    async def _stored(self, wanted: EventFilter, count: int) -> dict[str, int]:
        """Return the times of the newest stored events by id. The index has no trace or correlation ids."""
        if wanted.route is None or wanted != EventFilter(wanted.route):
            return {}
        try:
            return await self._inspector.newest_stored(wanted.route, count)
        except (MeshfoldError, TimeoutError) as error:
            self._silent.append(f"the store: {str(error) or 'no voter responds'}")
            return {}

    async def effects(self, event_id: str) -> Effect:
        """See `NodeDiagnostics.effects`."""
        parse_event_id(event_id)
        await self._find_nodes()
        cause = await self._inspector.why(event_id)
        root = _effect(cause)
        placed = {event_id: root}
        newest = [event_id]
        #: effects whose parents have not been found
        distant: dict[str, FoundEvent] = {}
        for _ in range(DEPTH_MAX):
            events = await self._ask(FindEvents(caused_by=newest))
            distant |= events
            newest = self._place(sorted(events.values(), key=attrgetter("time")), placed)
            if not newest:
                break
        else:
            self._is_truncated = True
        rest = sorted((row for row in distant.values() if row.event not in placed), key=attrgetter("time"))
        room = EVENTS_MAX - len(placed)
        root.effects.extend(structs.replace(_effect(row), direct=False) for row in rest[:room])
        return structs.replace(
            root, truncated=self._is_truncated or len(rest) > room, silent=sorted(self._silent)
        )

    def _place(self, events: list[FoundEvent], placed: dict[str, Effect]) -> list[str]:
        """Put each new event below one of its parents, and return the ids of these events."""
        parents = dict(placed)
        for row in events:
            parent = next((parents[event] for event in row.parents if event in parents), None)
            if parent is not None and row.event not in placed and len(placed) < EVENTS_MAX:
                placed[row.event] = _effect(row)
                parent.effects.append(placed[row.event])
        return [event for event in placed if event not in parents]


def _effect(row: FoundEvent | Cause) -> Effect:
    return Effect(
        event=row.event,
        route=row.route,
        node=row.node,
        task=row.task,
        operator=row.operator,
        time=row.time,
        effects=[],
    )
