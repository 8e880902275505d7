"""In a replay, nothing that is stored is late."""

import asyncio
import re
import time
from typing import Any

import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh
from meshfold_core.record_codec import Codec

pytestmark = pytest.mark.slow

HOUR = 3600 * 10**9
FARES = mf.route("depot/taxi/fares", int, retention="30d")
HOURLY = mf.route("shared/taxi/hourly", int, retention="30d")
DAILY = mf.route("shared/taxi/daily", int, retention="30d")
LATE = mf.route("shared/taxi/late", int, retention="30d")


def hours_ago(hours: int) -> int:
    return (time.time_ns() // HOUR - hours) * HOUR


async def final_values(node: mf.Node, route: mf.Route[int] = HOURLY) -> list[int]:
    events = [event for event in await node.history(route) if not event.provisional]
    assert not [event for event in events if "STATE_PARTIAL" in event.taints]
    return [event.value for event in sorted(events, key=lambda event: event.time)]


async def findings(mesh: SimulatedMesh) -> str:
    status = await mesh.status()
    return "\n".join([*status.problems, *status.warnings])


async def follow_status(mesh: SimulatedMesh) -> None:
    commands = re.findall(r"`meshfold (consumer (?:rewind|seek) [^`]*)`", await findings(mesh))
    await mesh.command(f"{commands[0]} --yes")
    await mesh.advance(20)


@pytest.mark.parametrize("kind", ["own key", "shared key", "partitions", "own times"])
async def test_a_running_and_a_new_pipeline_count_a_backfill(
    simulated_mesh: SimulatedMesh, kind: str
) -> None:
    mesh = simulated_mesh
    depot, centre = await mesh.start("depot", "centre")
    start_ns = hours_ago(1000)

    def declare(output: mf.Route[int]) -> None:
        pipe = centre.pipe(FARES).key_by(lambda _: "city") if kind == "shared key" else centre.pipe(FARES)
        times: dict[str, Any] = {"event_time": mf.value * HOUR + start_ns} if kind == "own times" else {}
        sums = pipe.tumbling_window("1h", aggregate=mf.sum_(), **times)
        sums.into(output, partitions=2 if kind == "partitions" else None)

    declare(HOURLY)
    for hours in ((990, 991, 992), (2, 1, 990)):
        for hour in hours:
            time_ns = None if kind == "own times" else start_ns + hour * HOUR
            await depot.publish(FARES, hour, key="cab", time=time_ns, until="broker")
        await mesh.advance(10)
    assert await final_values(centre) == [1, 2, 1980, 991]
    assert "gaps" not in await findings(mesh)
    assert not (await centre.history(HOURLY)).gaps
    declare(again := mf.route("shared/taxi/again", int, retention="30d"))
    await mesh.advance(10)
    assert await final_values(centre, again) == [1, 2, 1980, 991]


class Depot:
    """Fares whose values are their hours, and a node `centre` that sums them."""

    def __init__(self, mesh: SimulatedMesh, node: mf.Node) -> None:
        self.mesh = mesh
        self.node = node
        self._start_ns = hours_ago(100)
        self.options: dict[str, Any] = {}
        self.aggregate: Any = mf.sum_()
        #: the fare at which the pipeline retries
        self.failing: int | None = None

    def _checked(self, fare: int) -> int:
        if fare == self.failing:
            raise ValueError("not yet")
        return fare

    async def centre(self, node: mf.Node, stop: asyncio.Event) -> None:
        sums = node.pipe(FARES).map(self._checked).tumbling_window("1h", aggregate=self.aggregate)
        sums.into(HOURLY, name="hourly", retry=mf.Retry(100), **self.options)

    async def publish(self, *hours: int) -> None:
        for hour in hours:
            await self.node.publish(FARES, hour, key="cab", time=self._start_ns + hour * HOUR, until="broker")
        await self.mesh.advance(3)


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    "case", ["stopped", "behind", "since", "failover", "partitions", "rebuilt", "repartitioned", "unreadable"]
)
async def test_a_rewind_counts_a_backfill_that_the_pipeline_has_not_read(
    simulated_mesh: SimulatedMesh, case: str
) -> None:
    mesh = simulated_mesh
    mesh.allow_failures("not yet|hourly.* cannot run")
    depot = Depot(mesh, await mesh.start("depot"))
    options: dict[str, dict[str, Any]] = {"failover": {"failover": True}, "partitions": {"partitions": 2}}
    depot.options = options.get(case, {})
    depot.node.pipe(HOURLY).tumbling_window("1h", aggregate=mf.sum_()).into(DAILY)
    encode = Codec[Any].encode
    with pytest.MonkeyPatch.context() as patch:
        if case == "unreadable":
            patch.setattr(Codec, "encode", lambda own, *given: _damaged(own, encode(own, *given)))
        await mesh.start(("centre", depot.centre))
        await depot.publish(50, 51, 52)
        if case == "behind":
            depot.failing = 53
        else:
            await mesh.stop("centre")
    await depot.publish(53, 2, 1, 50, 54)
    await mesh.command(f"consumer rewind hourly --yes {'--since 80h' * (case == 'since')}")
    depot.failing = None
    depot.aggregate = sum if case == "rebuilt" else depot.aggregate
    depot.options |= {"partitions": 3} if case == "repartitioned" else {}
    if case != "behind":
        await mesh.start(("centre", depot.centre))
    await mesh.advance(30)
    expected = [1, 2, 100, 51, 52, 53]
    assert await final_values(depot.node) == expected
    assert await final_values(depot.node, DAILY) == expected
    assert "gaps" not in await findings(mesh)


