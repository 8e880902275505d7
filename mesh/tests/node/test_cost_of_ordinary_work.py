"""What an idle device, an event, a reading and a call cost. Counts are used, so speed does not matter."""

import asyncio
import contextlib
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Generator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType
from typing import Any
from unittest.mock import patch

import pytest

import meshfold as mf
from meshfold.connectors import Reading, Readings, Setup
from meshfold.mesh import LocalMesh
from meshfold.testing import SimulatedMesh
from meshfold_testing.machine.page_cache import PageCache
from meshfold_testing.machine.scheduler import current

KWH = mf.route("meter/power/kwh", int, retention="7d")
TAGS = mf.route("gateway/line/tags", float, retention="7d")
DOUBLE = mf.call("server/math/double", int, int)
#: The work of telemetry depends on whether another test has imported OpenTelemetry.
NOT_COUNTED = ("meshfold_testing", "meshfold_mesh.telemetry", "meshfold_core.kernel.active_span")

pytestmark = pytest.mark.slow


@dataclass
class Cost:
    #: of the product's functions, by name
    calls: Counter[str] = field(default_factory=Counter[str])
    #: the milliseconds in which one of them has run
    wake_ups: set[int] = field(default_factory=set[int])
    syncs: int = 0


@contextlib.contextmanager
def measuring(machine: str) -> Generator[Cost]:
    cost = Cost()
    sync = PageCache.sync

    def is_measured() -> bool:
        return current.process is not None and current.process.machine.name == machine

    def count_call(frame: FrameType, event: str, _: object) -> None:
        module = frame.f_globals.get("__name__", "")
        is_product = module.startswith("meshfold_") and not module.startswith(NOT_COUNTED)
        if event == "call" and is_product and is_measured():
            assert current.process is not None
            cost.calls[frame.f_code.co_qualname] += 1
            cost.wake_ups.add(current.process.world.scheduler.now_ns // 10**6)

    def count_sync(cache: PageCache, descriptor: int) -> None:
        cost.syncs += is_measured()
        sync(cache, descriptor)

    with patch.object(PageCache, "sync", count_sync):
        sys.setprofile(count_call)
        try:
            yield cost
        finally:
            sys.setprofile(None)


@pytest.fixture
async def meter(simulated_mesh: SimulatedMesh) -> mf.Node:
    meter = await simulated_mesh.start("meter")
    await meter.publish(KWH, 0)
    await simulated_mesh.advance(150)
    return meter


async def test_an_idle_device(simulated_mesh: SimulatedMesh, meter: mf.Node) -> None:
    with measuring("meter") as cost:
        await simulated_mesh.advance(120)
    assert len(cost.wake_ups) <= 120 * 0.7 and cost.syncs <= 6
    assert cost.calls.total() <= 120 * 85, cost.calls.most_common(20)


@pytest.mark.parametrize(("hertz", "syncs_max", "calls_max"), [(1, 1.1, 560), (1000, 0.016, 42)])
async def test_an_event_that_nobody_awaits(
    simulated_mesh: SimulatedMesh, hertz: int, syncs_max: float, calls_max: int
) -> None:
    is_due = asyncio.Event()
    events = 60 if hertz == 1 else 3000
    each = max(1, hertz // 100)

    async def app(node: mf.Node, stop: asyncio.Event) -> None:
        await node.publish(KWH, 0)
        while not is_due.is_set():  # noqa: ASYNC110 - it is set in another event loop
            await asyncio.sleep(1)
        for _ in range(events // each):
            for number in range(each):
                node.publish(KWH, number)
            await asyncio.sleep(each / hertz)

    meter = await simulated_mesh.start(("meter", app))
    await simulated_mesh.advance(150)
    is_due.set()
    with measuring("meter") as cost:
        await simulated_mesh.advance(events / hertz + 2)
    assert len(await meter.history(KWH)) == events + 1
    assert (
        len(cost.wake_ups) <= (2 * events if hertz == 1 else 1.2 * events / each)
        and cost.syncs <= syncs_max * events
    )
    assert cost.calls.total() <= calls_max * events, cost.calls.most_common(20)


async def test_an_event_costs_the_same_beside_quiet_routes(meter: mf.Node) -> None:
    async def calls_of_events() -> int:
        with measuring("meter") as cost:
            for number in range(20):
                await meter.publish(KWH, number, until="broker")
        return cost.calls.total()

    alone = await calls_of_events()
    for number in range(60):
        await meter.publish(mf.route(f"meter/tags/t{number}", int, retention="7d"), 1, until="broker")
    assert await calls_of_events() <= 1.25 * alone


class Plc:
    """Has a reading of each tag ten times a second."""

    replays = False
    stamps_readings = True
    holds_readings = False

    def __init__(self, tags: int) -> None:
        self.keys = [f"tag-{number}" for number in range(tags)]
        self.is_running = True
        self.reads = 0

    async def open(self, setup: Setup) -> None:
        self._next_ns = time.time_ns()

    async def collect(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def read(self) -> Readings:
        while not self.is_running:
            await asyncio.sleep(0.01)
            self._next_ns = time.time_ns()
        await asyncio.sleep((self._next_ns - time.time_ns()) / 1e9)
        times = range(self._next_ns, max(self._next_ns, time.time_ns()) + 1, 10**8)
        self._next_ns = times[-1] + 10**8
        self.reads += 1
        return Readings([Reading(21.5, key, time_ns) for time_ns in times for key in self.keys])

    async def ack(self) -> None:
        pass

    async def close(self) -> None:
        pass


class Table:
    """Stores the offset with its rows."""

    def __init__(self) -> None:
        self.batches: list[int] = []

    async def open(self, setup: Setup) -> bytes:
        return b""

    async def write(self, events: Sequence[mf.Event[Any]], offset: bytes) -> None:
        self.batches.append(len(events))

    async def close(self) -> None:
        pass


async def start_gateway(mesh: SimulatedMesh, plc: Plc, table: Table, **options: Any) -> mf.Node:
    async def app(node: mf.Node, stop: asyncio.Event) -> None:
        node.source("plc", plc, into=TAGS, **options)
        node.sink("table", table, of=TAGS)

    gateway = await mesh.start(("gateway", app))
    await mesh.advance(30)
    return gateway


async def test_a_reading_from_a_source_to_a_sink(simulated_mesh: SimulatedMesh) -> None:
    plc, table = Plc(100), Table()
    await start_gateway(simulated_mesh, plc, table)
    plc.reads = 0
    table.batches.clear()
    with measuring("gateway") as cost:
        await simulated_mesh.advance(20)
    assert plc.reads == 20 and table.batches == [1000] * 20
    assert len(cost.wake_ups) <= 20 * 5 and cost.syncs <= 20 * 1.3
    # The source creates each reading with one call. The others are for the batch.
    assert cost.calls.total() <= 20 * (1000 + 1900), cost.calls.most_common(20)


async def test_the_first_reading_after_a_pause_is_written_at_once(simulated_mesh: SimulatedMesh) -> None:
    plc, table = Plc(1), Table()
    await start_gateway(simulated_mesh, plc, table)
    plc.is_running = False
    await simulated_mesh.advance(3.3)
    table.batches.clear()
    plc.is_running = True
    await simulated_mesh.advance(0.03)
    assert table.batches == [1]


async def test_readings_that_accumulate_are_not_silent(simulated_mesh: SimulatedMesh) -> None:
    gateway = await start_gateway(simulated_mesh, Plc(2), Table(), silent_after="300ms")
    assert not (await gateway.diagnostics.report()).problems
    assert (await simulated_mesh.status()).problems == []


async def test_a_caller_that_awaits_each_event_is_not_delayed(
    simulated_mesh: SimulatedMesh, meter: mf.Node
) -> None:
    began_s = asyncio.get_running_loop().time()
    for number in range(100):
        await meter.publish(KWH, number)
    assert asyncio.get_running_loop().time() - began_s < 0.5


async def test_calls_share_a_message_and_a_slow_one_delays_no_other(simulated_mesh: SimulatedMesh) -> None:
    async def serve(node: mf.Node, stop: asyncio.Event) -> None:
        @node.serve(DOUBLE, concurrency=100)
        async def double(number: int) -> int:
            if number < 0:
                await asyncio.sleep(5)
            return 2 * number

    _, caller = await simulated_mesh.start(("server", serve), "caller")
    assert await caller.call(DOUBLE, 1) == 2
    began_s = asyncio.get_running_loop().time()
    with measuring("server") as cost:
        slow = caller.call(DOUBLE, -1)
        replies = [caller.call(DOUBLE, number) for number in range(60)]
        assert [await reply for reply in replies] == list(range(0, 120, 2))
    assert asyncio.get_running_loop().time() - began_s < 0.1 and await slow == -2
    assert cost.calls["CallServer.take"] == 1 and cost.syncs == 0
    assert cost.calls.total() <= 60 * 80, cost.calls.most_common(20)


DEVICE = """
import sys
import meshfold as mf
with mf.Node.open("meter", context=sys.argv[1]) as node:
    node.publish(mf.route("meter/power/kwh", int, retention="1d"), 1, until="broker").result()
    print(*sys.modules)
"""


def test_a_device_imports_only_what_would_make_it_a_voter(tmp_path: Path) -> None:
    with LocalMesh(tmp_path / "mesh") as mesh, mesh.node("hub"):
        command = [sys.executable, "-c", DEVICE, str(mesh.state_dir / "context.json")]
        modules = subprocess.check_output(command, text=True).split()
    of_voters = {name.removeprefix("meshfold_mesh.voter.") for name in modules if "mesh.voter." in name}
    assert of_voters == {"folder", "voter_parts", "voter_role"}
    assert not [name for name in modules if "raft" in name]
