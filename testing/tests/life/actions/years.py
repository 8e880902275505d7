"""Days and months that pass."""

from __future__ import annotations

import contextlib
from datetime import UTC, datetime
from random import Random

from meshfold.testing import CommandFailed

from testing.tests.life.model.recovery import REPETITIONS
from testing.tests.life.model.violation import RECORD_S
from testing.tests.life.plant import BROKER, Plant


async def _renew_issuers(plant: Plant) -> None:
    for name in plant.voters:
        await plant.mesh.command(f"renew --dir {plant.mesh.folder(name)} --key-file {plant.mesh.root_key}")


async def _switch_off_for(plant: Plant, days: int) -> None:
    """Let time pass while the apps are off. The voters run only when the operator renews their issuers."""
    async with plant.switched_off(*plant.apps):
        for begin in range(0, days, 75):
            async with plant.switched_off(*plant.voters, BROKER):
                await plant.skip(f"{min(75, days - begin)}d")
            await plant.mesh.advance(3)
            await _renew_issuers(plant)
    with plant.trouble("grants have ended"):
        await plant.mesh.advance(3)
        # A node that has not come back gets none. The model reports it.
        with contextlib.suppress(CommandFailed):
            await plant.issue_grants()


async def hours_pass(plant: Plant, dice: Random) -> None:
    await plant.skip(f"{dice.randint(2, 12)}h")


async def days_pass(plant: Plant, dice: Random) -> None:
    """That is more than a login, a key epoch and the retention last."""
    await plant.skip(f"{dice.randint(8, 12)}d")


async def a_month_passes(plant: Plant, dice: Random) -> None:
    """The first grants end. Sometimes the apps are restarted afterwards."""
    await plant.skip(f"{dice.randint(31, 45)}d")
    if dice.random() < 0.5:
        await plant.restart(*plant.apps)


async def months_pass_with_an_operator(plant: Plant, dice: Random) -> None:
    for _ in range(REPETITIONS + 1):
        await plant.skip("22d")
        await _renew_issuers(plant)
        await plant.issue_grants()
        await plant.catch_up()
        await plant.measure("three weeks")


async def months_pass_unattended(plant: Plant, dice: Random) -> None:
    await plant.skip("100d")


async def weekend_off(plant: Plant, dice: Random) -> None:
    async with plant.switched_off(dice.choice(plant.gateways)):
        await plant.skip("60h")


async def weekend_paused(plant: Plant, dice: Random) -> None:
    name = dice.choice(plant.gateways)
    async with plant.claim(name):
        with plant.trouble("pause", halts=(name,)), plant.mesh.pause(name):
            await plant.skip("60h")


async def boot_in_1970(plant: Plant, dice: Random) -> None:
    """A gateway without a battery for its clock was off over a weekend, and no time server answers."""
    name = dice.choice(plant.gateways)
    with plant.trouble("wrong clock"):
        async with plant.switched_off(name):
            await plant.skip("60h")
            wrong_clock = plant.mesh.set_clock(name, datetime(1970, 1, 2, tzinfo=UTC))
        with wrong_clock:
            await plant.mesh.advance(RECORD_S + 5)


async def long_outage(plant: Plant, dice: Random) -> None:
    async with plant.switched_off(BROKER):
        await plant.skip("2h")
        await plant.mesh.advance(RECORD_S + 5)


async def outage_after_a_weekend_off(plant: Plant, dice: Random) -> None:
    await weekend_off(plant, dice)
    await plant.recover()
    async with plant.switched_off(BROKER):
        await plant.skip("2d")


async def sleep_for_half_a_year(plant: Plant, dice: Random) -> None:
    await _switch_off_for(plant, 180)


async def sleep_for_half_a_year_later(plant: Plant, dice: Random) -> None:
    """The sleep begins in the eighth month of the nodes' lives."""
    await _switch_off_for(plant, 215)
    await plant.catch_up()
    await _switch_off_for(plant, 180)
