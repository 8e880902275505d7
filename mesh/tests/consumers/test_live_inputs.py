"""Pipelines that have both live and durable inputs."""

import asyncio
import time
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.simulated_consumers import NUMBERS, RESULTS, Plant
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

TICKS = mf.route("plant/line/ticks", int)
TOCKS = mf.route("plant/line/tocks", int)


@pytest.mark.soak_variants
@pytest.mark.parametrize("options", [{}, {"failover": True}, {"partitions": 1}], ids=str)
async def test_a_busy_live_input_does_not_starve_the_durable_one(
    simulated_mesh: SimulatedMesh, options: dict[str, Any]
) -> None:
    plant = await Plant.start(simulated_mesh)
    worker = await simulated_mesh.start("worker")
    ticks: list[int] = []

    def slow(tick: int) -> int:
        time.sleep(0.2)
        ticks.append(tick)
        return tick

    def build(graph: mf.Graph) -> None:
        graph.pipe(TICKS).map(slow).into(TOCKS)
        graph.pipe(NUMBERS).map(abs).into(RESULTS)

    await worker.pipeline("both", **options)(build).ready()
    await simulated_mesh.advance(2)
    await plant.source.bridge.share(TICKS).ready()
    for tick in range(60):
        plant.source.bridge.graph.publish(TICKS, tick)
        await asyncio.sleep(0.15)
        if tick == 10:
            await plant.store([1, 2])
    assert plant.results == [1, 2]
    await simulated_mesh.until(lambda: len(ticks) == 60)
