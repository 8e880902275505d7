"""Nodes that join, are retired, lose a right, or are copied.

Sites that lose a right. Keys that are rotated.
"""

import shutil
import tempfile
from pathlib import Path
from random import Random

from testing.tests.life.actions.durations import a_moment, until_it_shows
from testing.tests.life.gateway import TICK_S
from testing.tests.life.model.history import Period, RouteWithdrawn
from testing.tests.life.model.violation import REVOKE_S
from testing.tests.life.plant import HEAD_OFFICE, OFFICE, OTHER_SITE, Plant
from testing.tests.life.records import LIMITS, READINGS
from testing.tests.life.rules import link_rules
from testing.tests.life.worker import WRITE_S


async def rotate_keys(plant: Plant, dice: Random) -> None:
    with plant.trouble("key rotation"):
        # It fails if another action has taken the voters away.
        await plant.mesh.command("key rotate '>'", check=False)


async def rotate_keys_while_a_reader_is_offline(plant: Plant, dice: Random) -> None:
    async with plant.switched_off(OFFICE):
        await plant.mesh.advance(2 * TICK_S)
        await plant.mesh.command("key rotate '>'")
        await plant.mesh.advance(TICK_S)


async def retire_a_node_while_workers_are_offline(plant: Plant, dice: Random) -> None:
    name = await plant.add_visitor()
    async with plant.switched_off(*plant.workers):
        await plant.mesh.stop(name)
        await plant.retire(name)
        await plant.mesh.advance(TICK_S)


async def gateway_joins(plant: Plant, dice: Random) -> None:
    with plant.trouble("a node joins"):
        await plant.add_gateways(1)


async def gateway_is_retired(plant: Plant, dice: Random) -> None:
    """It goes on publishing for a while, as a stolen one would."""
    with plant.trouble("a node is retired"):
        (name,) = await plant.add_gateways(1)
        await a_moment(plant, dice)
        await plant.retire(name)
        plant.gateways.remove(name)
        await plant.mesh.advance(REVOKE_S + 2 * TICK_S)
        plant.history.sensors[name].end = plant.mesh.elapsed_s
        plant.history.outbox_lost_at[name] = plant.mesh.elapsed_s
        plant.mesh.kill(name)


async def reader_is_retired(plant: Plant, dice: Random) -> None:
    """It goes on trying to read for a while."""
    with plant.trouble("a node is retired"):
        name = await plant.add_visitor()
        await plant.mesh.advance(TICK_S)
        await plant.retire(name)
        await plant.mesh.advance(REVOKE_S + 2 * TICK_S)
        plant.mesh.kill(name)


async def leader_loses_its_permission(plant: Plant, dice: Random) -> None:
    name = plant.history.writes[-1].node
    with plant.trouble("a right is taken away"):
        await plant.let_write(name, allowed=False)
        await plant.mesh.advance(REVOKE_S + 2 * WRITE_S)
        await plant.let_write(name, allowed=True)


async def _rotations(plant: Plant) -> int:
    """Return how often the keys of the readings were rotated."""
    rows = (await plant.mesh.command("key ls --json")).json["epochs"]
    address = READINGS["first"].address
    return sum(row["epoch"] for row in rows if address.startswith(row["node"].removesuffix(">")))


async def _withdraw_the_readings(plant: Plant, links: str, shows: str | None) -> None:
    """Apply tables of `[links]` by which the other site gets no readings, and then the former ones."""
    mesh = plant.mesh
    before = await _rotations(plant)
    with plant.trouble("a site loses a right", shows=shows):
        await mesh.apply(plant.rules() + links)
        plant.record_permission(HEAD_OFFICE, "read", held=False)
        after = await _rotations(plant)
        plant.history.withdrawals.append(RouteWithdrawn(mesh.elapsed_s, OTHER_SITE, before, after))
        await until_it_shows(plant)
        plant.record_permission(HEAD_OFFICE, "read", held=True)
        await mesh.apply(plant.rules())


async def site_is_taken_out_of_the_rules(plant: Plant, dice: Random) -> None:
    await _withdraw_the_readings(plant, link_rules(OTHER_SITE, "oslo", READINGS["first"].text), OTHER_SITE)


async def site_loses_its_route(plant: Plant, dice: Random) -> None:
    """Another link gets the route, so the node that runs the links keeps its permissions."""
    links = link_rules(OTHER_SITE, OTHER_SITE, LIMITS.text)
    links += link_rules("oslo", "oslo", READINGS["first"].text)
    await _withdraw_the_readings(plant, links, None)


async def _restore(plant: Plant, name: str, *, ran_since: bool) -> None:
    folder = plant.mesh.folder(name)
    with tempfile.TemporaryDirectory() as shelf:
        image = Path(shelf, "image")
        async with plant.switched_off(name):
            shutil.copytree(folder, image)
            if ran_since:
                plant.mesh.launch(name)
                await plant.mesh.advance(3 * TICK_S)
                plant.mesh.kill(name)
                plant.history.outbox_lost_at[name] = plant.mesh.elapsed_s
                await plant.skip("1d")
            shutil.rmtree(folder)
            shutil.copytree(image, folder)


async def restore_a_fresh_image(plant: Plant, dice: Random) -> None:
    """A node moves to a new disk."""
    await _restore(plant, dice.choice(plant.apps), ran_since=False)


async def restore_an_old_image(plant: Plant, dice: Random) -> None:
    await _restore(plant, dice.choice(plant.gateways), ran_since=True)


async def clone_is_refused(plant: Plant, dice: Random) -> None:
    """The disk of a gateway is copied, and both run. The operator decides for the original."""
    mesh = plant.mesh
    name = dice.choice(plant.gateways)
    copy = plant.new_name("copy")
    with plant.trouble("clone"):
        async with plant.switched_off(name):
            mesh.clone(name, copy)
        plant.world.releases[copy] = plant.release
        plant.history.sensors[copy] = Period(mesh.elapsed_s)
        plant.record_permission(copy, "publish", held=True)
        mesh.launch(copy, plant.gateway_app(copy))
        await mesh.advance(3 * TICK_S)
        original = mesh.node(name)
        assert original is not None
        await mesh.command(f"node decide {name} {original.incarnation}")
        plant.record_permission(copy, "publish", held=False)
        await mesh.advance(REVOKE_S + 3 * TICK_S)
        plant.history.sensors[copy].end = mesh.elapsed_s
        plant.history.outbox_lost_at[copy] = mesh.elapsed_s
        mesh.kill(copy)
