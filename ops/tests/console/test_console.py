"""The server of the web console, with a real mesh."""

import asyncio
import contextlib
import hashlib
import json
import sys

import numpy
import pytest
from msgspec.structs import replace

from mesh.tests.support.healthy_node import FLOW
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.storing import COUNTS
from mesh.tests.support.waiting import WAIT_S, until
from meshfold.core import Schema, route
from meshfold.core.errors import ConfigError
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.flow_totals import Traffic, totals_of
from meshfold_mesh.protocol.grants import list_grants
from meshfold_ops.console.api import STATIC
from meshfold_ops.console.listener import listen_on
from meshfold_ops.console.schedule import PERIODS_S, STEP_S, Schedule
from ops.tests.support.console_client import bearer, console, feed

counts, secret = (route("hub", "line", name, schema=Schema.int()) for name in ("counts", "secret"))


async def test_a_console_link_works_once_and_nothing_works_without_it(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), console(mesh, "operator") as (client, _, (used, fresh)):
        assert (await client.post("api/login", headers=bearer(used))).status_code == 401
        for wrong in (bearer(used), bearer(fresh), {"authorization": ""}):
            assert (await client.post("api/stream", headers=wrong)).status_code == 401
            assert (await client.put("api/stream", headers=wrong)).status_code == 401
            assert (await client.post("api/actions/revoke", headers=wrong)).status_code == 401
        assert (await client.post("api/login", headers=bearer(fresh))).status_code == 200
        for foreign in ({"host": "rebound.example"}, {"host": "[::"}, {"origin": "http://127.0.0.1:1"}):
            assert (await client.post("api/actions/revoke", headers=foreign)).status_code == 403
        tunnel = {"host": "localhost:9000", "origin": "http://localhost:9000"}
        assert (await client.get("", headers=tunnel)).status_code == 200
        assert (await client.get("%2e%2e/api.py")).status_code == 404
        assert "default-src 'self'" in (await client.get("")).headers["content-security-policy"]


async def test_one_stream_carries_the_feeds_of_a_window_and_outlives_an_error(mesh: LocalMesh) -> None:
    def wanted(**feeds: tuple[str, str]) -> dict[str, object]:
        return {"stream": "window", "feeds": feeds}

    async with mesh.node("hub"), console(mesh, "operator") as (client, _, _):
        assert (await client.post("api/stream", json=wanted(a=("unknown", "")))).status_code == 404
        assert (await client.post("api/stream", content="{")).status_code == 400
        async with client.stream("POST", "api/stream", json=wanted(a=("history", "{"))) as answer:
            lines = (json.loads(text) async for text in answer.aiter_lines())
            assert (await anext(lines))["retryable"] is False
            await client.put("api/stream", json=wanted(a=("history", "{"), b=("rules", "")))
            line = await anext(lines)
            assert (line["feed"], line["set"]) == ("b", {"revisions": []})


