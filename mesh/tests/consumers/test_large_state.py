"""The cost of a pipeline with a large state follows what changes, and its standby is ready for a takeover."""

import time
from collections.abc import Callable
from typing import Any

import pytest

from mesh.tests.support.simulated_consumers import NUMBERS, RESULTS, Plant, failover_pipeline
from meshfold.core import Graph, sum_, value
from meshfold.testing import SimulatedMesh
from meshfold_core.operators.state_changes import StateChanges
from meshfold_mesh.consumers.failover import changelog, failover_supervisor
from meshfold_mesh.consumers.failover.changelog import ChangelogReader

pytestmark = pytest.mark.slow

KEYS = 4000


@pytest.fixture
def read_bytes(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The size of each record that a node reads from a changelog. 16 KiB count as a large state."""
    sizes: list[int] = []
    apply = ChangelogReader.apply

    def noting(reader: ChangelogReader, batch: Any) -> bool:
        sizes.append(len(batch.payload))
        return apply(reader, batch)

    monkeypatch.setattr(ChangelogReader, "apply", noting)
    for module in (changelog, failover_supervisor):
        monkeypatch.setattr(module, "LARGE_STATE_BYTES", 16 * 1024)
    return sizes


async def filled(mesh: SimulatedMesh, total: Callable[..., Any], **options: Any) -> Plant:
    def build(graph: Graph) -> None:
        total(graph.pipe(NUMBERS)).filter(value > 0).into(RESULTS)

    plant = await Plant.start(mesh)
    await plant.source.bridge.share(NUMBERS).ready()
    plant.source.bridge.graph.publish_many(NUMBERS, [0] * KEYS, keys=[f"meter {n}" for n in range(KEYS)])
    await plant.workers(failover_pipeline(build, **options), failover_pipeline(build, **options))
    await mesh.advance(15)
    return plant


async def add_one_at_a_time(plant: Plant, times: int) -> None:
    for _ in range(times):
        before = len(plant.results)
        plant.source.bridge.graph.publish(NUMBERS, 1, key="meter 7")
        await plant.mesh.until(lambda: len(plant.results) > before, within=30)  # noqa: B023 - it is called at once


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    "total",
    [
        lambda source: source.scan(sum_()),
        lambda source: source.scan(lambda sum_so_far, more: sum_so_far + more, 0),
    ],
    ids=["native", "python"],
)
async def test_commits_and_a_takeover_move_only_the_keys_that_have_changed(
    simulated_mesh: SimulatedMesh, read_bytes: list[int], total: Callable[..., Any]
) -> None:
    plant = await filled(simulated_mesh, total)
    assert max(read_bytes) > 10 * KEYS
    read_bytes.clear()
    await add_one_at_a_time(plant, 10)
    plant.mesh.kill("w1")
    await add_one_at_a_time(plant, 2)
    assert len(read_bytes) >= 20 and max(read_bytes) < 2000
    # The new run writes a round of its own, from which a node without any memory continues.
    await plant.mesh.advance(10)
    await add_one_at_a_time(plant, 2)
    plant.mesh.kill("w2")
    await plant.mesh.restart("w1")
    await add_one_at_a_time(plant, 1)
    assert plant.results == list(range(1, 16))


async def test_increments_never_make_a_state_too_large(simulated_mesh: SimulatedMesh) -> None:
    keys = [f"{number:0200}" for number in range(3000)]
    plant = await filled(simulated_mesh, lambda source: source.scan(sum_()), state_bytes=1 << 20)
    for turn in range(12):
        plant.source.bridge.graph.publish_many(NUMBERS, [0] * 1500, keys=keys[turn % 2 :: 2])
        await add_one_at_a_time(plant, 1)
    assert plant.results == list(range(1, 13))
    await plant.is_well()


async def test_a_state_that_takes_longer_to_restore_than_the_lease_lasts_is_taken_over(
    simulated_mesh: SimulatedMesh, read_bytes: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    restore = StateChanges.restore

    def slowly(changes: StateChanges, name: str, state: list[bytes]) -> bool:
        time.sleep(20)
        return restore(changes, name, state)

    plant = await filled(simulated_mesh, lambda source: source.scan(sum_()))
    monkeypatch.setattr(StateChanges, "restore", slowly)
    plant.mesh.kill("w1")
    plant.source.bridge.graph.publish(NUMBERS, 1, key="meter 7")
    await plant.mesh.until(lambda: plant.results == [1], within=120)
