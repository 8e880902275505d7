"""`SinkQueue`: passes the events of a sink to its writes, in order and in whole batches.

Invariants:
- Each added event is finished exactly once: it is written, or given up. Only closing the scope leaves an
  event unfinished.
- An event is given up only if the sink has rejected it in particular, or a write of it alone has failed.
- An event whose outcome the sink has recorded is in no further write.
- Once the node's shutdown has begun, only `flush` starts a write.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import Any, Final

from meshfold_core.concurrency.scope import Scope, error_text
from meshfold_core.concurrency.tasks import wait_for_event
from meshfold_core.errors import Rejected
from meshfold_core.model.clocks import SystemClock
from meshfold_core.model.event import Event
from meshfold_core.model.failure_policy import Retry
from meshfold_mesh.base.shutdown import Shutdown
from meshfold_mesh.consumers.handlers.handler_inputs import StoredTicket
from meshfold_mesh.consumers.handlers.handler_runner import Ticket
from meshfold_mesh.delivery.handler_calls import WAITING_MAX
from meshfold_mesh.delivery.handler_spec import HandlerSpec
from meshfold_mesh.delivery.waits import record_waits
from meshfold_mesh.telemetry import Recorder
from meshfold_mesh.telemetry.app_spans import handler_span
from meshfold_native import with_payload

__all__ = ("EventRun", "SinkQueue")

#: The seconds between the starts of two writes whose batches are not full.
WRITE_INTERVAL_S: Final = 0.1


@dataclass(slots=True)
class EventRun:
    """Consecutive events with one ticket."""

    events: list[Event[Any]]
    ticket: Ticket
    arrived_s: float
    #: The maximum size of a batch with these events. A failed batch is halved to isolate its cause.
    most: int
    #: the failed writes, without rejections
    attempts: int = 0
    #: the attempts that have begun, including those after a lost connection
    spans: int = 0


class SinkQueue:
    """The events of one run of a sink. Its write is cancelled when the scope closes.

    :param write: writes the events of `taken`
    :param on_written: finishes events
    :param on_given_up: finishes a run of one event, with the reason
    :param what: the sink's name in messages
    :param counters: counts the `handled` events and the `failed` writes
    :param is_atomic: whether a write is one transaction, so that it gets a run with withdrawals as a whole
    """

    def __init__(
        self,
        *,
        recorder: Recorder,
        scope: Scope,
        shutdown: Shutdown,
        spec: HandlerSpec,
        retry: Retry,
        write: Callable[[], Awaitable[None]],
        on_written: Callable[[list[EventRun]], None],
        on_given_up: Callable[[EventRun, str], None],
        what: str,
        counters: Counter[str],
        is_atomic: bool = False,
    ) -> None:
        self._is_atomic = is_atomic
        self._recorder = recorder
        self._scope = scope.child("writes")
        self._shutdown = shutdown
        self._spec = spec
        self._most = spec.batch or 1
        self._retry = retry
        self._write = write
        self._on_written = on_written
        self._on_given_up = on_given_up
        self._what = what
        self._counters = counters
        self._queue = deque[EventRun]()
        #: the events of the running write
        self.taken: list[EventRun] = []
        #: the number of unfinished events
        self.waiting = 0
        self._next_write_s = 0.0
        self._is_working = False
        self._is_stopping = False
        #: set when events are added or finished
        self._changed = asyncio.Event()

    @property
    def is_calling(self) -> bool:
        """Whether a write has not returned yet."""
        return bool(self.taken)

    @property
    def is_retrying(self) -> bool:
        """Whether an event has failed, and is not finished yet."""
        runs = self.taken or self._queue
        return bool(runs and runs[0].attempts)

    def running(self) -> list[str]:
        """Describe the write that has not returned yet."""
        return [f"{self._what} with the event {run.events[0].id}" for run in self.taken[:1]]

    def stop(self) -> None:
        """Start no more writes."""
        self._is_stopping = True
        self._changed.set()

    def flush(self) -> None:
        """Start no more writes, except for a batch that waits only for its `linger`."""
        is_lingering = self._spec.linger_s and self._queue and not (self.taken or self._queue[0].spans)
        if is_lingering and not self._is_stopping:
            self._take()
            self._scope.spawn("writing the last batch", self._attempt())
        self.stop()

    async def wait_for_room(self) -> None:
        """Wait until there is capacity for more events."""
        while self.waiting >= max(WAITING_MAX, 2 * self._most):
            self._changed.clear()
            await self._changed.wait()

    def add(
        self, events: Sequence[Event[Any]], ticket: Ticket, keys: Mapping[int, str | None] | None = None
    ) -> None:
        """Queue events behind all earlier ones."""
        self._queue.append(EventRun([*events], ticket, self._scope.loop.time(), self._most))
        self.waiting += len(events)
        self._changed.set()
        if not self._is_working:
            self._is_working = True
            self._scope.spawn("writing", self._work())

    def refill(self) -> None:
        """Add the events that have arrived since the start of the running write, as far as they fit."""
        self._queue.extendleft(reversed(self.taken))
        self._take()

    def settle(self, outcomes: Mapping[int, str | None]) -> None:
        """Finish the events of the running write that have an outcome; see `WriteOutcomes.take`."""
        written: list[EventRun] = []
        rejected: list[tuple[EventRun, str]] = []
        for run in self.taken:
            known = [(event, outcomes[id(event)]) for event in run.events if id(event) in outcomes]
            if events := [event for event, reason in known if reason is None]:
                written.append(replace(run, events=events))
            rejected += [(replace(run, events=[event]), why) for event, why in known if why is not None]
            run.events = [event for event in run.events if id(event) not in outcomes]
        self.taken = [run for run in self.taken if run.events]
        self._counters["handled"] += self._end(written)
        self._on_written(written)
        for run, reason in rejected:
            self._end([run])
            self._on_given_up(run, reason)

    def _take(self) -> None:
        queue = self._queue
        room = most = queue[0].most
        self.taken = []
        while room > 0 and queue and queue[0].most == most:
            run = queue.popleft()
            if len(run.events) > room and not (most == self._most and self._is_indivisible(run)):
                queue.appendleft(replace(run, events=run.events[room:]))
                run.events = run.events[:room]
            room -= len(run.events)
            self.taken.append(run)

    def _is_indivisible(self, run: EventRun) -> bool:
        """A pipeline publishes a withdrawal in one batch with the results that take its place."""
        return self._is_atomic and any(event.withdrawn for event in run.events)

    async def _work(self) -> None:
        now = self._scope.loop.time
        try:
            while self._queue and not (self._is_stopping or self._shutdown.has_begun):
                first = self._queue[0]
                left_s = max(first.arrived_s + self._spec.linger_s, self._next_write_s) - now()
                if left_s > 0 and not first.spans and self.waiting < first.most:
                    self._changed.clear()
                    await wait_for_event(self._changed, max(left_s, 0.001))
                    continue
                self._next_write_s = now() + (self._spec.linger_s == 0) * WRITE_INTERVAL_S
                self._take()
                # Even a peer that never makes the write wait must let the other tasks run.
                await asyncio.sleep(await self._attempt())
        finally:
            self._is_working = False

    async def _attempt(self) -> float:
        """Write the events of `taken`, and return the backoff in seconds."""
        try:
            await self._write()
        except Exception as error:  # noqa: BLE001 - it is tried again, or given up
            return self._failed(self.taken, error)
        else:
            self._counters["handled"] += self._end(self.taken)
            self._on_written(self.taken)
            return 0.0
        finally:
            self.taken = []
            self._changed.set()

    def span(self) -> AbstractContextManager[object]:
        """Return the context manager for the span of one attempt. Enter it at once."""
        name = self._spec.name
        sampled: list[tuple[Event[Any], int]] = []
        for run in self.taken:
            run.spans += 1
            for event in [event for event in run.events if event.sampled]:
                if run.spans == 1 and isinstance(run.ticket, StoredTicket):
                    record_waits(self._recorder, name, event, run.ticket.opened.batch, SystemClock.wall_ns())
                sampled.append((event, run.spans))
        return handler_span(self._recorder, name, self.taken[0].events[0], sampled)

    def _failed(self, taken: list[EventRun], error: Exception) -> float:
        reason = error_text(error)
        is_rejected = isinstance(error, Rejected)
        first = taken[0]
        count = sum(len(run.events) for run in taken)
        self._counters["failed"] += not is_rejected
        was_retried = bool(first.attempts)
        for run in taken:
            run.attempts += not is_rejected
            run.most = (count + 1) // 2
        is_over = is_rejected or first.attempts > self._retry.times
        if is_over and count == 1:
            if was_retried:
                # The log repeats the last text when the problem clears, which must not read as a success.
                what = f"{self._what} has given up on the event {first.events[0].id}"
                self._scope.report("failing", f"{what}: {reason}")
            self._end(taken)
            self._on_given_up(first, reason)
            return 0.0
        for run in taken:
            run.events = [_undecoded(event) for event in run.events]
        self._queue.extendleft(reversed(taken))
        if is_over:
            return 0.0
        what = f"{self._what} has failed for the event {first.events[0].id} (attempt {first.attempts})"
        self._scope.report("failing", f"{what}, and will retry: {reason}")
        return self._retry.delay(first.attempts)

    def _end(self, taken: list[EventRun]) -> int:
        count = sum(len(run.events) for run in taken)
        self.waiting -= count
        if not (self._queue and self._queue[0].attempts):
            self._scope.clear("failing")
        return count


def _undecoded(event: Event[Any]) -> Event[Any]:
    """An event caches its decoded value, which a failed write may have modified."""
    return event if (payload := event.payload) is None else with_payload(event, event.route, payload)
