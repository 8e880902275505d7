"""A connected node sends all its outboxes before it closes. An offline one closes at once."""

import asyncio
import os
from typing import Final
from unittest.mock import Mock

import pytest

import meshfold as mf
from mesh.tests.support.node_parts import parts_of
from meshfold.mesh import LocalMesh
from meshfold.testing import SimulatedMesh
from meshfold_mesh.durable.writing.writer import RouteWriter

pytestmark = pytest.mark.slow_variants

FARES: Final = mf.route("depot/taxi/fares", bytes, retention="30d")
RECEIPTS: Final = mf.route("depot/taxi/receipts", bytes, retention="30d")
#: At this bandwidth, each fare takes a second.
BYTES_PER_S: Final = 20_000
COUNT: Final = 8
REMAINS: Final = "unsent batches"


async def record(node: mf.Node) -> None:
    for _ in range(COUNT):
        await node.publish(FARES, os.urandom(BYTES_PER_S))


async def stored(mesh: SimulatedMesh, route: mf.Route[bytes]) -> int:
    return len((await (await mesh.start("centre")).history(route)).values)


async def stop(mesh: SimulatedMesh) -> float:
    """Stop the depot, and return how many seconds that took."""
    began_s = mesh.elapsed_s
    await mesh.stop("depot")
    return mesh.elapsed_s - began_s


@pytest.mark.slow
async def test_a_short_run_sends_what_an_offline_run_has_recorded(
    simulated_mesh: SimulatedMesh, caplog: pytest.LogCaptureFixture
) -> None:
    mesh = simulated_mesh
    await mesh.start("depot")
    await mesh.stop("depot")
    with mesh.disconnect("depot"):
        await record(await mesh.restart("depot"))
        assert await stop(mesh) < 0.5
        assert f"{REMAINS} on its disk for its next run: {COUNT} of {FARES.text}" in caplog.text
        caplog.clear()
        await mesh.restart("depot")
        assert await stop(mesh) < 0.5
        assert f"{COUNT} of {FARES.text}" in caplog.text
    caplog.clear()
    with mesh.bandwidth("depot", BYTES_PER_S):
        await mesh.restart("depot")
        await stop(mesh)
    assert await stored(mesh, FARES) == COUNT
    assert REMAINS not in caplog.text


@pytest.mark.parametrize("writer", ["bridge", "closed bridge", "pipeline"])
async def test_a_node_sends_the_backlog_of_this_run_without_polling(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch, writer: str
) -> None:
    mesh = simulated_mesh
    checks = Mock(wraps=vars(RouteWriter)["is_worth_waiting_for"].fget)
    monkeypatch.setattr(RouteWriter, "is_worth_waiting_for", property(checks))
    depot = await mesh.start("depot")
    bridge = depot.bridge.share(FARES)
    await bridge.ready()
    if writer == "pipeline":
        depot.pipe(FARES).map(lambda _: os.urandom(BYTES_PER_S)).into(RECEIPTS)
        await mesh.advance(2)
    with mesh.bandwidth("depot", BYTES_PER_S):
        if writer == "pipeline":
            for _ in range(COUNT):
                await depot.publish(FARES, b"")
            await mesh.advance(1)
        else:
            await record(depot)
        if writer == "closed bridge":
            await bridge.close()
        await stop(mesh)
    assert await stored(mesh, RECEIPTS if writer == "pipeline" else FARES) == COUNT
    assert checks.call_count < 4 * COUNT


@pytest.mark.parametrize("limit", ["the timeout", "an outage"])
async def test_the_wait_ends_and_the_rest_is_logged(
    simulated_mesh: SimulatedMesh,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    limit: str,
) -> None:
    mesh = simulated_mesh
    if limit == "the timeout":
        monkeypatch.setenv("MESHFOLD_SHUTDOWN_TIMEOUT", "2s")
    depot = await mesh.start("depot")
    await depot.bridge.share(FARES).ready()
    with mesh.bandwidth("depot", BYTES_PER_S / 20):
        await record(depot)
        stopping = asyncio.ensure_future(stop(mesh))
        await mesh.advance(1)
        if limit == "an outage":
            mesh.kill("broker")
        assert await stopping < 20
    assert REMAINS in caplog.text


async def test_cancelling_the_close_ends_the_wait(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    depot = await mesh.start("depot")
    await depot.bridge.share(FARES).ready()
    session = parts_of(depot)
    with mesh.bandwidth("depot", BYTES_PER_S / 20):
        await record(depot)
        began_s = mesh.elapsed_s
        asyncio.run_coroutine_threadsafe(asyncio.wait_for(session.close(), 1), session.scope.loop)
        await mesh.until(lambda: session.scope.closed)
        assert mesh.elapsed_s - began_s < 20


@pytest.mark.slow
@pytest.mark.real_server("a real node closes sooner after its start than a simulated one")
async def test_a_run_that_ends_at_once_sends_the_backlog(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub:
        async with mesh.node("depot"):
            pass
        async with mf.Node.open("depot", context=mesh.name, nats="nats://127.0.0.1:1") as depot:
            await record(depot)
        async with mesh.node("depot"):
            pass
        assert len((await hub.history(FARES)).values) == COUNT
