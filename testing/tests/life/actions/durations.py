"""How long an action lasts."""

from random import Random
from typing import Final

from testing.tests.life.model.violation import SHOW_S
from testing.tests.life.plant import Plant

#: The share of faults that last until `status` has to show them.
LASTING: Final = 0.25


async def a_moment(plant: Plant, dice: Random) -> None:
    """Wait for a time that may be shorter or longer than a lease."""
    await plant.mesh.advance(dice.choice((0.3, 1.0, 3.0, 7.0)) * dice.uniform(0.7, 1.3))


async def until_it_shows(plant: Plant) -> None:
    """Wait until `status` has to show the present fault, and look."""
    await plant.mesh.advance(SHOW_S + 0.1)
    await plant.look_at_status()


async def a_while(plant: Plant, dice: Random) -> None:
    if dice.random() < LASTING:
        await until_it_shows(plant)
    else:
        await a_moment(plant, dice)
