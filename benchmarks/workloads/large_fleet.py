"""The longest turn of the leading voter's event loop, in a simulated mesh of 10,000 devices.

The simulation runs all processes in one, so the time of its full garbage collections is not included.
"""

import sys
import time
from typing import Final
from unittest.mock import patch

from benchmarks.workloads.bench import Comparison
from mesh.tests.support.large_fleet import GRACE, RULES, VOTERS, run_fleet
from meshfold.testing import SimulatedMesh, simulate
from meshfold_ops.cli.status import HEALTHY_QUERIED_MAX
from meshfold_testing.machine.event_loop import EventLoop

__all__ = ("measure",)

DEVICES: Final = 10_000
#: In a smaller fleet, `status` would query the light devices, which do not hear their own heartbeats.
QUICK_DEVICES: Final = HEALTHY_QUERIED_MAX + 1


class _Turns:
    """The longest turn of the leader in each phase. After its loss, that of any voter."""

    def __init__(self) -> None:
        self.longest_s: dict[str, float] = {}
        self._phase = ""
        self._leaders: tuple[str, ...] = ()

    def begin(self, phase: str, leader: str) -> None:
        sys.stderr.write(f"  {phase}\n")
        self._phase = phase
        self._leaders = VOTERS if phase == "loss of the leader" else (leader,)

    def record(self, machine: str, seconds: float) -> None:
        if machine in self._leaders and self._phase != "end":
            self.longest_s[self._phase] = max(seconds, self.longest_s.get(self._phase, 0.0))


def measure(*, quick: bool) -> list[Comparison]:
    """Run the fleet, and check its totals."""
    turns = _Turns()
    take_turn = EventLoop.take_turn

    def timed_turn(loop: EventLoop) -> None:
        start_s = time.thread_time()
        take_turn(loop)
        turns.record(loop.process.machine.name, time.thread_time() - start_s)

    async def run(mesh: SimulatedMesh) -> None:
        totals = await run_fleet(mesh, QUICK_DEVICES if quick else DEVICES, turns.begin)
        assert totals.computed == totals.published and not totals.taints, totals

    with patch.object(EventLoop, "take_turn", timed_turn):
        simulate(run, voters=VOTERS, grace=GRACE, rules=RULES)
    return [
        Comparison(f"the leader's longest turn: {phase}", "ms", seconds * 1e3)
        for phase, seconds in turns.longest_s.items()
    ]