def _damaged(codec: Codec[Any], data: bytes) -> bytes:
    return b"\x91" * (codec.name == "pipeline.head") + data


@pytest.mark.soak_variants
@pytest.mark.parametrize("case", ["in order", "unset clock", "deploy"])
async def test_unread_input_repeats_no_results_without_need(simulated_mesh: SimulatedMesh, case: str) -> None:
    mesh = simulated_mesh
    depot = Depot(mesh, await mesh.start("depot"))
    seen: list[tuple[int, bool]] = []
    depot.node.bridge.graph.observe(
        HOURLY, lambda event: seen.append((event.value, "STATE_RECOMPUTED" in event.taints))
    )
    depot.node.bridge.read(HOURLY, since="first")
    await mesh.start(("centre", depot.centre))
    await depot.publish(50, 51)
    await mesh.stop("centre")
    await depot.publish(*{"in order": [], "unset clock": [-400_000], "deploy": [1]}[case], 52)
    if case == "deploy":
        depot.aggregate = sum
    else:
        await mesh.command("consumer rewind hourly --yes")
    await mesh.start(("centre", depot.centre))
    await mesh.advance(20)
    once = [(50, False), (51, False)]
    if case == "deploy":
        assert seen == once
        await follow_status(mesh)
        assert await final_values(depot.node) == [1, 50, 51]
    else:
        # A repair adds the window of that event.
        assert seen == (once if case == "in order" else [*once, (-400_000, True)])


async def test_a_total_counts_the_archive_of_a_device_that_was_not_the_first(
    simulated_mesh: SimulatedMesh,
) -> None:
    north, south, centre = await simulated_mesh.start("north", "south", "centre")
    fleet = mf.route("{depot}/taxi/fares", int, retention="30d")
    centre.pipe(fleet).key_by(lambda _: "city").tumbling_window("1h", aggregate=mf.sum_()).into(HOURLY)
    centre.pipe(HOURLY).tumbling_window("1d", aggregate=mf.sum_()).into(DAILY)
    for depot, hour in ((north, 10), (south, 10), (north, 11), (south, 11), (south, 1)):
        await depot.publish(fleet.of(depot.name), hour, time=hours_ago(20 - hour), until="broker")
        await simulated_mesh.advance(1)
    await simulated_mesh.advance(10)
    assert await final_values(centre) == [1, 20]
    assert "gaps" not in await findings(simulated_mesh)


async def test_a_key_waits_for_the_archive_on_another_input_of_a_union(simulated_mesh: SimulatedMesh) -> None:
    depot, centre = await simulated_mesh.start("depot", "centre")
    archive = mf.route("depot/taxi/archive", int, retention="30d")
    for route, hour in ((FARES, 10), (FARES, 11), (archive, 1), (archive, 11)):
        await depot.publish(route, hour, time=hours_ago(20 - hour), until="broker")
    centre.pipe(FARES).union(archive).tumbling_window("1h", aggregate=mf.sum_()).into(HOURLY)
    await simulated_mesh.advance(10)
    assert await final_values(centre) == [1, 10]


async def test_a_pipeline_that_asks_for_late_events_gets_them_in_a_replay(
    simulated_mesh: SimulatedMesh,
) -> None:
    depot, centre = await simulated_mesh.start("depot", "centre")
    for hour in (10, 11, 1):
        await depot.publish(FARES, hour, time=hours_ago(20 - hour), until="broker")
    centre.pipe(FARES).tumbling_window("1h", aggregate=mf.sum_(), late=LATE).into(HOURLY)
    await simulated_mesh.advance(10)
    assert await final_values(centre) == [10]
    assert [event.value for event in await centre.history(LATE)] == [1]


@pytest.mark.parametrize("remedy", ["state_bytes", "seek"])
async def test_a_rewind_stops_instead_of_tainting_the_windows_that_wait_for_a_wrong_date(
    simulated_mesh: SimulatedMesh, remedy: str
) -> None:
    mesh = simulated_mesh
    state_bytes = 2**20
    count = 10_000

    async def centre(node: mf.Node, stop: asyncio.Event) -> None:
        sums = node.pipe(FARES).tumbling_window("1h", aggregate=mf.sum_())
        sums.into(HOURLY, name="hourly", failover=True, state_bytes=state_bytes)

    depot, _ = await mesh.start("depot", ("centre", centre))
    await depot.bridge.share(FARES).ready()
    for first in range(count, 0, -500):
        depot.bridge.graph.publish_many(FARES, [1] * 500, times=[hours_ago(first - n) for n in range(500)])
        await mesh.advance(0.5)
    depot.bridge.graph.publish_many(FARES, [7, 1], times=[hours_ago(10 * count), hours_ago(0)])
    await mesh.advance(10)
    await mesh.command("consumer rewind hourly --yes")
    await mesh.advance(20)
    assert re.search(r"rewind has stopped .* that depot has published", await findings(mesh))
    if remedy == "seek":
        await follow_status(mesh)
    else:
        state_bytes *= 8
        await mesh.restart("centre")
        await mesh.advance(30)
    assert await final_values(depot) == [7] + [1] * count
    assert "rewind has stopped" not in await findings(mesh)
