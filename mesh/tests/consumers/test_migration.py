"""Adding and removing `failover` with several nodes, with faults, and with partitions.

`test_contract.py` has the plain case for each kind.
"""

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from typing import Any
from unittest.mock import patch

import pytest

import meshfold as mf
from mesh.tests.support.simulated_consumers import NUMBERS, RESULTS, Declare, Plant
from meshfold.testing import SimulatedMesh
from meshfold_mesh.consumers.checkpoints.disk import DiskCheckpoints
from meshfold_mesh.consumers.failover import migration
from meshfold_mesh.consumers.failover.broker_checkpoints import BrokerCheckpoints
from meshfold_mesh.consumers.failover.handover import ClaimedTask
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.protocol.store import DURABLE_STATE, RouteStateQuery
from meshfold_mesh.voter.store.consumers.sole_pipelines import SolePipelines

pytestmark = pytest.mark.slow


def summing(**options: Any) -> Declare:
    return lambda node: node.pipe(NUMBERS).scan(mf.sum_()).into(RESULTS, name="sums", **options)


ON_DISK = summing()
AT_BROKER = summing(failover=True)


@pytest.fixture
async def plant(simulated_mesh: SimulatedMesh) -> Plant:
    return await Plant.start(simulated_mesh)


async def problems(plant: Plant) -> str:
    await plant.mesh.advance(3)
    return "\n".join((await plant.mesh.status()).problems)


async def listed(plant: Plant) -> list[tuple[str, bool, int]]:
    rows = (await plant.mesh.command("consumer ls --json")).json["consumers"]
    return [(row["node"], row["failover"], row["lag"]) for row in rows]


async def changelog_bytes(plant: Plant) -> int:
    answer = await plant.source.admin.query(
        DURABLE_STATE, RouteStateQuery(TaskName("sums", "main").changelog.address)
    )
    assert answer.state is not None
    return answer.state.size_bytes


async def test_a_rolling_deploy_and_its_rollback_repeat_no_result(plant: Plant) -> None:
    mesh = plant.mesh
    await plant.workers(ON_DISK, lambda node: None)
    await plant.store([100])
    await plant.has([100])
    await plant.deploy(AT_BROKER, "w2")
    await plant.store([20])
    await plant.has([100, 120])
    assert "`meshfold consumer unregister sums --node w1 --yes`" in await problems(plant)
    await plant.deploy(AT_BROKER, "w1")
    await mesh.advance(3)
    mesh.kill("w1")
    await plant.store([3])
    await plant.has([100, 120, 123])
    assert await listed(plant) == [("w2", True, 0)]

    await plant.deploy(ON_DISK, "w1")
    await plant.store([4000])
    await plant.has([100, 120, 123, 4123])
    assert "while it still has failover on w2" in await problems(plant)
    await mesh.stop("w2")
    await mesh.advance(3)
    await mesh.restart("w2")
    await plant.store([50_000])
    await plant.has([100, 120, 123, 4123, 54_123])
    assert "on the disk of w1" in await problems(plant)
    await mesh.stop("w1")
    kept_bytes = await changelog_bytes(plant)

    # The second node fetches its copy, too, but may not publish the same results.
    await plant.deploy(ON_DISK, "w2")
    await mesh.advance(10)
    assert await changelog_bytes(plant) < kept_bytes
    assert "the pipeline sums on w1 has the same inputs" in await problems(plant)
    assert [row[:2] for row in await listed(plant)] == [("w1", False), ("w2", False)]
    assert plant.results == [100, 120, 123, 4123, 54_123]


async def test_a_node_that_was_cut_off_during_the_move_does_not_run_it_too(plant: Plant) -> None:
    await plant.workers(AT_BROKER)
    await plant.store([100])
    await plant.has([100])
    await plant.mesh.advance(3)

    async def new_node(node: mf.Node, stop: asyncio.Event) -> None:
        ON_DISK(node)

    with plant.mesh.disconnect("w1"):
        await plant.mesh.start(("w2", new_node))
        await plant.store([20])
        await plant.has([100, 120])
    await plant.mesh.advance(10)
    await plant.store([3])
    assert "on the disk of w2" in await problems(plant)
    assert plant.results == [100, 120, 123]

    await plant.mesh.stop("w2")
    assert "--yes" in (await plant.mesh.command("consumer unregister sums --node w2", check=False)).err
    await plant.mesh.command("consumer unregister sums --node w2 --yes")
    await plant.has([100, 120, 123, 120, 123])


