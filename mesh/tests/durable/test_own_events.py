"""A node that pipes a durable route on which it also publishes counts each of its events once."""

import asyncio

import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

READINGS = mf.route("meter/line/readings", int, retention="1d")
TOTALS = mf.route("meter/line/totals", int, retention="1d")


async def meter(node: mf.Node, stop: asyncio.Event) -> None:
    node.pipe(READINGS).scan(mf.sum_()).into(TOTALS)


async def totals(mesh: SimulatedMesh) -> list[int]:
    await mesh.advance(10)
    node = mesh.node("meter")
    assert node is not None
    status = await mesh.status()
    assert not status.problems
    return [event.value for event in await node.history(TOTALS)]


async def restarted(mesh: SimulatedMesh, *, kill: bool = False) -> mf.Node:
    if kill:
        mesh.kill("meter")
    return await mesh.restart("meter")


async def test_an_event_that_is_published_while_the_state_is_loaded_meets_that_state(
    simulated_mesh: SimulatedMesh,
) -> None:
    async def eager_meter(node: mf.Node, stop: asyncio.Event) -> None:
        node.pipe(READINGS).scan(mf.sum_()).into(TOTALS)
        await node.publish(READINGS, 1)

    mesh = simulated_mesh
    await mesh.start(("meter", eager_meter))
    for _ in range(2):
        await mesh.advance(3)
        await restarted(mesh)
    assert await totals(mesh) == [1, 2, 3]


async def test_a_pipeline_gets_the_events_that_its_node_has_published_before_it(
    simulated_mesh: SimulatedMesh,
) -> None:
    async def late_meter(node: mf.Node, stop: asyncio.Event) -> None:
        await node.publish(READINGS, 1)
        await asyncio.sleep(0.5)
        node.pipe(READINGS).scan(mf.sum_()).into(TOTALS)

    mesh = simulated_mesh
    await mesh.start(("meter", late_meter))
    await mesh.advance(3)
    await restarted(mesh)
    assert await totals(mesh) == [1, 2]


async def test_a_backward_seek_counts_the_events_of_the_present_run(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    node = await mesh.start(meter)
    for value in (100, 20):
        await node.publish(READINGS, value, until="broker")
    await mesh.advance(3)
    await mesh.command("consumer rewind meter/line/totals --yes")
    await mesh.advance(3)
    await node.publish(READINGS, 3)
    assert await totals(mesh) == [100, 120, 123]


async def test_events_of_an_earlier_run_are_not_stored_again_when_they_are_read(
    simulated_mesh: SimulatedMesh,
) -> None:
    async def observing_meter(node: mf.Node, stop: asyncio.Event) -> None:
        node.bridge.share(READINGS)
        node.bridge.graph.observe(READINGS, lambda event: seen.append(event.value))
        node.bridge.read(READINGS)

    seen: list[int] = []
    mesh = simulated_mesh
    node = await mesh.start(("meter", observing_meter))
    await node.publish(READINGS, 100, until="broker")
    node = await restarted(mesh)
    await node.publish(READINGS, 20, until="broker")
    assert seen == [100, 100, 20]
    assert [event.value for event in await node.history(READINGS)] == [100, 20]


async def test_a_result_is_not_stored_without_its_event_on_a_route_with_a_linger(
    simulated_mesh: SimulatedMesh,
) -> None:
    lingering = mf.route(READINGS.text, int, retention="1d", linger="10s")

    async def lingering_meter(node: mf.Node, stop: asyncio.Event) -> None:
        node.pipe(lingering).scan(mf.sum_()).into(TOTALS)

    mesh = simulated_mesh
    node = await mesh.start(("meter", lingering_meter))
    await node.publish(lingering, 1)
    await mesh.advance(3)
    node = await restarted(mesh, kill=True)
    await node.publish(lingering, 10, until="broker")
    assert await totals(mesh) == [event.value for event in await node.history(lingering)] == [10]
