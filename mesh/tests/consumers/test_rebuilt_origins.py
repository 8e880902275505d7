"""The readers of a pipeline stop waiting for the origins that only its rebuild has reported."""

import pytest

import meshfold as mf
from meshfold.testing import simulate

pytestmark = pytest.mark.slow

MINUTE_NS = 60 * 10**9
START_NS = 1_893_369_600 * 10**9
READINGS = mf.route("{site}/meter/kwh", int, retention="7d")
SUMS = mf.route("worker/out/sums", int, retention="7d")
TOTALS = mf.route("worker/out/totals", int, retention="7d")


def program(width):
    async def worker_app(node, stop):
        node.pipe(READINGS).tumbling_window(width, aggregate=mf.sum_()).into(SUMS, name="sums")
        fleet = node.pipe(SUMS).key_by(lambda _: "all")
        fleet.tumbling_window("4m", aggregate=mf.sum_()).into(TOTALS, name="totals")

    return worker_app


@pytest.mark.seeds([1])
def test_the_next_pipeline_continues_after_a_late_event_and_a_deploy(seed):
    async def scenario(mesh):
        meter = await mesh.start("a")
        await mesh.start(program("4m"))
        for minute in range(25):
            await meter.publish(READINGS.of("a"), 1, time=START_NS + minute * MINUTE_NS, until="broker")
            if minute == 6:
                await meter.publish(READINGS.of("a"), 1, time=START_NS + MINUTE_NS, until="broker")
            if minute == 10:
                await mesh.stop("worker")
                await mesh.restart("worker", program("2m"))
            await mesh.advance("0.4s")
        await mesh.advance("20s")
        return [event for event in await meter.history(TOTALS) if not event.provisional]

    totals = simulate(scenario, seed=seed)
    assert [(event.window_start - START_NS) // MINUTE_NS for event in totals] == [0, 4, 8, 12, 16, 20]
    assert [event.value for event in totals[1:]] == [4] * 5
