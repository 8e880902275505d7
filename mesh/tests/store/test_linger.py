"""Events that nobody waits for share frames and writes: for a moment on a busy route, and for the `delay` of a route."""

from __future__ import annotations

import asyncio

import pytest
from meshfold.core import route
from meshfold.testing import SimulatedMesh
from storing import values
from waiting import WAIT_S, until
from working import collect

LEVEL = route("tank/water/level", int, keep="1d")
DELAYED = route("tank/water/flow", int, keep="1d", delay="10s")


async def test_a_route_with_a_delay_is_stored_in_few_entries_beside_a_prompt_one(
    simulated_mesh: SimulatedMesh,
) -> None:
    tank, office = await simulated_mesh.start("tank", "office")
    shared = await tank.share(DELAYED).ready(WAIT_S)
    for number in range(25):
        await tank.publish(DELAYED, number)
        await tank.publish(LEVEL, number)
        await asyncio.sleep(1)
    assert shared.counters["entries"] == 2 and shared.counters["pending"] > 0
    await tank.publish(DELAYED, 25, until="durable", timeout="1s")
    await tank.publish(DELAYED, 26)
    await simulated_mesh.stop(tank)
    events = collect(office, DELAYED)
    await until(lambda: len(events) == 27)
    assert values(events) == list(range(27))


@pytest.mark.parametrize(("pause_s", "entries_max"), [(0.005, 30), (0.1, 200)])
async def test_only_a_busy_route_lingers(
    simulated_mesh: SimulatedMesh, pause_s: float, entries_max: int
) -> None:
    tank = await simulated_mesh.start("tank")
    shared = await tank.share(LEVEL).ready(WAIT_S)
    for number in range(200):
        tank.graph.publish(LEVEL, number)
        await asyncio.sleep(pause_s)
    await shared.reached("durable", WAIT_S)
    assert entries_max // 2 < shared.counters["entries"] <= entries_max


async def test_a_cut_does_not_save_a_position_ahead_of_delayed_results(simulated_mesh: SimulatedMesh) -> None:
    tank, office = await simulated_mesh.start("tank", "office")
    orders = route("office/water/ordered", int, keep="1d")
    shared = await tank.share(DELAYED, contract="at_least_once").ready(WAIT_S)
    tank.graph.pipe(orders).map(lambda litres: 2 * litres).into(DELAYED)
    tank.read(orders, contract="effectively_once", name="doubling")
    await office.publish(orders, 21, until="durable")
    await until(lambda: shared.counters["offered"] == 1)
    await asyncio.sleep(2)
    simulated_mesh.kill("tank")
    events = collect(office, DELAYED)
    await asyncio.sleep(2)
    assert values(events) == [42]
