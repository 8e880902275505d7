"""A fleet's total is right through a retirement, a key rotation and the loss of the leader."""

from __future__ import annotations

import asyncio
import time
from collections import Counter

import pytest

import meshfold as mf
from mesh.tests.support.node_parts import parts_of
from meshfold.testing import SimulatedMesh

KWH = mf.route("{meter}/power/kwh", int, retention="7d")
TOTALS = mf.route("office/power/totals", int, retention="7d")
VOTERS = ("v1", "v2", "v3")
RULES = """
roles.meter = { publishes = ["{self}/power/kwh"], offline_max = "30d" }
roles.office = { reads = ["*/power/kwh"], reads_since = 2020-01-01 }
nodes = { meter = ["meter-*"], office = ["office"] }
"""
MINUTE_NS = 60 * 10**9
#: Each takes about a second of CPU time and 2.5 MB.
DEVICES = 200
STARTING_MAX = 50

pytestmark = [pytest.mark.slow, pytest.mark.mesh(rules=RULES, voters=VOTERS, grace="30d")]


async def office(node: mf.Node, stop: asyncio.Event) -> None:
    fleet = node.pipe(KWH).key_by(lambda _: "fleet")
    fleet.tumbling_window("1m", aggregate=mf.sum_()).into(TOTALS, name="totals")


@pytest.mark.soak("the tests of rounds and of fleets in CI have few nodes")
@pytest.mark.timeout(3600)
async def test_the_total_of_a_fleet_is_that_of_a_batch(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    reader = await mesh.start(office)
    names = [f"meter-{number}" for number in range(DEVICES)]
    meters: list[mf.Node] = []
    for start in range(0, DEVICES, STARTING_MAX):
        meters += await mesh.start(*names[start : start + STARTING_MAX])
    expected = Counter[int]()

    async def publish(number: int, meter: mf.Node) -> None:
        await asyncio.sleep(1 + 30 * number / DEVICES)
        expected[time.time_ns() // MINUTE_NS] += number
        await meter.publish(KWH.of(meter.name), number, until="broker", timeout=25)

    for minute in range(10):
        await mesh.advance((MINUTE_NS - time.time_ns() % MINUTE_NS) / 1e9)
        publishing = asyncio.gather(*(publish(*numbered) for numbered in enumerate(meters)))
        await mesh.advance(15)
        if minute == 2:
            await mesh.stop(retired := meters.pop(0))
            await mesh.command(f"node retire {retired.name}")
        elif minute == 4:
            await mesh.command("key rotate 'read.logical.>'")
        elif minute == 6:
            leader = parts_of(reader).voter.log_status().leader
            assert leader is not None
            mesh.kill(leader)
        await publishing
    await mesh.until(
        lambda: not any(meter.bridge.share(KWH.of(meter.name)).counters["unconfirmed"] for meter in meters),
        within=200,
    )
    await mesh.advance(120)
    totals = [event for event in await reader.history(TOTALS) if not event.provisional]
    # The lineage of a result has at most 64 parents.
    assert {taint for event in totals for taint in event.taints} <= {"LINEAGE_TRUNCATED"}
    assert {event.time // MINUTE_NS: event.value for event in totals} == expected
