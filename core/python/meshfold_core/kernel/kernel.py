"""The kernel of a graph, which numbers, retains and delivers events.

The Rust engine does the per-event work. This class adds what requires Python: waiting in an event loop,
queued observers and streams. All other features build on it, so it does not import operators, mailboxes or
manifests.

Invariants:

- The events of a route have consecutive sequence numbers, starting at 1.
- All readers of a route see its events in that order.
- A failing observer does not affect the others.
- Every edge accounts for every event.
"""

import hashlib
import os
import time
import weakref
from collections.abc import AsyncIterable, Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, Self, Unpack

from meshfold_core.concurrency.async_functions import is_async
from meshfold_core.concurrency.closing import Closing
from meshfold_core.concurrency.iteration import Wake
from meshfold_core.concurrency.sources import Observable, values_of
from meshfold_core.durations import Instant
from meshfold_core.errors import WouldBlock
from meshfold_core.kernel.alarm import advance_if_alive, start_alarm
from meshfold_core.kernel.columns import COLUMN_EVENTS_MAX, check_columnar
from meshfold_core.kernel.consumer_hooks import ConsumerHooks
from meshfold_core.kernel.device_host import DeviceHost
from meshfold_core.kernel.dispatcher import Dispatcher, in_loop
from meshfold_core.kernel.edge import EdgeNote, Subscription
from meshfold_core.kernel.queue_note import EdgeQueueNote
from meshfold_core.kernel.replay import Replayed, replay
from meshfold_core.kernel.stream import EventStream
from meshfold_core.model.arguments import check_capacity
from meshfold_core.model.clocks import SystemClock
from meshfold_core.model.event import Event, EventsByKey
from meshfold_core.model.keys import FullKey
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
    set_fetcher,
    set_note,
)

if TYPE_CHECKING:
    from meshfold_core.model.envelope import Envelope
    from meshfold_core.ports.clock import Clock
    from meshfold_native import Queue

__all__ = ("Kernel", "SeqRange", "device_host_of", "hooks_of", "set_device_host", "set_hooks")


#: Default capacity of the queue of a stream or a queued observer, in events.
QUEUE_EVENTS = 1024


class SeqRange(NamedTuple):
    """The sequence numbers that `publish_many` assigned, from `first` to `last` inclusive."""

    first: int
    last: int


