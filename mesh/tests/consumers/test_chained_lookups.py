"""A row that only a repair has looked up corrects its results, too."""

import time

import pytest

import meshfold as mf
from mesh.tests.consumers.test_repairs import app_of

pytestmark = pytest.mark.slow

HOUR = 3600 * 10**9
KWH = mf.route("meter/power/kwh", int, retention="90d")
TARIFFS = mf.route("billing/tables/tariffs", str, retention="90d")
PRICES = mf.route("billing/tables/prices", int, retention="90d")
BILLS = mf.route("billing/money/bills", int, retention="90d")


def bill(node: mf.Node) -> None:
    rated = node.pipe(KWH).lookup_join(TARIFFS)
    charges = rated.lookup_join(PRICES, lambda use, cents: use[0] * cents, key_by=(mf.value[1], mf.key))
    charges.tumbling_window("1h", aggregate=mf.sum_()).into(BILLS, name="bills")


async def test_a_price_corrects_a_bill_whose_tariff_came_late_or_has_changed(simulated_mesh) -> None:
    billing, meter = await simulated_mesh.start(("billing", app_of(bill)), "meter")
    start_ns = (time.time_ns() // HOUR - 5) * HOUR

    async def bills_after(route: mf.Route, key: str, value: object) -> list:
        await billing.publish(route, value, key=key, time=start_ns, id="row")
        await simulated_mesh.advance(10)
        return [own.value for own in await billing.history(BILLS) if "STATE_PARTIAL" not in own.taints]

    times = [start_ns + number * 4 * 10**9 for number in range(901)]
    await meter.publish_many(KWH, [1] * 901, keys=["m1"] * 901, times=times, until="processed")
    assert await bills_after(TARIFFS, "m1", "home") == []
    assert await bills_after(PRICES, "home", 3) == [2700]
    assert await bills_after(PRICES, "shop", 2) == [2700]
    assert await bills_after(TARIFFS, "m1", "shop") == [1800]
    assert await bills_after(PRICES, "shop", 5) == [4500]
