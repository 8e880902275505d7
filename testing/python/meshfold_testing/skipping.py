"""Fast-forwards through long periods by jumping all clocks.

Each jump is short enough that logins and keys are renewed before they expire.
"""

import asyncio
from typing import Final

from meshfold_mesh.member.enrolment.local_enrolment import LOGIN_S, extension_ms
from meshfold_testing.machine.scheduler import nanoseconds
from meshfold_testing.simulation import Simulation

__all__ = ("skip",)

#: A jump is less than a third of the life of a login, which is renewed in its last third.
LOGIN_PART: Final = 0.33
#: The other renewals need shorter jumps than the life of a key, which is a week.
JUMP_S_MAX: Final = 3 * 86_400.0
#: Seconds of normal life after each jump, and after the last.
MOMENT_S: Final = 0.8
LAST_S: Final = 15.0
#: Before a jump, wait this long for responses in flight, which would otherwise appear to have timed out.
QUIET_S: Final = 0.001
QUIET_TRIES: Final = 100


async def skip(simulation: Simulation, seconds: float, grace_ms: int) -> None:
    """Advance simulated time by `seconds`, in jumps.

    :param grace_ms: the shortest grace period of all sites. With a longer one, logins last longer
    """
    scheduler = simulation.scheduler
    end_ns = scheduler.now_ns + nanoseconds(seconds)
    jump_ns = nanoseconds(min(JUMP_S_MAX, LOGIN_PART * (LOGIN_S + extension_ms(grace_ms) / 1000)))
    # After each jump, nodes warn that they have not heard of each other.
    with simulation.timeline.without_repeated_warnings():
        while end_ns - scheduler.now_ns > nanoseconds(2 * LAST_S):
            await _quiet(simulation)
            scheduler.now_ns = min(scheduler.now_ns + jump_ns, end_ns - nanoseconds(LAST_S))
            await asyncio.sleep(MOMENT_S)
        await asyncio.sleep((end_ns - scheduler.now_ns) / 1e9)


async def _quiet(simulation: Simulation) -> None:
    for _ in range(QUIET_TRIES):
        if simulation.scheduler.is_idle and not simulation.network.in_flight:
            return
        await asyncio.sleep(QUIET_S)
