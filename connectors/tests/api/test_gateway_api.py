"""The table `[api]` of a gateway file."""

import contextlib
import socket
from collections.abc import AsyncGenerator
from pathlib import Path
from typing import Any

import pytest

import meshfold as mf
from connectors.tests.support.api_client import ApiClient, values_of
from connectors.tests.support.running_gateway import running
from mesh.tests.support.node_parts import parts_of
from meshfold.mesh import Reply
from meshfold.testing import SimulatedMesh
from meshfold_connectors.conformance.harness import Harness, until
from meshfold_connectors.conformance.peers import ServerProcess
from meshfold_mesh.durable.subscriptions.latest_batches import LatestBatch

pytestmark = pytest.mark.slow

FILE = """
format = "meshfold-network/1"
name = "line"
connections = [{ source = "raw", sink = "alarms" }]
routes.raw = { address = "gateway/line/raw", schema = "int" }
routes.alarms = { address = "gateway/line/alarms", schema = "int" }
api = { listen = "%s", public = ["alarms"], token_grace = "14d" }
"""
RAW = mf.route("gateway/line/raw", int, retention="7d")


async def test_it_waits_for_its_port_and_serves_its_routes_after_an_offline_restart(
    bench: Harness, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    server = ServerProcess(tmp_path)
    address = f"127.0.0.1:{server.port}"
    file = tmp_path / "line.toml"
    file.write_text(FILE % address)
    taken = socket.create_server(("127.0.0.1", server.port))
    async with running(bench, file) as (_, nodes):
        await until(lambda: "the HTTP API has not started" in caplog.text)
        taken.close()
        await bench.until_problem(nodes[0], "the HTTP API", is_there=False)
        await nodes[0].publish(RAW, 1, key="press", until="processed")
    assert bench.mesh.server is not None
    bench.mesh.server.stop()
    async with (
        running(bench, file) as (_, nodes),
        ApiClient(f"http://{address}") as client,
    ):
        await until(server.answers)
        async with client.follow("gateway/line/alarms", latest="true") as messages:
            assert values_of(await anext(messages)) == [1]
            await nodes[0].publish(RAW, 2, key="kiln")
            assert values_of(await anext(messages)) == [2]
        assert values_of(await client.read("routes/gateway/line/alarms/latest")) == [2, 1]
        await client.read("routes/gateway/line/raw/latest", 403)


async def test_latest_values_are_served_in_a_second_outage_after_an_eviction(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    gateway = await mesh.start("gateway")
    parts = parts_of(gateway)

    def follow() -> contextlib.aclosing[AsyncGenerator[LatestBatch]]:
        return contextlib.aclosing(gateway.diagnostics.inspector.follow_latest(RAW, 30, offline=True))

    async def next_values(batches: AsyncGenerator[LatestBatch]) -> dict[Any, int]:
        return {event.key: event.value for event in (await anext(batches)).events}

    async def latest() -> dict[Any, int]:
        async with follow() as batches:
            return await next_values(batches)

    await gateway.publish(RAW, 0, key="saw", until="broker")
    await gateway.publish(RAW, 1, key="press", until="broker")
    with mesh.disconnect("gateway"):
        assert await latest() == {"press": 1, "saw": 0}
    await gateway.publish(RAW, 2, key="press", until="broker", timeout="2m")
    await mesh.advance(10)
    with mesh.disconnect("gateway"):
        outbox = parts.store.routes._shares[RAW.address].outbox
        await Reply(outbox.evict_up_to(outbox.last), parts.scope.loop)
        await gateway.publish(RAW, 3, key="kiln")
        assert await latest() == {"kiln": 3}, "the value 1 is outdated"
        await gateway.publish(RAW, 4, key="press")
        assert await latest() == {"kiln": 3, "press": 4}
    async with follow() as batches:
        with mesh.disconnect("gateway"):
            assert await next_values(batches) == {"kiln": 3, "press": 4}
            await gateway.publish(RAW, 5, key="kiln")
            assert await next_values(batches) == {"kiln": 5}
        assert await next_values(batches) == {"saw": 0}, "only the store has it"
