"""A rewind gives the results of an uninterrupted run, or says by a taint that it may not."""

import asyncio
import time
from collections import Counter
from datetime import UTC, datetime, timedelta
from random import Random
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.simulated_consumers import NUMBERS, RESULTS, Declare, Plant
from meshfold.core import Taint
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

SUMS = mf.route("plant/line/sums", int, retention="7d")
ALARMS = mf.route("plant/line/alarms", bool, retention="7d")
COPIES = mf.route("plant/line/copies", int, retention="7d")
LATE = mf.route("plant/line/late", int, retention="7d")
OUTPUTS: tuple[mf.Route[Any], ...] = (SUMS, ALARMS, RESULTS, COPIES)
WIDTH_NS = 4 * 10**9
YESTERDAY = datetime(2029, 12, 31, tzinfo=UTC)
MODES: tuple[dict[str, Any], ...] = ({}, {"failover": True}, {"partitions": 2})


@pytest.fixture
async def plant(simulated_mesh: SimulatedMesh) -> Plant:
    return await Plant.start(simulated_mesh)


def slow_sum(total: int, number: int) -> int:
    time.sleep(0.02)
    return total + number


def build(graph: mf.Graph, numbers: mf.Route[int] = NUMBERS, width: str = "4s") -> None:
    # Without `late`, a replay would count the late readings.
    graph.pipe(numbers).tumbling_window(width, aggregate=mf.sum_(), late=LATE).map(int).into(SUMS)
    graph.pipe(SUMS).hysteresis(low=40, high=120).into(ALARMS)
    # Behind `take`, no repair sorts them into the totals.
    graph.pipe(numbers).scan(slow_sum, 0).take(10**6).into(RESULTS)
    graph.pipe(numbers).map(abs).into(COPIES)


def version(numbers: mf.Route[int] = NUMBERS, width: str = "4s", **options: Any) -> Declare:
    return lambda node: node.pipeline("sums", **options)(lambda graph: build(graph, numbers, width))


def row(event: mf.Event[Any]) -> tuple[str, str | None, int, int]:
    return event.route.text, event.key, event.time, event.value


def at(second: int) -> datetime:
    return YESTERDAY + timedelta(seconds=second)


async def results(plant: Plant, *, has_expired: bool = False) -> list[mf.Event[Any]]:
    histories = [await plant.source.history(route) for route in OUTPUTS]
    # `Feed` publishes some readings late, which the alarms depend on.
    reasons = {gap.reason for history in histories for gap in history.gaps} - {"late", "tainted"}
    assert reasons == ({"rebuild"} if has_expired else set())
    return [event for history in histories for event in history]


def uninterrupted(inputs: list[tuple[int, str, datetime]], width: str = "4s") -> Counter[Any]:
    rows = Counter[Any]()
    with mf.Graph() as graph:
        build(graph, width=width)
        for route in OUTPUTS:
            graph.observe(route, lambda event: rows.update([row(event)]))
        for number, key, moment in inputs:
            graph.publish(NUMBERS, number, key=key, time=moment)
    return rows


class Feed:
    """Publishes random readings. Some of them are late."""

    def __init__(self, plant: Plant, dice: Random, route: mf.Route[int], *, is_live: bool) -> None:
        self._plant = plant
        self._dice = dice
        self._route = route
        self._is_live = is_live
        self.inputs: list[tuple[int, str, datetime]] = []

    async def publish(self, count: int) -> None:
        dice = self._dice
        for _ in range(count):
            moment = datetime.now(UTC) if self._is_live else at(len(self.inputs))
            moment -= timedelta(seconds=dice.choice((0, 0, 0, 0, 2, 30)))
            number, key = dice.randrange(100), dice.choice("abc")
            self.inputs.append((number, key, moment))
            await self._plant.source.publish(self._route, number, key=key, time=moment, until="broker")
            await asyncio.sleep(0.5 if self._is_live else 0.02)


