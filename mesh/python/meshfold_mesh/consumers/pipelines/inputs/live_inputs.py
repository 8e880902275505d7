"""The inputs of a task that have no offset: live routes, latest values, and the read time.

They cannot be read again, so a crash loses their effect since the last checkpoint. Each run receives all
latest values again.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import TransportTimeout
from meshfold_core.graph import Graph
from meshfold_core.kernel.stream import EventStream
from meshfold_core.model.event import Event
from meshfold_core.model.keys import FullKey
from meshfold_core.model.route import Route
from meshfold_core.model.route_finder import RouteFinder
from meshfold_mesh.consumers.pipelines.analysis.read_time import is_read_time, publish_read_time
from meshfold_mesh.consumers.runner import RunContext
from meshfold_mesh.consumers.work_item import WorkItem
from meshfold_native import clear_recomputed, producers, push_live_loss

__all__ = ("LiveInputs", "subscribe")

#: Events of a live route that wait for the task. Beyond that the oldest are dropped, and counted.
STREAM_EVENTS_MAX: Final = 65_536
#: Events that are taken from the streams in advance.
AHEAD_MAX: Final = 1024
#: Producers of a live input whose lost events are noticed.
PRODUCERS_MAX: Final = 65_536
#: Seconds that a run waits for the latest values before it reads its other inputs.
LOAD_S: Final = 5.0
REPLAY_LOAD_S: Final = 45.0


def subscribe(graph: Graph, routes: Iterable[Route[Any]]) -> list[EventStream[Any]]:
    """Return a stream for each live route in `routes`. The caller must close the streams."""
    return [
        graph.stream(route, capacity=STREAM_EVENTS_MAX, overflow="drop_oldest", provisional=True)
        for route in routes
        if not route.latest and not is_read_time(route)
    ]


def _attach_seq(graph: Graph, event: Event[Any]) -> int:
    """Return the number from which a graph has followed the producer of an event.

    Before that, it gets only the latest value of each key.
    """
    own = event.producer, event.incarnation
    return next(
        (row.first for row in producers(graph, event.route) if (row.producer, row.incarnation) == own), 0
    )


class LiveInputs:
    """The live inputs of one run.

    :param graph: the task's graph
    """

    def __init__(self, graph: Graph) -> None:
        self._graph = graph
        #: what the task has to do, in order
        self.items = deque[WorkItem]()
        #: called when there is a new work item
        self.on_arrival: Callable[[], object] = int
        #: how many of them come before the next durable events
        self.turn = 0
        self._room = asyncio.Event()
        self._read_ns: int | None = None
        #: by route and key: the last work item with a latest value
        self._latest: dict[tuple[Route[Any], FullKey], WorkItem] = {}

    async def start(
        self,
        context: RunContext,
        scope: Scope,
        routes: Sequence[Route[Any]],
        streams: Iterable[EventStream[Any]],
        read_until_s: Callable[[], float | None],
        *,
        is_replay: bool,
    ) -> bool:
        """Collect work items until the scope closes. Return whether the latest values are loaded.

        :param streams: from `subscribe`
        :raises GrantDenied: if this node may not read the latest values of a route
        """
        finder = RouteFinder(routes)
        for stream in streams:
            scope.spawn("reading a live input", self._collect(context.me.graph, stream, finder))
        if read_times := [route for route in routes if is_read_time(route)]:
            scope.spawn(
                "publishing the read time", publish_read_time(partial(self._notify, read_times), read_until_s)
            )
        is_loaded = True
        for route in routes:
            if route.latest:
                values = Graph()
                scope.defer(values.close)
                # All initial values must fit, because the task consumes none until it has received them all.
                values.observe(route, self._add_latest, provisional=True)
                reader = context.durable.read_latest(scope, route, values)
                is_online = context.log.policy_sync.hears_voters
                try:
                    if is_online or is_replay:
                        await reader.ready(REPLAY_LOAD_S if is_online and is_replay else LOAD_S)
                except TransportTimeout:
                    is_loaded = False
        self.begin_turn()
        return is_loaded

    def begin_turn(self) -> None:
        """Let the work items that wait now come before the next durable events.

        Later ones come after those.
        """
        self.turn = len(self.items)

    async def _collect(self, source: Graph, stream: EventStream[Any], routes: RouteFinder) -> None:
        last_seqs = BoundedDict[tuple[Route[Any], bytes, bytes], int](PRODUCERS_MAX)
        while True:
            while len(self.items) >= AHEAD_MAX:
                self._room.clear()
                await self._room.wait()
            if (event := await anext(stream, None)) is None:
                return
            writer = event.route, event.producer, event.incarnation
            last_seq = last_seqs.get(writer, event.seq)
            last_seqs[writer] = max(last_seq, event.seq)
            if event.seq > last_seq + 1 and event.seq > _attach_seq(source, event):
                route = routes.given(event.route)
                mark = partial(
                    push_live_loss, self._graph, route, event.producer, event.route.addr.tag, event.seq
                )
                self._add(WorkItem([], action=mark, needs_checkpoint=False))
            # The task has had the result that a rewind repeats, and cannot replay a live route.
            if clear_recomputed([event]) is None:
                self._add(WorkItem([event]))

    def _notify(self, routes: list[Route[int]], read_ns: int) -> None:
        def publish() -> None:
            self._read_ns = None
            for route in routes:
                self._graph.publish(route, read_ns)

        # One at a time. A later one must not overtake the events that wait.
        if self._read_ns is None:
            self._read_ns = read_ns
            self._add(WorkItem([], action=publish, needs_checkpoint=False))

    def _add_latest(self, received: Event[Any]) -> None:
        """Queue a latest value. If the task lags far behind, it replaces the queued value of the same key.

        The queue is therefore bounded by the number of keys.
        """
        # The taint would stay in the state.
        (event,) = clear_recomputed([received]) or [received]
        waiting = self._latest.get((event.route, event.full_key))
        if waiting is not None and len(self.items) >= AHEAD_MAX and waiting is not self.items[0]:
            waiting.events[0] = event
        else:
            item = self._latest[event.route, event.full_key] = WorkItem([event])
            self._add(item)

    def _add(self, item: WorkItem) -> None:
        self.items.append(item)
        self.on_arrival()

    def done(self, count: int) -> None:
        """Record that `count` units of the first work item are done."""
        item = self.items.popleft()
        for event in item.events:
            if self._latest.get((event.route, event.full_key)) is item:
                del self._latest[event.route, event.full_key]
        if count < item.size:
            self.items.appendleft(replace(item, events=item.events[count:]))
        else:
            self.turn -= 1
        self._room.set()
