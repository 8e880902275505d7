"""A gateway file runs wherever an app does, with simulated sources and sinks."""

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

import meshfold as mf
from meshfold.connectors import Setup
from meshfold.testing import GatewayApp, SimulatedMesh
from meshfold_core.errors import EffectDenied, WiringError

pytestmark = pytest.mark.slow

TEXT = """
format = "meshfold-network/1"
name = "line"

[routes]
tags = { address = "line/press/tags", schema = "float" }
orders = { address = "line/erp/orders", schema = "int" }

[sources.press]
use = "modbus"
into = "tags"
setpoints = "line/press/setpoint"
config.url = "tcp://press.invalid:502"
config.tags = [{ key = "limit", holding = 1, type = "int16", writable = true }]

[sources.erp]
use = "nats"
into = "orders"
config = { url = "nats://erp.invalid", subject = "orders.>", stream = "ORDERS" }

[sinks.history]
use = "nats"
of = "tags"
config = { url = "nats://history.invalid", subject = "tags" }

[sinks.archive]
use = "nats"
of = "orders"
config = { url = "nats://history.invalid", subject = "orders" }

[api]
listen = "127.0.0.1:0"
"""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "line.toml"
    path.write_text(TEXT)
    return path


async def test_only_a_source_that_replays_delivers_what_was_sent_during_a_crash(
    mesh: SimulatedMesh, file: Path
) -> None:
    await mesh.start(file)
    app = mesh.gateway("line")

    def send(number: int) -> None:
        app.source("press").send(float(number), key="limit")
        app.source("erp").send(number)

    send(1)
    await mesh.until(lambda: app.sink("history").events and app.sink("archive").events)
    mesh.kill("line")
    send(2)
    await mesh.restart("line", file)
    send(3)
    await mesh.until(lambda: 3 in app.sink("history").values and 3 in app.sink("archive").values)
    assert app.sink("archive").values == [1, 2, 3]
    assert [(event.key, event.value) for event in app.sink("history").events] == [("limit", 1), ("limit", 3)]
    await mesh.advance("2s")
    assert (await mesh.status()).problems == []

    await mesh.command("grant issue operator line/press/setpoint --action calls")
    await mesh.command("route publish line/press/setpoint --key limit 7")
    assert app.source("press").setpoints == [("limit", 7)]
    with pytest.raises(WiringError, match="press"):
        app.source("pres")
    with pytest.raises(WiringError, match="does not run a gateway file"):
        mesh.gateway("hub")


async def test_a_changed_route_restarts_the_node_in_its_process(mesh: SimulatedMesh, file: Path) -> None:
    first = await mesh.start(file)
    await asyncio.to_thread(file.write_text, TEXT.replace('"int" }', '"int", retention = "3d" }'))
    await mesh.until(lambda: mesh.node("line") not in (None, first))
    mesh.gateway("line").source("erp").send(1)
    assert await mesh.until(lambda: mesh.gateway("line").sink("archive").values) == [1]
    await mesh.stop("line")
    assert mesh.exit_error("line") is None
    assert not any("is killed" in entry.text for entry in mesh.timeline.entries)


async def test_a_connector_of_the_test_replaces_one_by_name(mesh: SimulatedMesh, file: Path) -> None:
    written: list[object] = []

    class Archive:
        async def open(self, setup: Setup) -> None:
            pass

        async def write(self, events: Sequence[mf.Event[Any]], offset: bytes) -> None:
            written.extend(event.value for event in events)

        async def close(self) -> None:
            pass

    with pytest.raises(WiringError, match="archive"):
        await mesh.start(GatewayApp(file, sinks={"archiv": Archive}))
    app = GatewayApp(file, sinks={"archive": Archive})
    await mesh.start(app)
    app.source("erp").send(4)
    assert await mesh.until(lambda: written) == [4]


async def test_a_file_that_a_machine_would_reject_does_not_start(mesh: SimulatedMesh, file: Path) -> None:
    sink = 'sinks.copy = { use = "nats", of = "a", connection = "erp", config.subject = "a" }'
    head = 'format = "meshfold-network/1"\nname = "a"\nroutes.a = { address = "a/b/c", schema = "int" }'
    await asyncio.to_thread(file.write_text, f"{head}\n{sink}")
    with pytest.raises(EffectDenied, match="erp may not write"):
        await mesh.start(GatewayApp(file, connections={"erp": {"use": "nats", "url": "nats://erp.invalid"}}))
    await asyncio.to_thread(file.write_text, TEXT.replace("stream =", "streem ="))
    with pytest.raises(WiringError, match="streem"):
        await mesh.start(GatewayApp(file))
