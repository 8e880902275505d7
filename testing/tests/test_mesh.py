"""A simulated mesh as a user's test sees it: nodes, time and faults."""

import asyncio
import shutil
import time
from collections.abc import AsyncIterator
from datetime import UTC, datetime

import pytest

import meshfold as mf
from meshfold.core.errors import ConfigError, GrantDenied, WiringError
from meshfold.testing import CommandFailed, SimulatedMesh

pytestmark = pytest.mark.slow

COUNTS = mf.route("sensor", "line", "count", schema=mf.Schema.int(), retention="forever")
DAY_S = 86_400


async def sensor_app(node: mf.Node, stop: asyncio.Event) -> None:
    node.bridge.share(COUNTS)


async def reader(mesh: SimulatedMesh, site: str | None = None, name: str | None = None) -> list[int]:
    """Start the node `reader`, and return the values that it gets. With a name, a handler gets them."""
    values = list[int]()

    async def reader_app(node: mf.Node, stop: asyncio.Event) -> None:
        counts = COUNTS if site is None else COUNTS.at_site(site)
        if name is None:
            node.bridge.graph.observe(counts, lambda event: values.append(event.value))
            node.bridge.read(counts)
        else:
            node.on(counts, name=name)(values.append)

    await mesh.start(reader_app)
    return values


@pytest.fixture
async def sensor(mesh: SimulatedMesh) -> AsyncIterator[mf.Node]:
    yield await mesh.start(sensor_app)
    await mesh.stop("sensor")


async def test_members_are_names_or_apps_or_both(mesh: SimulatedMesh) -> None:
    nodes = await mesh.start("truck-7", sensor_app, ("other", lambda node, stop: stop.wait()))  # type: ignore[arg-type, return-value]
    assert [node.name for node in nodes] == ["truck-7", "sensor", "other"]
    status = await mesh.status()
    assert {node.name for node in status.nodes} == {"hub", "truck-7", "sensor", "other"}
    assert not status.problems + status.warnings


async def test_durable_events_wait_during_a_cut(mesh: SimulatedMesh, sensor: mf.Node) -> None:
    values = await reader(mesh, name="table")
    with mesh.disconnect(sensor):
        sensor.bridge.graph.publish(COUNTS, 1)
        await mesh.advance("31s")
        assert not values
        assert "sensor" in " ".join((await mesh.status()).problems)
    assert await mesh.until(lambda: values) == [1]


async def test_a_cut_can_be_one_way(mesh: SimulatedMesh, sensor: mf.Node) -> None:
    values = await reader(mesh)
    with mesh.disconnect("reader", direction="out"):
        sensor.bridge.graph.publish(COUNTS, 1)
        await mesh.advance(1)
    with mesh.disconnect("reader", direction="in"):
        sensor.bridge.graph.publish(COUNTS, 2)
        await mesh.advance(1)
        assert values == [1]


async def test_a_delay_holds_events_back(mesh: SimulatedMesh, sensor: mf.Node) -> None:
    level = mf.route("sensor/line/level", int)
    values = list[int]()
    await sensor.bridge.share(level).ready()
    await (await mesh.start("reader")).on(level, name="table")(values.append).ready()
    with mesh.delay("reader", "400ms"):
        begun_s = mesh.elapsed_s
        sensor.bridge.graph.publish(level, 1)
        await mesh.until(lambda: values)
        assert mesh.elapsed_s - begun_s == pytest.approx(0.4, abs=0.05)


async def test_a_slow_line_holds_large_events_back(mesh: SimulatedMesh) -> None:
    images = mf.route("camera", "line", "image", schema=mf.Schema.bytes())
    camera, panel = await mesh.start("camera", "panel")
    await camera.bridge.share(images).ready()
    await panel.bridge.read(images).ready()
    await mesh.advance(2)
    with mesh.bandwidth(camera, 50_000):
        begun_s = mesh.elapsed_s
        camera.bridge.graph.publish(images, mesh.random.randbytes(100_000))
        await mesh.until(lambda: panel.bridge.graph.latest_by_key(images))
        assert mesh.elapsed_s - begun_s == pytest.approx(2, abs=0.1)


