"""Forwards write requests to the device of a source.

Invariant: a request is written only within `DUE_S` of its arrival, while its requester is still waiting, and
on the connection that was open when it arrived. Otherwise it is never written.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import EncodeError, Rejected
from meshfold_core.graph import Graph
from meshfold_core.logs import get_logger
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_core.ports.connectors import Setup, TakesSetpoints
from meshfold_core.writes.binding import WriteBinding
from meshfold_mesh.rpc.write_server import WriteServer

__all__ = ("ServeRequests", "SetpointWriter")

#: Shares a request route until the scope closes, and returns the server that accepts its requests.
ServeRequests = Callable[[Scope, Route[Any]], WriteServer]

#: Seconds after its arrival at which a request expires. It expires earlier if the requester stops waiting.
DUE_S: Final = 3.0
#: A request with less remaining time is not started.
BEGIN_S: Final = 1.0
WAITING_MAX: Final = 256

_log = get_logger("meshfold.mesh")


class SetpointWriter:
    """Accepts the requests of a binding until the scope closes. The key of a request names the tag.

    :param tally: counts `setpoints_written`, `setpoints_refused`, and `setpoints_unknown` for requests
        without a response
    :raises GrantDenied: if the node may not share the request route
    """

    def __init__(
        self,
        graph: Graph,
        scope: Scope,
        serve: ServeRequests,
        binding: WriteBinding[Any, Any],
        device: TakesSetpoints,
        tally: Counter[str],
    ) -> None:
        self._scope = scope
        self._device = device
        self._tally = tally
        #: The requests with their deadlines. None while the device is disconnected.
        self._waiting: asyncio.Queue[tuple[Event[Any], float]] | None = None
        #: describes the request that is being written, if any
        self._writing: list[str] = []
        self._shadow = graph.writes.bind(binding)
        scope.defer(self._shadow.close)
        scope.defer(graph.observe(binding.request, self._on_request, replay_latest=False).close)
        self._server = serve(scope, binding.request)

    def running(self) -> list[str]:
        """Describe the write that the device has not answered yet."""
        return self._writing

    def _on_request(self, request: Event[Any]) -> None:
        """Runs in the thread that publishes the request."""
        self._scope.call_soon_threadsafe(partial(self._add, request, self._scope.loop.time() + DUE_S))

    def _add(self, request: Event[Any], due_s: float) -> None:
        due_s = min(due_s, self._scope.loop.time() + self._server.left_s(request))
        if self._waiting is None:
            self._reject(request, "the device is not connected")
        elif self._waiting.full():
            self._reject(request, "too many setpoints are queued")
        else:
            self._waiting.put_nowait((request, due_s))

    async def serve(self, setup: Setup) -> None:
        """Write requests while a connection lasts.

        Raise if one has an unknown outcome, so that the connection is closed.
        """
        waiting = self._waiting = asyncio.Queue(WAITING_MAX)
        try:
            while True:
                await self._write(setup, *await waiting.get())
        finally:
            self._waiting = None
            while not waiting.empty():
                self._reject(waiting.get_nowait()[0], "the connection has ended")

    async def _write(self, setup: Setup, request: Event[Any], due_s: float) -> None:
        if request.key is None:
            return self._reject(request, "it names no tag: pass key=")
        if due_s - self._scope.loop.time() < BEGIN_S:
            return self._reject(request, "it has waited too long, or its timeout is too short")
        self._writing = [f"the write request {request.id}"]
        try:
            async with asyncio.timeout_at(due_s):
                value = await self._device.write(request.key, request.value)
        except Rejected as error:
            return self._reject(request, setup.describe(error))
        except BaseException:
            self._tally["setpoints_unknown"] += 1
            raise
        finally:
            self._writing = []
        self._tally["setpoints_written"] += 1
        try:
            self._shadow.report(value, cause=request, key=request.key)
        except EncodeError as error:
            _log.warning("%s was written, but its value cannot be reported: %s", request.key, error)
        self._shadow.acknowledge(request)

    def _reject(self, request: Event[Any], reason: str) -> None:
        self._tally["setpoints_refused"] += 1
        _log.warning("the setpoint %r of %s was rejected: %s", request.key, request.route.text, reason)
        self._shadow.acknowledge(request, accepted=False)
