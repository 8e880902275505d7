"""The `since` of a new consumer is an event time."""

from datetime import UTC, date, datetime
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.simulated_consumers import NUMBERS, RESULTS, Plant
from meshfold.testing import SimulatedMesh
from meshfold_core.model.position import Position
from meshfold_mesh.consumers.options import ConsumerOptions

pytestmark = pytest.mark.slow

SINCE = datetime(2029, 12, 4, tzinfo=UTC)
SINCE_NS = int(SINCE.timestamp()) * 10**9


async def publish(plant: Plant, *days: int, route: mf.Route[int] = NUMBERS) -> None:
    for day in days:
        await plant.source.publish(route, day, time=SINCE.replace(day=day), until="broker")


async def state_taints(plant: Plant) -> list[str]:
    events = await plant.source.history(RESULTS)
    return [taint for event in events for taint in event.taints if taint.startswith("STATE_")]


@pytest.mark.parametrize(
    "since", [SINCE, SINCE_NS, date(2029, 12, 4), "2029-12-04", "2029-12-04T01:00+01:00"]
)
def test_it_takes_the_times_of_history(since: Position) -> None:
    assert ConsumerOptions.of("sums", since=since).start.event_time_ns == SINCE_NS


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    "options", [{}, pytest.param({"partitions": 2}, marks=pytest.mark.slow)], ids=["local", "partitions"]
)
async def test_earlier_events_only_build_state(
    simulated_mesh: SimulatedMesh, options: dict[str, Any]
) -> None:
    mesh = simulated_mesh
    plant = await Plant.start(mesh)
    copies = mf.route("plant/line/copies", int, retention="7d")
    copied = plant.collect(copies)
    handled: list[int] = []

    async def handle(number: int) -> None:
        handled.append(number)

    def declare(node: mf.Node) -> None:
        node.pipe(NUMBERS).scan(lambda a, b: a + b, 0).into(RESULTS, name="sums", since=SINCE, **options)
        node.pipe(NUMBERS).map(abs).into(copies, since=SINCE, **options)
        node.on(NUMBERS, since=SINCE, **options)(handle)

    await publish(plant, 1, 4, 2, 8)
    await plant.workers(declare)
    await plant.has([5, 15])
    await mesh.advance(3)
    assert sorted((await plant.source.history(RESULTS)).values) == [7, 15]
    # Once they have caught up, a late upload is an event like any other.
    await publish(plant, 3)
    await plant.has([5, 15, 18])
    await mesh.advance(1)
    assert handled == copied == [4, 8, 3]
    assert "STATE_PARTIAL" not in await state_taints(plant)
    assert sorted((await plant.source.history(RESULTS)).values) == [10, 18]
    await mesh.command(f"consumer rewind sums --since {SINCE.isoformat()} --yes")
    await mesh.advance(10)
    assert sorted((await plant.source.history(RESULTS)).values) == [10, 18]


async def test_expired_input_taints_the_results_also_after_a_crash(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    plant = await Plant.start(mesh)
    numbers = NUMBERS.with_options(retention_events=3)
    await publish(plant, *[1] * 8, route=numbers)
    await mesh.advance(10)
    await plant.workers(lambda node: node.pipe(numbers).scan(max, 0).into(RESULTS, name="sums", since=SINCE))
    await mesh.advance(2)
    mesh.kill("w1")
    await publish(plant, 2, 4, route=numbers)
    await mesh.restart("w1")
    await plant.has([4])
    await mesh.advance(2)
    await publish(plant, 5, route=numbers)
    await plant.has([4, 5])
    assert await state_taints(plant) == ["STATE_PARTIAL"] * 2
