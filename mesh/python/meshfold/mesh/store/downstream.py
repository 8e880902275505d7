"""`Downstream`: the observers, streams and actors that a reader of the store feeds, on its route and on routes derived from it.

The store can wait, so their queues keep what the reader delivers, and the reader waits before its next batch. No other
publisher is held up, and the node's event loop never blocks.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from meshfold._native import is_busy, notes_downstream, raised_count, raised_since, running_turn
from meshfold.core import Graph, Route
from meshfold.core.kernel.queue_note import QueueNote
from meshfold.core.operators.operator import Background, Installed

__all__ = ("Downstream", "Marks", "finished_events", "poll_until")

#: Seconds between two looks at something that other threads do. The pause doubles from the first to the second.
POLL_MIN_S: Final = 0.001
POLL_MAX_S: Final = 0.1

_READERS: Final = {"observer": "observer", "stream": "loop over the"}

#: For each queue, how many events its reader must finish to be through with what was delivered until some moment.
Marks = Mapping[QueueNote, int]


async def poll_until(condition: Callable[[], object]) -> None:
    """Return when a condition is true."""
    pause_s = POLL_MIN_S
    while not condition():
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, POLL_MAX_S)


def finished_events(queue: QueueNote) -> int:
    """Return the number of events for which an observer has returned or raised, or the body of a loop over a stream has ended."""
    if queue.kind == "observer":
        return queue.handled
    taken = queue.levels().taken
    return taken if queue.closed else max(queue.handled, taken - 1)


class _Delivery(NamedTuple):
    """The queues behind a route when a delivery began, those that keep its events, and the exceptions of observers until then."""

    queues: list[QueueNote]
    keeping: list[QueueNote]
    raised_before: int


class Downstream:
    """What has become of the events that one reader has delivered.

    :param streams: whether an event is unfinished while it waits in a stream, and not only while it waits for an observer
    :param actors: whether a delivery lasts until the actors are idle, as for a saved position. Further deliveries join it meanwhile
    """

    def __init__(self, graph: Graph, route: Route[Any], *, streams: bool, actors: bool = False) -> None:
        self._graph = graph
        self.route = route
        self._waits_for_actors = actors
        #: the actors behind the route, and since when the delivery waits for them
        self._actors: list[Background] = []
        self._actors_since_s: float | None = None
        #: whether there were queues or actors at the last delivery
        self.has_queues = False
        self._streams = streams
        self._marks: dict[QueueNote, int] = {}
        #: the queues with the default overflow rule, as of the last delivery
        self._can_keep: list[QueueNote] = []
        #: how often each observer had raised before it got an event of this reader
        self._earlier_failures: WeakKeyDictionary[QueueNote, int] = WeakKeyDictionary()
        self._failure: str | None = None
        #: the delivery that the graph has not processed yet, and the turn of another thread that it waits for
        self._delivery: _Delivery | None = None
        self._turn: int | None = None
        #: set after each delivery
        self.delivered = asyncio.Event()

    def _queues(self) -> Iterator[QueueNote]:
        for note in notes_downstream(self._graph, self.route):
            queue = note.queue if isinstance(note, Installed) else note
            if isinstance(queue, QueueNote):
                yield queue

    @contextlib.asynccontextmanager
    async def delivering(self, *, keep: bool = True) -> AsyncGenerator[None, None]:
        """Push events into the graph inside this block. It ends when the graph has processed them.

        If that wait is cancelled, the delivery lasts until `is_processed` returns True, or until `close`.

        :param keep: whether queues with the default overflow rule keep all these events and their results
        """
        if self._delivery is None:
            self._begin_delivery(raised_count(self._graph), keep=keep)
        try:
            yield
        finally:
            # If another thread is running a turn, it also processes these events.
            self._turn = running_turn(self._graph)
            self.is_processed()
        await poll_until(
            lambda: self.is_processed() or self._actors_since_s is not None and self._is_turn_over()
        )

    def include_all_events(self) -> None:
        """Count all events behind the route since the last call as delivered, whatever caused them. Not with `delivering`."""
        # Read first, so that no exception falls between two deliveries.
        raised_before = raised_count(self._graph)
        self._end_delivery()
        self._begin_delivery(raised_before, keep=False)

    def _begin_delivery(self, raised_before: int, *, keep: bool) -> None:
        queues = list(self._queues())
        if self._waits_for_actors:
            readers = (
                note.reader
                for note in notes_downstream(self._graph, self.route)
                if isinstance(note, Installed)
            )
            self._actors = [reader for reader in readers if isinstance(reader, Background)]
        self.has_queues = bool(queues or self._actors)
        for queue in queues:
            self._earlier_failures.setdefault(queue, queue.failures)
            queue.holds_position |= self._waits_for_actors and not queue.may_drop
        self._can_keep = [queue for queue in queues if queue.overflow is None]
        self._delivery = _Delivery(queues, self._can_keep if keep else [], raised_before)
        for queue in self._delivery.keeping:
            queue.keep_arrivals(True)

    def is_processed(self) -> bool:
        """Return whether the graph has processed the last delivery, and end that if so. Not inside the block of `delivering`."""
        if self._delivery is None:
            return True
        if not self._is_turn_over():
            return False
        if not self._actors or self._are_actors_idle():
            self._end_delivery()
            return True
        if self._actors_since_s is None:
            self._actors_since_s = asyncio.get_running_loop().time()
            self.delivered.set()
        return False

    def _are_actors_idle(self) -> bool:
        # An event that goes from one actor to another while they are looked at shows in the second round, or as a turn.
        return all(self.busy_actor() is None and running_turn(self._graph) is None for _ in range(2))

    def _is_turn_over(self) -> bool:
        return self._turn is None or running_turn(self._graph) != self._turn

    def busy_actor(self) -> str | None:
        """Return the name of an actor that the present delivery waits for."""
        if self._delivery is None or not self._actors:
            return None
        return next((actor.name for actor in self._actors if is_busy(self._graph, actor.number)), None)

    @property
    def actors_s(self) -> float:
        """For how many seconds the present delivery has waited for actors."""
        since_s = self._actors_since_s
        return 0.0 if since_s is None else asyncio.get_running_loop().time() - since_s

    def end_loops(self) -> None:
        """Count the last event that each stream has handed out as finished, because the program has ended without an error."""
        for queue in self._marks:
            if queue.kind == "stream":
                queue.handled = queue.levels().taken

    def forget(self) -> None:
        """Wait for nothing that was delivered so far, and forget a failure."""
        self._end_delivery()
        self._marks.clear()
        self._earlier_failures.clear()
        self._failure = None

    def close(self) -> None:
        """Stop waiting for the graph to process the last delivery. Its events are then never finished."""
        if not self.is_processed():
            self._failure = self._failure or "it was closed while the graph processed its events"
            self._end_delivery()

    def _end_delivery(self) -> None:
        delivery = self._delivery
        if delivery is None:
            return
        self._delivery = None
        self._actors_since_s = None
        for queue in delivery.keeping:
            queue.keep_arrivals(False)
        raised = raised_since(self._graph, self.route, delivery.raised_before)
        if raised is not None:
            self._failure = self._failure or "the observer {} raised {}".format(*raised)
        # Forgets the queues that were closed.
        self._review()
        # An observer may have attached another one, which has got some of the events.
        for queue in dict.fromkeys((*delivery.queues, *self._queues())):
            self._earlier_failures.setdefault(queue, 0)
            if queue.kind == "observer" or (self._streams and not queue.may_drop):
                levels = queue.levels()
                self._marks[queue] = levels.taken + levels.waiting
        self.delivered.set()

    def _review(self) -> None:
        """Forget the marks that are reached, and look for a failure."""
        for queue, mark in list(self._marks.items()):
            # In this order, because an observer counts its failure before it counts the event.
            reached = _has_reached(queue, mark)
            if queue.failures > self._earlier_failures.get(queue, 0):
                self._failure = (
                    self._failure or f"the {_READERS[queue.kind]} {queue.name} raised {queue.error}"
                )
            if reached:
                del self._marks[queue]
            elif queue.closed and not queue.may_drop and _is_left(queue, mark):
                what = f"the queue of {queue.name} was closed while events waited in it"
                self._failure = self._failure or what
                del self._marks[queue]

    def failure(self) -> str | None:
        """Return why a delivered event will never be finished, or None. The first reason stays."""
        self._review()
        return self._failure

    def marks(self) -> Marks:
        """Return the marks for all events that were delivered so far."""
        return dict(self._marks)

    def has_finished(self, marks: Marks | None = None) -> bool:
        """Return whether the events before these marks are finished, and nothing has failed. None: all delivered events."""
        if marks is None:
            return self.failure() is None and not self._marks and self._delivery is None
        return all(_has_reached(queue, mark) for queue, mark in marks.items()) and self.failure() is None

    def unfinished(self) -> list[QueueNote]:
        """Return the queues whose readers are not through with the delivered events."""
        self._review()
        return list(self._marks)

    def full(self) -> list[QueueNote]:
        """Return the queues that keep as many events as their capacity, or more."""
        return [
            queue for queue in self._can_keep if queue.levels().kept >= queue.capacity and not queue.closed
        ]


def _has_reached(queue: QueueNote, mark: int) -> bool:
    finished = finished_events(queue)
    levels = queue.levels()
    # Events that were dropped are part of the mark, but are never taken.
    is_empty = not levels.waiting or (queue.closed and queue.may_drop)
    return finished >= mark or (is_empty and finished >= levels.taken)


def _is_left(queue: QueueNote, mark: int) -> bool:
    """Whether events before a mark are still in a queue."""
    levels = queue.levels()
    return levels.waiting > 0 and levels.taken < mark