async def test_a_killed_app_runs_no_more_code_and_its_disk_stays(
    mesh: SimulatedMesh, sensor: mf.Node
) -> None:
    steps = list[str]()

    async def careful_app(node: mf.Node, stop: asyncio.Event) -> None:
        try:
            await stop.wait()
        finally:
            steps.append("cleaned up")

    await mesh.start(careful_app)
    with mesh.disconnect(sensor):
        sensor.bridge.graph.publish(COUNTS, 1)
        await mesh.advance(1)
        mesh.kill(sensor)
        mesh.kill("careful")
    values = await reader(mesh, name="table")
    await mesh.advance(5)
    assert (steps, values, mesh.node(sensor)) == ([], [], None)
    await mesh.restart(sensor)
    await mesh.restart("careful")
    await mesh.stop("careful")
    assert await mesh.until(lambda: values) == [1]
    assert steps == ["cleaned up"]


async def test_a_restart_can_bring_another_version(mesh: SimulatedMesh, sensor: mf.Node) -> None:
    async def second_version(node: mf.Node, stop: asyncio.Event) -> None:
        await sensor_app(node, stop)
        node.bridge.graph.publish(COUNTS, 2)

    values = await reader(mesh, name="table")
    restarted = await mesh.restart(sensor, second_version)
    assert (restarted.id, restarted.incarnation != sensor.incarnation) == (sensor.id, True)
    assert await mesh.until(lambda: values) == [2]


async def test_a_paused_node_catches_up(mesh: SimulatedMesh, sensor: mf.Node) -> None:
    values = await reader(mesh)
    with mesh.pause("reader"):
        sensor.bridge.graph.publish(COUNTS, 1)
        await mesh.advance(2)
        assert not values
    assert await mesh.until(lambda: values) == [1]


async def test_a_full_disk_is_a_problem_and_loses_nothing(mesh: SimulatedMesh, sensor: mf.Node) -> None:
    values = await reader(mesh, name="table")
    with mesh.fill_disk(sensor):
        for number in range(3):
            sensor.bridge.graph.publish(COUNTS, number)
            await mesh.advance(3)
        assert "disk" in " ".join((await mesh.status()).problems)
    await mesh.advance(11)
    assert values == [0, 1, 2]
    assert not (await mesh.status()).problems


async def test_a_broker_whose_disk_was_full_stores_again_after_a_restart(
    mesh: SimulatedMesh, sensor: mf.Node
) -> None:
    values = await reader(mesh, name="table")
    with mesh.fill_disk("broker"):
        sensor.bridge.graph.publish(COUNTS, 1)
        await mesh.advance(15)
        assert not values
        assert (await mesh.status()).problems
    await mesh.restart("broker")
    assert await mesh.until(lambda: values) == [1]


async def test_a_wrong_clock_dates_events_and_is_a_problem(mesh: SimulatedMesh, sensor: mf.Node) -> None:
    with mesh.set_clock(sensor, "-2m"):
        assert time.time_ns() - sensor.bridge.graph.publish(COUNTS, 1).time == 120 * 10**9
        await mesh.advance(10)
        assert "clock" in " ".join((await mesh.status()).problems)
    with mesh.set_clock(sensor, datetime(1970, 1, 2, tzinfo=UTC)):
        assert sensor.bridge.graph.publish(COUNTS, 2).time / 1e9 == pytest.approx(DAY_S)


async def test_a_wiped_broker_is_filled_again_by_the_producer(mesh: SimulatedMesh, sensor: mf.Node) -> None:
    sensor.bridge.graph.publish(COUNTS, 1)
    await mesh.advance(3)
    await mesh.stop(sensor)
    mesh.wipe_broker()
    await mesh.advance(10)
    values = await reader(mesh, name="table")
    await mesh.advance(10)
    assert not values
    await mesh.restart(sensor)
    assert await mesh.until(lambda: values) == [1]


@pytest.mark.mesh(voters=("v1", "v2", "v3"))
async def test_three_voters_survive_the_loss_of_their_leader(mesh: SimulatedMesh) -> None:
    first = (await mesh.status()).groups[0].leader
    assert first is not None
    mesh.kill(first)
    await mesh.advance(5)
    await mesh.start("late")
    await mesh.restart(first)
    await mesh.advance(5)
    assert not (await mesh.status()).problems


