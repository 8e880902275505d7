"""What an idle and a slow mesh send over the network and write to disk, with the program of the README.

The limits are close to the current counts, so that a regression fails. docs/performance.md has the same
measurements with real processes.
"""

import asyncio
import itertools
import sys
from collections.abc import Awaitable
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="reads the I/O counters of Linux"),
]

KEYS = 100
DAY_S = 86_400


@dataclass
class Reading:
    machine: str
    batch: int
    celsius: float
    bar: float
    rpm: int
    amps: float
    state: str
    door_open: bool


READINGS = mf.route("kiln/thermal/readings", Reading, retention="7d")
MEANS = mf.route("office/thermal/mean", float, retention="30d")
ECHO = mf.call("office/kiln/echo", Reading, Reading)


def reading(number: int) -> Reading:
    return Reading(f"kiln-{number % KEYS}", 7, 870.25 + number % 9, 2.13, 1450, 31.27, "firing", False)


class Cost(NamedTuple):
    network_bytes: float
    disk_bytes: float


async def cost_of(mesh: SimulatedMesh, work: Awaitable[object], per: float) -> Cost:
    """The files of simulated nodes are real, so this process writes what they write."""

    def totals() -> tuple[int, int]:
        counters = dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())
        return mesh.network_bytes("broker"), int(counters["wchar"])

    before = totals()
    await work
    return Cost(*((end - start) / per for start, end in zip(before, totals(), strict=True)))


class Plant:
    """The nodes of the README."""

    kiln: mf.Node

    def __init__(self) -> None:
        self.means: list[float] = []
        self._numbers = itertools.count()

    async def office_app(self, node: mf.Node, stop: asyncio.Event) -> None:
        mean = mf.mean(of=mf.field("celsius"))
        node.pipe(READINGS).sliding_count_window(3, aggregate=mean, full_only=True).into(MEANS, name="mean")

        @node.on(MEANS, retry=mf.Retry(5))
        async def save(value: float) -> None:
            self.means.append(value)

    async def publish(self, count: int, interval_s: float) -> None:
        for value in map(reading, itertools.islice(self._numbers, count)):
            await self.kiln.publish(READINGS, value, key=value.machine)
            await asyncio.sleep(interval_s)


@pytest.fixture
async def plant(mesh: SimulatedMesh) -> Plant:
    """A plant whose windows are full."""
    plant = Plant()
    plant.kiln, _ = await mesh.start("kiln", ("office", plant.office_app))
    await plant.publish(3 * KEYS, 0)
    await mesh.until(lambda: len(plant.means) == KEYS)
    await plant.publish(15, 1)
    return plant


@pytest.mark.usefixtures("plant")
async def test_an_idle_mesh_sends_little_and_writes_almost_nothing(mesh: SimulatedMesh) -> None:
    gateway = await mesh.start("gateway")
    for name in ("values", "quality", "refused"):
        gateway.bridge.share(mf.route(f"gateway/line/{name}", float, retention="7d"))
    await mesh.advance(45)
    # By then, the quiet routes have a progress report every three minutes.
    await mesh.skip("30m")
    await mesh.advance(45)
    daily = await cost_of(mesh, mesh.advance(180), per=180 / DAY_S)
    assert daily.network_bytes < 165e6
    assert daily.disk_bytes < 30e6


async def test_an_idle_writer_sends_little_while_others_write(mesh: SimulatedMesh) -> None:
    idle, busy = await mesh.start("idle", "busy")
    await idle.publish(mf.route("idle/door/open", bool, retention="7d"), True)
    await mesh.advance(300)
    before = mesh.network_bytes("idle")
    # Ten minutes include each routine query.
    for count in range(30):
        await busy.publish(mf.route("busy/line/count", int, retention="7d"), count)
        await mesh.advance(20)
    assert (mesh.network_bytes("idle") - before) * DAY_S / 600 < 14e6


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    ("hertz", "count", "limit"), [(1, 60, Cost(5900, 30_000)), (100, 1000, Cost(1100, 10_000))]
)
async def test_an_event_costs_few_bytes(
    mesh: SimulatedMesh, plant: Plant, hertz: int, count: int, limit: Cost
) -> None:
    cost = await cost_of(mesh, plant.publish(count, 1 / hertz), per=count)
    await mesh.until(lambda: len(plant.means) == KEYS + 15 + count, within=1)
    assert cost.network_bytes < limit.network_bytes
    assert cost.disk_bytes < limit.disk_bytes


async def test_a_call_repeats_neither_grants_nor_schemas(mesh: SimulatedMesh) -> None:
    async def office_app(node: mf.Node, stop: asyncio.Event) -> None:
        @node.serve(ECHO)
        async def echo(value: Reading) -> Reading:
            return value

    async def call(count: int) -> None:
        for value in map(reading, range(count)):
            assert await kiln.call(ECHO, value) == value

    kiln, _ = await mesh.start("kiln", office_app)
    await call(3)
    assert (await cost_of(mesh, call(100), per=100)).network_bytes < 1200
