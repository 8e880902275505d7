"""Purged events stay purged, and a purge removes no event that the store did not have."""

import shutil

import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

LITRES = mf.route("edge/tank/litres", int, retention="7d")
PURGE = f"route purge {LITRES.text} --yes"


async def publish(edge: mf.Node, *values: int) -> None:
    for value in values:
        await edge.publish(LITRES, value, until="broker")


async def stored(mesh: SimulatedMesh) -> list[int]:
    await mesh.advance(20)
    office = mesh.node("office")
    assert office is not None
    return list((await office.history(LITRES)).values)


@pytest.mark.soak_variants
@pytest.mark.parametrize(("end", "idle_s"), [("stop", 1), ("stop", 20), ("kill", 0), ("none", 0)])
async def test_neither_the_producer_nor_a_refill_stores_purged_events_again(
    simulated_mesh: SimulatedMesh, end: str, idle_s: int
) -> None:
    mesh = simulated_mesh
    edge, _ = await mesh.start("edge", "office")
    await publish(edge, 1, 2, 3)
    await mesh.advance(idle_s)
    if end == "stop":
        await mesh.stop(edge)
    elif end == "kill":
        mesh.kill(edge)
    await mesh.command(PURGE)
    if end != "none":
        edge = await mesh.restart("edge")
    await publish(edge, 4)
    if end == "none":
        # At the low reporting rate, it takes that long to learn of the purge.
        await mesh.advance(60)
    assert await stored(mesh) == [4]
    mesh.wipe_broker()
    assert await stored(mesh) == [4]


async def test_events_that_were_never_sent_outlast_a_purge(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    edge, _ = await mesh.start("edge", "office")
    await publish(edge, 1, 2)
    offline = mesh.disconnect(edge)
    await mesh.advance(30)
    await edge.publish(LITRES, 3)
    mesh.kill(edge)
    await mesh.command(PURGE)
    offline.end()
    await mesh.restart("edge")
    assert await stored(mesh) == [3]


@pytest.mark.parametrize("time", [None, 5])
async def test_a_purged_outbox_does_not_declare_its_route_again(
    simulated_mesh: SimulatedMesh, time: int | None
) -> None:
    mesh = simulated_mesh
    edge = await mesh.start("edge")
    await (edge.publish(LITRES, 1) if time is None else edge.publish(LITRES, 1, time=time))
    await mesh.stop(edge)
    await mesh.command(PURGE)
    await mesh.restart("edge")
    await mesh.advance(20)
    assert "no declaration" in (await mesh.command(PURGE, check=False)).err


async def test_a_declaration_that_a_backup_lacks_is_not_taken_for_purged(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    edge, _ = await mesh.start("edge", "office")
    await publish(edge, 1)
    await mesh.stop(edge)
    await mesh.command(PURGE)
    backup = mesh.root_key.with_name("hub.backup")
    await mesh.command(f"voter backup {backup} --state-dir {mesh.folder('hub')}")
    edge = await mesh.restart("edge")
    await publish(edge, 2)
    await mesh.stop(edge)
    mesh.kill("hub")
    mesh.wipe_broker()
    shutil.rmtree(mesh.folder("hub"))
    await mesh.command(
        f"voter restore {backup} --state-dir {mesh.folder('hub')} --key-file {mesh.root_key} --yes"
    )
    await mesh.restart("hub")
    await publish(await mesh.restart("edge"), 3)
    assert await stored(mesh) == [2, 3]


@pytest.mark.parametrize("idle_s", [0, 20])
async def test_a_handler_on_the_producer_gets_no_purged_events(
    simulated_mesh: SimulatedMesh, idle_s: int
) -> None:
    mesh = simulated_mesh
    edge = await mesh.start("edge")
    await publish(edge, 1, 2, 3)
    await mesh.advance(idle_s)
    await mesh.stop(edge)
    await mesh.command(PURGE)
    handled: list[int] = []

    async def app(node: mf.Node, stop: object) -> None:
        node.on(LITRES, name="show", since="first")(handled.append)
        await publish(node, 4)

    await mesh.restart("edge", app)
    await mesh.until(lambda: 4 in handled)
    assert handled == [4]


async def test_a_purge_takes_one_route_at_a_time(simulated_mesh: SimulatedMesh) -> None:
    result = await simulated_mesh.command("route purge {device}/water/litres --yes", check=False)
    assert result.code and "one route at a time" in result.err
