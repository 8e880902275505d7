"""What readers and commands show of routes that are stored without snapshots,
such as the outputs of pipelines.
"""

import re
import time
from typing import Any
from unittest.mock import patch

import pytest

from mesh.tests.support.failover import LEASE_S, worker
from mesh.tests.support.lying import command
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.storing import COUNTS, collect, eventually, read_all, store, values
from mesh.tests.support.waiting import WAIT_S
from meshfold.core import Graph, Route, Schema, route, value
from meshfold.mesh import Node
from meshfold.testing import SimulatedMesh
from meshfold_mesh.durable import ProducerId, Retention
from meshfold_mesh.node.introspection.inspector import Inspector
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.node_queries import QueriedEvent
from meshfold_ops.cli import routes

pytestmark = pytest.mark.slow

LOAD = route("hub", "press", "load", schema=Schema.int(), retention="7d")
ALARM = route("line", "press", "alarm", schema=Schema.bool(), retention="7d")


def watch_load(graph: Graph) -> None:
    graph.pipe(LOAD).map(value > 90).into(ALARM)


def board(node: Node, r: Route[Any]) -> dict[Any, Any]:
    return {key: event.value for key, event in node.bridge.graph.latest_by_key(r).items()}


@pytest.mark.parametrize("partitioned", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.real_server("one test of this feature uses a real server")
async def test_a_display_has_the_current_outputs_after_a_takeover_and_a_restart(
    mesh: LocalMesh, partitioned: bool
) -> None:
    expected: dict[str | None, bool] = {}
    async with mesh.node("hub") as hub:
        hub.bridge.share(LOAD)
        hub.bridge.read(ALARM, latest=True)
        for name, load, keys in (("a", 99, "pqrstu"), ("b", 10, "pqr")):
            async with worker(mesh, name) as node:
                if partitioned:
                    node.pipeline("alarm", partitions=2, lease=LEASE_S)(watch_load)
                else:
                    node.pipeline("alarm", failover=True, lease=LEASE_S)(watch_load)
                hub.bridge.graph.publish_many(LOAD, [load] * len(keys), keys=list(keys))
                expected.update(dict.fromkeys(keys, load > 90))
                await eventually(lambda: board(hub, ALARM) == expected)
        events = await read_all(mesh, ALARM, latest=True)
        assert len(events) == 6 and {one.key: one.value for one in events} == expected


async def test_the_highest_token_of_a_task_wins_and_excludes_no_other_task(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        log = parts_of(edge).store.routes.log
        seen = collect(hub)
        await log.declare(COUNTS, "effectively_once", Retention())
        await hub.bridge.read(COUNTS, latest=True).ready(WAIT_S)
        for task, token in (("a", 9), ("a", 5), ("b", 2)):
            producer_id = ProducerId.named(task, token.to_bytes(8))
            producer = producer_id.producer(edge.bridge.graph.producer)
            with Graph(producer=producer, incarnation=producer_id.incarnation) as graph:
                tap = graph.links.tap(COUNTS, own=True)
                graph.publish(COUNTS, token, key=task)
                batch = tap.drain(1, 1024)
            assert batch is not None
            await log.append(COUNTS, batch, producer_id=producer_id, token=token)
        await eventually(lambda: 2 in values(seen))
        assert values(seen) == values(await read_all(mesh, latest=True)) == [9, 2]


@pytest.mark.real_server("it runs commands, which need a real socket")
async def test_route_latest_looks_into_the_store(mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch) -> None:
    async def latest() -> str:
        return (await command(mesh, "route", "latest", COUNTS.text)).out

    async with mesh.node("hub"):
        async with mesh.node("edge") as edge:
            shared = await edge.bridge.share(COUNTS).ready(WAIT_S)
            assert await latest() == "no event is retained or stored\n"
            await store(edge, shared, [6, 7])
        assert re.fullmatch(rf"{COUNTS.text} #2 7  \(\d+ s old\)\n", await latest())
        stopped_ns = time.time_ns()
        async with mesh.node("edge") as edge, mesh.node("operator") as operator:
            await edge.bridge.share(COUNTS).ready(WAIT_S)
            event = await routes._stored_event(operator, COUNTS.text, None, None)
            assert isinstance(event, QueriedEvent) and event.value == 7 and event.time < stopped_ns


async def test_the_command_for_a_stored_value_asks_no_device(simulated_mesh: SimulatedMesh) -> None:
    edge = await simulated_mesh.start("edge")
    load = route("edge", "press", "load", schema=Schema.int(), retention="7d")
    await edge.publish(load, 40, until="broker")
    with patch.object(Inspector, "rows", side_effect=AssertionError("it has asked the nodes")):
        assert " 40 " in (await simulated_mesh.command(f"route latest {load.text}")).out


@pytest.mark.real_server("it runs commands, which need a real socket")
async def test_commands_show_an_output_without_readers_and_a_reader_without_events(mesh: LocalMesh) -> None:
    async def rows(*words: str) -> list[tuple[str | None, int]]:
        found = (await command(mesh, *words, "--json")).document["routes"]
        return [(row["reader"], row["published"]) for row in found if row["route"] == ALARM.text]

    async with mesh.node("hub") as hub, worker(mesh, "a") as a:
        hub.bridge.share(LOAD)
        await a.pipeline("alarm", failover=True, lease=LEASE_S)(watch_load).ready(WAIT_S)
        reader = await hub.bridge.read(ALARM).ready(WAIT_S)
        assert await rows("status", "--flow") == await rows("route", "top") == [("hub", 0)]
        await reader.close()
        hub.bridge.graph.publish(LOAD, 99)
        await eventually(lambda: any(row.entries for row in parts_of(a).store.routes.outbox_rows()))
        assert await rows("route", "top") == [(None, 1)]
        assert (
            await command(mesh, "route", "watch", ALARM.text, "--count", "1")
        ).out == f"{ALARM.text} #1 true\n"
