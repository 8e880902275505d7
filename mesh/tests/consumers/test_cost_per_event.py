"""The Python calls and the stored entries that an event costs all nodes together."""

import asyncio
import contextlib
import sys
from collections.abc import Generator
from dataclasses import dataclass
from types import FrameType
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.store_faults import disk_of
from meshfold.testing import SimulatedMesh

FLEET = mf.route("{truck}/meter/fuel", int, retention="7d")
READINGS = mf.route("plant/meter/fuel", int, retention="7d")
RESULTS = mf.route("shared/meter/results", int, retention="7d")

pytestmark = pytest.mark.slow


@dataclass
class Cost:
    calls: int = 0
    entries: int = 0


@contextlib.contextmanager
def counting(mesh: SimulatedMesh) -> Generator[Cost]:
    cost = Cost()

    def count(frame: FrameType, event: str, _: object) -> None:
        module = frame.f_globals.get("__name__", "")
        cost.calls += event == "call" and module.startswith("meshfold_") and "_testing" not in module

    (stream,) = disk_of(mesh).streams.values()
    before = stream.last_seq
    sys.setprofile(count)
    try:
        yield cost
    finally:
        sys.setprofile(None)
    cost.entries = stream.last_seq - before


def worker(source: mf.Route[int], **options: Any) -> Any:
    async def run(node: mf.Node, stop: asyncio.Event) -> None:
        node.pipe(source).map(mf.value + 1).into(RESULTS, name="job", **options)

    return "worker", run


async def test_the_events_of_a_fleet_share_checkpoints(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    names = [f"truck-{number}" for number in range(20)]
    reader, *trucks = await mesh.start(worker(FLEET, failover=True), *names)

    async def drive(rounds: int) -> None:
        for _ in range(rounds):
            for name, truck in zip(names, trucks, strict=True):
                truck.publish(FLEET.of(name), 1)
                await mesh.advance(0.01)

    await drive(1)
    await mesh.advance(2)
    with counting(mesh) as cost:
        await drive(10)
        await mesh.advance(0.5)
    assert len(await reader.history(RESULTS)) == 220
    assert cost.entries / 200 < 1.7
    assert cost.calls / 200 < 1450


async def test_partitions_share_a_commit_interval(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    reader, plant = await mesh.start(worker(READINGS, partitions=16), "plant")

    async def publish(rounds: int) -> None:
        for _ in range(rounds):
            await asyncio.gather(*(plant.publish(READINGS, 1, key=f"m-{key}") for key in range(50)))
            await mesh.advance(0.1)

    await publish(1)
    await mesh.advance(4)
    with counting(mesh) as cost:
        await publish(30)
        await mesh.advance(1.1)
    assert len(await reader.history(RESULTS)) == 1550
    assert cost.entries / 1500 < 0.25
    assert cost.calls / 1500 < 360
