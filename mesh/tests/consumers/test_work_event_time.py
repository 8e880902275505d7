"""Event time in partitioned work."""

from __future__ import annotations

import pytest
from meshfold.core import Graph, route, sum_, value
from meshfold.testing import SimulatedMesh
from simulated_work import NUMBERS, RESULTS, Plant

POSITIVE = route("plant", "line", "positive", schema=NUMBERS.schema, layer="internal")


def sums(graph: Graph) -> None:
    graph.pipe(NUMBERS).filter(value > 0).into(POSITIVE)
    graph.pipe(POSITIVE).window(width="1s", aggregate=sum_()).into(RESULTS)


@pytest.mark.parametrize("is_killed", [False, True])
async def test_the_windows_of_a_partition_close_by_the_events_of_another(
    simulated_mesh: SimulatedMesh, is_killed: bool
) -> None:
    plant = await Plant.start(simulated_mesh)
    await plant.workers(lambda node: node.pipeline("sums", partitions=3)(sums))
    bridge = await plant.source.share(NUMBERS).ready()
    plant.source.graph.publish_many(NUMBERS, range(1, 9), times=[5] * 8, keys=list("abcdefgh"))
    await bridge.reached("durable")
    plant.source.graph.publish(NUMBERS, 100, time=2 * 10**9, key="a")
    if is_killed:
        await simulated_mesh.until(lambda: plant.results)
        simulated_mesh.kill("w1")
        await simulated_mesh.restart("w1")
    await simulated_mesh.until(lambda: len(plant.results) >= 8, 60)
    assert sorted(plant.results) == list(range(1, 9))
