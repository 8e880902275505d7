"""The graph's queries over the mesh: the same commands and rows, filtered by the sender's grants."""

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from mesh.tests.support.node_parts import handler_of, parts_of
from mesh.tests.support.raw_calls import raw_call
from mesh.tests.support.waiting import until
from meshfold.core import Schema, route
from meshfold.core.errors import ConfigError, GrantDenied, MeshfoldError, WiringError
from meshfold.core.query import COMMANDS, EventRow, QueryResponse
from meshfold_core.budget import Budget, Limit
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.node_queries import GRAPH, GraphQueryRequest
from meshfold_mesh.protocol.report import REPORT, Report, ReportQuery
from meshfold_security import Identity

pytestmark = pytest.mark.slow

WAIT_S = 60.0
TEMPERATURE = route("edge", "thermal", "temperature", schema=Schema.float("Celsius"))
DOUBLED = route("edge", "thermal", "doubled", schema=Schema.float("Celsius"))


@pytest.mark.covers("M110", "M117")
@pytest.mark.real_server("one test of this feature uses a real server")
async def test_another_nodes_graph_answers_typed_and_paged(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), mesh.node("edge") as edge, mesh.node("operator") as hub:
        edge.bridge.graph.pipe(TEMPERATURE).map(lambda value: value * 2).into(DOUBLED)
        edge.bridge.graph.publish_many(TEMPERATURE, [1.0, 2.0, 3.0])
        first: QueryResponse = await hub.admin.query(
            "replay", node="edge", route=TEMPERATURE.text, limit=2, timeout=WAIT_S
        )
        assert [row.event["value"] for row in first.rows if isinstance(row, EventRow)] == [1.0, 2.0]
        rest = GraphQueryRequest("replay", {"route": TEMPERATURE.text}, limit=2, after=first.next or "")
        second = await hub.admin.query(GRAPH, rest, node="edge", timeout=WAIT_S)
        assert [row.event["value"] for row in second.rows if isinstance(row, EventRow)] == [3.0]
        topology = await hub.admin.query(GRAPH, GraphQueryRequest("topology"), node="edge", timeout=WAIT_S)
        assert {type(row).__name__ for row in topology.rows} >= {"RouteRow", "OperatorRow", "LinkRow"}
        with pytest.raises(WiringError, match="no route"):
            await hub.admin.query(
                GRAPH, GraphQueryRequest("describe", {"route": "no/such/route"}), node="edge", timeout=WAIT_S
            )
        with pytest.raises(WiringError, match="unknown field"):
            await hub.admin.query(
                GRAPH, GraphQueryRequest("topology", {"surprise": 1}), node="edge", timeout=WAIT_S
            )
        with pytest.raises(ConfigError):
            await hub.admin.query(raw_call("no_such_query"), {}, node="edge", timeout=WAIT_S)


@pytest.mark.covers("M111")
async def test_a_member_without_grants_learns_nothing(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), mesh.node("edge") as edge, mesh.node("outsider", granted=False) as outsider:
        event = edge.bridge.graph.publish(TEMPERATURE, 1.0)
        stranger = parts_of(outsider).me.identity
        for name in COMMANDS.keys() - {"audit", "catalog", "latest", "trace"}:
            args: dict[str, str | int | None] = (
                {"event": event.id} if name == "open_payload" else {"route": TEMPERATURE.text}
            )
            if name in ("topology", "watermark", "validate"):
                args = {}
            # Past the broker's fence, which would not even let the question through.
            handler = handler_of(edge, GRAPH.name)
            try:
                answer = await handler(stranger, GraphQueryRequest(name, args))
            except MeshfoldError as error:
                assert isinstance(error, GrantDenied | WiringError), name
            else:
                assert answer.rows == [], name


@pytest.mark.covers("M102")
async def test_an_ephemeral_route_is_not_shared(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), mesh.node("edge") as edge:
        noise = edge.bridge.graph.flow.ephemeral("edge", "noise", "a", schema=Schema.float(), ttl=60.0)
        with pytest.raises(WiringError, match="private"):
            edge.bridge.share(noise.route)


async def test_a_node_that_asks_without_end_keeps_nobody_else_from_an_answer(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("operator") as operator:
        request_listener = parts_of(hub).responder._listener
        begun = 0
        monkeypatch.setattr(request_listener, "_open", Budget(Limit("open_requests", "open requests", 4)))
        go_on = asyncio.Event()

        async def stand(sender: Identity, args: dict[str, Any]) -> dict[str, Any]:
            nonlocal begun
            begun += 1
            await go_on.wait()
            return {}

        parts_of(hub).responder.serve(raw_call("stand"), stand)
        before = parts_of(hub).diagnostics.refusals.rejected["limit"]
        asking = [
            asyncio.ensure_future(edge.admin.query(raw_call("stand"), {}, node="hub", timeout=WAIT_S))
            for _ in range(20)
        ]
        async with asyncio.timeout(WAIT_S):
            while parts_of(hub).diagnostics.refusals.rejected["limit"] < before + 16 or begun < 4:  # noqa: ASYNC110 - another party's
                await asyncio.sleep(0)
        assert begun == 4
        assert (await operator.admin.query(REPORT, ReportQuery(), node="hub", timeout=WAIT_S)).name == "hub"
        go_on.set()
        done, waiting = await asyncio.wait(asking, return_when=asyncio.FIRST_COMPLETED)
        assert done and all(finished.exception() is None for finished in done)
        for watch in waiting:
            watch.cancel()
        await asyncio.gather(*waiting, return_exceptions=True)
        # Whoever was refused may ask again.
        assert await edge.admin.query(raw_call("stand"), {}, node="hub", timeout=WAIT_S) == {}


async def test_status_asks_the_others_again_if_a_node_does_not_answer(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("operator") as operator:
        answered = asyncio.Event()
        usual = handler_of(hub, REPORT.name)

        async def answer(sender: Identity, asked: ReportQuery) -> Report:
            host = "later" if answered.is_set() else "earlier"
            answered.set()
            report: Report = await usual(sender, asked)
            return replace(report, host=host)

        async def fail(sender: Identity, asked: ReportQuery) -> Report:
            await answered.wait()
            raise WiringError("down")

        await until(lambda: parts_of(hub).trust.directory.alive(parts_of(edge).me.identity.tag))
        parts_of(hub).responder.serve(REPORT, answer)
        parts_of(edge).responder.serve(REPORT, fail)
        everyone = await operator.diagnostics.inspector.reports()
        assert everyone.answers["hub"].host == "later" and everyone.silent[0].startswith("edge")
