"""The table `[api]` of a gateway file."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

import meshfold as mf
from connectors.tests.support.api_client import ApiClient, values_of
from connectors.tests.support.running_gateway import running
from meshfold.core.actors import Effects
from meshfold_connectors.conformance.harness import Harness, until
from meshfold_connectors.conformance.peers import ServerProcess

FILE = """
format = "meshfold-network/1"
name = "line"
connections = [{ source = "raw", sink = "alarms" }]
routes.raw = { address = "gateway/line/raw", schema = "int" }
routes.alarms = { address = "gateway/line/alarms", schema = "int" }
api = { listen = "%s", public = ["alarms"] }
"""
RAW = mf.route("gateway/line/raw", int, retention="7d")


@pytest.mark.slow
async def test_it_waits_for_its_port_and_serves_its_routes_after_an_offline_restart(
    bench: Harness, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    server = ServerProcess(tmp_path)
    address = f"127.0.0.1:{server.port}"
    file = tmp_path / "line.toml"
    file.write_text(FILE % address)
    taken = socket.create_server(("127.0.0.1", server.port))
    async with running(bench, file, Effects(listen=[address])) as (_, nodes):
        await until(lambda: "the HTTP API has not started" in caplog.text)
        taken.close()
        await bench.until_problem(nodes[0], "the HTTP API", is_there=False)
        await nodes[0].publish(RAW, 1, key="press", until="processed")
    assert bench.mesh.server is not None
    bench.mesh.server.stop()
    async with (
        running(bench, file, Effects(listen=[address])) as (_, nodes),
        ApiClient(f"http://{address}") as client,
    ):
        await until(server.answers)
        async with client.follow("gateway/line/alarms", since="latest") as messages:
            assert values_of(await anext(messages)) == [1]
            await nodes[0].publish(RAW, 2, key="kiln")
            assert values_of(await anext(messages)) == [2]
        assert values_of(await client.read("routes/gateway/line/alarms/latest")) == [2, 1]
        await client.read("routes/gateway/line/raw/latest", 403)