async def test_of_several_disks_the_newest_checkpoint_moves(plant: Plant) -> None:
    # Below format level 5, the voters admit both.
    with patch.object(SolePipelines, "_rivals", lambda *_: iter(())):
        await plant.workers(ON_DISK, ON_DISK)
    await plant.store([100])
    await plant.has([100, 100])
    assert "the results of sums are published more than once" in str((await plant.mesh.status()).warnings)
    await plant.mesh.stop("w1")
    await plant.store([20])
    await plant.has([100, 100, 120])
    await plant.mesh.stop("w2")
    await plant.deploy(AT_BROKER, "w1")
    assert "on the disk of w2" in await problems(plant)
    await plant.deploy(AT_BROKER, "w2")
    await plant.store([3])
    await plant.has([100, 100, 120, 123])
    await plant.is_well()
    assert [row[1:] for row in await listed(plant)] == [(True, 0)]


@pytest.mark.soak_variants
@pytest.mark.parametrize("is_rolled_back", [True, False])
async def test_a_kill_after_any_step_continues_from_the_newest_checkpoint(
    plant: Plant, monkeypatch: pytest.MonkeyPatch, is_rolled_back: bool
) -> None:
    steps_left = [0]

    def then_hang(step: Callable[..., Awaitable[None]]) -> Callable[..., Awaitable[None]]:
        async def counted(*arguments: Any, **options: Any) -> None:
            await step(*arguments, **options)
            steps_left[0] -= 1
            if not steps_left[0]:
                await asyncio.Event().wait()

        return counted

    for owner, name in (
        (migration._Migration, "_notify_voters"),
        (BrokerCheckpoints, "replace"),
        (ClaimedTask, "write"),
        (DiskCheckpoints, "replace"),
    ):
        monkeypatch.setattr(owner, name, then_hang(getattr(owner, name)))

    async def count_one() -> None:
        expected = list(range(1, len(plant.results) + 2))
        await plant.store([1])
        await plant.has(expected)

    await plant.workers(ON_DISK)
    await count_one()
    for steps, (old, new) in itertools.product((1, 2, 3), ((ON_DISK, AT_BROKER), (AT_BROKER, ON_DISK))):
        steps_left[0] = steps
        await plant.deploy(new)
        await plant.mesh.until(lambda: not steps_left[0])
        plant.mesh.kill("w1")
        for version in (old, new) if is_rolled_back else (new,):
            await plant.deploy(version)
            await count_one()
    await plant.is_well()
    assert await listed(plant) == [("w1", False, 0)]


RULES = '[roles.all]\npublishes = ["plant/>"]\nreads = [">"]\n{}\n[nodes]\nall = ["*"]\n'


@pytest.mark.mesh(rules=RULES.format('runs = ["sums"]'))
async def test_the_move_to_the_disk_needs_the_grant_and_takes_a_waiting_command_along(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    plant = Plant(mesh, *await mesh.start("source", "reader"))
    await plant.workers(AT_BROKER)
    await plant.store([100])
    await plant.has([100])
    await mesh.stop("w1")
    await plant.store([7])
    await mesh.command("consumer seek sums --to now --yes")
    await mesh.apply(RULES.format(""))
    await plant.deploy(ON_DISK)
    await plant.store([20])
    assert 'keep runs = ["sums"] in its role' in await problems(plant)
    await mesh.apply(RULES.format('runs = ["sums"]\nreads_since = 2030-01-01'))
    await plant.has([100, 120])
    await mesh.apply(RULES.format(""))
    with mesh.disconnect("w1"):
        worker = await mesh.restart("w1")
        await worker.publish(NUMBERS, 3, until="processed")
    await plant.has([100, 120, 123])


async def test_the_state_of_a_pipeline_is_split_and_merged(plant: Plant) -> None:
    await plant.workers(ON_DISK)
    await plant.store([100])
    await plant.has([100])
    await plant.store([20])
    await plant.has([100, 120])
    await plant.deploy(summing(partitions=2))
    await plant.store([3])
    await plant.has([100, 120, 123])
    await plant.deploy(summing())
    await plant.store([4])
    await plant.has([100, 120, 123, 127])
    await plant.is_well()
    assert await listed(plant) == [("w1", False, 0)]
