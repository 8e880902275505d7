"""Faults of the network, of processes, of disks, of clocks and of the broker."""

from random import Random
from typing import Literal

from meshfold_testing.machine.scheduler import START_NS
from testing.tests.life.actions.durations import a_moment, a_while, until_it_shows
from testing.tests.life.model.violation import RECORD_S
from testing.tests.life.plant import BROKER, Plant


def _any_node(plant: Plant, dice: Random) -> str:
    # Workers are drawn twice as often: most can go wrong there.
    return dice.choice([*plant.voters, *plant.apps, *plant.workers])


async def cut(plant: Plant, dice: Random) -> None:
    name = _any_node(plant, dice)
    with plant.trouble("cut", shows=name), plant.mesh.disconnect(name):
        await a_while(plant, dice)


async def cut_one_way(plant: Plant, dice: Random) -> None:
    name = _any_node(plant, dice)
    directions: tuple[Literal["in", "out"], ...] = ("in", "out")
    with (
        plant.trouble("cut one way", shows=name),
        plant.mesh.disconnect(name, direction=dice.choice(directions)),
    ):
        await a_while(plant, dice)


async def cut_most_voters(plant: Plant, dice: Random) -> None:
    with plant.trouble("cut most voters", shows=""), plant.mesh.disconnect(*dice.sample(plant.voters, 2)):
        await a_while(plant, dice)


async def cut_between_sites(plant: Plant, dice: Random) -> None:
    with plant.trouble("cut between sites"), plant.mesh.disconnect(dice.choice(("relay", "link-1"))):
        await a_while(plant, dice)


async def kill_link(plant: Plant, dice: Random) -> None:
    async with plant.switched_off("link-1", kill=True):
        await a_moment(plant, dice)


async def delay(plant: Plant, dice: Random) -> None:
    with plant.trouble("delay"), plant.mesh.delay(_any_node(plant, dice), dice.choice((0.05, 0.3, 1.5))):
        await a_while(plant, dice)


async def bandwidth(plant: Plant, dice: Random) -> None:
    mesh = plant.mesh
    name = _any_node(plant, dice)
    with plant.trouble("bandwidth"):
        with mesh.bandwidth(name, dice.choice((2000, 20_000))):
            await a_while(plant, dice)
        # What is in the queue of the line still arrives slowly, and holds up all that follows.
        busy_until_ns = max(mesh._program(name).machine.busy_until_ns.values(), default=0)
        await mesh.advance(max(0.0, (busy_until_ns - START_NS) / 1e9 - mesh.elapsed_s))


async def kill(plant: Plant, dice: Random) -> None:
    name = _any_node(plant, dice)
    async with plant.switched_off(name, kill=True, shows=name):
        await a_while(plant, dice)


async def restart(plant: Plant, dice: Random) -> None:
    async with plant.switched_off(_any_node(plant, dice)):
        await a_moment(plant, dice)


async def power_failure(plant: Plant, dice: Random) -> None:
    async with plant.switched_off(BROKER, *plant.voters, *plant.apps, kill=True):
        await a_moment(plant, dice)


async def pause(plant: Plant, dice: Random) -> None:
    name = _any_node(plant, dice)
    async with plant.claim(name):
        with plant.trouble("pause", shows=name, halts=(name,)), plant.mesh.pause(name):
            await a_while(plant, dice)


async def fill_disk(plant: Plant, dice: Random) -> None:
    name = _any_node(plant, dice)
    with plant.trouble("full disk", shows=name, halts=(name,), may_end=(name,)), plant.mesh.fill_disk(name):
        await a_while(plant, dice)


async def set_clock(plant: Plant, dice: Random) -> None:
    name = dice.choice(plant.apps)
    error = dice.choice(("-2d", "-10m", "+30s", "+1h"))
    # It can take a minute to find an error that causes no rejection, or one at the low reporting rate.
    shows = None if error == "+30s" or name in plant.gateways else name
    with plant.trouble("wrong clock", shows=shows), plant.mesh.set_clock(name, error):
        await a_while(plant, dice)


async def restart_broker(plant: Plant, dice: Random) -> None:
    async with plant.switched_off(BROKER, kill=dice.random() < 0.5, shows=""):
        await a_while(plant, dice)


async def wipe_broker(plant: Plant, dice: Random) -> None:
    async with plant.claim(BROKER):
        with plant.trouble("wiped broker"):
            plant.history.store_damaged_at.append(plant.mesh.elapsed_s)
            plant.mesh.wipe_broker()


async def wipe_broker_without_gateway(plant: Plant, dice: Random) -> None:
    """The readings of a gateway that is stopped stay lost, so `status` must say so until it returns."""
    name = dice.choice(plant.gateways)
    async with plant.claim(BROKER, name):
        with plant.trouble("lost readings", shows="the store has lost", halts=(name,), leaves=(name,)):
            await plant.mesh.stop(name)
            plant.history.store_damaged_at.append(plant.mesh.elapsed_s)
            plant.mesh.wipe_broker()
            await until_it_shows(plant)
            plant.mesh.launch(name)


async def boot_without_network(plant: Plant, dice: Random) -> None:
    name = dice.choice(plant.gateways)
    with plant.trouble("cut", shows=name), plant.mesh.disconnect(name):
        await plant.restart(name)
        await until_it_shows(plant)
        await plant.mesh.advance(RECORD_S)


async def start_without_broker(plant: Plant, dice: Random) -> None:
    async with plant.switched_off(BROKER):
        await plant.restart(dice.choice(plant.gateways))
        await plant.mesh.advance(RECORD_S + 5)
