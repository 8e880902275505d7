"""Each key of a route belongs to the first node whose source reads it."""

import pytest

import meshfold as mf
from meshfold.testing import SimulatedSource
from meshfold_mesh.connectors.claimed_keys import RETRY_S
from meshfold_mesh.connectors.side_routes import refused_route
from meshfold_mesh.voter.store.declarations.key_claims import RECLAIM_S

RULES = """
    roles.all = { publishes = ["plant/>"], reads = ["plant/>"], reads_since = 2020-01-01, leads = ["*"] }
    nodes.all = ["*"]
"""
pytestmark = [pytest.mark.slow, pytest.mark.mesh(rules=RULES)]

LOADS = mf.route("plant/press/load", float, retention="7d")


def gateway(device, **options):
    async def app(node, stop):
        node.source("plc", device.connector(replays=True), into=LOADS, **options)

    return app


async def send(mesh, device, **values):
    for key, value in values.items():
        device.send(value, key=key)
    await mesh.advance(3)


async def stored(mesh):
    return [(event.key, event.value) for event in await mesh.node("reader").history(LOADS)]


async def start_two(mesh):
    north = SimulatedSource()
    south = SimulatedSource()
    await mesh.start("reader", ("north", gateway(north)), ("south", gateway(south)))
    await send(mesh, north, load=20.0)
    return north, south


async def test_the_second_source_of_a_key_is_refused_until_the_first_is_retired(simulated_mesh):
    mesh = simulated_mesh
    north, south = await start_two(mesh)
    await send(mesh, south, load=900.0, speed=5.0)
    await send(mesh, north, load=21.0, speed=6.0)
    assert await stored(mesh) == [("load", 20.0), ("speed", 5.0), ("load", 21.0)]
    reader = mesh.node("reader")
    assert not (await reader.history(LOADS)).gaps
    refused = [(event.key, event.value.payload) for event in await reader.history(refused_route(LOADS))]
    assert refused == [("load", b"900.0"), ("speed", b"6.0")]
    assert "such as 'load' of north" in str((await mesh.status()).problems)

    await mesh.stop("north")
    await mesh.advance(RETRY_S)
    await send(mesh, south, load=901.0)
    await mesh.command("node retire north")
    await mesh.advance(RETRY_S)
    await send(mesh, south, load=902.0)
    assert (await stored(mesh))[3:] == [("load", 902.0)]
    assert "such as 'load'" not in str((await mesh.status()).problems)


async def test_a_successor_has_the_keys_of_its_predecessor(simulated_mesh):
    mesh = simulated_mesh
    _, south = await start_two(mesh)
    north = SimulatedSource()
    await mesh.replace("north", gateway(north))
    await send(mesh, north, load=21.0)
    await send(mesh, south, load=900.0)
    assert await stored(mesh) == [("load", 20.0), ("load", 21.0)]


async def test_a_key_is_free_if_its_node_does_not_read_it_again_after_a_restart(simulated_mesh):
    mesh = simulated_mesh
    north, south = await start_two(mesh)
    await send(mesh, north, speed=5.0)
    await mesh.restart("north")
    await send(mesh, south, load=900.0, speed=900.0)
    await send(mesh, north, speed=6.0)
    await mesh.skip(RECLAIM_S)
    await mesh.advance(10)
    await send(mesh, south, load=901.0, speed=901.0)
    assert await stored(mesh) == [("load", 20.0), ("speed", 5.0), ("speed", 6.0), ("load", 901.0)]


async def test_an_offline_source_records_new_keys_and_claims_them_later(simulated_mesh):
    mesh = simulated_mesh
    north, south = await start_two(mesh)
    outage = mesh.disconnect("north")
    await send(mesh, north, speed=5.0)
    outage.end()
    await mesh.advance(RETRY_S)
    await send(mesh, north, speed=6.0)
    await send(mesh, south, speed=900.0)
    assert await stored(mesh) == [("load", 20.0), ("speed", 5.0), ("speed", 6.0)]


async def test_sources_that_fail_over_for_each_other_share_their_keys(simulated_mesh):
    mesh = simulated_mesh
    north = SimulatedSource()
    south = SimulatedSource()
    await mesh.start("reader", ("north", gateway(north, failover=True)))
    await send(mesh, north, load=20.0)
    await mesh.start(("south", gateway(south, failover=True)))
    mesh.kill("north")
    await mesh.advance(15)
    await send(mesh, south, load=21.0)
    assert await stored(mesh) == [("load", 20.0), ("load", 21.0)]
