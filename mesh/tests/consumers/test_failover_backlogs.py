"""No backlog and no single event stops a consumer for good."""

import threading
import time
from collections.abc import Callable
from typing import Any

import pytest

from mesh.tests.support.simulated_consumers import NUMBERS, RESULTS, Plant, doubling, failover_pipeline
from meshfold.core import Graph, Schema, field, route, sum_
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

LABELS = route("plant", "line", "labels", schema=Schema.bytes(), retention="7d")


@pytest.fixture
async def plant(simulated_mesh: SimulatedMesh) -> Plant:
    return await Plant.start(simulated_mesh)


def sleeping(seconds: Callable[[int], float]) -> Callable[[int], int]:
    def slow(number: int) -> int:
        time.sleep(seconds(number))
        return number

    return slow


async def test_partitions_keep_their_leases_while_all_are_slow(plant: Plant) -> None:
    await plant.store(range(400))
    build = doubling(sleeping(lambda number: 0.02))
    await plant.workers(lambda node: node.pipeline("sums", key_by=int, partitions=6)(build))
    await plant.mesh.until(lambda: len(plant.results) == 400, within=12)
    assert sorted(plant.results) == list(range(0, 800, 2))


async def test_an_event_whose_outputs_fit_no_commit_becomes_a_dead_letter(plant: Plant) -> None:
    def build(graph: Graph) -> None:
        graph.pipe(NUMBERS).map(lambda number: bytes(2**21 if number == 7 else 1)).into(LABELS)
        doubling()(graph)

    await plant.store([1, 2, 7, 3])
    await plant.workers(failover_pipeline(build, state_bytes=2**20))
    await plant.has([2, 4, 6])
    assert "dead letter" in str(await plant.mesh.status())
    assert "above 1048576" in (await plant.dead_letters())[0]["reason"]


async def test_an_event_that_fits_no_state_becomes_a_dead_letter(plant: Plant) -> None:
    def build(graph: Graph) -> None:
        graph.pipe(LABELS).sliding_count_window(10, aggregate=len).into(RESULTS)

    await plant.store([b"a", bytes(2**21), b"b"], LABELS)
    await plant.workers(failover_pipeline(build, state_bytes=2**20))
    await plant.has([1, 2])
    assert "above 1048576" in (await plant.dead_letters())[0]["reason"]


async def test_an_event_that_ends_its_process_three_times_alone_becomes_a_dead_letter(plant: Plant) -> None:
    mesh = plant.mesh
    crashes = list[int]()

    def crash_at_30(number: int) -> int:
        if number == 30:
            crashes.append(number)
            mesh.kill("w1")
            threading.Event().wait()
        return number

    await plant.workers(failover_pipeline(doubling(crash_at_30)))
    await mesh.stop("w1")
    await plant.store(range(50))
    while len(plant.results) < 49:
        mesh.launch("w1")
        await mesh.until(lambda: not mesh.is_running("w1") or len(plant.results) == 49)
    assert plant.results == [2 * number for number in range(50) if number != 30]
    # The first crash was in a step of several events.
    assert len(crashes) == 4
    assert "crashed 3 times" in (await plant.dead_letters())[0]["reason"]


async def test_a_by_function_that_ends_its_process_stops_the_consumer_until_it_is_fixed(plant: Plant) -> None:
    def crash_at_3(number: int) -> int:
        if number == 3:
            plant.mesh.kill("w1")
            threading.Event().wait()
        return number

    await plant.workers(lambda node: node.pipeline("sums", key_by=crash_at_3, partitions=1)(doubling()))
    await plant.store([0])
    await plant.has([0])
    await plant.store(range(1, 5))
    await plant.mesh.advance(30)
    problems = str((await plant.mesh.status()).problems)
    assert "no node is known to run sums" in problems and "w1 is silent: check its process" in problems
    await plant.deploy(lambda node: node.pipeline("sums", key_by=int, partitions=1)(doubling()))
    await plant.has([0, 2, 4, 6, 8])


async def test_cuts_during_a_slow_event_do_not_make_it_a_dead_letter(plant: Plant) -> None:
    await plant.store([1])
    await plant.workers(failover_pipeline(doubling(sleeping(lambda number: 20))))
    await plant.mesh.advance(22)
    for _ in range(4):
        await plant.mesh.advance(3)
        with plant.mesh.disconnect("w1"):
            await plant.mesh.advance(3)
    await plant.has([2], within=90)


async def test_a_function_that_hangs_is_a_problem(plant: Plant) -> None:
    await plant.store([1, 2])
    await plant.workers(failover_pipeline(doubling(sleeping(lambda number: 50 if number == 2 else 0.2))))
    await plant.mesh.advance(35)
    assert "has not returned from the event" in " ".join((await plant.mesh.status()).problems)
    await plant.has([2, 4])
    await plant.is_well()


