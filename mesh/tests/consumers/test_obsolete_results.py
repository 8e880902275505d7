"""A rewind removes obsolete latest values, and publishes nothing that is right."""

import time

import pytest

import meshfold as mf
from meshfold.testing import simulate

pytestmark = pytest.mark.slow

KWH = mf.route("meter/power/kwh", int, retention="30d")
TOTALS = mf.route("centre/power/totals", int, latest=True)
DOUBLES = mf.route("centre/power/doubles", int, retention="30d")
HOUR = 3600 * 10**9


@pytest.mark.parametrize("kind", ["scan", "window on another node"])
def test_a_key_without_a_result_loses_its_latest_value(kind):
    customers = ["wrong"]

    async def centre(node, stop):
        assigned = node.pipe(KWH).key_by(lambda _: customers[0])
        windows = assigned.tumbling_window("1m", aggregate=mf.sum_())
        (assigned.scan(mf.sum_()) if kind == "scan" else windows).into(TOTALS, name="totals")
        node.pipe(KWH).key_by(lambda _: "last").into(TOTALS, name="last")

    async def scenario(mesh):
        meter, _ = await mesh.start("meter", centre)
        first_ns = time.time_ns() - HOUR
        await meter.publish_many(KWH, [5, 7, 0], times=[first_ns, first_ns + 1, first_ns + HOUR // 2])
        await mesh.advance(3)
        if kind != "scan":
            await mesh.stop("centre")
            await mesh.replace("centre")
        await mesh.node("centre").publish(TOTALS, 1, key="manual")
        await mesh.advance(2)
        assert {key: own.value for key, own in (await meter.latest(TOTALS)).items()}["wrong"] == 12

        customers[0] = "right"
        await mesh.command("consumer rewind totals --yes")
        await mesh.advance(5)
        latest = await meter.latest(TOTALS)
        assert {key: own.value for key, own in latest.items()} == {"right": 12, "last": 0, "manual": 1}

    simulate(scenario)


def test_a_rewind_of_right_results_publishes_nothing():
    async def centre(node, stop):
        node.pipe(KWH).map(mf.value * 2).into(DOUBLES, name="doubles")

    async def scenario(mesh):
        meter, office, _ = await mesh.start("meter", "office", centre)
        await meter.publish_many(KWH, list(range(4000)), until="processed")
        before = [event.id for event in await office.history(DOUBLES)]
        await mesh.command("consumer rewind doubles --yes")
        await mesh.advance(6)
        assert "rewind" not in (await mesh.command("consumer ls")).out
        after = await office.history(DOUBLES, replaced=True)
        assert ([event.id for event in after], len(after), after.gaps) == (before, 4000, ())

    simulate(scenario)
