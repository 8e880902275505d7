"""After a deploy, the state of a pipeline is what the new program computes from the stored input."""

from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.simulated_consumers import NUMBERS, RESULTS, Declare, Plant
from meshfold.core import Route
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

WEB = mf.route("plant/line/web", int, retention="7d")
BOTH = mf.route("plant/line/both", int, layer="internal")
FACTORS = mf.route("plant/line/factors", int, latest=True)
BRIEF = NUMBERS.with_options(retention="20s")
START_NS = 480_000 * 3600 * 10**9
MODES = pytest.mark.parametrize(
    "options", [{}, {"failover": True}, {"partitions": 2}], ids=["local", "failover", "partitions"]
)


@pytest.fixture
async def plant(simulated_mesh: SimulatedMesh) -> Plant:
    return await Plant.start(simulated_mesh)


async def publish(plant: Plant, *events: tuple[Route[int], int, int]) -> None:
    for route, minute, number in events:
        await plant.source.publish(
            route, number, key="a", time=START_NS + minute * 60 * 10**9, until="broker"
        )
        await plant.mesh.advance(0.1)
    await plant.mesh.advance(3)


async def finals(plant: Plant) -> list[int]:
    await plant.is_well()
    events = [event for event in await plant.source.history(RESULTS) if not event.provisional]
    assert not [taint for event in events for taint in event.taints if taint.startswith("STATE_")]
    return [event.value for event in events]


async def problems(plant: Plant) -> str:
    return " ".join((await plant.mesh.status()).problems)


def hourly(*inputs: Route[int], is_union: bool = True, width: str = "1h", **options: Any) -> Declare:
    def build(graph: mf.Graph) -> None:
        for route in () if is_union else inputs:
            graph.pipe(route).into(BOTH)
        pipe = graph.pipe(inputs[0]).union(*inputs[1:]) if is_union else graph.pipe(BOTH)
        pipe.tumbling_window(width, aggregate=mf.sum_()).map(int).into(RESULTS)

    key_by: Any = dict.fromkeys(inputs) if "partitions" in options else None
    return lambda node: node.pipeline("sums", key_by=key_by, **options)(build)


def total(route: Route[int], count: int, name: str | None = None, **options: Any) -> Declare:
    return lambda node: node.pipeline("sums", **options)(
        lambda graph: graph.pipe(route).sliding_count_window(count, aggregate=sum).into(RESULTS, name=name)
    )


@pytest.mark.soak_variants
@MODES
@pytest.mark.parametrize("is_union", [False, True], ids=["internal route", "union"])
async def test_an_input_is_added_removed_and_added_again(
    plant: Plant, options: dict[str, Any], is_union: bool
) -> None:
    one = hourly(NUMBERS, is_union=is_union, **options)
    two = hourly(NUMBERS, WEB, is_union=is_union, **options)
    await plant.workers(one)
    await publish(plant, (WEB, 5, 100), (NUMBERS, 10, 1), (WEB, 65, 200), (NUMBERS, 70, 2), (WEB, 75, 400))
    await plant.deploy(two)
    await publish(plant, (NUMBERS, 80, 4), (WEB, 125, 800), (NUMBERS, 130, 8))
    assert await finals(plant) == [1, 606]
    await plant.deploy(one)
    await publish(plant, (WEB, 185, 1600), (NUMBERS, 190, 16))
    assert await finals(plant) == [1, 606, 8]
    await plant.deploy(two)
    await publish(plant, (WEB, 245, 0), (NUMBERS, 250, 0))
    assert await finals(plant) == [1, 606, 8, 1616]


@pytest.mark.soak_variants
@MODES
async def test_an_input_that_is_behind_neither_repeats_nor_loses_a_window(
    plant: Plant, options: dict[str, Any]
) -> None:
    await plant.workers(hourly(NUMBERS, **options))
    await publish(plant, (WEB, 5, 100), (NUMBERS, 10, 1), (NUMBERS, 70, 2))
    await plant.deploy(hourly(NUMBERS, WEB, **options))
    await publish(plant, (WEB, 75, 200), (WEB, 125, 400), (NUMBERS, 130, 4), (NUMBERS, 190, 8))
    assert await finals(plant) == [1, 202]
    await plant.deploy(hourly(NUMBERS, **options))
    assert await finals(plant) == [1, 202, 4]