async def test_a_partition_that_outgrows_its_state_stops_alone(plant: Plant) -> None:
    clicks = route("plant", "web", "clicks", schema=Schema.of(dict[str, str], name="click"), retention="7d")

    def build(graph: Graph) -> None:
        graph.pipe(clicks).key_by(field("user")).sliding_count_window(1000, aggregate=len).into(RESULTS)

    def declare(node: Any, **options: int) -> object:
        return node.pipeline("sums", key_by=field("user"), partitions=3, **options)(build)

    await plant.source.bridge.share(clicks).ready()
    await plant.workers(lambda node: declare(node, state_bytes=2**20))
    plant.source.bridge.graph.publish_many(clicks, [{"user": "bot", "page": "x" * 20_000}] * 200)
    await plant.mesh.advance(10)
    of_the_bot = len(plant.results)
    plant.source.bridge.graph.publish_many(
        clicks, [{"user": str(number), "page": ""} for number in range(12)]
    )
    await plant.mesh.advance(10)
    assert plant.results[of_the_bot:].count(1) >= 4
    problems = " ".join((await plant.mesh.status()).problems)
    assert "raise state_bytes" in problems
    assert "purge" not in problems
    await plant.deploy(declare)
    await plant.mesh.until(lambda: len(plant.results) == 212)


def totals(graph: Graph) -> None:
    graph.pipe(NUMBERS).sliding_count_window(100, aggregate=sum_()).map(int).into(RESULTS)


@pytest.mark.soak_variants
@pytest.mark.parametrize("partitions", [0, 2])
async def test_a_rewind_empties_the_state_and_a_forward_seek_keeps_it(plant: Plant, partitions: int) -> None:
    mesh = plant.mesh

    def declare(node: Any) -> object:
        if partitions:
            return node.pipeline("sums", key_by=lambda number: 0, partitions=partitions)(totals)
        return node.pipeline("sums", failover=True)(totals)

    await plant.workers(declare)
    await plant.store([1, 2])
    await plant.has([1, 3])
    assert (await mesh.command("consumer rewind sums", check=False)).code == 2
    await mesh.command("consumer rewind sums --yes")
    await mesh.advance(5)
    await mesh.command("consumer seek sums --to now --yes")
    await plant.store([10])
    await plant.has([1, 3, 13])
    await mesh.command("consumer rewind sums --yes")
    await plant.store([1])
    await plant.has([1, 3, 13, 14])


async def test_the_lag_of_a_partition_has_the_events_of_all_keys_behind_its_offset(plant: Plant) -> None:
    build = doubling(sleeping(lambda number: 0.5))
    await plant.workers(lambda node: node.pipeline("sums", key_by=int, partitions=2)(build))
    await plant.store(range(100))
    await plant.mesh.advance(5)
    rows = (await plant.mesh.command("consumer ls --json")).json["consumers"]
    assert 10 < len(plant.results) < 50
    assert [abs(row["lag"] + len(plant.results) - 100) < 15 for row in rows] == [True, True]
    plant.mesh.kill("w1")


async def test_an_event_that_is_redriven_after_its_window_stays_a_dead_letter_until_a_rewind(
    plant: Plant,
) -> None:
    mesh = plant.mesh
    mesh.allow_failures("ZeroDivisionError")
    broken = {2}

    def build(graph: Graph) -> None:
        checked = graph.pipe(NUMBERS).map(lambda number: 1 // 0 if number in broken else number)
        checked.tumbling_window("2s", aggregate=len).into(RESULTS)

    await plant.workers(failover_pipeline(build, closed_after="0s"))
    await plant.store([1, 2])
    await mesh.advance(5)
    await plant.store([3])
    await plant.has([1])
    broken.clear()
    await mesh.command("consumer redrive sums")
    await mesh.advance(2)
    (letter,) = await plant.dead_letters()
    assert "after its window had closed" in letter["reason"]
    await mesh.advance(10)
    assert (await mesh.command("consumer ls --json")).json["consumers"][0]["counters"]["late"] == 1
    (problem,) = (await mesh.status()).problems
    command = problem.split("`meshfold ")[1].rstrip("`")
    assert command.startswith("consumer rewind sums --since")
    await mesh.command(f"{command} --yes")
    await mesh.advance(5)
    assert not (await mesh.status()).findings


async def test_events_that_are_late_for_their_window_are_a_warning_also_after_a_restart(plant: Plant) -> None:
    mesh = plant.mesh

    def build(graph: Graph) -> None:
        windows = graph.pipe(NUMBERS).tumbling_window(
            "2s", aggregate=len, event_time=lambda second: second * 10**9
        )
        windows.into(RESULTS)

    await plant.workers(failover_pipeline(build, closed_after="0s"))
    await plant.store([1, 5])
    await plant.has([1])
    assert not (await mesh.status()).warnings
    await plant.store([2])
    await mesh.advance(3)
    (warning,) = (await mesh.status()).warnings
    assert "dropped as late, after their results were final" in warning
    await mesh.restart("w1")
    await mesh.advance(5)
    assert (await mesh.status()).warnings == [warning]


async def test_a_skip_counts_what_it_leaves_out(plant: Plant) -> None:
    await plant.store(range(100))
    await plant.workers(failover_pipeline(doubling(sleeping(lambda number: 0.5))))
    await plant.mesh.advance(3)
    assert 80 < (await plant.mesh.command("consumer ls --json")).json["consumers"][0]["lag"] < 100
    skipped = (await plant.mesh.command("consumer seek sums --to now --yes --json")).json["skipped"]
    await plant.store([1000])
    await plant.mesh.until(lambda: 2000 in plant.results, within=5)
    assert len(plant.results) - 1 + skipped == 100