class Kernel(GraphBase, Closing):
    """A running graph without the features of `meshfold.core.Graph`.

    Applications create a `Graph`, which is a `Kernel`.

    Functions and classes that need only events, readers and edges take a `Kernel`.
    """

    name: str
    #: Where the application reports its problems. For the graph of a node, `meshfold status` shows them.
    problems: Problems
    _consumer_hooks: ConsumerHooks | None = None
    _device_host: DeviceHost | None = None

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
        set_fetcher(self, weakref.ref(self))
        return self

    async def apublish[T](self, r: Route[T], value: T, **envelope: Unpack[Envelope]) -> Event[T]:
        """Publish a value like `publish`, but wait for capacity without blocking the event loop.

        If the call is cancelled, nothing is published.

        :raises EncodeError: if the value does not match the schema; nothing was published
        :raises QueueFull: if a queue is full and the caller is an observer, which must not wait, or the wait
            exceeds the queue's timeout
        :raises Deadlock: if the wait could never end, because the code that would drain the queue is blocked
            too
        """
        since = time.monotonic()
        if (parents := envelope.get("parents")) is not None:
            # An iterator would be empty at the second attempt.
            envelope["parents"] = list(parents)
        while True:
            try:
                return self.try_publish(r, value, **envelope)
            except WouldBlock:
                from meshfold_core.kernel.capacity import wait_for_capacity

                await wait_for_capacity(self, r, since)

    def publish_many[T](
        self,
        r: Route[T],
        values: Iterable[T] | Any,
        *,
        times: Sequence[Instant] | Any | None = None,
        keys: Sequence[str] | None = None,
    ) -> SeqRange:
        """Publish values in order and return their sequence numbers. Faster than `publish` in a loop.

        Operators process whole columns wherever that gives the same result. Functions and observers are still
        called in the order of the values, but during such a call other routes may already hold the results of
        later values.

        >>> graph.publish_many(celsius, [20.5, 21.0, 21.5])
        SeqRange(first=1, last=3)

        :param values: a list, or a buffer (array, NumPy) of doubles or 64-bit integers
        :param times: the event times, as `datetime` or in ns, one for each value
        :param keys: partition keys, one for each value
        :raises EncodeError: if a value does not match the schema; nothing was published
        :raises ValueError: if the number of times or keys differs from the number of values
        """
        first, last = publish_all(self, r, values, times, list(keys) if keys else None)
        return SeqRange(first, last)

    def feed[T](self, r: Route[T], values: Iterable[T]) -> int:
        """Publish the values of an iterable as it produces them, and return their count.

        If all values are already available, use `publish_many`. For an async iterator or an observable, use
        `afeed`.

        >>> graph.feed(celsius, (20.0 + number for number in range(4)))
        4

        :raises EncodeError: for a value that does not match the schema; the values before it were published
        :raises Exception: any exception of the iterable; the values before it were published
        """
        count = 0
        for value in values:
            self.publish(r, value)
            count += 1
        return count

    async def afeed[T](self, r: Route[T], source: AsyncIterable[T] | Observable[T]) -> int:
        """Publish the values of an async iterator or ReactiveX observable, and return their count.

        The call returns when the source ends. Like `apublish`, it waits for credit. An observable does not
        support backpressure, so up to 65,536 of its values are buffered. Its subscription is disposed when
        the call returns or is cancelled.

        >>> import asyncio
        >>> async def readings():
        ...     yield 21.5
        >>> asyncio.run(graph.afeed(celsius, readings()))
        1

        :raises QueueFull: if an observable overflows that buffer; the earlier values were published
        :raises Exception: the error of the source, or that of `publish`; the values before it were published
        """
        count = 0
        async with values_of(source, r.text) as values:
            async for value in values:
                await self.apublish(r, value)
                count += 1
        return count

    def latest_by_key[T](self, r: Route[T]) -> dict[FullKey, Event[T]]:
        """Return the newest retained event of every key, oldest first.

        An event is under its `full_key`, so events without a key are under None, and those of a device under
        `(device, key)`. A route retains these events for the 16,384 most recently published keys.
        `graph.flow.keys_evicted` counts the keys that were evicted.

        >>> for sensor, value in (("north", 20.0), ("south", 24.0), ("north", 21.0)):
        ...     event = graph.publish(celsius, value, key=sensor)
        >>> {key: event.value for key, event in graph.latest_by_key(celsius).items()}
        {'south': 24.0, 'north': 21.0}
        """
        return EventsByKey((event.full_key, event) for event in newest(self, r))

    def replay[T](self, r: Route[T], *, first_seq: int = 1, last_seq: int | None = None) -> Replayed[T]:
        """Return the retained events of a route, oldest first, and the missing sequence number ranges.

        Other readers are not affected. Events of remote producers are included, with their own sequence
        numbers.

        >>> numbers = graph.publish_many(celsius, [20.5, 21.0, 21.5])
        >>> [event.value for event in graph.replay(celsius, first_seq=2).events]
        [21.0, 21.5]

        :param first_seq: the first sequence number
        :param last_seq: the last sequence number, inclusive. None means no upper limit
        """
        return replay(self, r, first_seq, last_seq)

    def observe[T](
        self,
        r: Route[T],
        fn: Callable[[Any], Any],
        *,
        replay_latest: bool = True,
        capacity: int | None = None,
        overflow: OverflowRule | None = None,
        batch: bool = False,
        columns: bool = False,
        provisional: bool = False,
    ) -> Subscription:
        """Call `fn` with each event of a route.

        By default, `fn` runs synchronously in the publisher's thread. With `capacity`, `batch` or `columns`,
        events are queued and `fn` is called in order on a separate thread. An `async def` is also queued, and
        runs in the current event loop. An object with an `async def __call__`, and a `partial` of an
        `async def`, count as async. A plain function that returns a coroutine, such as
        `lambda event: save(event)`, does not: the coroutine never runs, and the call counts as a failure.

        If `fn` raises, the publisher and other observers are not affected, and the error is counted in
        `failures()`. A consumer of a durable route does not commit an offset past that event, so its next run
        redelivers it. `Node.on` retries immediately.

        >>> seen = []
        >>> with graph.observe(celsius, lambda event: seen.append(event.value)):
        ...     event = graph.publish(celsius, 21.5)
        >>> seen
        [21.5]

        :param replay_latest: first call `fn` with the newest retained event of every key, oldest first
        :param capacity: the maximum number of queued events
        :param overflow: the `Overflow` rule that applies when the queue is full. By default, the reader of a
            durable route waits, and other events evict the oldest
        :param batch: call `fn` with a list of the queued events
        :param columns: call `fn` with up to 65,536 queued events as `Columns`, without creating an object for
            each event
        :param provisional: also call `fn` with the provisional results of windows. By default, it gets only
            final ones
        :raises WiringError: for an unknown overflow rule, a capacity below 1, `columns` on a route whose
            values are not columnar, or an `async def` outside a running event loop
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
            return Subscription(self, attach_observer(self, r, fn, name, replay_latest, provisional))
        dispatcher = Dispatcher(fn, batch=batch, columns_of=r if columns else None)
        queue, note = self._attach_queue(
            r,
            name,
            "observer",
            capacity,
            overflow,
            dispatcher,
            replay_latest=replay_latest,
            provisional=provisional,
        )
        note.dispatcher = dispatcher
        dispatcher.start(self, queue)
        return Subscription(self, queue.edge, note)

    def _attach_queue(
        self,
        r: Route[Any],
        name: str,
        kind: Literal["observer", "stream"],
        capacity: int,
        overflow: OverflowRule | None,
        wake: Callable[[], object],
        *,
        replay_latest: bool,
        provisional: bool,
    ) -> tuple[Queue, EdgeQueueNote]:
        rule = None if overflow is None else overflow_rule(overflow)
        capacity = check_capacity(capacity)
        queue = attach_queue(
            self,
            r,
            name,
            kind,
            capacity,
            rule or Overflow.DROP_OLDEST,
            replay_latest,
            wake,
            provisional=provisional,
        )
        note = EdgeQueueNote(self, queue.edge, name, kind, capacity, rule)
        set_note(self, queue.edge, note)
        return queue, note

    def on[T](
        self, r: Route[T], **options: Any
    ) -> Callable[[Callable[[Event[T]], Any]], Callable[[Event[T]], Any]]:
        """Return a decorator that observes a route with the decorated function.

        It accepts the options of `observe`.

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

    def stream[T](
        self,
        r: Route[T],
        *,
        replay_latest: bool = True,
        capacity: int = QUEUE_EVENTS,
        overflow: OverflowRule | None = None,
        provisional: bool = False,
    ) -> EventStream[T]:
        """Return a stream of the events of a route.

        Read it with `async for`, or with `for event in stream.blocking(timeout)`.

        >>> with graph.stream(celsius) as stream:
        ...     numbers = graph.publish_many(celsius, [20.5, 21.0])
        ...     [event.value for event in stream.blocking(timeout=0)]
        [20.5, 21.0]

        :param replay_latest: start with the newest retained event of every key, oldest first, regardless of
            the capacity
        :param capacity: the maximum number of queued events
        :param overflow: the `Overflow` rule that applies when the queue is full. By default, the reader of a
            durable route waits, and other events evict the oldest. Dropped events are counted
        :param provisional: include the provisional results of windows. By default, it has only final ones
        :raises WiringError: for an unknown overflow rule or a capacity below 1
        """
        wake = Wake()
        name = f"stream {r.text}"
        queue, note = self._attach_queue(
            r, name, "stream", capacity, overflow, wake, replay_latest=replay_latest, provisional=provisional
        )
        return EventStream(self, queue, wake, r, note)

    def routes(self) -> list[Route[Any]]:
        """Return all routes that this graph knows, sorted by address.

        >>> graph.flow.declare(celsius)
        >>> graph.routes()
        [<Route kiln-7/thermal/celsius of float>]
        """
        return sorted(known_routes(self), key=lambda r: r.address)

    def failures(self) -> tuple[int, list[tuple[str, str]]]:
        """Return the total number of observer and operator failures, and the last 256 as (name, error)."""
        return failure_rows(self)

    def close(self) -> None:
        """Close the graph. Idempotent.

        Loops over streams end, observers and operators are no longer called, and their threads stop. Events
        that are still queued are counted as `closed`. The graph accepts no new events, but retained events
        can still be read.
        """
        for note in notes(self).values():
            if isinstance(note, EdgeNote):
                note.close()
        super().close()


def hooks_of(graph: Kernel) -> ConsumerHooks | None:
    """Return the hooks of the consumer that runs a graph, if one does."""
    return graph._consumer_hooks  # pyright: ignore[reportPrivateUsage] # it is not part of a graph's interface


def set_hooks(graph: Kernel, hooks: ConsumerHooks) -> None:
    """Attach the hooks of the consumer that runs the graph."""
    graph._consumer_hooks = hooks  # pyright: ignore[reportPrivateUsage] # as above


def device_host_of(graph: Kernel) -> DeviceHost | None:
    """Return what runs the devices of a graph, if it is the graph of a node."""
    return graph._device_host  # pyright: ignore[reportPrivateUsage] # as above


def set_device_host(graph: Kernel, host: DeviceHost) -> None:
    """Let a node run the devices of its graph."""
    graph._device_host = host  # pyright: ignore[reportPrivateUsage] # as above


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