async def test_narrower_windows_lose_nothing_of_a_device_that_is_behind(plant: Plant) -> None:
    fleet = mf.route("plant/{line}/counts", int, retention="7d")
    ahead, behind, idle = map(fleet.of, ("ahead", "behind", "idle"))
    await plant.workers(hourly(fleet))
    await publish(plant, (ahead, 10, 1), (ahead, 130, 2), (ahead, 190, 4))
    await publish(plant, (behind, 10, 10), (behind, 65, 20), (behind, 95, 40), (idle, 50, 0), (idle, 70, 0))
    await plant.deploy(hourly(fleet, width="30m"))
    await publish(plant, (behind, 130, 80))
    assert sorted(await finals(plant)) == [0, 1, 2, 10, 20, 40]


async def test_the_alarms_that_a_rebuild_finds_in_earlier_windows_are_tainted(plant: Plant) -> None:
    def too_few(width: str) -> Declare:
        return lambda node: (
            node.pipe(NUMBERS)
            .tumbling_window(width, aggregate=sum)
            .filter(lambda count: count < 2)
            .into(RESULTS)
        )

    await plant.workers(too_few("1h"))
    await publish(plant, (NUMBERS, 10, 1), (NUMBERS, 40, 2), (NUMBERS, 70, 0))
    await plant.deploy(too_few("30m"))
    await publish(plant, (NUMBERS, 100, 2))
    alarms = [(event.value, event.taints) for event in await plant.source.history(RESULTS)]
    assert alarms == [(1, ["STATE_RECOMPUTED"]), (0, [])]


async def test_new_partitions_publish_the_windows_that_another_width_closes(plant: Plant) -> None:
    await plant.workers(hourly(NUMBERS))
    await publish(plant, (NUMBERS, 10, 1), (NUMBERS, 70, 2), (NUMBERS, 100, 4))
    await plant.deploy(hourly(NUMBERS, width="30m", partitions=2))
    await publish(plant, (NUMBERS, 130, 8))
    assert await finals(plant) == [1, 2, 4]


@pytest.mark.soak_variants
@MODES
async def test_a_rebuild_joins_with_a_latest_table(plant: Plant, options: dict[str, Any]) -> None:
    def version(width: str) -> Declare:
        return lambda node: (
            node.pipe(NUMBERS)
            .lookup_join(FACTORS, lambda number, factor: number * factor)
            .tumbling_window(width, aggregate=sum)
            .into(RESULTS, name="sums", **options)
        )

    await publish(plant, (FACTORS, 0, 10))
    await plant.workers(version("1h"))
    await publish(plant, (NUMBERS, 10, 1))
    await plant.deploy(version("2h"))
    await publish(plant, (NUMBERS, 70, 2), (NUMBERS, 130, 0))
    assert await finals(plant) == [30]


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    ("old", "new"),
    [
        (total(BRIEF, 5), total(BRIEF, 5, "renamed")),
        (total(BRIEF, 5, partitions=2), total(BRIEF, 5, partitions=3)),
        (total(BRIEF, 5, partitions=2), total(BRIEF, 6, partitions=2)),
        (total(BRIEF, 5, failover=True), total(BRIEF, 5, partitions=2)),
        (total(BRIEF, 5), total(BRIEF, 5, partitions=2)),
        (total(BRIEF, 5, partitions=2), total(BRIEF, 5)),
    ],
    ids=["name", "partitions", "stage", "split", "from the disk", "to the disk"],
)
async def test_a_loss_of_state_is_rejected_until_a_rewind(plant: Plant, old: Declare, new: Declare) -> None:
    mesh = plant.mesh
    mesh.allow_failures("cannot continue")
    await plant.workers(old)
    await plant.store([100], BRIEF)
    await mesh.advance(55)
    await plant.deploy(new)
    await mesh.advance(5)
    assert f"events of {BRIEF.text} that it includes have expired" in await problems(plant)
    await plant.deploy(old)
    await plant.store([20], BRIEF)
    await plant.has([100, 120])
    await plant.deploy(new)
    await mesh.advance(55)
    command = (await problems(plant)).partition("accept that with `meshfold ")[2].partition("`")[0]
    await mesh.command(f"{command} --yes")
    await mesh.advance(15)
    await plant.store([3], BRIEF)
    await mesh.advance(3)
    assert plant.results == [100, 120, 3]
    assert "cannot continue" not in await problems(plant)


