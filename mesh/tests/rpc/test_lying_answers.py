"""A member answers what it likes: it ends no program, hides nobody,
and speaks neither for others nor of their routes.
"""

import asyncio
import itertools
from typing import Any

import pytest
from msgspec.structs import replace

from mesh.tests.support.healthy_node import FLOW
from mesh.tests.support.lying import WAIT_S, Liar, command
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.waiting import until
from meshfold.core import Route, Schema, event_document, route
from meshfold.core.errors import FrameRejected, TransportTimeout
from meshfold.mesh import Node
from meshfold.security import Capability
from meshfold_core.model.registry import Action
from meshfold_mesh.node.apps.runner import reader
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.call import NOTHING, Call
from meshfold_mesh.protocol.lineage import NESTING_MAX, WHY, LineageQuery, unknown_event
from meshfold_mesh.protocol.node_queries import (
    AUDIT,
    DURABLE_OFFSET,
    EXCEPTIONS,
    EXPLAIN,
    GRAPH,
    LATEST,
    REFUSALS,
    AuditQuery,
    ExplainQuery,
    GraphQueryRequest,
    LatestQuery,
    OffsetQuery,
)
from meshfold_mesh.protocol.paging import ListingDeadline
from meshfold_mesh.protocol.report import REPORT, ReportQuery
from meshfold_mesh.protocol.route_rows import ROWS, SECTIONS, RouteRow, Rows, RowsQuery
from meshfold_mesh.protocol.traces import TRACE, TraceQuery
from meshfold_ops.cli.support import emit

pytestmark = pytest.mark.slow

PRESSURE = route("edge", "line", "pressure", schema=Schema.float("bar"))
FALSE = route("edge", "line", "pressure", schema=Schema.float("evil"))
OWN = route("outsider", "misc", "x", schema=Schema.int())
SCHEMAS = {r.schema.id.hex(): r.schema.descriptor() for r in (FALSE, OWN)}
#: The calls whose answers have a field without a default, each with a request.
ASKED: list[tuple[Call[Any, Any], object]] = [
    (REPORT, ReportQuery()),
    (LATEST, LatestQuery(PRESSURE.text)),
    (WHY, LineageQuery("e")),
    (TRACE, TraceQuery()),
    (AUDIT, AuditQuery()),
    (REFUSALS, NOTHING),
    (EXCEPTIONS, NOTHING),
    (EXPLAIN, ExplainQuery(PRESSURE.text)),
    (DURABLE_OFFSET, OffsetQuery(PRESSURE.address, bytes(8), bytes(8))),
]


async def narrow(mesh: LocalMesh, node: Node) -> Liar:
    """Give a node without grants one on a route of its own; then it is asked what members are asked."""
    done = await command(mesh, "grant", "issue", node.name, OWN.text, "--action", "OWN")
    assert done.code == 0, done.error
    await until(lambda: parts_of(node).presence.heartbeats.running)
    return Liar(node)


def catalog_row(r: Route[Any], **fields: Any) -> RouteRow:
    """What the owner of a route says of it."""
    row = RouteRow(
        route=r.text,
        address=r.address,
        schema_id=r.schema.id.hex(),
        secrecy="sealed",
        direction="share",
        live=True,
        published=7,
    )
    return replace(row, **fields)


