"""`DeviceRunner`: calls the function of a device outside the turn of the node's graph.

A slow device therefore delays only its own requests.

Invariants: there is one call at a time, in the order of the requests. No call starts after its sender has
stopped waiting. Each request ends with a report or a failure, unless its call never returns.
"""

import asyncio
import inspect
import math
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from meshfold_core.concurrency.async_functions import is_async
from meshfold_core.concurrency.scope import Scope, error_text
from meshfold_core.durations import to_seconds
from meshfold_core.errors import QueueFull, Rejected, TransportTimeout, WiringError
from meshfold_core.graph import Graph
from meshfold_core.kernel.edge import Edge
from meshfold_core.model.event import Event
from meshfold_core.writes.binding import Shadow
from meshfold_mesh.base.reply import is_running_loop
from meshfold_mesh.delivery.call_threads import CallThreads
from meshfold_mesh.node.devices.parts import DeviceParts
from meshfold_native import refuse_coroutine

__all__ = ("DeviceRunner",)

#: The maximum number of requests that wait for one device.
WAITING_MAX: Final = 4096
#: The fraction of its sender's time that a request may wait for its turn. The rest is for the response.
WAITING_SHARE: Final = 0.9
#: Without `report_within`, a call that takes this many seconds is a problem of the node.
OVERDUE_S: Final = 60.0


class _Run(NamedTuple):
    parts: DeviceParts
    scope: Scope
    threads: CallThreads


class _QueuedRequest(NamedTuple):
    event: Event[Any]
    #: when it expires, by the clock of the event loop
    end_s: float


