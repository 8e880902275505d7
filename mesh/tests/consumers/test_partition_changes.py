"""A new version has other partitions or other keys, while the old partitions are at different offsets."""

import asyncio
import time
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.simulated_consumers import NUMBERS, RESULTS, Declare, Plant
from meshfold.core import value
from meshfold.testing import SimulatedMesh
from meshfold_mesh.consumers.failover.handover import ClaimedTask

pytestmark = pytest.mark.slow

COUNT = 60


@pytest.fixture
async def plant(simulated_mesh: SimulatedMesh) -> Plant:
    return await Plant.start(simulated_mesh)


def remainder(number: int) -> int:
    return number % 5


def unevenly(number: int) -> int:
    time.sleep(0.5 if number % 5 == 0 else 0.11)
    return number


def version(partitions: int, key_by: Any = remainder, **options: Any) -> Declare:
    options |= {"key_by": key_by, "partitions": partitions} if partitions else {"failover": True}
    return lambda node: node.pipe(NUMBERS).map(unevenly).into(RESULTS, name="sums", **options)


async def start_backlog(plant: Plant, *declares: Declare) -> None:
    await plant.workers(*declares)
    await plant.store(range(COUNT))
    await plant.mesh.until(lambda: len(plant.results) >= 12)


async def has_each_once_in_order(plant: Plant) -> None:
    assert len(plant.results) < COUNT
    await plant.store(range(COUNT, COUNT + 10))
    await plant.mesh.until(lambda: len(plant.results) >= COUNT + 10)
    await plant.is_well()
    assert sorted(plant.results, key=remainder) == sorted(range(COUNT + 10), key=remainder)


async def task_names(plant: Plant) -> list[str]:
    return [row["task"] for row in (await plant.mesh.command("consumer show sums --json")).json["consumers"]]


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    ("before", "after"),
    [
        (version(3), version(1)),
        (version(0), version(3)),
        (version(3, value % 5), version(3, lambda number: f"#{number % 5}")),
    ],
    ids=["fewer", "first", "an expression is replaced"],
)
async def test_no_event_is_lost_repeated_or_overtaken_in_a_rolling_deploy(
    plant: Plant, before: Declare, after: Declare
) -> None:
    await start_backlog(plant, before, before)
    await plant.deploy(after, "w1")
    await plant.mesh.advance(1)
    await plant.deploy(after, "w2")
    await has_each_once_in_order(plant)


@pytest.mark.soak_variants
@pytest.mark.parametrize("writes", [2, 4], ids=["before the decision", "after the decision"])
async def test_a_rollback_follows_a_crash_in_the_middle_of_the_change(
    plant: Plant, monkeypatch: pytest.MonkeyPatch, writes: int
) -> None:
    write = ClaimedTask.write
    begun: list[ClaimedTask] = []

    async def stalling(task: ClaimedTask, parts: dict[str, bytes], *, keeps_rest: bool) -> None:
        begun.append(task)
        if len(begun) > writes:
            await asyncio.Event().wait()
        await write(task, parts, keeps_rest=keeps_rest)

    await start_backlog(plant, version(3))
    with monkeypatch.context() as patch:
        patch.setattr(ClaimedTask, "write", stalling)
        await plant.deploy(version(2))
        await plant.mesh.until(lambda: len(begun) > writes)
        await plant.mesh.advance(0.5)
        plant.mesh.kill("w1")
    await plant.deploy(version(3))
    await has_each_once_in_order(plant)
    assert await task_names(plant) == ["0", "1", "2"]


async def test_another_function_is_refused_at_different_offsets_and_the_advice_works(plant: Plant) -> None:
    plant.mesh.allow_failures("cannot continue")
    changed = version(3, lambda number: f"#{number % 5}")
    await start_backlog(plant, version(3))
    await plant.deploy(changed)
    await plant.mesh.advance(3)
    assert "the earlier `key_by` with partitions=1" in " ".join((await plant.mesh.status()).problems)
    await plant.deploy(version(1))
    await plant.mesh.until(lambda: len(plant.results) >= COUNT)
    await plant.deploy(changed)
    await plant.store([COUNT])
    await plant.is_well()
    assert sorted(plant.results) == list(range(COUNT + 1))


async def test_another_function_is_deployed_while_events_arrive(plant: Plant) -> None:
    """The last old node ends all partitions at one offset."""

    async def publish() -> None:
        for number in range(COUNT):
            await plant.source.publish(NUMBERS, number)
            await asyncio.sleep(0.15)

    async def deploy() -> None:
        for worker in ("w1", "w2"):
            await plant.mesh.advance(2.5)
            await plant.deploy(version(3, lambda number: f"#{number % 5}"), worker)

    await plant.workers(version(3), version(3))
    await asyncio.gather(publish(), deploy())
    await plant.is_well()
    assert sorted(plant.results, key=remainder) == sorted(range(COUNT), key=remainder)


async def test_a_handler_changes_its_partitions_and_keeps_its_dead_letters(plant: Plant) -> None:
    handled: list[int] = []
    broken = set(range(1, 9))

    def handler(**options: Any) -> Declare:
        async def handle(number: int) -> None:
            if number in broken:
                raise mf.Rejected("a bug")
            await asyncio.sleep(0.3 if number % 5 == 0 else 0.02)
            handled.append(number)

        return lambda node: node.on(NUMBERS, name="sums", **options)(handle)

    plant.mesh.allow_failures("a bug")
    await plant.workers(handler(failover=True), handler(failover=True))
    for step, partitions in enumerate((4, 2)):
        await plant.store(range(100 * step, 100 * step + 100))
        await plant.mesh.advance(1)
        for worker in ("w1", "w2"):
            await plant.deploy(handler(partitions=partitions, key_by=remainder), worker)
            await plant.mesh.advance(1)
    await plant.mesh.until(lambda: len(handled) >= 192)
    assert sorted(handled, key=remainder) == sorted(set(range(200)) - broken, key=remainder)
    assert await task_names(plant) == ["0", "1"]
    for worker in ("w1", "w2"):
        await plant.deploy(handler(failover=True), worker)
    await plant.mesh.advance(3)
    broken.clear()
    assert (await plant.mesh.command("consumer redrive sums --json")).json["redriven"] == 8
    await plant.is_well()
    assert sorted(handled) == list(range(200))


async def test_a_command_that_waits_reaches_the_new_partitions(plant: Plant) -> None:
    await plant.workers(version(1))
    await plant.store(range(5))
    await plant.has(list(range(5)))
    await plant.mesh.stop("w1")
    await plant.mesh.command("consumer rewind sums --yes", check=False)
    await plant.deploy(version(3))
    await plant.is_well()
    history = await plant.source.history(RESULTS)
    assert sorted(history.values) == list(range(5))
    # Each key has a result of its new partition, which is no first version.
    assert (len({event.producer for event in history}), len(plant.results)) == (3, 5)
