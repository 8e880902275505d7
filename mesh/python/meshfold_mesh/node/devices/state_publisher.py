"""`StatePublisher`: derives the records of `WriteBinding.state` from the other routes of a binding.

The engine calls observers after all operators of a turn, so each record is a consistent state of the shadow.

Invariants: each request has a record, and no record equals the one before it. The store is read only to show
the values of the previous run as stale. Nothing from the store reaches the shadow or the device.

The shadow is not restored, because the device may have been reset meanwhile. Requests are not stored, because
one could move a device long after its sender has given up.
"""

import asyncio
import contextlib
import threading
from dataclasses import replace
from functools import partial
from typing import Any, Final

from meshfold_core.concurrency.scope import Scope, error_text
from meshfold_core.durations import to_seconds
from meshfold_core.errors import MeshfoldError
from meshfold_core.logs import get_logger
from meshfold_core.model.event import Event
from meshfold_core.model.registry import Taint
from meshfold_core.text import encodable
from meshfold_core.writes.binding import Shadow, ShadowState
from meshfold_core.writes.device_state import DeviceState, field_value
from meshfold_mesh.durable.history.latest import LatestSearch
from meshfold_mesh.durable.history.selection import Selection
from meshfold_mesh.node.devices.parts import DeviceParts
from meshfold_mesh.protocol.remote_errors import VALUE_CHARS_MAX
from meshfold_native import now_ns

__all__ = ("StatePublisher",)

STALE: Final = str(Taint.COHERENCE_STALE_REPORTED)
#: Seconds after `report_within` at which the coherence is read, and between two attempts to do so.
OVERDUE_S: Final = 0.01
#: Seconds between two attempts to publish a record, or to read that of the previous run.
RETRY_S: Final = 2.0
READ_S: Final = 30.0

_log = get_logger("meshfold.mesh")


class StatePublisher:
    """Publishes the state of one binding, until it or the scope is closed. Thread-safe."""

    def __init__(self, parts: DeviceParts, parent: Scope, shadow: Shadow[Any, Any]) -> None:
        self._parts = parts
        self._graph = graph = parts.me.graph
        self._shadow = shadow
        binding = shadow.binding
        self._route = binding.state
        self._scope = scope = parent.child(f"state of {self._route.text}")
        self._lock = threading.RLock()
        self._is_open = True
        self._published: DeviceState[Any, Any] | None = None
        #: the last record of the previous run, once it has been read
        self._earlier: DeviceState[Any, Any] | None = None
        self._overdue_timer: asyncio.TimerHandle | None = None
        self._is_retrying = False
        self._observers = observers = contextlib.ExitStack()
        observers.enter_context(graph.observe(binding.request, self._on_request, replay_latest=False))
        for route in (binding.reported, binding.override, binding.ack):
            if route is not None:
                observers.enter_context(graph.observe(route, self._on_event, replay_latest=False))
        if binding.ack is None:
            observers.callback(shadow.observe_failures(lambda write, error: self._publish()))
        scope.defer(self._stop)
        scope.call_soon_threadsafe(partial(self._on_request, None))
        scope.spawn_threadsafe("reading the previous state", self._read_earlier)

    def _on_event(self, _: Event[Any]) -> None:
        self._publish()

    def _on_request(self, _: Event[Any] | None) -> None:
        self._publish()
        if within := self._shadow.binding.report_within:
            delay_s = to_seconds(within, "report_within") + OVERDUE_S
            self._scope.call_soon_threadsafe(partial(self._check_overdue_in, delay_s))

    def _check_overdue_in(self, delay_s: float) -> None:
        if self._overdue_timer is not None:
            self._overdue_timer.cancel()
        self._overdue_timer = self._scope.call_later(delay_s, self._check_overdue)

    def _check_overdue(self) -> None:
        """The shadow emits no event when `report_within` has passed."""
        due_ns = self._graph.advance()
        self._publish()
        if due_ns is not None and due_ns <= now_ns(self._graph):
            # Another thread runs the turn, and has not fired the timers yet.
            self._check_overdue_in(OVERDUE_S)

    async def _read_earlier(self) -> None:
        earlier: DeviceState[Any, Any] = DeviceState(None, None, None, [])
        while self._graph.latest(self._shadow.binding.reported) is None:
            await self._parts.policy_sync.wait_until_online()
            try:
                scanner = await self._parts.store.routes.value_scanner(self._route, READ_S)
                stored = await LatestSearch(scanner, Selection()).run()
                earlier = stored[None].value if None in stored else earlier
                break
            except MeshfoldError as error:
                if not error.retryable:
                    _log.warning("the previous state of %s is unknown: %s", self._route.text, error)
                    break
            await asyncio.sleep(RETRY_S)
        self._earlier = earlier
        self._publish()

    def _record(self, state: ShadowState[Any, Any]) -> DeviceState[Any, Any] | None:
        earlier = self._earlier
        is_unknown = state.reported is None and state.effective is None
        if is_unknown and state.desired is None:
            return None if earlier is None else replace(earlier, coherence=[STALE])
        key = None if state.desired is None else state.desired.key

        def value_of(event: Event[Any] | None) -> Any:
            return None if event is None or key not in (None, event.key or key) else field_value(event)

        record: DeviceState[Any, Any] = DeviceState(
            field_value(state.desired),
            value_of(state.reported),
            value_of(state.effective),
            [str(taint) for taint in state.coherence] or [STALE],
            None if state.error is None else encodable(state.error, VALUE_CHARS_MAX),
            state.write,
            key,
        )
        if is_unknown and earlier is not None and earlier.reported is not None and earlier.key == key:
            coherence = list(dict.fromkeys((*record.coherence, STALE)))
            return replace(
                record, reported=earlier.reported, effective=earlier.effective, coherence=coherence
            )
        return record

    def _publish(self) -> None:
        with self._lock:
            share = self._parts.store.shared(self._route.address)
            if not self._is_open or share is None:
                return
            state = self._shadow.state()
            record = self._record(state)
            if record is None or record == self._published:
                return
            causes = self._graph.latest(self._shadow.binding.request), state.reported
            # Publishing may run a turn, which calls this method again.
            self._published = record
            try:
                # The checkpoint of a handler must not wait for a record.
                share.attribution.try_publish(
                    self._route, record, parents=[cause for cause in causes if cause is not None]
                )
            except MeshfoldError as error:
                self._published = None
                self._scope.call_soon_threadsafe(partial(self._retry_later, error))

    def _retry_later(self, error: MeshfoldError) -> None:
        self._scope.report("publishing", f"the state of {self._route.text} is outdated: {error_text(error)}")
        if not self._is_retrying:
            self._is_retrying = True
            self._scope.call_later(RETRY_S, self._retry)

    def _retry(self) -> None:
        self._is_retrying = False
        self._publish()
        if self._published is not None:
            self._scope.clear("publishing")

    def _stop(self) -> None:
        with self._lock:
            self._is_open = False
        self._observers.close()

    def close(self) -> None:
        """Publish no more records. The route stays shared."""
        self._stop()
        self._scope.call_soon_threadsafe(self._scope.close_soon)
