"""The kernel of a graph: numbers, retains and delivers events. All other features build on it.

The engine in Rust does the work for each event. This class adds what needs Python: waiting in an event loop,
observers with a queue, streams. It does not import operators, mailboxes or manifests: those take a `Kernel`.

Invariants: events of a route have consecutive numbers from 1; all readers of a route see them in that order;
an observer that fails does not stop the others; every edge accounts for every event.
"""

from __future__ import annotations

import hashlib
import os
import time
import weakref
from collections.abc import AsyncIterable, Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, Self, TypeVar, Unpack

from meshfold_core.concurrency.async_functions import is_async
from meshfold_core.concurrency.closing import Closing
from meshfold_core.concurrency.iteration import Wake
from meshfold_core.concurrency.sources import Observable, values_of
from meshfold_core.durations import Instant
from meshfold_core.errors import WouldBlock
from meshfold_core.kernel.alarm import advance_if_alive, start_alarm
from meshfold_core.kernel.columns import COLUMN_EVENTS_MAX, check_columnar
from meshfold_core.kernel.consumer_hooks import ConsumerHooks
from meshfold_core.kernel.dispatcher import Dispatcher, in_loop
from meshfold_core.kernel.edge import EdgeNote, Subscription
from meshfold_core.kernel.queue_note import EdgeQueueNote
from meshfold_core.kernel.replay import Replayed, replay
from meshfold_core.kernel.stream import EventStream
from meshfold_core.model.arguments import check_capacity
from meshfold_core.model.clocks import SystemClock
from meshfold_core.model.event import Event, EventsByKey
from meshfold_core.model.policy import OverflowRule, overflow_rule
from meshfold_core.model.problems import Problems
from meshfold_core.model.registry import Overflow
from meshfold_core.model.route import Route
from meshfold_core.ports.graph_host import new_graph_host
from meshfold_native import (
    NAMELESS,
    GraphBase,
    attach_observer,
    attach_queue,
    failure_rows,
    forked,
    known_routes,
    newest,
    notes,
    on_timed,
    publish_all,
    set_note,
)

if TYPE_CHECKING:
    from meshfold_core.model.envelope import Envelope
    from meshfold_core.ports.clock import Clock
    from meshfold_native import Queue

__all__ = ("Kernel", "SeqRange", "hooks_of", "set_hooks")

T = TypeVar("T")

#: Default capacity of the queue of a stream or a queued observer, in events.
QUEUE_EVENTS = 1024


class SeqRange(NamedTuple):
    """The event numbers that `publish_many` assigned, from `first` to `last` inclusive."""

    first: int
    last: int