@pytest.mark.seeds([2, 3], new=22)
async def test_a_rewind_equals_an_uninterrupted_run(plant: Plant, seed: int) -> None:
    """Over late uploads, key rotations, expiry, kills, and events that arrive meanwhile."""
    mesh = plant.mesh
    dice = Random(seed)
    expires = seed % 4 == 3
    numbers = NUMBERS.with_options(retention_events=25) if expires else NUMBERS
    declare = version(numbers, **MODES[seed % 3])
    feed = Feed(plant, dice, numbers, is_live=expires)
    await plant.workers(declare)
    await feed.publish(20)
    await mesh.command(f"key rotate {NUMBERS.text}")
    await feed.publish(20)
    # A busy voter expires events only when it saves its counts.
    await mesh.advance(40 if expires else 3)
    before = await results(plant)
    since = dice.choice(feed.inputs)[2]
    seek = f"consumer rewind sums --since {since.isoformat()}"
    assert ("expired" in (await mesh.command(seek, check=False)).err) == expires
    await mesh.command(f"{seek} --yes")
    for _ in range(dice.randint(1, 3)):
        await feed.publish(dice.randint(0, 4))
        await mesh.advance(dice.uniform(0, 0.5))
        mesh.kill("w1")
        await plant.deploy(declare)
    await feed.publish(10)
    await mesh.advance(12)

    after = await results(plant, has_expired=expires)
    expected = uninterrupted(feed.inputs)
    again = [event for event in after if Taint.STATE_RECOMPUTED in event.taints]
    partial = {event.id for event in after if Taint.STATE_PARTIAL in event.taints}
    since_ns = round(since.timestamp() * 10**6) * 1000
    assert all(event.time >= since_ns for event in again)
    assert all(row(event) in expected for event in after if event.id not in partial)
    assert any(event.id in partial for event in after if event.route == RESULTS) == expires
    # A result whose input has expired stays, and no other one differs.
    assert {event.id for event in before if event.route in (RESULTS, COPIES)} <= {event.id for event in after}
    if expires:
        assert all(event.id not in partial for event in after if event.route == COPIES)
        assert [event for event in after if event.route == SUMS][-1].id not in partial
        return
    # A sum is tainted only if its window lacks a late reading, and an alarm only after such a window.
    lacking = {(event.key, event.time // WIDTH_NS) for event in await plant.source.history(LATE)}
    for event in (event for event in after if event.id in partial):
        windows = [window for key, window in lacking if key == event.key and window <= event.time // WIDTH_NS]
        assert windows if event.route == ALARMS else event.route == SUMS and event.time // WIDTH_NS in windows
    assert Counter(map(row, after)) == expected
    # A replay knows better which windows lack a late reading, and changes only their taints.
    replaced = {event.id: event for event in before}
    for event in again:
        earlier = replaced[event.replaces]
        assert row(earlier) == row(event)
        assert (Taint.STATE_PARTIAL in earlier.taints) != (event.id in partial), (
            earlier.taints,
            event.taints,
        )


@pytest.mark.soak_variants
@pytest.mark.parametrize("partitions", [2, 3], ids=["another width", "other partitions"])
async def test_a_changed_state_is_rebuilt_without_publishing(plant: Plant, partitions: int) -> None:
    feed = Feed(plant, Random(1), NUMBERS, is_live=False)
    await plant.workers(version(partitions=2))
    await feed.publish(22)
    await plant.mesh.advance(3)
    before = {event.id for event in await results(plant)}
    # With the same partitions, a wider window begins after the last result of its key.
    cuts = {event.key: event.time for event in await plant.source.history(SUMS) if partitions == 2}
    await plant.deploy(version(width="8s", partitions=partitions))
    await feed.publish(15)
    await plant.mesh.advance(8)
    new = [event for event in await results(plant) if event.id not in before and event.route != ALARMS]
    expected = uninterrupted(feed.inputs, "8s") - uninterrupted(feed.inputs[:22], "8s")
    uncounted = [
        (number * (int(moment.timestamp()) * 10**9 > cuts.get(key, 0)), key, moment)
        for number, key, moment in feed.inputs
    ]
    sums = uninterrupted(uncounted, "8s") - uninterrupted(uncounted[:22], "8s")
    assert sorted(map(row, new)) == sorted(
        [
            *(result for result in expected.elements() if result[0] not in (ALARMS.text, SUMS.text)),
            *(result for result in sums.elements() if result[0] == SUMS.text and result[3]),
        ]
    )
    assert not [taint for event in new for taint in event.taints if taint.startswith("STATE_")]


async def test_an_unchanged_operator_keeps_the_state_of_expired_events(plant: Plant) -> None:
    numbers = NUMBERS.with_options(retention_events=2)

    def totals(*outputs: Any) -> Any:
        return lambda node: node.pipeline("sums")(
            lambda graph: [
                graph.pipe(numbers).sliding_count_window(9, aggregate=sum).into(output) for output in outputs
            ]
        )

    await plant.workers(totals(RESULTS))
    for _ in range(6):
        await plant.store([1], numbers)
    await plant.mesh.advance(10)
    await plant.deploy(totals(RESULTS, SUMS))
    await plant.store([1], numbers)
    await plant.has([1, 2, 3, 4, 5, 6, 7])
    events = [event for route in (RESULTS, SUMS) for event in await plant.source.history(route)]
    partial = {event.route for event in events if Taint.STATE_PARTIAL in event.taints}
    assert SUMS in partial
    assert RESULTS not in partial


@pytest.mark.soak_variants
@pytest.mark.parametrize("options", [MODES[0], MODES[2]], ids=["local", "partitions"])
async def test_a_handler_seeks_by_event_time(plant: Plant, options: dict[str, Any]) -> None:
    handled: list[int] = []

    async def handle(number: int) -> None:
        handled.append(number)

    async def after_seek(command: str, *seconds: int) -> list[int]:
        await plant.mesh.stop("w1")
        handled.clear()
        for second in seconds:
            await plant.source.publish(NUMBERS, second, time=at(second), until="broker")
        await plant.mesh.command(f"consumer {command} {at(50).isoformat()} --yes")
        await plant.mesh.restart("w1")
        await plant.mesh.advance(4)
        return handled

    await plant.workers(lambda node: node.on(NUMBERS, name="sums", **options)(handle))
    await plant.mesh.advance(2)
    assert await after_seek("seek sums --to", 60, 10, 50, 20) == [60, 50]
    tasks = (await plant.mesh.command("consumer show sums --json")).json["consumers"]
    assert sum(task["counters"].get("skipped", 0) for task in tasks) == 2
    back = await plant.mesh.command(f"consumer seek sums --to {at(5).isoformat()} --yes", check=False)
    assert "meshfold consumer rewind sums --since" in back.err
    assert await after_seek("rewind sums --since", 30) == [60, 50, 30]


async def test_a_dead_letter_from_before_the_time_stays_one(plant: Plant) -> None:
    broken = {1, 4}

    def add(total: int, number: int) -> int:
        if number in broken:
            raise mf.Rejected("a bug")
        return total + number

    async def totals() -> list[int]:
        return [
            event.value for event in sorted(await plant.source.history(RESULTS), key=lambda own: own.time)
        ]

    plant.mesh.allow_failures("a bug")
    await plant.workers(lambda node: node.pipe(NUMBERS).scan(add, 0).into(RESULTS, name="sums"))
    for number in (1, 2, 4, 8):
        await plant.source.publish(NUMBERS, number, time=at(number))
    await plant.has([2, 10])
    broken.clear()
    await plant.mesh.command(f"consumer rewind sums --since {at(3).isoformat()} --yes")
    await plant.mesh.advance(2)
    assert await totals() == [2, 6, 14]
    await plant.mesh.command("consumer redrive sums")
    await plant.has([2, 10, 14, 15])
    assert await totals() == [1, 3, 7, 15]


async def test_the_result_of_a_timer_is_not_repeated(plant: Plant) -> None:
    await plant.workers(
        lambda node: node.pipe(NUMBERS).debounce("2s").into(RESULTS, name="sums", closed_after="0s")
    )
    await plant.store([1])
    await plant.has([1])
    await plant.mesh.command("consumer rewind sums --yes")
    await plant.mesh.advance(5)
    await plant.source.publish(NUMBERS, 2, time=YESTERDAY)
    await plant.has([1, 2])
    assert sorted((await plant.source.history(RESULTS)).values) == [1, 2]


async def test_a_table_that_is_added_after_a_seek_has_all_its_rows(plant: Plant) -> None:
    await plant.store([7], COPIES)
    await plant.workers(lambda node: node.pipe(NUMBERS).map(abs).into(RESULTS, name="sums"))
    await plant.mesh.stop("w1")
    await plant.store([1])
    await plant.mesh.command("consumer seek sums --to now --yes")
    await plant.mesh.restart("w1")
    await plant.store([2])
    await plant.has([2])
    await plant.deploy(
        lambda node: (
            node.pipe(NUMBERS)
            .lookup_join(COPIES, lambda count, price: count * price)
            .into(RESULTS, name="sums")
        )
    )
    await plant.store([3])
    await plant.has([2, 21])


async def test_a_rewind_of_a_stopped_pipeline_applies_to_its_next_version(plant: Plant) -> None:
    await plant.workers(version())
    await plant.store([1])
    await plant.has([1])
    await plant.mesh.stop("w1")
    await plant.mesh.command("consumer rewind sums --yes")
    await plant.store([2])
    await plant.deploy(version(width="8s"))
    await plant.has([1, 3])
    await plant.is_well()
    assert [(event.value, *event.taints) for event in await plant.source.history(RESULTS)] == [(1,), (3,)]


async def test_an_operator_rewinds_compares_and_asks_why(plant: Plant) -> None:
    mesh = plant.mesh
    limit = 9
    await plant.workers(
        lambda node: node.pipe(NUMBERS).map(lambda number: min(number, limit)).into(RESULTS, name="sums")
    )
    for number in (1, 1, 5):
        await plant.source.publish(NUMBERS, number, time=at(number))
    await plant.has([1, 1, 5])
    before = await plant.source.history(RESULTS)
    limit = 3
    await mesh.command("consumer rewind sums --yes")
    await mesh.advance(3)
    after = await plant.source.history(RESULTS)
    assert [(change.kind, change.after and change.after.value) for change in after.differences(before)] == [
        ("changed", 3)
    ]
    assert "route export" in (await mesh.command(f"why --route {ALARMS.text}", check=False)).out


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    ("options", "results"),
    [({}, [7, 7]), ({"latest": True}, [7, 14]), ({"retention": "7d"}, [7, 14])],
    ids=["live", "latest", "durable"],
)
async def test_a_recomputed_table_does_not_taint_new_results(
    plant: Plant, options: dict[str, Any], results: list[int]
) -> None:
    prices = mf.route("plant/line/prices", int, **options)
    factor = 1
    await plant.workers(
        lambda node: node.pipe(COPIES).map(lambda price: factor * price).into(prices, name="upstream"),
        lambda node: node.pipe(NUMBERS).lookup_join(prices, max).into(RESULTS, name="sums"),
    )
    await plant.mesh.advance(2)
    await plant.store([7], COPIES)
    await plant.mesh.advance(2)
    await plant.store([1])
    factor = 2
    await plant.mesh.command("consumer rewind upstream --yes")
    await plant.mesh.advance(4)
    await plant.store([1])
    await plant.has(results)
    assert not any(Taint.STATE_RECOMPUTED in event.taints for event in await plant.source.history(RESULTS))
    await plant.is_well()


async def test_a_device_with_a_future_time_does_not_make_the_fleet_partial(plant: Plant) -> None:
    mesh = plant.mesh
    fleet = mf.route("{device}/line/counts", int, retention="7d")
    good, bad = await mesh.start("good", "bad")
    await plant.workers(
        lambda node: node.pipeline("sums")(
            lambda graph: graph.pipe(fleet).tumbling_window("4s", aggregate=mf.sum_()).map(int).into(SUMS)
        )
    )
    await good.publish(fleet.of("good"), 1)
    expiring = fleet.of("bad").with_options(retention_events=2)
    for _ in range(6):
        await bad.publish(expiring, 1, time=datetime(2200, 1, 1, tzinfo=UTC), until="broker")
    await mesh.advance(10)
    await mesh.command("consumer rewind sums --yes")
    for _ in range(8):
        await mesh.advance(12)
        await good.publish(fleet.of("good"), 1)
    sums = await plant.source.history(SUMS, device="good")
    assert len(sums) >= 7
    assert not any(Taint.STATE_PARTIAL in event.taints for event in sums)
