"""Days and months that pass."""

from datetime import UTC, datetime
from random import Random

from testing.tests.life.model.recovery import REPETITIONS
from testing.tests.life.model.violation import RECORD_S
from testing.tests.life.plant import BROKER, OFFICE, Plant


async def _switch_off_for(plant: Plant, days: int) -> None:
    """Let time pass while everything is off."""
    async with plant.switched_off(*plant.apps, *plant.voters, BROKER):
        await plant.skip(f"{days}d")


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
        await plant.mesh.command(f"grant issue {OFFICE} 'press/>' --action reads --for 1d")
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


async def three_years_pass(plant: Plant, dice: Random) -> None:
    """Nobody gives a command that changes anything.

    Each month something is switched off, for a moment or for long.
    """
    for month in range(36):
        await plant.skip(f"{dice.randint(25, 36)}d")
        await dice.choice(_OUTAGES)(plant, dice)
        await plant.recover()
        if month % 6 == 5:
            await plant.measure("half a year")


async def three_years_pass_with_voters_and_consumers(plant: Plant, dice: Random) -> None:
    await three_years_pass(plant, dice)


async def _restart_anything(plant: Plant, dice: Random) -> None:
    await plant.restart(dice.choice([*plant.apps, *plant.voters, BROKER]), kill=dice.random() < 0.5)


async def _a_machine_is_offline(plant: Plant, dice: Random) -> None:
    """It is a gateway, or one of several voters."""
    names = [*plant.gateways, *(plant.voters if len(plant.voters) > 1 else ())]
    async with plant.switched_off(dice.choice(names)):
        await plant.skip(f"{dice.randint(1, 40)}d")


async def _the_plant_is_closed(plant: Plant, dice: Random) -> None:
    async with plant.switched_off(*plant.apps, *plant.voters, BROKER):
        await plant.skip(f"{dice.choice((2, 20, 100))}d")


_OUTAGES = (_restart_anything, _restart_anything, weekend_paused, _a_machine_is_offline, _the_plant_is_closed)
