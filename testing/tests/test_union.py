"""`Pipeline.union` on durable routes, against a batch computation."""

import time
from collections import Counter
from dataclasses import dataclass
from random import Random
from typing import Any

import pytest

import meshfold as mf
from meshfold.core.errors import WiringError
from meshfold.testing import SimulatedMesh


@dataclass
class Trip:
    zone: str
    seats: int


NORTH = mf.route("north/taxi/seats", int, retention="1d")
SOUTH = mf.route("south/taxi/trips", Trip, retention="1d")
TOTALS = mf.route("centre/taxi/totals", int, retention="1d")
WIDTH_NS = 10 * 10**9


@pytest.mark.slow
@pytest.mark.seeds(range(2))
async def test_a_window_waits_for_each_route_of_a_union(mesh: SimulatedMesh, seed: int) -> None:
    async def centre(node: mf.Node, stop: Any) -> None:
        trips = node.pipe(NORTH).filter(mf.value > 0).map(lambda seats: Trip("a", seats)).union(SOUTH)
        by_zone = trips.filter(mf.field("seats") < 4).key_by(mf.field("zone"))
        by_zone.tumbling_window("10s", aggregate=mf.count()).into(TOTALS, failover=seed % 2 == 1)
        await stop.wait()

    north, south, _ = await mesh.start("north", "south", centre)
    random = Random(seed)
    expected = Counter[tuple[str | None, int]]()

    async def drive(seconds: int) -> None:
        for _ in range(seconds):
            seats = random.randrange(6)
            trip = Trip(random.choice("ab"), random.randrange(6))
            time_ns = time.time_ns()
            await north.publish(NORTH, seats, time=time_ns)
            await south.publish(SOUTH, trip, time=time_ns)
            expected["a", time_ns // WIDTH_NS] += 0 < seats < 4
            expected[trip.zone, time_ns // WIDTH_NS] += trip.seats < 4
            await mesh.advance(1)

    await drive(5)
    with mesh.disconnect(random.choice(["north", "south"])):
        await drive(25)
        await mesh.restart("centre")
    await mesh.advance(20)
    # The filters drop these, and only their times close the last windows.
    await north.publish(NORTH, 0, time=time.time_ns())
    await south.publish(SOUTH, Trip("a", 5), time=time.time_ns())
    await mesh.advance(10)
    totals = await north.history(TOTALS)
    assert {(event.key, event.time // WIDTH_NS): event.value for event in totals} == dict(+expected)
    assert not totals.gaps


def test_the_declared_types_are_checked_behind_a_union() -> None:
    east = mf.route("east/taxi/trips", Trip)
    with mf.Graph() as graph, pytest.raises(WiringError, match="zone"):
        graph.pipe(SOUTH).union(east).sliding_count_window(3, aggregate=mf.mean(of=mf.field("zone"))).observe(
            print
        )