class Kernel(GraphBase, Closing):
    """A running graph without the features of `meshfold.core.Graph`.

    Applications make a `Graph`, which is a `Kernel`.

    Functions and classes that need only events, readers and edges take a `Kernel`.
    """

    name: str
    #: Where the application reports what is wrong with it.
    #: `meshfold status` shows that for the graph of a node.
    problems: Problems
    _consumer_hooks: ConsumerHooks | None = None

    def __new__(
        cls,
        *,
        name: str | None = None,
        clock: Clock | None = None,
        seed: int | None = None,
        producer: bytes | None = None,
        incarnation: bytes | None = None,
    ) -> Self:
        if producer is None:
            producer = _producer(name, seed)
        host = new_graph_host.get()()
        # Without a host, the engine reads the system clocks itself and sets its own timers.
        given = host if clock is None or type(clock) is SystemClock else clock
        self: Self = super().__new__(cls, producer, incarnation or _tag(b"graph", seed), given, host)
        if host is not None:
            host.begin(partial(advance_if_alive, weakref.ref(self)))
        self.name = name or "graph"
        self.problems = Problems(self.name)
        on_timed(self, partial(start_alarm, weakref.ref(self)))
        return self

    async def apublish(self, r: Route[T], value: T, **envelope: Unpack[Envelope]) -> Event[T]:
        """Publish a value like `publish`, and wait for room without blocking the event loop.

        If the call is cancelled, nothing was published.

        :raises EncodeError: if the value does not fit the schema; nothing was published
        :raises QueueFull: inside an observer, which may not wait,
            or if a full queue does not let publishers wait this long
        :raises Deadlock: if the wait could never end,
            because the code that would make room waits for room, too
        """
        since = time.monotonic()
        while True:
            try:
                return self.try_publish(r, value, **envelope)
            except WouldBlock:
                from meshfold_core.kernel.room import room_on

                await room_on(self, r, since)

    def publish_many(
        self,
        r: Route[T],
        values: Iterable[T] | Any,
        *,
        times: Sequence[Instant] | Any | None = None,
        keys: Sequence[str] | None = None,
    ) -> SeqRange:
        """Publish values in order and return their numbers. Faster than `publish` in a loop.

        Where the result is the same, operators process whole columns. Functions and observers are still
        called in the order of the values, but other routes may already hold later results than the value they
        are called with.

        >>> graph.publish_many(celsius, [20.5, 21.0, 21.5])
        SeqRange(first=1, last=3)


        :param values: a list, or a buffer (array, NumPy) of doubles or 64-bit integers
        :param times: device times, as `datetime` or in ns, one for each value
        :param keys: partition keys, one for each value
        :raises EncodeError: if a value does not fit the schema; nothing was published
        :raises ValueError: if the number of times or keys differs from the number of values
        """
        first, last = publish_all(self, r, values, times, list(keys) if keys else None)
        return SeqRange(first, last)

    def feed(self, r: Route[T], values: Iterable[T]) -> int:
        """Publish the values of an iterable one at a time, as it produces them. Return their number.

        If all values are available already, use `publish_many`.
        For an async iterator or an observable, use `afeed`.

        >>> graph.feed(celsius, (20.0 + number for number in range(4)))
        4


        :raises EncodeError: for a value that does not fit the schema; the values before it were published
        :raises Exception: any exception of the iterable; the values before it were published
        """
        count = 0
        for value in values:
            self.publish(r, value)
            count += 1
        return count

    async def afeed(self, r: Route[T], source: AsyncIterable[T] | Observable[T]) -> int:
        """Publish the values of an async iterator or a ReactiveX observable until it ends,
        and return their number.

        It waits for credit, as `apublish` does. An observable cannot wait, so up to 65,536 of its values are
        queued. It is disposed when the call ends or is cancelled.

        >>> import asyncio
        >>> async def readings():
        ...     yield 21.5
        >>> asyncio.run(graph.afeed(celsius, readings()))
        1


        :raises QueueFull: if an observable is further ahead; the values before that were published
        :raises Exception: the error of the source, or that of `publish`; the values before it were published
        """
        count = 0
        async with values_of(source, r.text) as values:
            async for value in values:
                await self.apublish(r, value)
                count += 1
        return count

    def latest_by_key(self, r: Route[T]) -> dict[str | None, Event[T]]:
        """Return the newest retained event of every key, oldest first.

        Events without a key are under the key None.

        A route keeps these events for the 16,384 keys that were published last.
        `graph.flow.keys_evicted` counts the evicted ones.

        >>> for sensor, value in (("north", 20.0), ("south", 24.0), ("north", 21.0)):
        ...     event = graph.publish(celsius, value, key=sensor)
        >>> {key: event.value for key, event in graph.latest_by_key(celsius).items()}
        {'south': 24.0, 'north': 21.0}
        """
        return EventsByKey((event.key, event) for event in newest(self, r))

    def replay(self, r: Route[T], *, since: int = 1, until: int | None = None) -> Replayed[T]:
        """Return the retained events of a route, oldest first, and the ranges of numbers that are missing.

        Other readers receive nothing. Events of remote producers are included, with their own numbers.

        >>> numbers = graph.publish_many(celsius, [20.5, 21.0, 21.5])
        >>> [event.value for event in graph.replay(celsius, since=2).events]
        [21.0, 21.5]


        :param since: the first event number
        :param until: the last event number, included. None: no upper limit
        """
        return replay(self, r, since, until)

    def observe(
        self,
        r: Route[T],
        fn: Callable[[Any], Any],
        *,
        replay_latest: bool = True,
        capacity: int | None = None,
        overflow: OverflowRule | None = None,
        batch: bool = False,
        columns: bool = False,
    ) -> Subscription:
        """Call `fn` with each event of a route.

        By default `fn` is called while the event is published, in the thread of the publisher. With
        `capacity`, `batch` or `columns`, and for an `async def`, events wait in a queue, and `fn` is called
        in order on another thread or in the running event loop. An object with an `async def __call__` and a
        `partial` of an `async def` count as one.

        A plain function that returns a coroutine, such as `lambda event: save(event)`, does not:
        the coroutine never runs. That counts as a failure.

        An `fn` that raises does not stop the publisher or other observers. Its error is counted in
        `failures()`. A consumer of the store saves no offset behind that event, so its next run
        delivers it again. `Node.on` tries again at once.

        >>> seen = []
        >>> with graph.observe(celsius, lambda event: seen.append(event.value)):
        ...     event = graph.publish(celsius, 21.5)
        >>> seen
        [21.5]


        :param replay_latest: first call `fn` with the newest retained event of every key, oldest first
        :param capacity: how many events the queue holds
        :param overflow: what happens when the queue is full: a rule of `Overflow`. None:
            a reader of the store waits, and other events replace the oldest
        :param batch: call `fn` with a list of the waiting events
        :param columns: call `fn` with the waiting events as `Columns`, up to 65,536 at a time, without an
            object for each event
        :raises WiringError: for an unknown overflow rule, a capacity below 1, `columns` of a route whose
            values have none, or an `async def` outside a running event loop
        """
        name = getattr(fn, "__qualname__", repr(fn))
        if is_async(fn):
            fn = in_loop(self, fn)
            capacity = capacity or (COLUMN_EVENTS_MAX if columns else QUEUE_EVENTS)
        if columns:
            check_columnar(r)
            capacity = capacity or COLUMN_EVENTS_MAX
        if batch:
            capacity = capacity or QUEUE_EVENTS
        if capacity is None:
            return Subscription(self, attach_observer(self, r, fn, name, replay_latest))
        dispatcher = Dispatcher(fn, batch=batch, columns_of=r if columns else None)
        queue, note = self._attach_queue(r, name, "observer", capacity, overflow, replay_latest, dispatcher)
        dispatcher.start(self, queue)
        return Subscription(self, queue.edge, note)

    def _attach_queue(
        self,
        r: Route[Any],
        name: str,
        kind: Literal["observer", "stream"],
        capacity: int,
        overflow: OverflowRule | None,
        replay_latest: bool,
        wake: Callable[[], object],
    ) -> tuple[Queue, EdgeQueueNote]:
        rule = None if overflow is None else overflow_rule(overflow)
        capacity = check_capacity(capacity)
        queue = attach_queue(self, r, name, kind, capacity, rule or Overflow.DROP_OLDEST, replay_latest, wake)
        note = EdgeQueueNote(self, queue.edge, name, kind, capacity, rule)
        set_note(self, queue.edge, note)
        return queue, note

    def on(
        self, r: Route[T], **options: Any
    ) -> Callable[[Callable[[Event[T]], Any]], Callable[[Event[T]], Any]]:
        """Return a decorator that observes a route with the decorated function.

        Takes the options of `observe`.

        An `async def` is called in the event loop that is running when the decorator is applied.

        >>> @graph.on(celsius)
        ... def show(event):
        ...     print(event.seq, event.value)
        >>> event = graph.publish(celsius, 21.5)
        1 21.5
        """

        def attach(fn: Callable[[Event[T]], Any]) -> Callable[[Event[T]], Any]:
            self.observe(r, fn, **options)
            return fn

        return attach

    def stream(
        self,
        r: Route[T],
        *,
        replay_latest: bool = True,
        capacity: int = QUEUE_EVENTS,
        overflow: OverflowRule | None = None,
    ) -> EventStream[T]:
        """Return a stream of the events of a route, for `async for` or for
        `for event in stream.blocking(timeout)`.

        >>> with graph.stream(celsius) as stream:
        ...     numbers = graph.publish_many(celsius, [20.5, 21.0])
        ...     [event.value for event in stream.blocking(timeout=0)]
        [20.5, 21.0]


        :param replay_latest: begin with the newest retained event of every key, oldest first,
            whatever the capacity
        :param capacity: how many events the queue holds
        :param overflow: what happens when the queue is full: a rule of `Overflow`. None:
            a reader of the store waits, and other events replace the oldest. Lost events are counted
        :raises WiringError: for an unknown overflow rule or a capacity below 1
        """
        wake = Wake()
        name = f"stream {r.text}"
        queue, note = self._attach_queue(r, name, "stream", capacity, overflow, replay_latest, wake)
        return EventStream(self, queue, wake, r, note)

    def routes(self) -> list[Route[Any]]:
        """Return all routes that this graph knows, sorted by address.

        >>> graph.flow.declare(celsius)
        >>> graph.routes()
        [<Route kiln-7/thermal/celsius of float>]
        """
        return sorted(known_routes(self), key=lambda r: r.address)

    def failures(self) -> tuple[int, list[tuple[str, str]]]:
        """Return the number of failures of observers and operators,
        and the last 256 of them as (name, error).
        """
        return failure_rows(self)

    def close(self) -> None:
        """Close the graph: loops over streams end, observers and operators are not called again,
        and their threads end.

        Events that were still waiting are counted as `closed`.
        The graph takes no new events, but retained events can still be read. Idempotent.
        """
        for note in notes(self).values():
            if isinstance(note, EdgeNote):
                note.close()
        super().close()