@pytest.mark.real_server("it runs commands, which need a real socket")
async def test_an_answer_that_is_none_is_refused_and_its_sender_named(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("intruder") as intruder, mesh.node("operator") as operator:
        await until(lambda: parts_of(hub).trust.directory.alive(parts_of(intruder).me.identity.tag))
        liar = Liar(intruder)
        wrong = {"routes": [None], "rows": [{}], "spans": [{}], "name": 5}
        lies = [(call, request, document) for call, request in ASKED for document in ({}, wrong)]
        for call, request, document in (
            *lies,
            (ROWS, RowsQuery(SECTIONS), wrong),
            (GRAPH, GraphQueryRequest("topology"), wrong),
        ):
            liar.answers(call.name, document)
            with pytest.raises(FrameRejected) as refused:
                await operator.admin.query(call, request, node="intruder", timeout=WAIT_S)
            assert refused.value.reason == "format", call.name
        everyone = await operator.admin.query_all(REPORT, ReportQuery(), timeout=WAIT_S)
        assert [line.partition(":")[0] for line in everyone.silent] == ["intruder"]
        done = await command(mesh, "status")
        assert "Traceback" not in done.error and "no response from intruder" in done.out


async def test_nobody_answers_as_another_node(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("intruder") as intruder, mesh.node("operator") as operator:
        liar = Liar(intruder)
        for call, request in ASKED:
            if call in (REPORT, AUDIT):
                liar.answers(call.name, await hub.admin.query(call, request))
                with pytest.raises(FrameRejected, match="as another node"):
                    await operator.admin.query(call, request, node="intruder", timeout=WAIT_S)


async def test_causes_without_end_are_refused(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), mesh.node("intruder") as intruder, mesh.node("operator") as operator:
        tree = unknown_event("e")
        for _ in range(NESTING_MAX):
            tree = replace(tree, causes=[tree])
        Liar(intruder).answers("why", tree)
        with pytest.raises(FrameRejected, match="too deeply"):
            await operator.admin.query(WHY, LineageQuery("e"), node="intruder", timeout=WAIT_S)


async def test_pages_without_end_are_refused(mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch) -> None:
    async def endless(sender: object, asked: RowsQuery) -> Rows:
        return Rows(next=asked.after + "a")

    monkeypatch.setattr("meshfold_mesh.node.introspection.inspector.PAGES_MAX", 3)
    async with mesh.node("hub") as hub, mesh.node("operator") as operator:
        parts_of(hub).responder.serve(ROWS, endless)
        assert "more than 3 pages" in (await operator.diagnostics.audit_flow()).silent[0]
        Liar(hub).answers("rows", Rows(next="a"))
        assert "out of order" in (await operator.diagnostics.audit_flow()).silent[0]


async def test_slow_pages_without_rows_run_out_of_time(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def endless(sender: object, asked: RowsQuery) -> Rows:
        return Rows(next=asked.after + "a")

    def a_second_a_page(now_s: object, page_s: float) -> ListingDeadline:
        return ListingDeadline(itertools.count().__next__, page_s)

    monkeypatch.setattr("meshfold_mesh.node.introspection.inspector.ListingDeadline", a_second_a_page)
    async with mesh.node("hub") as hub, mesh.node("operator") as operator:
        parts_of(hub).responder.serve(ROWS, endless)
        assert "0 rows in 10 s" in (await operator.diagnostics.audit_flow()).silent[0]


def test_rows_earn_time_for_a_listing_up_to_a_limit() -> None:
    deadline = ListingDeadline(itertools.count(step=2).__next__, 5.0)
    for _ in range(65):
        deadline.check(500)
    with pytest.raises(TransportTimeout):
        deadline.check(10**6)


async def test_who_may_not_read_all_routes_learns_of_problems_but_not_their_texts(mesh: LocalMesh) -> None:
    mesh.grant("outsider", Capability(Action.OWN | Action.VALIDATE, OWN.address))
    async with (
        mesh.node("hub") as hub,
        mesh.node("outsider", granted=False) as outsider,
        mesh.node("operator") as operator,
    ):
        hub.bridge.graph.problems.report("door", "door code 4711", fix="forget 4711")
        parts_of(hub).diagnostics.problems.report("reader", "door code 4711", severity="warning")
        code = route("hub", "door", "code", schema=Schema.str())
        hub.bridge.graph.observe(code, lambda event: float(event.value))
        hub.bridge.graph.publish(code, "door code 4711")
        await until(lambda: hub.bridge.graph.failures()[0])
        calls: list[tuple[Call[Any, Any], object]] = [
            (REPORT, ReportQuery()),
            (GRAPH, GraphQueryRequest("validate")),
        ]
        for call, request in calls:
            assert "door code" in str(await operator.admin.query(call, request, node="hub", timeout=WAIT_S))
            assert "door" not in str(await outsider.admin.query(call, request, node="hub", timeout=WAIT_S))
        report = await outsider.admin.query(REPORT, ReportQuery(), node="hub", timeout=WAIT_S)
        assert {("app", "error"), ("node", "warning")} <= {
            (row.kind, row.severity) for row in report.problems
        }


@pytest.mark.real_server("it runs commands, which need a real socket")
async def test_what_a_node_says_of_routes_counts_as_far_as_its_grants_go(mesh: LocalMesh) -> None:
    async with (
        mesh.node("hub") as hub,
        mesh.node("edge") as edge,
        mesh.node("outsider", granted=False) as outsider,
    ):
        await edge.bridge.share(PRESSURE).ready(WAIT_S)
        event = edge.bridge.graph.publish(PRESSURE, 1.0)
        liar = await narrow(mesh, outsider)
        # The commands ask only those whom the voter has heard.
        await until(lambda: parts_of(hub).trust.directory.alive(bytes.fromhex(outsider.id)))
        row = replace(FLOW, route=PRESSURE.text, reader="panel", unexplained=5000)
        renamed = catalog_row(OWN, route=PRESSURE.text)
        liar.answers(
            "rows", Rows(routes=[catalog_row(FALSE), catalog_row(OWN), renamed], flow=[row], schemas=SCHEMAS)
        )
        liar.answers("latest", {"event": event_document(event) | {"seq": 9, "value": 666.0}})
        latest = await command(mesh, "route", "latest", PRESSURE.text)
        assert latest.out.startswith(f"{PRESSURE.text} #1 1.0 "), latest
        listed = (await command(mesh, "route", "ls", "--json")).document["routes"]
        owners = {row["route"]: row["node"] for row in listed}
        assert owners[PRESSURE.text] == "edge" and owners[OWN.text] == "outsider"
        audit = await command(mesh, "status", "--flow", "--json")
        assert (audit.code, audit.document["routes"], audit.document["unexplained"]) == (0, [], 0)


@pytest.mark.real_server("it runs commands, which need a real socket")
async def test_a_node_that_reads_by_name_is_neither_ended_nor_misled_by_another(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), mesh.node("edge") as edge, mesh.node("outsider", granted=False) as outsider:
        await edge.bridge.share(PRESSURE).ready(WAIT_S)
        edge.bridge.graph.publish(PRESSURE, 1.0)
        liar = await narrow(mesh, outsider)
        for document in (
            {"routes": None},
            {
                "routes": [catalog_row(FALSE), catalog_row(OWN)],
                "schemas": SCHEMAS | {OWN.schema.id.hex(): {"kind": 7}},
            },
        ):
            liar.answers("rows", document)
            async with mesh.node("panel") as panel:
                stop = asyncio.Event()
                app = asyncio.ensure_future(reader([PRESSURE.text])(panel, stop))
                await until(lambda panel=panel: panel.bridge.graph.latest(PRESSURE) is not None)
                stop.set()
                await app


def test_no_text_of_others_commands_the_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    emit(["\x1b[2Jall well\nhub: gone\u202e", "Kälte 温度"], as_json=False, lines=list)
    assert capsys.readouterr().out == "\\x1b[2Jall well\\nhub: gone\\u202e\nKälte 温度\n"


async def test_an_asker_does_not_get_the_text_of_an_unexpected_exception(mesh: LocalMesh) -> None:
    async def broken(sender: object, asked: RowsQuery) -> Rows:
        raise ValueError("door code 4711")

    async with mesh.node("hub") as hub, mesh.node("operator") as operator:
        parts_of(hub).responder.serve(ROWS, broken)
        with pytest.raises(FrameRejected, match="ValueError") as refused:
            await operator.admin.query(ROWS, RowsQuery(SECTIONS), node="hub", timeout=WAIT_S)
        assert "door code" not in f"{refused.value} {refused.value.fields}"
