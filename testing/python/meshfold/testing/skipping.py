"""Steps over a long time in jumps of all clocks."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from meshfold.testing.machine.scheduler import nanoseconds
from meshfold.testing.programs import BrokerProgram
from meshfold.testing.simulation import Simulation

__all__ = ("skip",)

#: A jump is this part of the life of the shortest login, so that each is renewed before it ends.
LOGIN_PART: Final = 1 / 4
JUMP_S_MIN: Final = 3600.0
JUMP_S_MAX: Final = 6 * 3600.0
#: Seconds of normal life after each jump, and after the last.
MOMENT_S: Final = 1.0
LAST_S: Final = 15.0
#: A jump waits so long for answers that are on their way, which would look late after it.
QUIET_S: Final = 0.001
QUIET_TRIES: Final = 100


async def skip(simulation: Simulation, brokers: Sequence[BrokerProgram], seconds: float) -> None:
    """Return when so many simulated seconds have passed."""
    scheduler = simulation.scheduler
    end_ns = scheduler.now_ns + nanoseconds(seconds)
    while end_ns - scheduler.now_ns > nanoseconds(2 * LAST_S):
        await _quiet(simulation)
        scheduler.now_ns = min(scheduler.now_ns + nanoseconds(_jump_s(brokers)), end_ns - nanoseconds(LAST_S))
        await asyncio.sleep(MOMENT_S)
    await asyncio.sleep((end_ns - scheduler.now_ns) / 1e9)


async def _quiet(simulation: Simulation) -> None:
    for _ in range(QUIET_TRIES):
        if simulation.scheduler.is_idle and not simulation.network.under_way:
            return
        await asyncio.sleep(QUIET_S)


def _jump_s(brokers: Sequence[BrokerProgram]) -> float:
    running = [program.broker for program in brokers if program.is_running and program.broker is not None]
    lives_s = [life_s for broker in running if (life_s := broker.shortest_login_s()) is not None]
    return max(JUMP_S_MIN, min([JUMP_S_MAX, *(life_s * LOGIN_PART for life_s in lives_s)]))
