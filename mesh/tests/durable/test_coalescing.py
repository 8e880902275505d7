"""A reader that catches up on single events verifies few signatures,
and gets what it would have got one by one.
"""

import time
from typing import Any

import pytest

from mesh.tests.support.simulated_consumers import NUMBERS, Plant, doubling, failover_pipeline
from meshfold.testing import SimulatedMesh
from meshfold_security import Opener

pytestmark = pytest.mark.slow

EVENTS = 120


@pytest.fixture
async def plant(simulated_mesh: SimulatedMesh) -> Plant:
    plant = await Plant.start(simulated_mesh)
    shared = await plant.source.bridge.share(NUMBERS).ready()
    for number in range(EVENTS):
        plant.source.bridge.graph.publish(NUMBERS, number, key=f"tag {number % 7}")
        await shared.reached("broker")
    return plant


async def test_a_backlog_of_single_events_needs_few_signatures(
    plant: Plant, monkeypatch: pytest.MonkeyPatch
) -> None:
    verified: list[object] = []
    verify = Opener.verify_stored

    def counting(*given: Any) -> object:
        verified.append(given)
        return verify(*given)

    monkeypatch.setattr(Opener, "verify_stored", counting)
    office = await plant.mesh.start("office")
    events: list[Any] = []
    office.bridge.graph.observe(NUMBERS, events.append)
    office.bridge.read(NUMBERS)
    await plant.mesh.until(lambda: len(events) == EVENTS)
    assert [(event.seq, event.value, event.key) for event in events] == [
        (number + 1, number, f"tag {number % 7}") for number in range(EVENTS)
    ]
    assert len(verified) < EVENTS / 4
    await plant.is_well()


async def test_work_repeats_nothing_if_the_beginning_of_its_run_has_expired(
    simulated_mesh: SimulatedMesh,
) -> None:
    def slow(number: int) -> int:
        time.sleep(0.03)
        return number

    plant = await Plant.start(simulated_mesh)
    shared = await plant.source.bridge.share(NUMBERS.with_options(retention="60s")).ready()
    for number in range(60):
        plant.source.bridge.graph.publish(NUMBERS, number)
        await shared.reached("broker")
        if number == 9:
            await plant.mesh.advance(45)
    await plant.workers(failover_pipeline(doubling(slow)))
    await plant.mesh.until(lambda: len(plant.results) >= 20, within=30)
    plant.mesh.kill("w1")
    await plant.mesh.advance(35)
    assert len(plant.results) < 60
    await plant.mesh.restart("w1")
    await plant.mesh.until(lambda: plant.results[-1] == 118, within=30)
    assert plant.results == [2 * number for number in range(60)]
    await plant.is_well()
