"""The health and metrics pages of a process.

Each request takes a metrics snapshot of the nodes in their event loops. A loop that does not answer within `LOOP_S` is stuck: `/livez`
fails, and an orchestrator restarts the process.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import TimeoutError as FutureTimeoutError
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, Final

from meshfold.mesh.telemetry.health_server import TEXT, HealthServer, Page, PageRequest
from meshfold.mesh.telemetry.metrics import content_type, render
from meshfold.mesh.telemetry.readiness import Check, readiness_checks, report

__all__ = ("HealthSource", "Vitals", "serve_health", "share_health")

LOOP_S: Final = 3.0

#: Returns a metrics snapshot of each node by name, None for a node that is not in the mesh (yet). Runs in the event loop.
Vitals = Callable[[], Awaitable[dict[str, dict[str, Any] | None]]]


class _LoopStuck(Exception):
    """The event loop does not answer."""


@dataclass(frozen=True, eq=False)
class HealthSource:
    """The nodes of an event loop. `started` returns whether they have started, for `/healthz/startup`."""

    loop: asyncio.AbstractEventLoop
    vitals: Vitals
    started: Callable[[], bool]


class _Pages:
    def __init__(self, *sources: HealthSource) -> None:
        self.sources = sources

    def _fetch(self) -> dict[str, dict[str, Any] | None]:
        found: dict[str, dict[str, Any] | None] = {}
        for source in self.sources:
            found |= _fetch(source)
        return found

    def live(self, request: PageRequest) -> tuple[HTTPStatus, str, bytes]:
        try:
            self._fetch()
            check = Check("loop", True, "answers")
        except _LoopStuck:
            check = Check("loop", False, f"no answer within {LOOP_S:.0f} s")
        return _answer("livez", [check], request)

    def _started(self) -> bool:
        return all(source.started() for source in self.sources)

    def startup(self, request: PageRequest) -> tuple[HTTPStatus, str, bytes]:
        done = self._started()
        return _answer("startup", [Check("started", done, "yes" if done else "not yet")], request)

    def ready(self, request: PageRequest) -> tuple[HTTPStatus, str, bytes]:
        try:
            nodes = self._fetch()
        except _LoopStuck:
            return _answer("readyz", [Check("loop", False, f"no answer within {LOOP_S:.0f} s")], request)
        checks: list[Check] = []
        for name, vitals in nodes.items():
            if vitals is None:
                checks.append(Check(f"node {name}", False, "does not take part"))
                continue
            prefix = f"{name} " if len(nodes) > 1 else ""
            checks += (Check(prefix + one.name, one.ok, one.detail) for one in readiness_checks(vitals))
        # Its parts may be ready before the node has started.
        if not checks or not self._started():
            checks.append(Check("node", False, "starting"))
        return _answer("readyz", checks, request)

    def metrics(self, request: PageRequest) -> tuple[HTTPStatus, str, bytes]:
        try:
            nodes = self._fetch()
        except _LoopStuck:
            return HTTPStatus.SERVICE_UNAVAILABLE, TEXT, b"the node does not answer\n"
        page = render((one for one in nodes.values() if one is not None), request.accept)
        return HTTPStatus.OK, content_type(request.accept), page


def _answer(title: str, checks: list[Check], request: PageRequest) -> tuple[HTTPStatus, str, bytes]:
    ok, text = report(title, checks, verbose=request.verbose)
    return HTTPStatus.OK if ok else HTTPStatus.SERVICE_UNAVAILABLE, TEXT, text.encode()


def _fetch(source: HealthSource) -> dict[str, dict[str, Any] | None]:
    async def gather() -> dict[str, dict[str, Any] | None]:
        return await source.vitals()

    work = gather()
    try:
        future = asyncio.run_coroutine_threadsafe(work, source.loop)
    except RuntimeError:
        work.close()
        raise _LoopStuck from None
    try:
        return future.result(LOOP_S)
    except FutureTimeoutError:
        future.cancel()
        raise _LoopStuck from None


def _serve(listen: str, pages: _Pages) -> HealthServer:
    routes: dict[str, Page] = {
        "/livez": pages.live,
        "/readyz": pages.ready,
        "/healthz/startup": pages.startup,
        "/metrics": pages.metrics,
    }
    return HealthServer(listen, routes)


def serve_health(listen: str, vitals: Vitals, started: Callable[[], bool]) -> HealthServer:
    """Serve the pages for the nodes of the current event loop.

    :param listen: `host:port`
    :param started: whether the nodes have started, for `/healthz/startup`
    :raises ConfigError: if the address cannot be listened on
    """
    return _serve(listen, _Pages(HealthSource(asyncio.get_running_loop(), vitals, started)))


#: Servers of this process by address. Nodes with the same address share one.
_SHARED: Final[dict[str, tuple[HealthServer, _Pages]]] = {}
_CHANGING: Final = threading.Lock()


def share_health(listen: str, source: HealthSource) -> Callable[[], None]:
    """Add `source` to the pages at an address. Sources of this process with the same address share a server.

    :param listen: `host:port`
    :returns: a function that removes `source`; removing the last one closes the server
    :raises ConfigError: if the address cannot be listened on
    """
    with _CHANGING:
        if listen not in _SHARED:
            pages = _Pages()
            _SHARED[listen] = _serve(listen, pages), pages
        _, pages = _SHARED[listen]
        pages.sources += (source,)

    def leave() -> None:
        with _CHANGING:
            server, pages = _SHARED[listen]
            pages.sources = tuple(one for one in pages.sources if one is not source)
            if not pages.sources:
                del _SHARED[listen]
                server.close()

    return leave
