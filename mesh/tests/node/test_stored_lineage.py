"""`why` follows causes through the store, and says why one is missing."""

import asyncio
from datetime import UTC, datetime

import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

CELSIUS = mf.route("kiln/thermal/celsius", float, retention="1h")
MEANS = mf.route("monitor/thermal/mean", float, retention="7d")
LIVE = mf.route("monitor/thermal/live", float)
ALARMS = mf.route("monitor/thermal/alarm", bool, retention="7d")
RULES = """
[roles.all]
reads = ["kiln/>", "monitor/>"]
[roles.results]
reads = ["monitor/>"]
[nodes]
all = ["monitor", "panel"]
results = ["guest"]
"""


async def monitor_app(node: mf.Node, stop: asyncio.Event) -> None:
    node.pipe(CELSIUS).filter(mf.value > 0).sliding_count_window(
        100, aggregate=mf.mean(), full_only=True
    ).into(MEANS)
    node.pipe(MEANS).hysteresis(low=880.0, high=900.0).into(ALARMS)


@pytest.mark.mesh(rules=RULES)
async def test_an_alarm_is_explained_while_all_producers_are_offline(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    kiln, monitor, panel, guest = await mesh.start("kiln", monitor_app, "panel", "guest")
    raised = panel.stream(ALARMS)
    time = datetime(2029, 12, 24, 14, 55, tzinfo=UTC)
    readings = [
        await kiln.publish(CELSIUS, 912.25 + number, key="roof-3", time=time) for number in range(120)
    ]
    alarm = await anext(raised)
    await mesh.advance(2)
    mesh.kill(kiln)
    await mesh.stop(monitor)

    (mean,) = (await panel.diagnostics.why(alarm.id)).causes
    assert (mean.route, mean.node, mean.key, mean.value, mean.parents) == (
        MEANS.text,
        "monitor",
        "roof-3",
        "961.75",
        100,
    )
    assert mean.truncated and mean.operator and mean.task
    causes = mean.causes + (await panel.diagnostics.why(mean.event, offset=64)).causes
    assert [(cause.event, cause.node, cause.value) for cause in causes] == [
        (reading.id, "kiln", str(reading.value)) for reading in readings[:100]
    ]
    text = (await mesh.command(f"why {alarm.id}")).out
    assert 'celsius key "roof-3" = 912.25 on kiln at 2029-12-24T14:55:00.000Z' in text
    assert "62 more" in text
    text = (await mesh.command(f"why {mean.event} --expand")).out
    assert text.count("on kiln") == 64 and "--offset 64" in text
    assert "not stored events" in (await mesh.command(f"why --effects {mean.event}", check=False)).out

    hidden = (await guest.diagnostics.why(mean.event)).causes
    assert {(cause.missing, cause.route, cause.key, cause.value) for cause in hidden} == {
        ("denied", None, None, None)
    }
    await mesh.skip("2h")
    await mesh.advance(10)
    expired = (await panel.diagnostics.why(mean.event)).causes
    assert {(cause.missing, cause.route) for cause in expired} == {("expired", CELSIUS.text)}
    assert "it has expired" in (await mesh.command(f"why {alarm.id}")).out


async def test_a_chain_continues_through_a_live_route(simulated_mesh: SimulatedMesh) -> None:
    kiln, monitor, panel = await simulated_mesh.start("kiln", "monitor", "panel")
    reading = await kiln.publish(CELSIUS, 912.0, until="broker")
    live = await monitor.publish(LIVE, 1185.15, key="roof-3", parents=[reading])
    alarm = await monitor.publish(ALARMS, True, parents=[live], until="broker")
    await simulated_mesh.stop(kiln)
    (between,) = (await panel.diagnostics.why(alarm.id)).causes
    assert (between.key, between.value, between.causes[0].value) == ("roof-3", "1185.15", "912.0")
    await simulated_mesh.restart(monitor)
    between, start = (await panel.diagnostics.why(alarm.id)).causes
    assert (between.known, start.direct, start.event, start.value) == (False, False, reading.id, "912.0")


async def test_both_inputs_of_a_join_are_explained(simulated_mesh: SimulatedMesh) -> None:
    limits = mf.route("kiln/thermal/limit", float, retention="1h")

    async def app(node: mf.Node, stop: asyncio.Event) -> None:
        means = node.pipe(CELSIUS).sliding_count_window(2, aggregate=mf.mean(), full_only=True)
        means.join_latest(limits, combine=max).into(MEANS)

    kiln, monitor, panel = await simulated_mesh.start("kiln", ("monitor", app), "panel")
    results = panel.stream(MEANS)
    inputs = [await kiln.publish(route, 1.0) for route in (limits, CELSIUS, CELSIUS)]
    result = await anext(results)
    await simulated_mesh.stop(monitor)
    causes = (await panel.diagnostics.why(result.id)).causes
    assert {cause.event for cause in causes if cause.stored} == {event.id for event in inputs}


async def test_a_timestamp_out_of_range_hides_no_other_cause(simulated_mesh: SimulatedMesh) -> None:
    pa = pytest.importorskip("pyarrow")
    # Python has no datetime for this timestamp.
    table = pa.record_batch({"at": pa.array([2**60], pa.timestamp("s"))})
    tables = mf.route("device/thermal/table", mf.Schema.arrow(table.schema), retention="1h")
    kiln, device, monitor = await simulated_mesh.start("kiln", "device", "monitor")
    hostile = await device.publish(tables, table, until="broker")
    reading = await kiln.publish(CELSIUS, 912.0, until="broker")
    alarm = await monitor.publish(ALARMS, True, parents=[hostile, reading], until="broker")
    causes = (await monitor.diagnostics.why(alarm.id)).causes
    assert {cause.node: cause.value for cause in causes} == {
        "device": f'[{{"at": {2**60}}}]',
        "kiln": "912.0",
    }


@pytest.mark.mesh(rules=RULES)
async def test_a_search_by_route_finds_the_stored_events_of_stopped_nodes(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    limit = mf.route("kiln/thermal/limit", float, latest=True)
    kiln, monitor, panel, guest = await mesh.start("kiln", "monitor", "panel", "guest")
    readings = [await kiln.publish(CELSIUS, degrees, until="broker") for degrees in (870.0, 871.0, 875.0)]
    await kiln.publish(limit, 900.0, until="broker")
    monitor.pipe(CELSIUS).sliding_count_window(3, aggregate=mf.mean(), full_only=True).into(
        MEANS, name="mean"
    )
    await mesh.advance(5)
    assert len((await panel.diagnostics.find_lineage(route=MEANS)).events) == 1
    await mesh.stop(kiln)
    await mesh.stop(monitor)

    lines = (await mesh.command(f"why --route {MEANS.text}")).out.splitlines()
    assert [line.split()[2] for line in lines] == ["872.0", "870.0", "871.0", "875.0"]
    assert "= 875.0" in (await mesh.command("why --route {any}/thermal/celsius --limit 1")).out
    for count in (2, 3):
        found = await panel.diagnostics.find_lineage(route=CELSIUS, limit=count)
        assert [tree.event for tree in found.events] == [reading.id for reading in readings[-count:]]
        assert found.more == (count == 2)
    assert [tree.value for tree in (await panel.diagnostics.find_lineage(route=limit)).events] == ["900.0"]
    assert not (await panel.diagnostics.find_lineage(route=CELSIUS, correlation="other")).events

    for route in (CELSIUS.text, "{any}/thermal/celsius"):
        denied = await guest.diagnostics.find_lineage(route=route, limit=1)
        assert (denied.events, denied.more, denied.silent) == ([], False, [])
    (mean,) = (await guest.diagnostics.find_lineage(route=MEANS)).events
    assert {(cause.missing, cause.value) for cause in mean.causes} == {("denied", None)}
