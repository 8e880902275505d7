"""What a new version of a pipeline does with the saved state.

Each test is a row of docs/reference/compatibility.md.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

from mesh.tests.support.simulated_consumers import NUMBERS, RESULTS, Plant, doubling, failover_pipeline
from meshfold.core import Graph, Schema, route, sum_, value
from meshfold.testing import SimulatedMesh
from meshfold_core.operators.pipeline import Pipeline

pytestmark = pytest.mark.slow

PRICES = route("plant", "shop", "prices", schema=Schema.int(), retention="7d")
ALARMS = route("plant", "line", "alarms", schema=Schema.int(), retention="7d")

Stages = Callable[[Pipeline[int]], Pipeline[Any]]


@pytest.fixture
async def plant(simulated_mesh: SimulatedMesh) -> Plant:
    return await Plant.start(simulated_mesh)


def total(pipe: Pipeline[int]) -> Pipeline[Any]:
    return pipe.sliding_count_window(5, aggregate=sum_())


def program(stages: Stages, **options: Any) -> Callable[[Any], object]:
    return failover_pipeline(lambda graph: stages(graph.pipe(NUMBERS)).map(int).into(RESULTS), **options)


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    "stages",
    [
        lambda pipe: total(pipe.filter(value > 0)),
        pytest.param(lambda pipe: total(pipe.filter(bool).map(abs)), marks=pytest.mark.slow),
    ],
    ids=["expression", "functions"],
)
async def test_a_filter_or_map_can_be_added(plant: Plant, stages: Stages) -> None:
    await plant.workers(program(total))
    await plant.store([1, 2])
    await plant.has([1, 3])
    await plant.deploy(program(stages))
    await plant.store([3])
    await plant.has([1, 3, 6])


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    ("stages", "result"),
    [
        (lambda pipe: pipe.sliding_count_window(2, aggregate=sum_()), 12),
        (lambda pipe: total(pipe).sliding_count_window(1, aggregate=sum_()), 13),
        (lambda pipe: pipe.key_by(value).sliding_count_window(5, aggregate=sum_()), 10),
        (lambda pipe: pipe.scan(sum_()), 13),
    ],
    ids=["smaller window", "further window", "other key", "other kind"],
)
async def test_a_changed_stage_is_rebuilt(plant: Plant, stages: Stages, result: int) -> None:
    await plant.workers(program(total))
    await plant.store([1, 2])
    await plant.has([1, 3])
    await plant.deploy(program(stages))
    await plant.store([10])
    await plant.has([1, 3, result])
    await plant.deploy(program(stages))
    await plant.is_well()


async def test_an_added_operator_is_rebuilt_and_keeps_its_numbers_over_a_rollback(plant: Plant) -> None:
    def with_alarms(graph: Graph) -> None:
        doubling()(graph)
        total(graph.pipe(NUMBERS)).map(int).into(ALARMS)

    alarms = plant.collect(ALARMS)
    await plant.workers(failover_pipeline(with_alarms))
    for version, number in ((doubling(), 1), (with_alarms, 20), (with_alarms, 300)):
        await plant.store([number])
        await plant.mesh.until(lambda number=number: 2 * number in plant.results)  # type: ignore[misc]
        await plant.deploy(failover_pipeline(version))
    assert alarms == [1, 321]


@pytest.mark.soak_variants
@pytest.mark.parametrize("partitions", [0, 2])
async def test_a_new_input_starts_at_its_first_event(plant: Plant, partitions: int) -> None:
    def declare(build: Callable[[Graph], object]) -> Callable[[Any], object]:
        if partitions:
            return lambda node: node.pipeline("sums", key_by={NUMBERS: int}, partitions=partitions)(build)
        return failover_pipeline(build)

    def with_prices(graph: Graph) -> None:
        doubling()(graph)
        graph.pipe(NUMBERS).lookup_join(PRICES, lambda count, price: count * price).into(ALARMS)

    bills = plant.collect(ALARMS)
    await plant.store([7], PRICES)
    await plant.workers(declare(doubling()))
    await plant.store([1])
    await plant.has([2])
    await plant.deploy(declare(with_prices))
    await plant.store([3])
    await plant.has([2, 6])
    assert await plant.mesh.until(lambda: bills) == [21]


def by_key(key_by: Any, **options: Any) -> Callable[[Any], object]:
    def build(graph: Graph) -> None:
        graph.pipe(NUMBERS).key_by(value).sliding_count_window(9, aggregate=len).into(RESULTS)

    return lambda node: node.pipeline("sums", key_by=key_by, partitions=3, **options)(build)


async def test_other_keys_rebuild_the_state(plant: Plant) -> None:
    await plant.workers(by_key(value))
    await plant.store(range(6))
    await plant.has([1] * 6)
    await plant.deploy(by_key(lambda number: number))
    await plant.store(range(6))
    await plant.has([1] * 6 + [2] * 6)
    await plant.deploy(by_key(lambda number: f"A{number}"))
    await plant.store(range(6))
    await plant.has([1] * 6 + [2] * 6 + [3] * 6)


def at_least(lowest: int, **options: Any) -> Callable[[Any], object]:
    """Only a variable differs between these versions, and it affects none of the recent events."""
    return by_key(lambda number: max(number, lowest), **options)


async def test_another_version_of_by_rebuilds_the_state(plant: Plant) -> None:
    await plant.workers(at_least(0))
    await plant.store(range(30))
    await plant.has([1] * 30)
    await plant.deploy(at_least(8, key_version=2))
    await plant.store(range(8))
    await plant.has([1] * 30 + [2] * 8)


async def test_an_edit_of_by_keeps_the_state_unless_its_version_or_a_recent_key_changes(
    plant: Plant, caplog: pytest.LogCaptureFixture
) -> None:
    await plant.workers(by_key(lambda number: number))
    for count, declare in enumerate((at_least(0), by_key(lambda number: number), at_least(100)), 1):
        await plant.store([99])
        await plant.has(list(range(1, count + 1)))
        assert "rebuilds its state" not in caplog.text
        await plant.deploy(declare)
    await plant.mesh.until(lambda: "rebuilds its state" in caplog.text)


def counting(partitions: int, **options: Any) -> Callable[[Any], object]:
    def build(graph: Graph) -> None:
        graph.pipe(NUMBERS).key_by(value).sliding_count_window(9, aggregate=len).into(RESULTS)

    return lambda node: node.pipeline("sums", key_by=int, partitions=partitions, **options)(build)


async def test_another_number_of_partitions_rebuilds_the_state(plant: Plant) -> None:
    await plant.workers(counting(2))
    await plant.store(range(6))
    await plant.has([1] * 6)
    await plant.deploy(counting(3))
    await plant.store(range(6))
    await plant.has([1] * 6 + [2] * 6)
    await plant.deploy(counting(2))
    await plant.store(range(6))
    await plant.has([1] * 6 + [2] * 6 + [3] * 6)
    await plant.deploy(counting(3))
    await plant.store(range(6))
    await plant.has([1] * 6 + [2] * 6 + [3] * 6 + [4] * 6)
    await plant.is_well()


async def test_old_and_new_versions_of_partitions_run_side_by_side(plant: Plant) -> None:
    def version(build: Callable[[Graph], object]) -> Callable[[Any], object]:
        return lambda node: node.pipeline("sums", key_by={NUMBERS: int}, partitions=3)(build)

    def with_prices(graph: Graph) -> None:
        doubling()(graph)
        graph.pipe(NUMBERS).lookup_join(PRICES, lambda count, price: count * price).into(ALARMS)

    bills = plant.collect(ALARMS)
    await plant.store([7], PRICES)
    await plant.workers(version(doubling()), version(doubling()))
    for worker in ("w1", "w2"):
        await plant.deploy(version(with_prices), worker)
        await plant.mesh.advance(8)
    await plant.store(range(9))
    await plant.mesh.until(lambda: len(bills) == 9)
    assert sorted(bills) == list(range(0, 63, 7))
    await plant.is_well()


async def test_an_event_of_a_newer_schema_waits_for_its_program_or_for_the_rollback(plant: Plant) -> None:
    mesh = plant.mesh
    texts = route("plant", "line", "numbers", schema=Schema.str(version=2), retention="7d")
    await plant.workers(failover_pipeline(doubling()))
    await plant.store([1])
    plant.source = await mesh.restart("source")
    await plant.store(["two"], texts)
    await plant.has([2])
    await mesh.advance(3)
    assert "deploy the version that reads it" in " ".join((await mesh.status()).problems)
    plant.source = await mesh.restart("source")
    await plant.store([3])
    await plant.has([2, 6])
    (letter,) = await plant.dead_letters()
    assert (await plant.dead_letters(f"--event {letter['event']}"))[0]["value"] == "'two'"
    assert (await mesh.command(f"consumer redrive sums --event {letter['event']}", check=False)).code == 1
    assert (await mesh.command("consumer discard sums --yes --json")).json["discarded"] == 1
    await plant.is_well()


@dataclass
class Sample:
    number: int


async def test_a_state_whose_class_no_longer_exists_is_rebuilt(
    plant: Plant, monkeypatch: pytest.MonkeyPatch
) -> None:
    kind: Any = Sample

    def build(graph: Graph) -> None:
        samples = graph.pipe(NUMBERS).scan(lambda all_, number: [*all_, kind(number)], list[Any]())
        samples.map(len).into(RESULTS)

    await plant.store([1])
    await plant.workers(failover_pipeline(build))
    await plant.has([1])
    await plant.mesh.stop("w1")
    with monkeypatch.context() as patch:
        patch.delitem(globals(), "Sample")
        kind = int
        await plant.mesh.start("w1")
        await plant.store([2])
        await plant.has([1, 2])
