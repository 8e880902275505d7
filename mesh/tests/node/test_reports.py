"""No answer of a node grows with the number of its routes, or with the size of a value."""

import msgspec
import pytest

from mesh.tests.support.waiting import WAIT_S, until
from meshfold.core import Schema, route
from meshfold.core.errors import TooLarge, WiringError
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.node_queries import GRAPH, LATEST, GraphQueryRequest, LatestQuery
from meshfold_mesh.protocol.problem import ProblemKind
from meshfold_mesh.protocol.report import REPORT, ReportQuery
from meshfold_mesh.protocol.route_rows import ROWS, SECTIONS, RowsQuery

pytestmark = pytest.mark.slow

ROUTES = [route("hub", "plant", f"tag-{number:03}", schema=Schema.int()) for number in range(300)]
FRAMES = route("hub", "door", "frames", schema=Schema.bytes())


async def test_a_report_has_exact_totals_and_the_rows_come_in_pages(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.node.introspection.route_tables.PAGE_BYTES", 16 * 1024)
    async with mesh.node("hub") as hub, mesh.node("operator") as operator:
        streams = [hub.bridge.graph.stream(r) for r in ROUTES]
        for r in ROUTES:
            hub.bridge.graph.publish_many(r, range(20))
            hub.bridge.share(r)
        report = await operator.admin.query(REPORT, ReportQuery(), node="hub", timeout=WAIT_S)
        assert (report.shared, report.totals.pending) == (len(streams), 20 * len(streams))
        assert sum(
            problem.count for problem in report.problems if problem.kind == ProblemKind.BACKLOG
        ) == len(ROUTES)
        assert len(msgspec.json.encode(report)) < 8 * 1024

        first = await operator.admin.query(ROWS, RowsQuery(SECTIONS), node="hub", timeout=WAIT_S)
        assert first.next is not None and len(msgspec.json.encode(first)) < 20 * 1024
        peer = (await operator.diagnostics.inspector.peers()).by_name["hub"]
        rows = await peer.rows(RowsQuery(SECTIONS), WAIT_S)
        for section in (rows.routes, rows.queues, rows.bridges):
            assert [row.route for row in section] == [r.text for r in ROUTES]
        assert rows.schemas == {ROUTES[0].schema.id.hex(): ROUTES[0].schema.descriptor()}
        only = await peer.rows(RowsQuery(("routes", "later"), [ROUTES[7].text, "no/such/route"]), WAIT_S)
        assert [row.route for row in only.routes] == [ROUTES[7].text] and not only.bridges
        with pytest.raises(WiringError, match="unknown section"):
            hub.diagnostics.report("later")


async def test_a_large_value_is_shown_by_its_size(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("panel") as panel:
        await hub.bridge.share(FRAMES).ready(WAIT_S)
        await panel.bridge.read(FRAMES).ready(WAIT_S)
        event = hub.bridge.graph.publish(FRAMES, bytes(600_000), key="left")
        await until(lambda: panel.bridge.graph.latest(FRAMES))
        latest = (await panel.admin.query(LATEST, LatestQuery(FRAMES.text), node="hub", timeout=WAIT_S)).event
        assert latest is not None and (latest.id, latest.value, latest.omitted_bytes) == (
            event.id,
            None,
            600_000,
        )
        (row,) = (await panel.admin.query(ROWS, RowsQuery(("flow",), values=True))).flow
        assert row.latest == "(600000 bytes)"
        with pytest.raises(TooLarge, match="read the route"):
            await panel.admin.query(
                GRAPH, GraphQueryRequest("open_payload", {"event": event.id}), node="hub", timeout=WAIT_S
            )


async def test_the_sums_of_many_routes_are_used_again_but_reported_problems_are_not(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.node.introspection.reporter.MANY_ROWS", 1)
    async with mesh.node("hub") as hub:
        streams = [hub.bridge.graph.stream(r) for r in ROUTES]
        assert (await hub.diagnostics.report()).totals.pending == 0
        hub.bridge.graph.publish(ROUTES[0], 1)
        hub.bridge.graph.problems.report("database", "it is down")
        report = await hub.diagnostics.report()
        assert (report.totals.pending, streams[0].counters.pending) == (0, 1)
        assert "hub: it is down" in [problem.text for problem in report.problems]
