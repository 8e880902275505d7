"""What a quiet member costs the leading voter, counted in lines of Python so that speed does not matter."""

import sys
from collections import Counter
from types import FrameType
from typing import Any

import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh
from meshfold_testing.machine.scheduler import current

KWH = mf.route("{device}/power/kwh", int, retention="7d")
RULES = """
roles.device = { publishes = ["{self}/power/kwh"] }
nodes.device = ["device-*"]
"""
DEVICES = 6
MINUTES = 2
#: For each device and minute. A job that visits every member once a second needs about 1,000.
LINES_MAX = 2400

pytestmark = [pytest.mark.slow, pytest.mark.mesh(rules=RULES)]


async def lines_of_leader(mesh: SimulatedMesh) -> Counter[str]:
    """Let some minutes pass, and return the lines that the voter runs, by module."""
    lines = Counter[str]()

    def count(frame: FrameType, event: str, _: object) -> Any:
        module = frame.f_globals.get("__name__", "")
        is_product = module.startswith("meshfold_") and not module.startswith("meshfold_testing")
        if not is_product or current.process is None or current.process.machine.name != "hub":
            return None
        lines[module] += event == "line"
        return count

    earlier = sys.gettrace()
    sys.settrace(count)
    try:
        await mesh.advance(60 * MINUTES)
    finally:
        sys.settrace(earlier)
    return lines


async def test_a_quiet_device_costs_the_leader_little(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    counts: list[Counter[str]] = []
    for numbers in (range(2), range(2, 2 + DEVICES)):
        for device in await mesh.start(*(f"device-{number}" for number in numbers)):
            await device.publish(KWH.of(device.name), 1, until="broker")
        await mesh.advance(150)
        counts.append(await lines_of_leader(mesh))
    added = {module: lines // (DEVICES * MINUTES) for module, lines in (counts[1] - counts[0]).most_common()}
    assert 0 < sum(added.values()) <= LINES_MAX, f"{sum(added.values())}: {added}"
