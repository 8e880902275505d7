"""The health and metrics pages of a process.

Each request fetches the nodes' reports from their event loops. A loop that does not respond within `LOOP_S`
is considered stuck: `/livez` fails, so that an orchestrator restarts the process.
"""

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import TimeoutError as FutureTimeoutError
from dataclasses import dataclass, replace
from functools import partial
from http import HTTPStatus
from typing import Final

from meshfold_core.model.problems import Problems
from meshfold_mesh.protocol.report import Report
from meshfold_mesh.telemetry.health_server import TEXT, HealthServer, Page, PageRequest
from meshfold_mesh.telemetry.metrics import METRIC_SECTIONS, content_type, render
from meshfold_mesh.telemetry.readiness import HealthLine, page_of, readiness_checks

__all__ = ("HealthSource", "Reports", "serve_health", "share_health")


LOOP_S: Final = 3.0
#: The timeout in seconds for a responsive loop to build its reports. A node may have many routes.
REPORTS_S: Final = 10.0
OPENMETRICS: Final = "application/openmetrics-text"

#: Receives the row sections to include, and returns each node's report by name, or None for a node that is
#: not in the mesh. It runs in the event loop.
Reports = Callable[[tuple[str, ...]], Awaitable[Mapping[str, Report | None]]]


class _LoopStuck(Exception):
    """The event loop does not respond."""


@dataclass(frozen=True, eq=False)
class HealthSource:
    """The nodes of an event loop. `started` returns whether they have started, for `/healthz/startup`."""

    loop: asyncio.AbstractEventLoop
    reports: Reports
    started: Callable[[], bool]


class _Pages:
    def __init__(self, *sources: HealthSource) -> None:
        self.sources = sources

    def _require_loops(self) -> None:
        for source in self.sources:
            _in_loop(source.loop, partial(asyncio.sleep, 0), LOOP_S)

    def _reports(self, sections: tuple[str, ...]) -> dict[str, Report | None]:
        self._require_loops()
        reports: dict[str, Report | None] = {}
        for source in self.sources:
            reports |= _in_loop(source.loop, partial(source.reports, sections), REPORTS_S)
        return reports

    def live(self, request: PageRequest) -> tuple[HTTPStatus, str, bytes]:
        try:
            self._require_loops()
            check = HealthLine("loop", "passed", "answers")
        except _LoopStuck as error:
            check = HealthLine("loop", "failed", str(error))
        return _answer("livez", [check], request)

    def _started(self) -> bool:
        return all(source.started() for source in self.sources)

    def startup(self, request: PageRequest) -> tuple[HTTPStatus, str, bytes]:
        check = (
            HealthLine("started", "passed", "yes")
            if self._started()
            else HealthLine("started", "failed", "not yet")
        )
        return _answer("startup", [check], request)

    def ready(self, request: PageRequest) -> tuple[HTTPStatus, str, bytes]:
        try:
            reports = self._reports(("bridges",) if request.verbose else ())
        except _LoopStuck as error:
            return _answer("readyz", [HealthLine("loop", "failed", str(error))], request)
        checks: list[HealthLine] = []
        for name, report in reports.items():
            if report is None:
                checks.append(HealthLine(f"node {name}", "failed", "does not take part"))
                continue
            prefix = f"{name} " if len(reports) > 1 else ""
            own_checks = readiness_checks(report, free_text=request.loopback)
            checks += (replace(check, name=prefix + check.name) for check in own_checks)
        # The components of a node can be ready before the node has started.
        if not checks or not self._started():
            checks.append(HealthLine("node", "failed", "starting"))
        return _answer("readyz", checks, request)

    def metrics(self, request: PageRequest) -> tuple[HTTPStatus, str, bytes]:
        try:
            reports = self._reports(METRIC_SECTIONS)
        except _LoopStuck:
            return HTTPStatus.SERVICE_UNAVAILABLE, TEXT, b"the node does not answer\n"
        page = render((report for report in reports.values() if report is not None), request.accept)
        return HTTPStatus.OK, content_type(request.accept), page


def _answer(title: str, checks: list[HealthLine], request: PageRequest) -> tuple[HTTPStatus, str, bytes]:
    ok, text = page_of(title, checks, verbose=request.verbose)
    return HTTPStatus.OK if ok else HTTPStatus.SERVICE_UNAVAILABLE, TEXT, text.encode()


def _in_loop[T](loop: asyncio.AbstractEventLoop, work: Callable[[], Awaitable[T]], timeout_s: float) -> T:
    async def run() -> T:
        return await work()

    running = run()
    try:
        future = asyncio.run_coroutine_threadsafe(running, loop)
    except RuntimeError:
        running.close()
        raise _LoopStuck("it is closed") from None
    try:
        return future.result(timeout_s)
    except FutureTimeoutError:
        future.cancel()
        raise _LoopStuck(f"no answer within {timeout_s:.0f} s") from None


class _Coalesced:
    """Renders a page once for all requests that are waiting, so that a flood cannot fill the event loop.

    No response is older than its request.
    """

    def __init__(self, page: Page) -> None:
        self._page = page
        self._lock = threading.Lock()
        #: by the variant of the page: when its last rendering began, and the result
        self._rendered: dict[PageRequest, tuple[int, tuple[HTTPStatus, str, bytes]]] = {}

    def __call__(self, request: PageRequest) -> tuple[HTTPStatus, str, bytes]:
        arrived_ns = time.monotonic_ns()
        # A client must not be able to invent variants.
        accept = f"{OPENMETRICS}; version=1.0.0" if OPENMETRICS in request.accept else ""
        variant = request._replace(accept=accept)
        with self._lock:
            if variant not in self._rendered or self._rendered[variant][0] <= arrived_ns:
                self._rendered[variant] = time.monotonic_ns(), self._page(variant)
            return self._rendered[variant][1]


def _serve(listen: str, pages: _Pages) -> HealthServer:
    routes: dict[str, Page] = {
        "/livez": pages.live,
        "/readyz": _Coalesced(pages.ready),
        "/healthz/startup": pages.startup,
        "/metrics": _Coalesced(pages.metrics),
    }
    return HealthServer(listen, routes)


def serve_health(listen: str, reports: Reports, started: Callable[[], bool]) -> HealthServer:
    """Serve the pages for the nodes of the current event loop.

    :param listen: `host:port`
    :param started: whether the nodes have started, for `/healthz/startup`
    :raises ConfigError: if the server cannot listen on the address
    """
    return _serve(listen, _Pages(HealthSource(asyncio.get_running_loop(), reports, started)))


#: Servers of this process by address. Nodes with the same address share one.
_SHARED: Final[dict[str, tuple[HealthServer, _Pages]]] = {}
_CHANGING: Final = threading.Lock()


def share_health(listen: str, source: HealthSource, problems: Problems) -> Callable[[], None]:
    """Add `source` to the pages at an address. Sources of this process with the same address share a server.

    :param listen: `host:port`
    :param problems: where clients with too many connections are reported
    :returns: a function that removes `source`; removing the last one closes the server
    :raises ConfigError: if the server cannot listen on the address
    """
    with _CHANGING:
        if listen not in _SHARED:
            pages = _Pages()
            _SHARED[listen] = _serve(listen, pages), pages
        server, pages = _SHARED[listen]
        server.report_to(problems)
        pages.sources += (source,)

    def leave() -> None:
        with _CHANGING:
            server, pages = _SHARED[listen]
            pages.sources = tuple(other for other in pages.sources if other is not source)
            if not pages.sources:
                del _SHARED[listen]
                server.close()

    return leave
