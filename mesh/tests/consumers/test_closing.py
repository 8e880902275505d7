"""A pipeline with failover publishes its results before it closes, because it may have no successor."""

import pytest

from mesh.tests.support.simulated_consumers import NUMBERS, RESULTS, Plant
from meshfold.core import Graph, route
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

COPIES = route("plant/line/copies", int, retention="7d")


@pytest.mark.soak_variants
@pytest.mark.parametrize("pause_s", [0.0, 0.05, 0.15])
async def test_results_are_published_at_whatever_step_of_a_checkpoint_it_is_closed(
    simulated_mesh: SimulatedMesh, pause_s: float
) -> None:
    mesh = simulated_mesh
    plant = await Plant.start(mesh)
    copies = plant.collect(COPIES)
    worker = await mesh.start("worker")
    processed: list[int] = []

    def record(number: int) -> int:
        processed.append(number)
        return number

    @worker.pipeline("sums", failover=True)
    def pipeline(graph: Graph) -> None:
        graph.pipe(NUMBERS).map(record).into(RESULTS)
        graph.pipe(NUMBERS).into(COPIES)

    await plant.store([1])
    await plant.has([1])
    with mesh.delay(worker, "50ms"):
        await plant.store([2])
        await mesh.until(lambda: 2 in processed)
        await mesh.advance(pause_s)
        await pipeline.close()
    await mesh.advance("5s")
    assert plant.results == copies == [1, 2]
