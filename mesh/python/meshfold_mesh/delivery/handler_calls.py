"""Calls a handler with the events in its `KeyedQueue`, and retries failed calls.

Invariants:
- Each added event is finished exactly once: with `handled` after a successful call, or with `on_dead_letter`.
  Only closing the scope leaves an event unfinished.
- An event becomes a dead letter only after a call with that event alone has failed.
- Each call has its own copy of the context variables. None starts once the node's shutdown has begun.
"""

import asyncio
import inspect
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from contextvars import copy_context
from functools import partial
from typing import Any, Final, Protocol

from meshfold_core.concurrency.contexts import run_in_context
from meshfold_core.concurrency.scope import Scope, error_text
from meshfold_core.concurrency.tasks import wait_for_event
from meshfold_core.errors import PayloadGone, Rejected
from meshfold_core.graph import Graph
from meshfold_core.model.clocks import SystemClock
from meshfold_core.model.event import Event
from meshfold_core.model.failure_policy import Retry, is_unfetched
from meshfold_mesh.base.shutdown import Shutdown
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.delivery.call_threads import CallThreads
from meshfold_mesh.delivery.current_inputs import CurrentInputs
from meshfold_mesh.delivery.handler_spec import HandlerSpec
from meshfold_mesh.delivery.keyed_queue import KeyedQueue, WaitingEvent
from meshfold_mesh.delivery.waits import record_waits
from meshfold_mesh.telemetry import Recorder
from meshfold_mesh.telemetry.app_spans import handler_span
from meshfold_native import note_failure, with_payload

__all__ = ("RETRY_FOREVER", "WAITING_MAX", "EventQueue", "EventSource", "HandlerCalls")


#: The default on a durable route. With this backoff, the attempts last for centuries.
RETRY_FOREVER: Final = Retry(999_999_999, backoff_max=30.0)
#: Maximum number of events that wait for one handler. It is raised to twice the capacity of the concurrent
#: calls if that is larger.
WAITING_MAX: Final = 4096
#: After this many seconds of calls, the worker yields to other tasks, even if the handler never awaits.
TURN_S: Final = 0.005
#: Seconds after which a call that has not returned is reported as a problem.
STALLED_S: Final = 60.0


class EventSource[T](Protocol):
    """Where the events of a handler come from."""

    def handled(self, events: Sequence[WaitingEvent[T]]) -> None:
        """Record that the handler has returned for these events."""
        ...

    def on_dead_letter(self, waiting: WaitingEvent[T], reason: str) -> None:
        """Record that an event will not be retried."""
        ...

    def stored_batch(self, ticket: T) -> Batch | None:
        """Return the batch in which an event was read, unless it is live or redriven."""
        ...

    def guard(self, event: Event[Any]) -> AbstractAsyncContextManager[None] | None:
        """Return a context manager if the event must be handled in isolation, and otherwise None.

        This is called immediately before each handler call, in the same task.
        """
        ...


class EventQueue[T_contra](Protocol):
    """What takes the events of a consumer; see `HandlerCalls` for the members."""

    waiting: int

    @property
    def is_calling(self) -> bool: ...
    @property
    def is_retrying(self) -> bool: ...
    async def wait_for_room(self) -> None: ...
    def add(
        self, events: Sequence[Event[Any]], ticket: T_contra, keys: Mapping[int, str | None] | None = None
    ) -> None: ...
    def running(self) -> list[str]: ...
    def stop(self) -> None: ...


