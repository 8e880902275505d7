"""Events that nobody waits for share frames and writes:
for a moment on a busy route, and for the `linger` of a route.
"""

import asyncio
import time

import pytest

from mesh.tests.support.failover import collect
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.storing import values
from mesh.tests.support.waiting import WAIT_S, until
from meshfold.core import route
from meshfold.mesh import Node
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

LEVEL = route("tank/water/level", int, retention="1d")
LINGERING = route("tank/water/flow", int, retention="1d", linger="10s")


async def test_a_route_with_a_linger_is_stored_in_few_entries_beside_a_prompt_one(
    simulated_mesh: SimulatedMesh,
) -> None:
    tank, office = await simulated_mesh.start("tank", "office")
    shared = await tank.bridge.share(LINGERING).ready(WAIT_S)
    declared = shared.counters["entries"]
    for number in range(25):
        await tank.publish(LINGERING, number)
        await tank.publish(LEVEL, number)
        await asyncio.sleep(1)
    assert shared.counters["entries"] - declared == 2 and shared.counters["pending"] > 0
    await tank.publish(LINGERING, 25, until="broker", timeout="1s")
    await tank.publish(LINGERING, 26)
    await simulated_mesh.stop(tank)
    events = collect(office, LINGERING)
    await until(lambda: len(events) == 27)
    assert values(events) == list(range(27))


@pytest.mark.parametrize(("pause_s", "entries_max"), [(0.005, 9), (0.1, 85), (0.3, 200)])
async def test_only_a_busy_route_lingers(
    simulated_mesh: SimulatedMesh, pause_s: float, entries_max: int
) -> None:
    tank = await simulated_mesh.start("tank")
    shared = await tank.bridge.share(LEVEL).ready(WAIT_S)
    declared = shared.counters["entries"]
    for number in range(200):
        tank.bridge.graph.publish(LEVEL, number)
        await asyncio.sleep(pause_s)
    await shared.reached("broker", WAIT_S)
    assert entries_max // 2 < shared.counters["entries"] - declared <= entries_max


@pytest.mark.parametrize("is_awaited", [False, True])
async def test_an_event_of_a_busy_route_waits_for_a_quarter_of_a_second_at_most(
    simulated_mesh: SimulatedMesh, is_awaited: bool
) -> None:
    tank, office = await simulated_mesh.start("tank", "office")
    shared = await tank.bridge.share(LEVEL).ready(WAIT_S)
    await tank.publish(LEVEL, -1, until="broker")
    delays_s: list[float] = []

    @office.on(LEVEL)
    async def measure(sent_ns: int) -> None:
        if sent_ns > 0:
            delays_s.append((time.time_ns() - sent_ns) / 1e9)

    await simulated_mesh.advance(5)
    before = shared.counters["entries"]
    for _ in range(50):
        reply = tank.publish(LEVEL, time.time_ns())
        if is_awaited:
            await asyncio.wait_for(reply, 0.02)
        await asyncio.sleep(0.1)
    await until(lambda: len(delays_s) == 50)
    assert delays_s[0] < 0.02 and max(delays_s) < 0.27
    assert shared.counters["entries"] - before <= 25


async def test_the_results_of_a_live_pipeline_are_sent_sooner(simulated_mesh: SimulatedMesh) -> None:
    tank = await simulated_mesh.start("tank")
    raw = route("tank/water/raw", int)
    tank.pipe(raw).map(abs).into(LEVEL)
    shared = await tank.bridge.share(LEVEL).ready(WAIT_S)
    await simulated_mesh.advance(5)
    for number in range(20):
        await tank.publish(raw, number)
        await asyncio.sleep(0.06)
        assert (shared.counters["delivered"], shared.counters["unsent"]) == (number + 1, 0)


async def test_a_durable_route_queues_live_events_only_from_its_first_live_reader_on(
    simulated_mesh: SimulatedMesh,
) -> None:
    tank, office = await simulated_mesh.start("tank", "office")
    await tank.publish(LINGERING, 0, until="broker")
    await simulated_mesh.advance(2)
    bridges = parts_of(tank).bridges
    for number in range(1, 5):
        await tank.publish(LINGERING, number)
        assert [(tally.offered, tally.pending) for tally in bridges.tallies()] == [(number + 1, 0)]
    live = route(LINGERING.text, int)
    reader = await office.bridge.read(live).ready(WAIT_S)
    await tank.publish(LINGERING, 5)
    await simulated_mesh.advance(2)
    latest = office.bridge.graph.latest(live)
    assert (latest and latest.value, reader.counters["dropped"]) == (5, {})
    assert [(tally.first_seq, tally.offered, tally.sent_seq) for tally in bridges.tallies()] == [(1, 6, 6)]


async def test_events_that_each_depend_on_the_last_rarely_wait(simulated_mesh: SimulatedMesh) -> None:
    tank = await simulated_mesh.start("tank")
    shared = await tank.bridge.share(LEVEL).ready(WAIT_S)
    began_s = simulated_mesh.elapsed_s
    for number in range(100):
        tank.publish(LEVEL, number)
        await asyncio.sleep(0.05)
        await until(lambda: not shared.counters["pending"])
    assert simulated_mesh.elapsed_s - began_s < 6


async def test_delayed_results_of_a_pipeline_share_a_frame_and_survive_a_kill(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    orders = route("office/water/ordered", int, retention="1d")

    async def tank(node: Node, stop: asyncio.Event) -> None:
        node.pipe(orders).map(lambda litres: 2 * litres).into(LINGERING.with_options(linger="40s"))

    office, _ = await mesh.start("office", tank)
    events = collect(office, LINGERING)
    for litres in (1, 2, 3):
        await office.publish(orders, litres)
        await mesh.advance(10)
    assert not events
    await mesh.advance(15)
    assert values(events) == [2, 4, 6]
    await office.publish(orders, 21)
    await mesh.advance(2)
    mesh.kill("tank")
    await mesh.restart("tank")
    await mesh.until(lambda: values(events) == [2, 4, 6, 42])


async def test_a_late_notice_of_an_earlier_event_does_not_make_a_waiter_sit_out_the_linger(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    stored = asyncio.Event()

    async def tank(node: Node, stop: asyncio.Event) -> None:
        shared = await node.bridge.share(LINGERING).ready(WAIT_S)
        # As if another thread published: the event loop learns of each event in its next step.
        monkeypatch.setattr("meshfold_mesh.durable.writing.outgoing.is_running_loop", lambda _: False)
        node.bridge.graph.publish(LINGERING, 0)
        first = shared.reached("broker", 1)
        node.bridge.graph.publish(LINGERING, 1)
        second = shared.reached("broker", 1)
        await first
        await second
        stored.set()

    await simulated_mesh.start(("tank", tank))
    await simulated_mesh.until(stored.is_set)