class DeviceRunner(Edge):
    """The result of `Shadow.device` in the graph of a node.

    While the node is not connected, a plain function runs in the publisher's thread, and the requests for an
    async one wait.
    """

    def __init__(self, graph: Graph, shadow: Shadow[Any, Any], function: Callable[[Any], object]) -> None:
        self.is_open = True
        self._shadow = shadow
        self._function = function
        self._is_async = is_async(function)
        self._name = shadow.binding.state.text
        within = shadow.binding.report_within
        self._within_s = to_seconds(within, "report_within") if within else None
        self._run: _Run | None = None
        self._waiting: OrderedDict[str, _QueuedRequest] = OrderedDict()
        self._expiries: dict[str, asyncio.TimerHandle] = {}
        self._arrived = asyncio.Event()
        self._current: Event[Any] | None = None
        #: cancels the current call of an async function when it is overdue
        self._cancel_overdue: Callable[[], None] | None = None
        observer = graph.observe(shadow.binding.request, self._on_request, replay_latest=False)
        super().__init__(graph, observer.number, sink=shadow.binding.reported)

    def start(self, parts: DeviceParts, parent: Scope) -> None:
        """Call the function until the scope closes. Thread-safe."""
        if self.is_open:
            scope = parent.child(self._name)
            run = self._run = _Run(parts, scope, CallThreads(self._name, self._function))
            scope.defer(self._stop)
            scope.defer(run.threads.close)
            scope.defer(parts.me.shutdown.track(self._running))
            scope.spawn_threadsafe("applying requests", partial(self._serve, run))

    def _running(self) -> list[str]:
        return [f"the device {self._name}"] if self._current is not None or self._waiting else []

    def _on_request(self, request: Event[Any]) -> None:
        """Runs in the thread that publishes the request."""
        run = self._run
        if run is None and not self._is_async:
            self._apply_directly(request)
        elif len(self._waiting) >= WAITING_MAX:
            what = f"{WAITING_MAX} requests wait for the device {self._name}, so this one was not applied"
            self._shadow.fail(request, QueueFull(what, route=self._name, capacity=WAITING_MAX))
        elif run is None:
            self._waiting[request.id] = _QueuedRequest(request, math.inf)
        else:
            server = run.parts.bridges.write_servers.get(request.route.address)
            left_s = math.inf if server is None else server.left_s(request)
            self._waiting[request.id] = _QueuedRequest(
                request, run.scope.loop.time() + WAITING_SHARE * left_s
            )
            if is_running_loop(run.scope.loop):
                self._on_queued(run, request.id)
            else:
                run.scope.call_soon_threadsafe(partial(self._on_queued, run, request.id))

    def _apply_directly(self, request: Event[Any]) -> None:
        try:
            result = self._function(request.value)
            refuse_coroutine(result)
            self._report(request, result)
        except Exception as error:
            self._shadow.fail(request, error)
            raise

    def _on_queued(self, run: _Run, write: str) -> None:
        if (queued := self._waiting.get(write)) is None:
            return
        self._arrived.set()
        if queued.end_s < math.inf and (self._current is not None or len(self._waiting) > 1):
            self._expiries[write] = run.scope.call_at(queued.end_s, partial(self._on_expired, run, write))
        if self._cancel_overdue is not None:
            self._cancel_overdue()

    def _take(self, write: str) -> _QueuedRequest:
        if (timer := self._expiries.pop(write, None)) is not None:
            timer.cancel()
        return self._waiting.pop(write)

    def _on_expired(self, run: _Run, write: str) -> None:
        self._fail(run, self._take(write).event, self._expiry_error())

    def _expiry_error(self) -> TransportTimeout:
        return TransportTimeout(
            f"the device {self._name} was busy until the request had expired, so it was not applied",
            fix="send it again with a longer timeout, or check whether the function of the device hangs",
            subject=self._name,
            may_have_run=False,
        )

    async def _serve(self, run: _Run) -> None:
        while True:
            while self._waiting:
                # Another thread may add a request meanwhile, which would break an iterator.
                write, queued = self._waiting.popitem(last=False)
                if (timer := self._expiries.pop(write, None)) is not None:
                    timer.cancel()
                if run.scope.loop.time() > queued.end_s:
                    self._fail(run, queued.event, self._expiry_error())
                else:
                    await self._apply(run, queued.event)
            self._arrived.clear()
            await self._arrived.wait()

    async def _apply(self, run: _Run, request: Event[Any]) -> None:
        self._current = request
        within_s = self._within_s or OVERDUE_S
        problem = f"the function of the device {self._name} has not returned within {within_s:g} s"
        overdue = run.scope.call_later(within_s, partial(run.scope.report, "overdue", problem))
        try:
            result = (
                self._function(request.value) if self._is_async else await run.threads.call(request.value)
            )
            self._report(request, await self._await(run, result) if inspect.isawaitable(result) else result)
        except asyncio.CancelledError:
            self._fail(run, request, RuntimeError("the call of the device was cancelled"))
            if (task := asyncio.current_task()) is not None and task.cancelling():
                raise
        except Exception as error:  # noqa: BLE001 - the sender gets it
            self._fail(run, request, error)
            if not isinstance(error, Rejected):
                run.scope.record_exception(f"the device {self._name}", error)
        else:
            run.scope.clear("failure")
        finally:
            self._current = None
            overdue.cancel()
            run.scope.clear("overdue")

    async def _await(self, run: _Run, call: Any) -> object:
        """Return the result of a call. It is cancelled if it is overdue, and delays a newer request."""
        if self._within_s is None:
            return await call
        due_s = run.scope.loop.time() + self._within_s
        timeout = asyncio.timeout_at(due_s if self._waiting else None)
        self._cancel_overdue = lambda: None if timeout.expired() else timeout.reschedule(due_s)
        try:
            async with timeout:
                return await call
        except TimeoutError:
            if not timeout.expired():
                raise
            raise TimeoutError(
                f"the device has not responded within {self._within_s:g} s, and a newer request has arrived"
            ) from None
        finally:
            self._cancel_overdue = None

    def _report(self, request: Event[Any], result: object) -> None:
        if self.is_open and not (result is None and self._shadow.binding.fire_and_forget):
            self._shadow.report(result, cause=request, key=request.key, device=request.device)

    def _fail(self, run: _Run, request: Event[Any], error: Exception) -> None:
        if not isinstance(error, Rejected):
            run.scope.report("failure", f"the device {self._name} has failed: {error_text(error)}")
        if self._shadow.open:
            self._shadow.fail(request, error)

    def _stop(self) -> None:
        self._run = None
        for write in list(self._waiting):
            request = self._take(write).event
            if self._shadow.open:
                what = f"the device {self._name} was closed, so the request was not applied"
                self._shadow.fail(request, WiringError(what, item=self._name))

    def close(self) -> None:
        """Stop calling the function. An async call is cancelled, and waiting requests fail. Idempotent."""
        self.is_open = False
        super().close()
        if (run := self._run) is not None:
            run.scope.call_soon_threadsafe(run.scope.close_soon)
