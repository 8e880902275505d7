"""The commands name a route that does not move, and an event loop that is late."""

import threading

import pytest
from msgspec.structs import replace

from mesh.tests.support.healthy_node import FLOW
from mesh.tests.support.lying import command
from mesh.tests.support.waiting import WAIT_S, until
from meshfold.core import Schema, route
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.findings import backlog_problems, findings
from meshfold_mesh.protocol.report import REPORT, ReportQuery
from meshfold_mesh.protocol.route_rows import Rows
from meshfold_ops.cli.problem_checks import problem_checks


@pytest.mark.parametrize(("rate_hz", "warns"), [(0.0, True), (200.0, True), (50_000.0, False)])
def test_doctor_warns_of_events_that_wait_too_long(rate_hz: float, warns: bool) -> None:
    row = replace(FLOW, route="a/press/load", pending=35_319, rate_hz=rate_hz)
    checks = problem_checks(backlog_problems("panel", Rows(flow=[row])), {}, [])
    (backlog,) = (check for check in checks if check.name == "backlog")
    assert backlog.warn == ("a/press/load are waiting for panel" in backlog.detail) == warns


@pytest.mark.slow
async def test_a_route_shows_its_readers_and_a_blocked_loop_is_named(mesh: LocalMesh) -> None:
    load = route("hub", "press", "load", schema=Schema.float())
    async with mesh.node("hub") as hub, mesh.node("panel") as panel:
        await hub.bridge.share(load).ready(WAIT_S)
        await panel.bridge.read(load).ready(WAIT_S)
        hub.bridge.graph.publish(load, 80.0)
        await until(lambda: panel.bridge.graph.latest(load) is not None)
        assert "reader panel: " in str(await command(mesh, "route", "show", load.text))
        threading.Event().wait(2.0)  # the fault: an app blocks the loop
        status = await hub.admin.query(REPORT, ReportQuery(), node="panel", timeout=WAIT_S)
        assert "the event loop of panel" in str(findings({"panel": status}))