async def test_a_skip_renews_logins_and_rotates_keys(mesh: SimulatedMesh, sensor: mf.Node) -> None:
    begun = time.time()
    await mesh.skip("8d")
    assert time.time() - begun == pytest.approx(8 * DAY_S, abs=0.01)
    assert sensor.diagnostics.transport.counters().get("disconnected", 0) == 0
    assert sensor.admin.policy.epochs.rotations
    assert not (await mesh.status()).problems


@pytest.mark.mesh(grace="30d")
async def test_a_skip_ends_a_grant(mesh: SimulatedMesh) -> None:
    others = mf.route("plant", "line", "count", schema=mf.Schema.int())
    guest = await mesh.start("guest")
    await mesh.command("grant issue guest plant/line/count --action OWN --for 2d")
    await mesh.advance(2)
    guest.bridge.share(others).close()
    await mesh.skip("9d")
    with pytest.raises(GrantDenied):
        guest.bridge.share(others)


@pytest.mark.mesh(grace="30d")
async def test_a_pipeline_that_fails_over_at_each_jump_of_a_skip_passes_its_progress_on(
    mesh: SimulatedMesh, sensor: mf.Node
) -> None:
    minutes = mf.route("worker/sums/minutes", int, retention="forever")
    days = mf.route("worker/sums/days", int, retention="forever")
    final_s: list[float] = []

    async def worker(node: mf.Node, stop: asyncio.Event) -> None:
        node.pipe(COUNTS).tumbling_window("1m", aggregate=mf.sum_()).into(
            minutes, name="minutes", failover=True
        )
        node.pipe(minutes).tumbling_window("1d", aggregate=mf.sum_()).into(days, name="days")
        node.on(days, name="times")(lambda _: final_s.append(mesh.elapsed_s))

    node = await mesh.start(worker)
    await sensor.publish(COUNTS, 7)
    await mesh.advance("4m")
    assert list((await node.history(minutes)).values) == [7]
    await mesh.skip("16d")
    assert [(day.value, "STATE_PARTIAL" in day.taints) for day in await node.history(days)] == [(7, False)]
    # A jump is three days.
    assert final_s[0] < 7 * DAY_S


async def test_a_link_carries_events_to_another_site_after_a_cut(
    mesh: SimulatedMesh, sensor: mf.Node
) -> None:
    bergen = await mesh.add_site("bergen")
    await mesh.link(bergen, routes=["sensor/>"])
    values = await reader(bergen, site=mesh.name)
    with mesh.disconnect("relay"):
        sensor.bridge.graph.publish(COUNTS, 1)
        await mesh.advance(20)
        assert not values
    assert await mesh.until(lambda: values) == [1]


async def test_a_node_starts_from_an_image_of_its_folder(mesh: SimulatedMesh, tmp_path: object) -> None:
    node = await mesh.start("gateway")
    await mesh.stop(node)
    image = shutil.copytree(mesh.folder(node), f"{tmp_path}/image")
    shutil.rmtree(mesh.folder(node))
    shutil.copytree(image, mesh.folder(node))
    assert (await mesh.restart(node)).id == node.id


async def test_mistakes_are_named(mesh: SimulatedMesh, sensor: mf.Node) -> None:
    with pytest.raises(WiringError, match="has no sensr.*it has broker, hub, sensor"):
        mesh.disconnect("sensr")
    with pytest.raises(WiringError, match="sensor runs already"):
        await mesh.start("sensor")
    with pytest.raises(ConfigError, match="not a duration"):
        await mesh.advance("soon")
    with pytest.raises(CommandFailed, match="cannot be a node's name"):
        await mesh.start("Truck 7")
    with pytest.raises(TimeoutError, match="still None after 2 simulated seconds"):
        await mesh.until(lambda: None, within="2s")


async def test_a_clone_is_the_same_member_on_another_machine(mesh: SimulatedMesh) -> None:
    await mesh.start("sensor")
    await mesh.stop("sensor")
    mesh.clone("sensor", "copy")
    original, copy = await mesh.start("sensor", "copy")
    assert (copy.name, copy.id) == (original.name, original.id)
    await mesh.advance("5s")
    assert "two copies" in " ".join((await mesh.status()).problems)
