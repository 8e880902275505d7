"""What a device states in its progress reports is attributed to it, and ends with its retirement."""

import asyncio
import time

import pytest

import meshfold as mf
from mesh.tests.support.forgery import flood_of_gaps, invented_id, store_reports_as
from meshfold.testing import SimulatedMesh
from meshfold_mesh.durable import offset
from meshfold_native import Gap, Report, events_report

pytestmark = pytest.mark.slow

LITRES = mf.route("{meter}/flow/litres", int, retention="30d")
SUMS = mf.route("centre/flow/sums", int, retention="30d")
TOTALS = mf.route("centre/flow/totals", int, retention="30d")
STOLEN = LITRES.of("thief")


async def centre_app(node: mf.Node, stop: asyncio.Event) -> None:
    node.pipe(LITRES).tumbling_window("2s", aggregate=mf.sum_()).into(SUMS, name="sums")
    shared = node.pipe(LITRES).key_by(lambda _: "all")
    shared.tumbling_window("2s", idle="3s", aggregate=mf.sum_()).into(TOTALS, name="totals")


async def start(mesh: SimulatedMesh) -> tuple[mf.Node, mf.Node]:
    _, meter, thief = await mesh.start(("centre", centre_app), "meter", "thief")
    await meter.publish(LITRES.of("meter"), 1)
    await thief.publish(STOLEN, 0, until="broker")
    return meter, thief


async def measure(mesh: SimulatedMesh, meter: mf.Node, route: mf.Route[int]) -> set[bool]:
    """Publish for a while, and return whether each new final result is tainted."""
    since_ns = time.time_ns() + 2 * 10**9
    for _ in range(10):
        await meter.publish(LITRES.of("meter"), 1)
        await mesh.advance(1)
    new = [event for event in await meter.history(route) if event.time > since_ns and not event.provisional]
    return {"STATE_PARTIAL" in event.taints for event in new}


async def retire(mesh: SimulatedMesh, thief: mf.Node) -> None:
    mesh.kill(thief)
    await mesh.command("node retire thief")
    await mesh.advance(6)


async def test_a_flood_of_gaps_taints_only_shared_results_and_only_until_the_retirement(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    meter, thief = await start(mesh)
    await store_reports_as(thief, STOLEN, flood_of_gaps(time.time_ns()))
    assert await measure(mesh, meter, SUMS) == {False}
    await retire(mesh, thief)
    assert await measure(mesh, meter, TOTALS) == {False}


async def test_a_producer_that_the_offset_has_evicted_ends_with_the_retirement(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(offset, "PRODUCERS_MAX", 40)
    monkeypatch.setattr(offset, "ROUTE_SOURCES_MAX", 20)
    mesh = simulated_mesh
    meter, thief = await start(mesh)
    backlog = Report().backlog(2**62).encode()
    await store_reports_as(thief, STOLEN, dict.fromkeys(map(invented_id, range(50)), backlog))
    assert await measure(mesh, meter, TOTALS) == set()
    await retire(mesh, thief)
    assert await measure(mesh, meter, TOTALS) == {False}


async def test_a_node_that_a_report_names_is_shown_as_the_claim_of_its_writer(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    meter, thief = await start(mesh)
    victim = bytes.fromhex(meter.id)
    # The last 8 bytes of both reports are the root.
    now_ns = time.time_ns()
    reached = events_report([mf.Graph().publish(STOLEN, 1, time=now_ns)], now_ns)[:-8] + victim
    gap = Report().gap(Gap("source", now_ns, now_ns)).encode()[:-8] + victim
    await store_reports_as(thief, STOLEN, {invented_id(0): reached, invented_id(1): gap})
    await measure(mesh, meter, TOTALS)
    (warning,) = [line for line in (await mesh.status()).warnings if "are waiting for" in line]
    assert "meter on" not in warning and "UTC (which reports that it is waiting for meter)" in warning
    assert "report is not verified" in warning
    (reported,) = (await meter.history(TOTALS)).gaps
    assert str(reported).endswith("producer 'meter'), as a writer of the route reports")
