"""A route with placeholders has the events of all that match it, from their first one, in a closed mesh."""

import asyncio
from typing import Any

import pytest

import meshfold as mf
from meshfold.core.errors import GrantDenied, WiringError
from meshfold.testing import SimulatedMesh

STORED = mf.route("{vehicle}/gps/position", int, retention="1d")
LIVE = mf.route("{vehicle}/gps/speed", int)
RULES = """
[roles.tracker]
reads = ["*/gps/position", "*/gps/speed"]
publishes = ["office/>"]
runs = ["*"]
store = "2GB"
[nodes]
tracker = ["tracker*"]
"""

pytestmark = [pytest.mark.slow, pytest.mark.mesh(rules=RULES)]
both = pytest.mark.parametrize("route", [LIVE, STORED], ids=["live", "durable"])

Seen = list[tuple[str | None, int]]


def pairs(events: Any) -> Seen:
    return sorted((event.device, event.value) for event in events)


async def send(node: mf.Node, route: mf.Route[int], *values: int) -> None:
    for value in values:
        await node.publish(route.of(node.name), value, key="a key that the owner chose")


def handle(node: mf.Node, route: mf.Route[int]) -> Seen:
    seen: Seen = []

    @node.on(route, name="collect/{route}")
    async def note(event: mf.Event[int]) -> None:
        if event.value < 0:
            raise mf.Rejected("negative")
        seen.append((event.device, event.value))

    return seen


@both
async def test_a_vehicle_that_comes_later_loses_no_event(
    simulated_mesh: SimulatedMesh, route: mf.Route[int]
) -> None:
    tracker, early = await simulated_mesh.start("tracker", "truck-1")
    await send(early, route, 0)
    await simulated_mesh.advance(1)
    handled = handle(tracker, route)
    stream = tracker.stream(route)
    single = tracker.stream(route.of("truck-2"))
    piped = tracker.pipe(route).filter(lambda value: value > 1).stream()
    await simulated_mesh.advance(3)
    await send(early, route, 1)
    for name in ("truck-2", "van"):
        await send(await simulated_mesh.start(name), route, 1, 2)
    await simulated_mesh.advance(3)
    new = [("truck-1", 1), ("truck-2", 1), ("truck-2", 2), ("van", 1), ("van", 2)]
    assert [pair for pair in sorted(handled) if pair[1]] == new
    assert pairs(stream.blocking(0)) == new
    assert [event.value for event in single.blocking(0)] == [1, 2]
    assert list(piped.blocking(0)) == [2, 2]
    assert ("truck-1", 0) in handled or not route.is_durable
    assert not (await simulated_mesh.status()).problems


async def test_a_live_reader_gets_the_first_events_of_a_vehicle_that_has_restarted(
    simulated_mesh: SimulatedMesh,
) -> None:
    tracker = await simulated_mesh.start("tracker")
    stream = tracker.bridge.graph.stream(LIVE)
    bridge = await tracker.bridge.read(LIVE).ready()
    truck = await simulated_mesh.start("truck")
    await send(truck, LIVE, 1)
    await simulated_mesh.advance(1)
    await send(await simulated_mesh.restart(truck), LIVE, 2, 3)
    await simulated_mesh.advance(1)
    assert pairs(stream.blocking(0)) == [("truck", 1), ("truck", 2), ("truck", 3)]
    assert (bridge.counters["routes"], bridge.counters["dropped"]) == (1, {})
    await bridge.close()
    await send(simulated_mesh.node("truck") or truck, LIVE, 4)
    await simulated_mesh.advance(2)
    assert not list(stream.blocking(0))


@both
async def test_a_vehicle_can_neither_speak_for_another_one_nor_read_the_fleet(
    simulated_mesh: SimulatedMesh, route: mf.Route[int]
) -> None:
    truck = await simulated_mesh.start("truck-1")
    with pytest.raises(GrantDenied):
        await truck.publish(route.of("truck-2"), 1)
    with pytest.raises(GrantDenied):
        truck.bridge.read(route)
    with pytest.raises(WiringError, match="placeholder"):
        await truck.publish(route, 1)


async def test_a_vehicle_with_another_schema_does_not_stop_the_others(simulated_mesh: SimulatedMesh) -> None:
    tracker, truck, odd = await simulated_mesh.start("tracker", "truck", "odd")
    await odd.publish(mf.route("odd/gps/position", str, retention="1d"), "here", until="broker")
    await send(truck, STORED, 1)
    stream = tracker.bridge.graph.stream(STORED)
    tracker.bridge.read(STORED)
    await simulated_mesh.advance(3)
    assert pairs(stream.blocking(0)) == [("truck", 1)]
    past = await tracker.history(STORED)
    assert [(gap.route, gap.reason) for gap in past.gaps] == [("odd/gps/position", "schema")]
    with pytest.raises(WiringError, match="already reads"):
        tracker.bridge.read(STORED.of("truck"))


@pytest.mark.mesh(rules='[roles.all]\nreads = ["*/*/position"]\n[nodes]\nall = ["tracker"]\n')
async def test_the_keys_of_many_new_routes_come_together(simulated_mesh: SimulatedMesh) -> None:
    route = mf.route("{depot}/{vehicle}/position", int, retention="1d")
    tracker, depot = await simulated_mesh.start("tracker", "depot")
    seen = handle(tracker, route)
    await depot.publish(route.of("depot", "first"), 0)
    await simulated_mesh.until(lambda: seen)
    await asyncio.gather(*(depot.publish(route.of("depot", f"v{n}"), n, until="broker") for n in range(30)))
    await simulated_mesh.until(lambda: len(seen) == 31, within=1)
    assert ("depot/v7", 7) in seen


@pytest.mark.soak("a thousand nodes; the other tests of this file have a few")
@pytest.mark.timeout(3600)
async def test_a_thousand_vehicles(simulated_mesh: SimulatedMesh) -> None:
    tracker = await simulated_mesh.start("tracker")
    stored = handle(tracker, STORED)
    live = handle(tracker, LIVE)
    names = [f"truck-{number}" for number in range(1000)]
    for start in range(0, len(names), 50):
        trucks = await simulated_mesh.start(*names[start : start + 50])
        await asyncio.gather(*(send(truck, route, 1) for truck in trucks for route in (STORED, LIVE)))
    await simulated_mesh.until(lambda: len(stored) == len(live) == len(names))
    await simulated_mesh.advance(2)
    assert sorted(stored) == sorted(live) == sorted((name, 1) for name in names)
