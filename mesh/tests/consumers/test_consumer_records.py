"""What the voters tell and store about consumers, if a member asks them directly."""

from dataclasses import replace

import pytest

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.simulated_consumers import NUMBERS, Plant, doubling, failover_pipeline
from meshfold.core.errors import MeshfoldError, TooLarge
from meshfold.testing import SimulatedMesh
from meshfold_mesh.protocol import limits
from meshfold_mesh.protocol.consumers import CONSUMER_TASKS, CONSUMER_UNREGISTER, ConsumerName, SetTasks
from meshfold_mesh.voter.store.catalog import record_quotas

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("node", ["", "w1"], ids=["failover", "disk"])
async def test_a_refusal_does_not_reveal_that_a_consumer_exists(
    simulated_mesh: SimulatedMesh, node: str
) -> None:
    mesh = simulated_mesh
    worker, stranger = await mesh.start("w1", "stranger")
    await worker.on(NUMBERS, name="sums", failover=not node)(abs).ready()
    for grant in list(parts_of(stranger).me.grants):
        await mesh.command(f"grant revoke {grant.hex()}")
    await mesh.advance(3)
    answers: list[str] = []
    for name in ("sums", "none"):
        with pytest.raises(MeshfoldError) as refused:
            await stranger.admin.query(CONSUMER_UNREGISTER, ConsumerName(name, node))
        answers.append(str(refused.value).replace(name, "NAME"))
    assert answers[0] == answers[1] and NUMBERS.text not in answers[0]


async def test_the_commands_of_announced_tasks_count_towards_the_quota(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = simulated_mesh
    plant = await Plant.start(mesh)
    await plant.workers(failover_pipeline(doubling()))
    await mesh.advance(3)
    await mesh.stop("w1")
    await mesh.command("consumer rewind sums --yes")
    monkeypatch.setattr(record_quotas, "CONSUMERS", replace(limits.CONSUMERS, total=20))
    await mesh.restart("hub")

    async def announce(first: int) -> None:
        tasks = ["main", *map(str, range(first, first + 8))]
        await plant.source.admin.query(CONSUMER_TASKS, SetTasks("sums", tasks, 2**40))

    await announce(0)
    with pytest.raises(TooLarge, match="durable consumers"):
        await announce(8)
