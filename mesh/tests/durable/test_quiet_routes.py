"""Open batches, paused acknowledgements and idle heartbeats weaken no guarantee."""

import asyncio

import pytest

import meshfold as mf
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.shreddable import rules_for
from meshfold.testing import SimulatedMesh
from meshfold_core.errors import TransportTimeout

pytestmark = pytest.mark.slow

COUNTS = mf.route("sensor/line/count", int, retention="7d")


async def start(mesh: SimulatedMesh, reader: str = "reader") -> tuple[mf.Node, list[int]]:
    values = list[int]()

    async def reader_app(node: mf.Node, stop: asyncio.Event) -> None:
        node.on(COUNTS, name="table")(values.append)

    await mesh.start((reader, reader_app))
    sensor = mesh.node("sensor") if reader == "sensor" else await mesh.start("sensor")
    assert sensor is not None
    await sensor.publish(COUNTS, 0, until="broker")
    await mesh.advance(10)
    return sensor, values


@pytest.mark.parametrize("reader", ["reader", "sensor"])
async def test_awaited_events_that_wait_for_their_neighbours_survive_a_crash(
    simulated_mesh: SimulatedMesh, reader: str
) -> None:
    sensor, values = await start(simulated_mesh, reader)
    for number in range(1, 30):
        await sensor.publish(COUNTS, number)
    await simulated_mesh.advance(0.02)
    assert 29 not in values
    simulated_mesh.kill("sensor")
    sensor = await simulated_mesh.restart("sensor")
    await sensor.publish(COUNTS, 30)
    await simulated_mesh.until(lambda: 30 in values)
    assert list(dict.fromkeys(values)) == list(range(31))


@pytest.mark.parametrize("outage_s", [0, 20])
async def test_a_producer_that_begins_to_wait_is_acknowledged(
    simulated_mesh: SimulatedMesh, outage_s: int
) -> None:
    sensor, values = await start(simulated_mesh)
    await sensor.publish(COUNTS, 1)
    await simulated_mesh.advance(5)
    assert values == [0, 1]
    with simulated_mesh.disconnect("reader"):
        processed = asyncio.ensure_future(sensor.bridge.share(COUNTS).reached("processed", 60))
        await simulated_mesh.advance(outage_s)
        assert not processed.done()
    await asyncio.wait_for(processed, 1 + outage_s)


@pytest.mark.usefixtures("fast_rate")
async def test_an_idle_node_shows_as_silent_within_10_s_and_only_if_it_is(
    simulated_mesh: SimulatedMesh,
) -> None:
    sensor, _ = await start(simulated_mesh)
    hub = simulated_mesh.node("hub")
    assert hub is not None
    directory = parts_of(hub).trust.directory
    for _ in range(50):
        assert directory.alive(bytes.fromhex(sensor.id))
        await simulated_mesh.advance(1)
    with simulated_mesh.disconnect("sensor"):
        await simulated_mesh.until(lambda: directory.silent(bytes.fromhex(sensor.id)), within=10)


async def test_a_consumer_that_stops_during_a_pause_acknowledges_first(simulated_mesh: SimulatedMesh) -> None:
    sensor, _ = await start(simulated_mesh)
    await sensor.publish(COUNTS, 1)
    await simulated_mesh.advance(3)
    await simulated_mesh.stop("reader")
    await sensor.bridge.share(COUNTS).reached("processed", 1)


@pytest.mark.parametrize("shreddable", [False, True])
async def test_a_node_with_a_shreddable_route_keeps_no_old_log_files(
    simulated_mesh: SimulatedMesh, shreddable: bool
) -> None:
    names = mf.route("sensor/line/names", str, retention="7d")
    if shreddable:
        await simulated_mesh.apply(rules_for(names))
    sensor = await simulated_mesh.start("sensor")
    await sensor.publish(names, "a name")
    for _ in range(30):
        await sensor.publish(mf.route("sensor/line/images", bytes, retention="7d"), bytes(60_000))
        await simulated_mesh.advance(1)
    assert any(simulated_mesh.folder("sensor").rglob("*-rows.*")) != shreddable


@pytest.mark.parametrize("waits_first", [False, True])
async def test_a_consumer_that_restarted_during_a_pause_acknowledges(
    simulated_mesh: SimulatedMesh, waits_first: bool
) -> None:
    sensor, _ = await start(simulated_mesh)
    await sensor.publish(COUNTS, 1)
    await simulated_mesh.advance(3)
    simulated_mesh.kill("reader")
    if waits_first:
        with pytest.raises(TransportTimeout, match="no consumer has acknowledged"):
            await sensor.bridge.share(COUNTS).reached("processed", 1)
    await simulated_mesh.restart("reader")
    await simulated_mesh.advance(2)
    await sensor.bridge.share(COUNTS).reached("processed", 10)


@pytest.mark.parametrize("is_local", [False, True])
async def test_a_pipeline_takes_a_postponed_checkpoint_when_a_producer_begins_to_wait(
    simulated_mesh: SimulatedMesh, is_local: bool
) -> None:
    sensor = await simulated_mesh.start("sensor")
    reader = sensor if is_local else await simulated_mesh.start("reader")
    sums = mf.route(f"{reader.name}/line/sum", int, retention="7d")
    shared = sensor.bridge.share(COUNTS)
    reader.pipe(COUNTS).key_by(mf.value).tumbling_window("1h", aggregate=mf.sum_()).into(sums)
    for _ in range(3):
        sensor.bridge.graph.publish_many(COUNTS, list(range(1000)))
        await simulated_mesh.advance(4)
        await shared.reached("processed", 30)