class HandlerCalls[T]:
    """The calls of one handler. They are cancelled when the scope closes.

    :param what: the handler's name in messages
    :param counters: counts the `handled` events and the `failed` calls
    """

    def __init__(
        self,
        *,
        graph: Graph,
        recorder: Recorder,
        scope: Scope,
        shutdown: Shutdown,
        spec: HandlerSpec,
        retry: Retry,
        source: EventSource[T],
        what: str,
        counters: Counter[str],
    ) -> None:
        self._graph = graph
        self._recorder = recorder
        self._shutdown = shutdown
        self._spec = spec
        self._retry = retry
        self._source = source
        self._what = what
        self._counters = counters
        self._keyed_queue = KeyedQueue[T](keyless_in_order=spec.concurrency == 1, most=spec.batch or 1)
        self._threads = CallThreads(spec.name, spec.function)
        scope.defer(self._threads.close)
        self._scope = scope.child("calls")
        #: Number of unfinished events, and of those that have failed at least once.
        self.waiting = 0
        self._failing = 0
        self._workers = 0
        #: the first event of each running call, with the time at which it began
        self._running: dict[WaitingEvent[T], float] = {}
        self._is_watched = False
        self._is_stopping = False
        #: set when events are added or finished
        self._changed = asyncio.Event()

    @property
    def is_calling(self) -> bool:
        """Whether a call has not returned yet."""
        return bool(self._running)

    async def wait_for_room(self) -> None:
        """Wait until there is capacity for more events."""
        most = max(WAITING_MAX, 2 * (self._spec.batch or 1) * self._spec.concurrency)
        while self.waiting >= most:
            self._changed.clear()
            await self._changed.wait()

    def add(
        self, events: Sequence[Event[Any]], ticket: T, keys: Mapping[int, str | None] | None = None
    ) -> None:
        """Queue events for the handler, behind earlier events with the same keys.

        :param keys: replace the keys of the events, by sequence number
        """
        self.waiting += len(events)
        self._keyed_queue.add(events, ticket, self._scope.loop.time(), keys)
        self._changed.set()
        self._add_worker()

    def running(self) -> list[str]:
        """Describe the calls that have not returned yet."""
        return [f"{self._what} with the event {first.event.id}" for first in self._running]

    def stop(self) -> None:
        """Start no more calls."""
        self._is_stopping = True
        self._changed.set()

    @property
    def _may_call(self) -> bool:
        return not (self._is_stopping or self._shutdown.has_begun)

    @property
    def is_retrying(self) -> bool:
        """Whether an event has failed, and is not finished yet."""
        return self._failing > 0

    def _add_worker(self) -> None:
        if (
            len(self._running) == self._workers < self._spec.concurrency
            and self._keyed_queue.first is not None
        ):
            self._workers += 1
            self._scope.spawn("calling", self._work())

    async def _work(self) -> None:
        loop = self._scope.loop
        turn_ends_s = loop.time() + TURN_S
        try:
            while self._may_call and (first := self._keyed_queue.first) is not None:
                left_s = first.arrived_s + self._spec.linger_s - loop.time()
                if left_s > 0 and not first.attempts and self._keyed_queue.free_events < first.most:
                    self._changed.clear()
                    await wait_for_event(self._changed, max(left_s, 0.001))
                    continue
                guard = self._source.guard(first.event)
                await self._attempt(self._keyed_queue.take(alone=guard is not None), guard)
                if loop.time() >= turn_ends_s:
                    await asyncio.sleep(0)
                    turn_ends_s = loop.time() + TURN_S
        finally:
            self._workers -= 1

    async def _attempt(
        self, taken: list[WaitingEvent[T]], guard: AbstractAsyncContextManager[None] | None
    ) -> None:
        first = taken[0]
        self._running[first] = self._scope.loop.time()
        self._add_worker()
        if not self._is_watched:
            self._is_watched = True
            self._scope.call_later(STALLED_S / 4, self._watch)
        try:
            if guard is None:
                error = await run_in_context(copy_context(), self._call(taken))
            else:
                async with guard:
                    error = await run_in_context(copy_context(), self._call(taken))
        finally:
            del self._running[first]
            self._changed.set()
        if error is None:
            self._counters["handled"] += len(taken)
            self._end(taken)
            self._source.handled(taken)
        else:
            self._failed(taken, error)

    async def _call(self, taken: list[WaitingEvent[T]]) -> BaseException | None:
        spec = self._spec
        try:
            events = [waiting.event for waiting in taken]
            try:
                items = events if spec.takes_events else [event.value for event in events]
            except PayloadGone:
                items = [(await self._graph.payloads.aopen(event)).value for event in events]
            argument = items if spec.batch else items[0]
            with self._span(taken), CurrentInputs(events):
                result = spec.function(argument) if spec.is_async else await self._threads.call(argument)
                while inspect.isawaitable(result):
                    result = await result
        except Exception as error:  # noqa: BLE001 - it is tried again, or given up
            return error
        except asyncio.CancelledError as error:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            # The handler awaited something that was cancelled. This task itself was not.
            return error
        return None

    def _span(self, taken: Sequence[WaitingEvent[T]]) -> AbstractContextManager[object]:
        """Return the context manager for the span of one attempt. Enter it at once."""
        name = self._spec.name
        sampled: list[tuple[Event[Any], int]] = []
        for waiting in taken:
            if waiting.event.sampled:
                if not waiting.spans and (batch := self._source.stored_batch(waiting.ticket)) is not None:
                    record_waits(self._recorder, name, waiting.event, batch, SystemClock.wall_ns())
                waiting.spans += 1
                sampled.append((waiting.event, waiting.spans))
        return handler_span(self._recorder, name, taken[0].event, sampled)

    def _failed(self, taken: list[WaitingEvent[T]], error: BaseException) -> None:
        reason = error_text(error)
        is_rejected = isinstance(error, Rejected)
        was_retried = bool(taken[0].attempts and self._retry.times)
        if not is_rejected:
            self._counters["failed"] += 1
            note_failure(self._graph, 0, f"{self._what}: {reason}")
            self._scope.record_exception(self._what, error)
            self._failing += sum(not waiting.attempts for waiting in taken)
        for waiting in taken:
            waiting.attempts += not is_rejected
            waiting.is_unfetched = is_unfetched(error)
            waiting.most = (len(taken) + 1) // 2
        first = taken[0]
        is_over = is_rejected or first.is_unfetched or first.attempts > self._retry.times
        if not is_over:
            what = (
                f"{self._what} has failed for the event {first.event.id} (attempt {first.attempts}),"
                " and will retry"
            )
            self._scope.report("failing", f"{what}: {reason}")
            self._scope.call_later(self._retry.delay(first.attempts), partial(self._requeue, taken))
        elif len(taken) > 1:
            self._requeue(taken)
        else:
            if was_retried:
                # The log repeats the last text when the problem clears, which must not read as a success.
                what = f"{self._what} has given up on the event {first.event.id}"
                self._scope.report("failing", f"{what}: {reason}")
            self._end(taken)
            self._source.on_dead_letter(first, reason)

    def _requeue(self, taken: list[WaitingEvent[T]]) -> None:
        for waiting in taken:
            # An event caches its decoded value, which the failed call may have modified.
            if (payload := waiting.event.payload) is not None:
                waiting.event = with_payload(waiting.event, waiting.event.route, payload)
        self._keyed_queue.release(taken, again=True)
        self._changed.set()
        self._add_worker()

    def _end(self, taken: list[WaitingEvent[T]]) -> None:
        self._keyed_queue.release(taken, again=False)
        self.waiting -= len(taken)
        if self._failing:
            self._failing -= sum(bool(waiting.attempts) for waiting in taken)
            if not self._failing:
                self._scope.clear("failing")

    def _watch(self) -> None:
        self._is_watched = bool(self._running)
        oldest = next(iter(self._running.items()), None)
        left_s = STALLED_S if oldest is None else oldest[1] + STALLED_S - self._scope.loop.time()
        if oldest is not None and left_s <= 0:
            what = f"{self._what} has not returned for {STALLED_S:g} s with the event {oldest[0].event.id}"
            self._scope.report("stalled", f"{what}: check what it is blocked on")
        else:
            self._scope.clear("stalled")
        if self._is_watched:
            self._scope.call_later(left_s if 0 < left_s < STALLED_S / 4 else STALLED_S / 4, self._watch)
