"""A writer counts from the moment at which it declares its route."""

import asyncio
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.durable.test_progress_reports import read
from mesh.tests.support.owning import let_all_own
from meshfold.testing import SimulatedMesh, SimulatedSource
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.node.apps.runner import App

pytestmark = pytest.mark.slow

HOUR = 3600 * 10**9
#: an hour that ends long before the simulation begins
PAST = 480_000 * HOUR
FARES = mf.route("{depot}/taxi/fares", int, retention="30d")
CLEAN = mf.route("{depot}/taxi/clean", int, retention="30d")
ALL_FARES = mf.route("city/taxi/all", int, retention="30d")
TOTALS = mf.route("centre/taxi/totals", int, retention="30d")
RULES = """
roles.depot = { offline_max = "5h", runs = ["*"] }
roles.centre = { runs = ["*"], reads = ["*/taxi/*"], reads_since = 2020-01-01 }
nodes = { depot = ["north", "south"], centre = ["centre"] }
"""
MAY_BE_OFFLINE = pytest.mark.mesh(rules=RULES, grace="30d")


def centre(route: mf.Route[int] = FARES, *, is_shared: bool = True, **options: Any) -> tuple[str, App]:
    async def app(node: mf.Node, stop: asyncio.Event) -> None:
        pipe = node.pipe(route).key_by(lambda _: "city") if is_shared else node.pipe(route)
        pipe.tumbling_window("1h", aggregate=mf.sum_()).map(int).into(TOTALS, name="totals", **options)

    return "centre", app


async def declares(node: mf.Node, stop: asyncio.Event) -> None:
    await node.bridge.share(FARES.of(node.name)).ready()


async def upload(mesh: SimulatedMesh, name: str, route: mf.Route[int] | None = None) -> None:
    """Publish 10 in a past hour, and close that hour."""
    node = await mesh.until(lambda: mesh.node(name))
    for hour in (0, 1):
        await node.publish(route or FARES.of(name), 10, time=PAST + hour * HOUR)
    await mesh.advance(5)


async def totals(mesh: SimulatedMesh) -> list[int]:
    """Return the final results, which must be complete."""
    history = await (await mesh.until(lambda: mesh.node("centre"))).history(TOTALS)
    assert not history.gaps
    assert not [event for event in history if "STATE_PARTIAL" in event.taints]
    return [event.value for event in history if not event.provisional]


async def is_named(mesh: SimulatedMesh, name: str) -> bool:
    return any(f"the first event of {name}" in line for line in (await mesh.status()).warnings)


@pytest.mark.parametrize("options", [{}, {"failover": True}], ids=["local", "failover"])
async def test_the_first_total_waits(simulated_mesh: SimulatedMesh, options: dict[str, Any]) -> None:
    mesh = simulated_mesh
    await mesh.start(("north", declares), ("south", declares))
    await mesh.start(centre(**options))
    await upload(mesh, "north")
    assert await is_named(mesh, "south")
    await mesh.restart("centre")
    mesh.kill("south")
    await mesh.restart("south")
    assert await totals(mesh) == []
    await upload(mesh, "south")
    assert await totals(mesh) == [20]
    assert not (await mesh.status()).warnings


async def test_the_results_of_one_device_do_not_wait(simulated_mesh: SimulatedMesh) -> None:
    await simulated_mesh.start(centre(is_shared=False), ("north", declares), ("south", declares))
    await upload(simulated_mesh, "north")
    assert await totals(simulated_mesh) == [10]
    assert not await is_named(simulated_mesh, "south")


