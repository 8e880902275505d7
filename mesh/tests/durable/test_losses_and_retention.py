"""The broker loses data of a route whose events expire."""

import asyncio
import time

import pytest

import meshfold as mf
from mesh.tests.support.node_parts import parts_of
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

LITRES = mf.route("meter/water/litres", int, retention="90s")
TOTALS = mf.route("office/water/totals", int, retention="1d")


async def count_readings(node: mf.Node, stop: asyncio.Event) -> None:
    node.pipe(LITRES).map(lambda _: 1).tumbling_window("10s", aggregate=mf.sum_()).into(TOTALS, name="count")


async def upload_backlog(mesh: SimulatedMesh, meter: mf.Node) -> None:
    """Store and confirm the values 1 to 13, after an outage that is longer than the retention."""
    with mesh.disconnect("meter"):
        for number in range(1, 14):
            await mesh.advance(10)
            await meter.publish(LITRES, number)
    await mesh.until(lambda: not meter.bridge.share(LITRES).counters["unconfirmed"], within=150)


async def test_an_outbox_keeps_a_backlog_for_as_long_as_the_broker(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    meter = await mesh.start("meter")
    await meter.publish(LITRES, 0, until="broker")
    await upload_backlog(mesh, meter)
    await mesh.stop("meter")
    mesh.wipe_broker()
    meter = await mesh.start("meter")
    await meter.publish(LITRES, 14, until="broker")
    assert (await meter.history(LITRES)).values == list(range(1, 15))
    assert not (await mesh.status()).problems
    await mesh.advance(100)
    mesh.wipe_broker()
    await meter.publish(LITRES, 15, until="broker")
    assert (await meter.history(LITRES)).values == [15]


@pytest.mark.soak_variants
@pytest.mark.parametrize("voter_delay_s", [1, 8])
async def test_a_refill_is_not_late_if_the_writer_reconnects_before_the_voter(
    simulated_mesh: SimulatedMesh, voter_delay_s: int
) -> None:
    """The writer waits briefly for the voter. After that a new event overtakes, and the reader waits."""
    mesh = simulated_mesh
    meter, _ = await mesh.start("meter", ("office", count_readings))
    await meter.publish(LITRES, 0, until="broker")
    await mesh.advance(5)
    await mesh.stop("office")
    await upload_backlog(mesh, meter)
    with mesh.disconnect("hub"):
        mesh.cut_power("broker", unsynced=25)
        await meter.publish(LITRES, 14)
        await mesh.restart("broker")
        await mesh.until(lambda: parts_of(meter).connection.transport.connected)
        await mesh.advance(voter_delay_s)
        assert bool(meter.bridge.share(LITRES).counters["unsent"]) == (voter_delay_s == 1)
    await mesh.advance(20)
    await meter.publish(LITRES, 15, until="broker")
    office = await mesh.restart("office")
    await mesh.advance(30)
    totals = await office.history(TOTALS)
    assert not totals.gaps
    assert sum(totals.values) == 16


@pytest.mark.parametrize("expiry", ["before the loss", "while it is lost"])
async def test_a_loss_does_not_hide_that_events_have_expired(
    simulated_mesh: SimulatedMesh, expiry: str
) -> None:
    mesh = simulated_mesh
    meter, office = await mesh.start("meter", ("office", count_readings))
    await meter.publish(LITRES, 0, until="broker")
    await mesh.until(lambda: not meter.bridge.share(LITRES).counters["unconfirmed"], within=150)
    await mesh.stop("meter")
    if expiry == "before the loss":
        await mesh.advance(110)
    mesh.wipe_broker()
    await mesh.advance(20 if expiry == "before the loss" else 110)
    (gap,) = (await office.history(LITRES)).gaps
    assert (gap.reason, gap.events) == ("expired", None)
    assert not (await office.history(LITRES, since=time.time_ns())).gaps
    result = await mesh.command("consumer rewind count --yes")
    assert f"events have expired (some of {LITRES.text})" in result.out + result.err