async def test_expired_input_of_closed_windows_is_no_loss(plant: Plant) -> None:
    await plant.workers(hourly(BRIEF, width="1s"))
    for _ in range(10):
        await plant.store([1], BRIEF)
        await plant.mesh.advance(6)
    await plant.deploy(hourly(BRIEF, width="2s"))
    await plant.store([2], BRIEF)
    await plant.mesh.advance(10)
    assert await finals(plant) == [1] * 10 + [2]


@pytest.mark.soak_variants
@pytest.mark.parametrize("options", [{"partitions": 2}, {"failover": True}], ids=["partitions", "failover"])
async def test_a_rebuild_waits_until_no_node_runs_the_other_version(
    plant: Plant, options: dict[str, Any]
) -> None:
    async def sums(number: int) -> set[int]:
        await plant.mesh.advance(8)
        plant.results.clear()
        for key in "abcdef":
            await plant.source.publish(NUMBERS, number, key=key)
        await plant.mesh.until(lambda: len(plant.results) == 6)
        return set(plant.results)

    old = total(NUMBERS, 1, **options)
    new = total(NUMBERS, 9, **options)
    await plant.workers(old, old, old)
    assert await sums(1) == {1}
    for worker in ("w1", "w2"):
        consumer: Any = new(await plant.mesh.restart(worker, _nothing))
        await consumer.ready()
    assert await sums(2) == {2}
    await plant.deploy(new, "w3")
    assert await sums(4) == {7}
    await plant.deploy(old, "w1")
    assert await sums(8) == {15}
    for worker in ("w2", "w3"):
        await plant.deploy(old, worker)
    assert await sums(16) == {16}
    await plant.is_well()


async def _nothing(node: mf.Node, stop: object) -> None:
    pass


async def test_status_shows_the_progress_of_a_rebuild(plant: Plant) -> None:
    def fails_at_three(number: int) -> int:
        return number + 0 // (number - 3)

    await plant.workers(total(NUMBERS, 1))
    await publish(plant, *((NUMBERS, number, number) for number in range(5)))
    plant.mesh.allow_failures("by zero")
    await plant.deploy(
        lambda node: (
            node.pipe(NUMBERS)
            .map(fails_at_three)
            .sliding_count_window(2, aggregate=sum)
            .into(RESULTS, name="sums", retry=mf.Retry(100))
        )
    )
    await plant.mesh.advance(10)
    assert "3 of 5 events are replayed" in str(await plant.mesh.status())


@pytest.mark.soak_variants
@pytest.mark.parametrize("is_pending", [True, False], ids=["before the deploy", "after the deploy"])
async def test_a_rewind_with_a_new_site_taints_nothing(plant: Plant, is_pending: bool) -> None:
    def version(*others: Route[int]) -> Declare:
        def build(graph: mf.Graph) -> None:
            for route in (NUMBERS, *others) if others else ():
                graph.pipe(route).into(BOTH)
            pipe = graph.pipe(BOTH if others else NUMBERS)
            joined = pipe.lookup_join(FACTORS, lambda number, factor: number * factor)
            joined.tumbling_window("1h", aggregate=mf.sum_()).map(int).into(RESULTS)

        return lambda node: node.pipeline("sums")(build)

    mesh = plant.mesh
    await publish(plant, (FACTORS, 0, 10))
    await plant.workers(version())
    await publish(plant, (NUMBERS, 10, 1), (NUMBERS, 70, 2), (NUMBERS, 130, 4))
    site = await mesh.add_site("north")
    remote = mf.route("depot/line/numbers", int, retention="7d")
    depot = await site.start("depot")
    await mesh.link(site, back=["depot/>"])
    for minute in (20, 80, 140):
        await depot.publish(remote, 100, key="a", time=START_NS + minute * 60 * 10**9)
    await mesh.advance(10)
    if is_pending:
        await mesh.stop("w1")
        await mesh.command("consumer rewind sums --yes")
    await plant.deploy(version(remote.at_site("north")))
    await mesh.advance(10)
    if not is_pending:
        await mesh.command("consumer rewind sums --yes")
    await mesh.advance(20)
    results = await plant.source.history(RESULTS)
    assert [event.value for event in results if not event.provisional] == [1010, 1020]
    assert not [event for event in results if "STATE_PARTIAL" in event.taints]
    assert not results.gaps