async def test_a_key_waits_for_another_writer_of_its_route(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    await let_all_own(mesh, "city")
    _, _, south = await mesh.start(centre(ALL_FARES, is_shared=False), "north", "south")
    await south.bridge.share(ALL_FARES).ready()
    await upload(mesh, "north", ALL_FARES)
    assert await is_named(mesh, "south")
    await mesh.restart("centre")
    await upload(mesh, "south", ALL_FARES)
    assert await totals(mesh) == [20]


async def test_a_silent_writer_is_waited_for_one_minute(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    node, *_ = await mesh.start(centre(), "north", ("south", declares))
    await upload(mesh, "north")
    await mesh.advance(40)
    assert await totals(mesh) == []
    await mesh.advance(20)
    assert await totals(mesh) == [10]
    await mesh.restart("south")
    await mesh.advance(30)
    assert len(await read(node, ReaderOffset(), FARES.of("south"), own=False)) == 2


async def test_a_writer_that_has_crashed_need_not_end_the_wait(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    await mesh.start(centre(), "north", ("south", declares))
    mesh.kill("south")
    await upload(mesh, "north")
    await mesh.advance(100)
    assert await totals(mesh) == [10]


@MAY_BE_OFFLINE
async def test_declaring_again_does_not_extend_the_wait(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    await mesh.start(centre(), "north", ("south", declares))
    await upload(mesh, "north")
    for _ in range(16):
        mesh.kill("south")
        mesh.launch("south")
        await mesh.advance(4)
    assert await totals(mesh) == [10]


@MAY_BE_OFFLINE
@pytest.mark.parametrize("online_s", [5, 70])
async def test_a_writer_that_is_offline_from_its_first_event_counts(
    simulated_mesh: SimulatedMesh, online_s: int
) -> None:
    mesh = simulated_mesh
    _, north, south = await mesh.start(centre(), "north", ("south", declares))
    await mesh.advance(online_s)
    outage = mesh.disconnect("south")
    for _ in range(2):
        for node in (north, south):
            await node.publish(FARES.of(node.name), 10)
        await mesh.skip("70m")
    await mesh.advance(15)
    assert await totals(mesh) == []
    assert await is_named(mesh, "south")
    outage.end()
    await mesh.advance(60)
    assert await totals(mesh) == [20, 20]


@MAY_BE_OFFLINE
@pytest.mark.parametrize("is_retired", [False, True], ids=["beyond offline_max", "retired"])
async def test_a_writer_that_never_publishes_taints_nothing(
    simulated_mesh: SimulatedMesh, is_retired: bool
) -> None:
    mesh = simulated_mesh
    _, north, _ = await mesh.start(centre(), "north", ("south", declares))
    mesh.kill("south")
    await north.publish(FARES.of("north"), 10)
    await mesh.skip("2h")
    await mesh.advance(15)
    assert await totals(mesh) == []
    await (mesh.command("node retire south") if is_retired else mesh.skip("4h"))
    await mesh.advance(30)
    assert await totals(mesh) == [10]
    await mesh.command("consumer rewind totals --yes")
    await mesh.advance(15)
    assert await totals(mesh) == [10]


@MAY_BE_OFFLINE
async def test_the_reports_of_a_silent_writer_make_no_event_late(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    await mesh.start(centre(), ("north", declares), ("south", declares))
    await mesh.advance(70)
    await upload(mesh, "north")
    assert await totals(mesh) == [10]


async def test_a_source_counts_before_its_first_reading(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    sources = [SimulatedSource(), SimulatedSource()]

    async def gateway(node: mf.Node, stop: asyncio.Event) -> None:
        for number, source in enumerate(sources):
            node.source(f"meter-{number}", source.connector(replays=True), into=FARES.of("gateway"))

    await mesh.start(centre(), gateway)
    for number, source in enumerate(sources):
        assert await totals(mesh) == []
        for hour in (0, 1):
            source.send(10, key=str(number), time=PAST + hour * HOUR)
        await mesh.advance(10)
    assert await totals(mesh) == [20]


@pytest.mark.parametrize("partitions", [None, 2])
@pytest.mark.parametrize("publishes", [True, False], ids=["publishes", "silent"])
async def test_a_pipeline_passes_the_wait_on(
    simulated_mesh: SimulatedMesh, partitions: int | None, publishes: bool
) -> None:
    async def cleaner(node: mf.Node, stop: asyncio.Event) -> None:
        node.pipe(FARES).map(abs).into(CLEAN.of("cleaner"), name="clean", partitions=partitions)

    mesh = simulated_mesh
    await mesh.start(centre(CLEAN), cleaner, "north", ("south", declares))
    await upload(mesh, "north")
    await mesh.advance(10)
    assert await totals(mesh) == []
    await (upload(mesh, "south") if publishes else mesh.advance(50))
    await mesh.advance(10)
    assert await totals(mesh) == [20 if publishes else 10]


@MAY_BE_OFFLINE
async def test_a_pipeline_takes_over_a_shared_route(simulated_mesh: SimulatedMesh) -> None:
    async def north(node: mf.Node, stop: asyncio.Event) -> None:
        await node.bridge.share(CLEAN.of("north")).ready()
        node.pipe(FARES.of("north")).map(abs).into(CLEAN.of("north"), name="clean")

    await simulated_mesh.start(centre(CLEAN), north)
    await upload(simulated_mesh, "north")
    await simulated_mesh.advance(10)
    assert await totals(simulated_mesh) == [10]


async def test_a_writer_behind_a_link_counts(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    site = await mesh.add_site("field")
    await mesh.link(site, back=["*/taxi/fares"])
    await mesh.start(centre(FARES.at_site("field")))
    await site.start("north", ("south", declares), ("west", declares))
    site.kill("west")
    await upload(site, "north")
    await mesh.advance(10)
    await upload(site, "south")
    assert await totals(mesh) == []
    await mesh.advance(110)
    assert await totals(mesh) == [20]
