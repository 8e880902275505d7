"""Nodes that restart while they are offline, and hosts that lose power with unsynced data."""

from random import Random
from typing import Final

from testing.tests.life.actions.durations import a_moment
from testing.tests.life.gateway import TICK_S
from testing.tests.life.line_pc import LINE_PC
from testing.tests.life.model.history import FIRST_GATEWAY
from testing.tests.life.plant import BROKER, Plant

#: Seconds that a server loses if it syncs less often than the voters save a checkpoint.
LONG_S: Final = 10.0


async def _restart_offline(plant: Plant, dice: Random, name: str) -> None:
    with plant.trouble("cut", shows=name), plant.mesh.disconnect(name):
        for _ in range(dice.choice((1, 2, 6))):
            await plant.mesh.advance(dice.uniform(0.5, 2) * TICK_S)
            await plant.restart(name, kill=dice.random() < 0.5)
        await a_moment(plant, dice)


async def gateway_restarts_offline(plant: Plant, dice: Random) -> None:
    """It goes on publishing readings, which reach its pipeline and its sink before they reach the store."""
    await _restart_offline(plant, dice, FIRST_GATEWAY)


async def line_pc_restarts_offline(plant: Plant, dice: Random) -> None:
    await _restart_offline(plant, dice, LINE_PC)


async def power_cut(plant: Plant, dice: Random) -> None:
    """The server, the voters and the gateways share a host, whose server syncs only every few seconds."""
    mesh = plant.mesh
    host = (BROKER, *plant.voters, *plant.gateways)
    async with plant.claim(*host):
        is_long = dice.random() < 0.2
        await mesh.advance(dice.uniform(0, 5) + LONG_S * is_long)
        # At worst, the server loses a reading that is confirmed,
        # and that came after the voters' last checkpoint.
        readings = len(plant.history.readings)
        await mesh.until(lambda: len(plant.history.readings) > readings, within="10m")
        age_s = dice.uniform(2.0, 2.4)
        await mesh.advance(age_s)
        with plant.trouble("power cut", halts=host):
            plant.history.store_damaged_at.append(mesh.elapsed_s)
            mesh.cut_power(*host, unsynced=LONG_S if is_long else age_s + 0.1)
            await a_moment(plant, dice)
            for name in host:
                mesh.launch(name)


async def broker_loses_its_end(plant: Plant, dice: Random) -> None:
    """Only the server loses power, so the voters have counted what it loses. It may happen twice in a row."""
    mesh = plant.mesh
    async with plant.claim(BROKER):
        for _ in range(dice.choice((1, 1, 2))):
            await mesh.advance(dice.uniform(1, LONG_S))
            with plant.trouble("power cut", halts=(BROKER,)):
                plant.history.store_damaged_at.append(mesh.elapsed_s)
                mesh.cut_power(BROKER, unsynced=dice.choice((1, 3, LONG_S)))
                await a_moment(plant, dice)
                mesh.launch(BROKER)