def hooks_of(graph: Kernel) -> ConsumerHooks | None:
    """Return the hooks of the consumer that runs a graph, if one does."""
    return graph._consumer_hooks  # pyright: ignore[reportPrivateUsage] # it is no part of a graph's interface


def set_hooks(graph: Kernel, hooks: ConsumerHooks) -> None:
    """Make a graph that of a consumer."""
    graph._consumer_hooks = hooks  # pyright: ignore[reportPrivateUsage] # as above


def _producer(name: str | None, seed: int | None) -> bytes:
    """Return the 8-byte producer id: derived from the name or the seed,
    or random and marked with the prefix `NAMELESS`.
    """
    if name is not None:
        return hashlib.sha256(name.encode()).digest()[:8]
    return _tag(b"producer", seed) if seed is not None else NAMELESS + os.urandom(6)


def _tag(what: bytes, seed: int | None) -> bytes:
    """Return 8 bytes: random, or derived from the seed."""
    if seed is None:
        return os.urandom(8)
    return hashlib.sha256(what + seed.to_bytes(16, "big", signed=True)).digest()[:8]


def _begin_in_child() -> None:
    """Give the graphs of a forked process new incarnations,
    so that their event ids differ from those of the parent.
    """
    forked(int.from_bytes(os.urandom(8)))


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_begin_in_child)
