"""An analyst needs no declaration of a route, and writes a time as an age."""

import contextlib
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import pytest

import meshfold as mf
from meshfold.core.errors import ConfigError
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow


@dataclass
class Trip:
    days: int


TRIPS = mf.route("{depot}/taxi/trips", Trip, retention="30d")
NORTH = TRIPS.of("north")


async def start(mesh: SimulatedMesh) -> mf.Node:
    north, lab = await mesh.start("north", "lab")
    for days in (9, 3, 2, 1):
        await north.publish(NORTH, Trip(days), time=datetime.now(UTC) - timedelta(days), until="broker")
    return lab


@pytest.mark.parametrize("address", ["north/taxi/trips", "{depot}/taxi/trips"])
async def test_the_schema_comes_from_the_mesh(simulated_mesh: SimulatedMesh, address: str) -> None:
    lab = await start(simulated_mesh)
    past = await lab.history(address, since="7d", until=timedelta(hours=36))
    assert past.values == [{"days": 3}, {"days": 2}]
    assert list(past.to_pandas()["days"]) == [3, 2]
    latest = await lab.latest(address)
    assert [event.value for event in latest.values()] == [{"days": 1}]
    with pytest.raises(ConfigError, match="north/taxi/trip"):
        await lab.history("north/taxi/trip")


async def test_an_age_works_for_pages_streams_and_consumers(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    lab = await start(mesh)
    first = await lab.history(NORTH, since="7d", limit=2)
    async with contextlib.aclosing(lab.stream(NORTH, since="7d", batches=True)) as batches:
        cursor = (await anext(batches)).cursor
    handled: list[Trip] = []
    lab.on(NORTH, name="trips", since="7d")(handled.append)
    await mesh.advance(5)
    second = await lab.history(NORTH, since="7d", limit=2, cursor=first.cursor)
    async with contextlib.aclosing(lab.stream(NORTH, since="7d", batches=True, cursor=cursor)) as batches:
        streamed = [(await anext(batches)).events for _ in range(2)][1]
    assert first.values + second.values == handled == [Trip(3), Trip(2), Trip(1)]
    assert streamed[0].value == Trip(3)
