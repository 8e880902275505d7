"""Supervises the mesh of `meshfold up`, and produces its summary.

On shutdown the edge stops first, so that the hub can account for its last events. The summary is taken next,
and then the other processes stop.
"""

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from meshfold_core.concurrency.tasks import first_of
from meshfold_core.errors import MeshfoldError
from meshfold_mesh.member.context import Context
from meshfold_mesh.node import Node
from meshfold_mesh.protocol.call import Responses
from meshfold_mesh.protocol.flow_totals import audit_of
from meshfold_mesh.protocol.leaders import control_of, groups_of
from meshfold_mesh.protocol.lineage import WHY, Cause, LineageQuery
from meshfold_mesh.protocol.node_queries import LATEST, LatestQuery
from meshfold_mesh.protocol.problem import lines_of
from meshfold_mesh.protocol.report import HEALTH, REPORT, Report, ReportQuery, queries_for
from meshfold_mesh.protocol.route_rows import RowsQuery
from meshfold_mesh.protocol.traces import NO_TRACE, TRACE, Trace, TraceQuery, merge_spans
from meshfold_mesh.telemetry import TelemetrySettings, require_exporter
from meshfold_mesh.telemetry.health_pages import serve_health
from meshfold_mesh.telemetry.health_server import HealthServer
from meshfold_mesh.transport.broker import server_version
from meshfold_ops.demo.demo_mesh import DemoMesh, Stopped
from meshfold_ops.demo.members import OUTSIDER, UpMembers
from meshfold_ops.demo.node_main import PRESSURE
from meshfold_ops.demo.summary import BrokerView, ControlLeader, NoCause, ProcessSummary, Summary, Takeover
from meshfold_ops.lookup.problems import PROBLEMS_S, mesh_problems

__all__ = ("Supervisor",)

WATCH_S = 0.1
SHOW_S = 0.25
#: Seconds before the summary, in which the hub receives the last heartbeat of the edge.
SETTLE_S = 0.5
#: Seconds that the summary waits for the last span of its trace.
TRACE_S = 2.0
REPORT_S = 2.0
#: Seconds after which the tour continues without a takeover.
TAKEOVER_S = 120.0


def exporting_to(otlp: str) -> dict[str, str]:
    """Return the variables with which the nodes export traces to a receiver.

    :raises ConfigError: if the URL is invalid, or OpenTelemetry is not installed
    """
    endpoint = TelemetrySettings().with_endpoint(otlp, "--otlp").endpoint
    assert endpoint is not None
    require_exporter()
    return {
        "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": endpoint,
        "OTEL_EXPORTER_OTLP_TRACES_PROTOCOL": "http/protobuf",
        "OTEL_TRACES_EXPORTER": "otlp",
        "OTEL_SDK_DISABLED": "false",
    }


