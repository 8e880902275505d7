"""Correlates write requests with the acknowledgements, reports and errors of a device."""

import asyncio
import contextlib
from collections import deque
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from meshfold_core.concurrency.scope import Scope
from meshfold_core.graph import Graph
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_mesh.base.converters import sent_description
from meshfold_mesh.base.reply import is_running_loop
from meshfold_mesh.protocol.raised_errors import RaisedError
from meshfold_mesh.protocol.writes import WriteOutcome, WriteState

if TYPE_CHECKING:
    from meshfold_core.writes.binding import Shadow

__all__ = ("DeviceReplies",)

#: The maximum device events that are buffered while a request is published, and per waiting request.
REPLIES_MAX: Final = 1024
#: Seconds without a request after which the device is no longer observed.
IDLE_S: Final = 5.0


class _Failure(NamedTuple):
    """Like an event, it has the request as its parent."""

    parents: tuple[str]
    error: RaisedError


class _Waiting(NamedTuple):
    events: deque[Event[Any] | _Failure]
    came: asyncio.Event


class DeviceReplies:
    """Observes the binding of one request route.

    Requests are published one at a time, between `expect` and `outcome`.
    """

    def __init__(self, graph: Graph, route: Route[Any], scope: Scope) -> None:
        self._graph = graph
        self._route = route
        self._scope = scope
        self._shadow: Shadow[Any, Any] | None = None
        self._observers = contextlib.ExitStack()
        #: what the device published since `expect`
        self._recent: deque[Event[Any] | _Failure] = deque(maxlen=REPLIES_MAX)
        self._waiting: dict[str, _Waiting] = {}
        self._used = False
        self._timer: asyncio.TimerHandle | None = None
        #: the number of requests that are being published in a thread, or are queued for it
        self.queued = 0

    def expect(self) -> None:
        """Collect what the device publishes from now on, because a request is about to be published."""
        self._used = True
        self._recent.clear()
        if self._shadow is None or not self._shadow.open:
            self._observe()

    def _observe(self) -> None:
        self.close()
        for shadow in self._graph.writes.shadows():
            if shadow.binding.request == self._route:
                self._shadow = shadow
                self._observers.callback(shadow.observe_failures(self._on_failure))
                for r in (shadow.binding.ack, shadow.binding.reported):
                    if r is not None:
                        self._observers.enter_context(
                            self._graph.observe(r, self._on_event, replay_latest=False)
                        )
                self._timer = self._scope.call_later(IDLE_S, self._close_if_idle)

    def _close_if_idle(self) -> None:
        if self._used or self._waiting or self.queued:
            self._used = False
            self._timer = self._scope.call_later(IDLE_S, self._close_if_idle)
        else:
            self.close()

    def _on_failure(self, write: str, error: Exception) -> None:
        self._on_event(_Failure((write,), RaisedError.of(error)))

    def _on_event(self, event: Event[Any] | _Failure) -> None:
        """Runs in the thread of the device."""
        self._recent.append(event)
        for parent in event.parents if self._waiting else ():
            waiting = self._waiting.get(parent)
            if waiting is not None:
                waiting.events.append(event)
                if is_running_loop(self._scope.loop):
                    waiting.came.set()
                else:
                    self._scope.call_soon_threadsafe(waiting.came.set)

    def outcome(self, write: str) -> WriteOutcome | None:
        """Return the outcome of the request that was just published.

        Return None if the device has not replied yet, in which case the caller must call `wait`.
        """
        events = self._caused_by(write)
        if not events and self._shadow is not None:
            self._waiting[write] = _Waiting(deque(maxlen=REPLIES_MAX), asyncio.Event())
            # Another thread may have replied in between.
            if not (events := self._caused_by(write)):
                return None
            del self._waiting[write]
        return self._outcome_of(write, events)

    async def wait(self, write: str, wait_s: float) -> WriteOutcome:
        """Return the outcome of a request once the device has replied, or after `wait_s`."""
        waiting = self._waiting[write]
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await waiting.came.wait()
        finally:
            del self._waiting[write]
        return self._outcome_of(write, list(waiting.events))

    def _caused_by(self, write: str) -> list[Event[Any] | _Failure]:
        return [event for event in tuple(self._recent) if write in event.parents]

    def _outcome_of(self, write: str, events: list[Event[Any] | _Failure]) -> WriteOutcome:
        state: WriteState = "reported" if events else "taken"
        report = None
        ack = None if self._shadow is None else self._shadow.binding.ack
        for event in events:
            if isinstance(event, _Failure):
                return WriteOutcome(write, "refused", error=event.error)
            if ack is not None and event.route.address == ack.address:
                if state == "reported":
                    state = "acknowledged" if event.value else "refused"
            elif event.payload is not None:
                report = event
        if report is None:
            return WriteOutcome(write, state)
        schema = report.route.schema
        observed = schema.id != self._route.schema.id
        return WriteOutcome(write, state, report.payload, schema.id, sent_description(schema), observed)

    def close(self) -> None:
        """Stop observing, until the next `expect`."""
        if self._timer is not None:
            self._timer.cancel()
            self._observers.close()
            self._recent.clear()
            self._shadow = self._timer = None