@pytest.mark.slow
async def test_the_console_shows_and_changes_only_what_grants_allow(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, console(mesh, "operator") as (admin, operator, _):
        for one in (counts, secret):
            await hub.bridge.share(one).ready(WAIT_S)
            hub.bridge.graph.publish(one, 2**60 + 1)
        async with mesh.node("outsider", granted=False):
            words = f"-m meshfold grant issue outsider {counts.text} --action META_READ --action PAYLOAD_OPEN"
            assert await (await asyncio.create_subprocess_exec(sys.executable, *words.split())).wait() == 0
        (grant,) = (grant for grant in await list_grants(operator.admin.query) if grant.subject == "outsider")
        assert grant.capabilities[0].actions == "META_READ|PAYLOAD_OPEN"
        async with console(mesh, "outsider") as (client, _, _), feed(client, "mesh") as mesh_feed:
            seen = await mesh_feed(lambda found: {"mesh", "catalog/hub", "totals/hub"} <= found.keys())
            assert counts.text in str(seen) and secret.text not in str(seen)
            assert not seen["mesh"]["administers"] and seen["totals/hub"]["shared"] == 1
            async with feed(client, "route", secret.text) as values:
                assert list(await values(bool)) == ["error"]
            revoke = f"api/actions/revoke?of={grant.id}"
            assert (await client.post(revoke)).status_code == 403
            assert (await client.post("api/actions/step-down?of=control")).status_code == 403
            hub.bridge.graph.publish(counts, 2**60 + 1)
            async with feed(client, "route", counts.text) as values:
                assert (await values(lambda found: found["latest"]))["latest"][0]["cells"] == [
                    ["value", str(2**60 + 1)]
                ]
                assert (await admin.post(revoke)).status_code == 200
                await values(lambda found: "error" in found)


@pytest.mark.slow
async def test_a_page_shows_the_stored_values_of_an_owner_that_is_down(mesh: LocalMesh) -> None:
    async with mesh.node("hub"):
        async with mesh.node("edge") as edge:
            shared = edge.bridge.share(COUNTS)
            edge.bridge.graph.publish_many(COUNTS, range(500), keys=[str(at) for at in range(500)])
            await shared.reached("broker", WAIT_S)
        async with console(mesh, "operator") as (client, _, _), feed(client, "route", COUNTS.text) as values:
            first = await values(bool)
            assert (first["keys"], first["latest"][0]["cells"]) == (500, [["value", "499"]])


async def test_a_page_shows_a_frame_as_a_picture(mesh: LocalMesh) -> None:
    frames = route("hub", "camera", "frames", schema=Schema.tensor("uint8", 3))
    async with mesh.node("hub") as hub, console(mesh, "operator") as (client, _, _):
        await hub.bridge.share(frames).ready(WAIT_S)
        hub.bridge.graph.publish(frames, numpy.zeros((120, 160, 3), "uint8"))
        async with feed(client, "route", frames.text) as values:
            (row,) = (await values(lambda found: found["latest"]))["latest"]
    assert (row["cells"][0][1], row["picture"][:22]) == ("uint8[120, 160, 3]", "data:image/png;base64,")


async def test_a_route_is_read_only_while_a_page_shows_it(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, console(mesh, "operator") as (client, node, _):
        await hub.bridge.share(counts).ready(WAIT_S)

        async def visit(number: int, *, is_published: bool = False) -> None:
            if not is_published:
                hub.bridge.graph.publish(counts, number)
            async with feed(client, "route", counts.text) as values:
                await values(lambda found: [row["cells"][0][1] for row in found["latest"]] == [str(number)])
                bridge = node.bridge.read(counts)
            await until(lambda: bridge.state == "closed")

        await visit(1)
        await visit(2)
        await visit(2, is_published=True)


@pytest.mark.slow
async def test_what_a_page_shows_is_asked_for_without_the_rest(mesh: LocalMesh) -> None:
    async with (
        mesh.node("hub") as hub,
        mesh.node("panel") as panel,
        console(mesh, "operator") as (client, _, _),
        feed(client, "mesh") as mesh_feed,
    ):
        for one in (counts, secret):
            await hub.bridge.share(one).ready(WAIT_S)
            await panel.bridge.read(one).ready(WAIT_S)
            hub.bridge.graph.publish(one, 1)
        seen = await mesh_feed(lambda found: len(found.get("flow/panel", {}).get("routes", ())) == 2)
        async with feed(client, "watch", f"map {counts.text}"):
            await mesh_feed(
                lambda found: "watched/panel" in found and found.get("totals/panel", {}).get("routes") == 2
            )
        assert [row["route"] for row in seen["watched/panel"]["routes"]] == [counts.text]
        assert seen["watched/panel"]["at"] <= seen["now"] and "watched/hub" not in seen


def test_watched_parts_stay_fresh_in_a_large_mesh_and_none_is_left_out() -> None:
    schedule = Schedule()
    watched = {("watched", "1"): STEP_S, ("watched", "2"): STEP_S}
    schedule.asked = {(kind, str(node)): 0.0 for kind in PERIODS_S for node in range(30)}
    for step in range(1, 700):
        due = schedule.due(step * STEP_S, watched, busy={("flow", "0")})
        assert watched.keys() <= set(due) and len(due) <= 3
        schedule.asked |= dict.fromkeys(due, step * STEP_S)
    assert [part for part, at in schedule.asked.items() if not at] == [("flow", "0")]


def test_totals_count_the_rate_of_a_route_once() -> None:
    row = replace(FLOW, rate_hz=10.0, pending=1, dropped={"late": 2}, lag_s=30.0)
    totals = totals_of([replace(row, producer_name=name, ended=name == "old") for name in ("a", "b", "old")])
    assert (totals.rate_hz, totals.pending, totals.lost) == (10.0, 3, 6)
    each = Traffic(routes=1, rate_hz=5.0, pending=1, lag_s=30.0)
    assert totals.producers == {"a": each, "b": each}


async def test_why_names_the_route_of_an_event_that_is_no_longer_retained(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, console(mesh, "operator") as (client, _, _):
        first = hub.bridge.graph.publish(counts, 0)
        hub.bridge.graph.publish_many(counts, list(range(100)))
        async with feed(client, "why", first.id) as causes:
            tree = (await causes(lambda found: "trace" in found))["tree"]
        assert (tree["known"], tree["route"]) == (False, counts.text)


async def test_the_answers_of_a_node_that_left_are_removed(mesh: LocalMesh) -> None:
    async with (
        mesh.node("hub"),
        console(mesh, "operator") as (client, _, _),
        feed(client, "mesh") as mesh_feed,
    ):
        async with mesh.node("job"):
            await mesh_feed(lambda found: {"mesh", "status/job"} <= found.keys())
        seen = await mesh_feed(lambda found: found["mesh"]["nodes"] == ["hub"])
        assert "status/job" not in seen and "job" not in str(seen["mesh"]["problems"])


@pytest.mark.slow
async def test_nodes_stay_on_the_page_while_no_voter_answers(mesh: LocalMesh) -> None:
    async with contextlib.AsyncExitStack() as voter:
        await voter.enter_async_context(mesh.node("hub"))
        async with (
            mesh.node("edge"),
            console(mesh, "operator") as (client, node, _),
            feed(client, "mesh") as mesh_feed,
        ):
            await mesh_feed(lambda found: {"mesh", "status/edge"} <= found.keys())
            await voter.aclose()
            await mesh_feed(lambda found: "hub" in found["mesh"]["silent"])
            # The poller sent its query before ours, so it has timed out when ours has.
            asking = asyncio.create_task(parts_of(node).presence.discovery.everyone())
            seen = await mesh_feed(lambda _: asking.done())
            assert not asking.result().complete and seen["mesh"]["nodes"] == ["edge", "hub"]


@pytest.mark.parametrize("address", ["0.0.0.0:0", "[::]:0", "7400", "127.0.0.1:x", "127.0.0.1:70000"])
def test_the_console_listens_only_on_loopback(address: str) -> None:
    with pytest.raises(ConfigError):
        listen_on(address)


def test_the_libraries_of_the_page_are_unchanged() -> None:
    table = (STATIC / "vendor/README.md").read_text()
    digests = [hashlib.sha256(path.read_bytes()).hexdigest() for path in STATIC.glob("vendor/*.js")]
    assert digests and all(digest in table for digest in digests)


async def test_the_output_of_a_pipeline_has_no_credit_and_no_error(mesh: LocalMesh) -> None:
    doubled = route("hub", "line", "doubled", schema=Schema.int(), retention="7d")
    async with mesh.node("hub") as hub, console(mesh, "operator") as (client, _, _):
        await (
            hub.pipe(counts.with_options(retention="7d"))
            .map(lambda count: 2 * count)
            .into(doubled)
            .ready(WAIT_S)
        )
        async with feed(client, "credit", f"hub {doubled.text}") as credit:
            assert (await credit(bool)).get("rows") == []
