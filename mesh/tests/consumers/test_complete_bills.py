"""A bill has all readings, at the prices of their time, or it is tainted."""

import time

import pytest

import meshfold as mf
from mesh.tests.consumers.test_late_uploads import app_of
from meshfold.testing import SimulatedMesh
from meshfold_mesh.live.inlet_feeder import InletFeeder

pytestmark = pytest.mark.slow

HOUR = 3600 * 10**9
KWH = mf.route("meter/power/kwh", int, retention="90d")
LIVE_KWH = mf.route("meter/power/live", int)
PRICES = mf.route("crm/tables/prices", int, retention="forever")
BILLS = mf.route("billing/money/bills", int, retention="90d")


def bills_of(events) -> list[tuple[int, bool]]:
    return [(event.value, "STATE_PARTIAL" in event.taints) for event in events if not event.provisional]


async def test_a_new_pipeline_uses_a_corrected_price_and_then_follows_its_table(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    meter, crm = await mesh.start("meter", "crm")
    start = time.time_ns() - 9 * HOUR
    await crm.publish(PRICES, 30, time=start, until="broker")
    await meter.publish(KWH, 2, time=start + HOUR, until="broker")
    await crm.publish(PRICES, 28, time=start, until="broker")

    def charge(node: mf.Node) -> None:
        node.pipe(KWH).lookup_join(PRICES, lambda kwh, price: kwh * price).into(BILLS, name="bills")

    billing = await mesh.start(("billing", app_of(charge)))
    await mesh.advance(5)
    await crm.publish(PRICES, 10, time=start + 2 * HOUR, until="broker")
    await meter.publish(KWH, 2, time=start + 3 * HOUR, until="processed")
    await mesh.advance(5)
    assert bills_of(await billing.history(BILLS)) == [(56, False), (20, False)]


@pytest.mark.parametrize("reader", ["consumer", "graph"])
async def test_the_windows_around_a_lost_frame_of_a_live_input_are_tainted(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch, reader: str
) -> None:
    mesh = simulated_mesh
    meter, billing = await mesh.start("meter", "billing")
    meter.bridge.share(LIVE_KWH)
    seen: list[mf.Event[int]] = []
    if reader == "consumer":
        billing.pipe(LIVE_KWH).tumbling_window("1h", aggregate=mf.sum_()).into(BILLS, name="bills")
    else:
        graph, sums = billing.bridge.graph, mf.route("billing/money/sums", int)
        graph.pipe(LIVE_KWH).tumbling_window("1h", aggregate=mf.sum_()).into(sums)
        graph.observe(sums, seen.append)
        billing.bridge.read(LIVE_KWH)
    await mesh.advance(5)
    start = (time.time_ns() // HOUR - 9) * HOUR
    for half in range(9):
        with monkeypatch.context() as patch:
            if half == 3:
                patch.setattr(InletFeeder, "push", lambda *_: None)
            await meter.publish(LIVE_KWH, 1, time=start + half * HOUR // 2)
            await mesh.advance(0.05)
    await mesh.advance(5)
    events = await billing.history(BILLS) if reader == "consumer" else seen
    assert [is_tainted for _, is_tainted in bills_of(events)] == [False, True, True, False]
