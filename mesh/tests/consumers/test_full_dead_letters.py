"""A consumer whose dead-letter store is full waits, says so, and loses no event."""

import pytest

import meshfold as mf
from mesh.tests.support.simulated_consumers import Plant, doubling
from meshfold.testing import SimulatedMesh
from meshfold_mesh.consumers import dead_letters

pytestmark = pytest.mark.slow


async def test_a_full_store_does_not_block_a_rewind(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    broken = range(20, 40)

    def check(number: int) -> int:
        if number in broken:
            raise mf.Rejected("a bug" * 200)
        return number

    async def is_full() -> bool:
        await mesh.advance(3)
        return any("store is full" in line for line in (await mesh.status()).problems)

    monkeypatch.setattr(dead_letters, "DEAD_BYTES_MAX", 4096)
    mesh = simulated_mesh
    mesh.allow_failures("a bug")
    plant = await Plant.start(mesh)
    await plant.store(range(20))
    await plant.mesh.advance(1)
    await plant.store(range(20, 40))
    await plant.workers(lambda node: node.pipeline("sums")(doubling(check)))
    assert await is_full()

    # The fix has another bug, so the replay fills the store too.
    broken = range(2, 20)
    await mesh.command("consumer rewind sums --yes")
    assert await is_full()
    mesh.kill("w1")
    await mesh.restart("w1")
    assert await is_full()

    broken = range(0)
    await mesh.command("consumer redrive sums")
    await mesh.until(lambda: len(plant.results) == 40)
    assert sorted(plant.results) == list(range(0, 80, 2))
    assert not await plant.dead_letters()