class Supervisor:
    """Runs the mesh of `up`.

    :param say: prints a message
    :param show: updates the live view
    :param tour: gets a summary after the leader of the workers has been killed. None if there are no workers
    :param beside: create the services that run while the mesh is ready
    """

    def __init__(
        self,
        members: UpMembers,
        *,
        for_s: float | None,
        folder: Path | None,
        say: Callable[[str], None],
        show: Callable[[Summary], None] | None,
        sync_interval: str,
        tour: Callable[[Summary], None] | None = None,
        otlp: str | None = None,
        health_listen: str | None = None,
        beside: Sequence[Callable[[Context], contextlib.AbstractAsyncContextManager[None]]] = (),
    ) -> None:
        self._members = members
        self._beside = beside
        self._health_listen = health_listen
        environment = dict(os.environ)
        if otlp is not None:
            environment |= exporting_to(otlp)
        self._for_s = for_s
        self._say = say
        self._show = show
        self._tour = tour
        self._takeover: Takeover | None = None
        self._stop = asyncio.Event()
        self._demo = DemoMesh(members, folder, sync_interval, environment, say, self._stop)
        #: The node that queries the others, once they are ready.
        self._operator: Node | None = None
        self._health: HealthServer | None = None
        self._ready_s = 0.0
        self._server_version = ""

    async def run(self) -> tuple[int, Summary | None]:
        """Run until Ctrl-C, SIGTERM, SIGHUP or the given time.

        Return the exit code and the summary: None if it was not ready.

        :raises ConfigError: if it cannot start
        """
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            loop.add_signal_handler(number, self._stop.set)
        begin = time.monotonic()
        try:
            if self._health_listen is not None:
                self._health = serve_health(
                    self._health_listen, self._reports, lambda: self._operator is not None
                )
                self._say(f"health on http://{self._health.address}/readyz?verbose")
            await self._demo.start()
            if self._demo.tap is not None:
                self._server_version = server_version()
            self._ready_s = round(time.monotonic() - begin, 2)
            self._say(
                f"ready in {self._ready_s} s; open for development: every node may read everything;"
                " Ctrl-C stops"
            )
            if not self._members.is_demo:
                self._say(
                    "programs on this machine find this mesh automatically; `meshfold new app` creates one"
                )
            async with Node.open("operator", context=self._demo.context.path) as operator:
                self._operator = operator
                async with contextlib.AsyncExitStack() as services:
                    for service in self._beside:
                        await services.enter_async_context(service(self._demo.context))
                    if self._tour is not None:
                        await first_of(self._stop.wait(), self._give_tour(operator, self._tour))
                    await self._watch(operator)
                summary = await (self._finish if self._members.is_demo else self._summary)(operator)
                self._operator = None
            return int(self._demo.failed or not summary.holds), summary
        except Stopped:
            return 0, None
        finally:
            await self._close()

    async def _reports(self, sections: tuple[str, ...]) -> dict[str, Report | None]:
        """Return each member's report for the health endpoints,
        or None for a member that does not respond.
        """
        if self._operator is None:
            return {}
        timeout_s = REPORT.timeout_s if HEALTH in sections else REPORT_S
        reports = (await _query_all(self._operator, *queries_for(sections), timeout_s)).answers
        return {
            name: reports.get(name) if self._demo.children[name].alive else None
            for name in self._members.names
            if name != OUTSIDER
        }

    async def _give_tour(self, operator: Node, tour: Callable[[Summary], None]) -> None:
        with contextlib.suppress(TimeoutError):
            self._takeover = await asyncio.wait_for(self._demo.kill_leader(), TAKEOVER_S)
        why, _ = await self._causes(operator)
        tour(msgspec.structs.replace(await self._summary(operator, PROBLEMS_S), why=why))

    async def _watch(self, operator: Node) -> None:
        end = None if self._for_s is None else time.monotonic() + self._for_s
        shown = 0.0
        while not self._stop.is_set() and not self._demo.failed:
            if end is not None and time.monotonic() >= end:
                return
            await self._demo.repair()
            if self._show is not None and time.monotonic() - shown >= SHOW_S:
                shown = time.monotonic()
                with contextlib.suppress(MeshfoldError):
                    self._show(await self._summary(operator, PROBLEMS_S))
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._stop.wait(), WATCH_S)

    async def _finish(self, operator: Node) -> Summary:
        self._say("draining")
        why, trace = await self._causes(operator)
        before = await self._summary(operator)
        await self._demo.children["edge"].stop()
        await asyncio.sleep(SETTLE_S)
        after = await self._summary(operator, PROBLEMS_S)
        # The rows of the edge as a reader are from before it stopped.
        # So are the problems and the leader, because it may be a voter.
        routes = after.routes + [row for row in before.routes if row.reader == "edge"]
        return msgspec.structs.replace(
            after,
            routes=routes,
            problems=before.problems,
            warnings=before.warnings,
            why=why,
            trace=trace,
            leader=before.leader,
        )

    async def _causes(self, operator: Node) -> tuple[Cause | NoCause, Trace]:
        """Return the causes and the trace of the newest traced event that the hub derived."""
        try:
            newest = await operator.admin.query(TRACE, TraceQuery(route=PRESSURE.text), node="hub")
            event = newest.event
            if event is None:
                latest = await operator.admin.query(LATEST, LatestQuery(PRESSURE.text), node="hub")
                event = None if latest.event is None else latest.event.id
            why = (
                NoCause()
                if event is None
                else await operator.admin.query(WHY, LineageQuery(event), node="hub")
            )
            return why, NO_TRACE if newest.trace_id is None else await self._trace(
                operator, newest.trace_id, event
            )
        except MeshfoldError as error:
            return NoCause(error=str(error)), NO_TRACE

    async def _trace(self, operator: Node, trace_id: str, event: str | None) -> Trace:
        """Return the trace as recorded by all nodes. Wait briefly for its last hop."""
        end = time.monotonic() + TRACE_S
        while True:
            spans = merge_spans(
                (await operator.admin.query_all(TRACE, TraceQuery(trace_id))).answers.values()
            )
            if len({span.service for span in spans}) > 1 or time.monotonic() > end:
                return Trace(trace_id, event, spans)
            await asyncio.sleep(WATCH_S)

    async def _summary(self, operator: Node, problems_age_s: float = 0) -> Summary:
        responses = await _query_all(operator, ReportQuery(), RowsQuery(("flow",), values=True))
        audit = audit_of(Responses({name: report.rows for name, report in responses.answers.items()}))
        control = control_of(groups_of(responses.answers, operator.diagnostics.inspector.voters))
        problems = await mesh_problems(operator, responses, problems_age_s)
        tap = self._demo.tap
        broker = None
        if tap is not None:
            broker = BrokerView(self._server_version, tap.frames_seen, tap.plaintext_found, tap.control_found)
        return Summary(
            ready_s=self._ready_s,
            nodes=[ProcessSummary(child.pid, **child.identity) for child in self._demo.children.values()],
            routes=audit.routes,
            unexplained=audit.unexplained,
            refused=list(self._demo.refused),
            leader=ControlLeader(control.group, control.leader, control.term, control.token, control.voters),
            broker=broker,
            problems=[
                *lines_of(problems, "error"),
                *(f"no response from {node}" for node in responses.silent),
            ],
            warnings=lines_of(problems, "warning"),
            takeover=self._takeover,
        )

    async def _close(self) -> None:
        if self._health is not None:
            await asyncio.to_thread(self._health.close)
        await self._demo.close()


async def _query_all(
    operator: Node, request: ReportQuery, rows: RowsQuery, timeout_s: float | None = None
) -> Responses[Report]:
    """Return the reports of all nodes with their rows. There are none while the members cannot be listed."""

    try:
        return await (await operator.diagnostics.inspector.peers()).each(
            lambda peer: peer.report(request, rows, timeout_s)
        )
    except MeshfoldError as error:
        return Responses({}, (f"the voters: {error}",))
