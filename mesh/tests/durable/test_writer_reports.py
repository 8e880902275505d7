"""A writer states its origins, its clock, its backlog and its gaps."""

import asyncio
import contextlib
import random
import time
from datetime import UTC, datetime
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.durable.test_progress_reports import read
from meshfold.connectors import Reading
from meshfold.core.errors import WiringError
from meshfold.testing import SimulatedMesh, SimulatedSource
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.durable.writing.report_schedule import ReportSchedule
from meshfold_native import report_gaps

pytestmark = pytest.mark.slow

SECOND = 10**9
HOUR = 3600 * SECOND
FLEET = mf.route("{truck}/tank/litres", int, retention="60d")
FAULTS = mf.route("{truck}/tank/faults", int, retention="60d")
LITRES = FLEET.of("edge")
RESULTS = mf.route("office/tank/results", int, retention="60d")


async def start_office(mesh: SimulatedMesh, stages: Any) -> mf.Node:
    async def office_app(node: mf.Node, stop: asyncio.Event) -> None:
        stages(node.pipe(FLEET)).into(RESULTS, name="results")

    return await mesh.start(office_app)


def totals(pipe: Any) -> Any:
    return pipe.key_by(lambda _: "all").tumbling_window("10s", aggregate=mf.sum_())


async def finals(node: mf.Node) -> list[tuple[int, bool]]:
    """Return the value of each final result, and whether it is incomplete."""
    events = sorted(await node.history(RESULTS), key=lambda event: (event.time, event.key))
    return [(event.value, "STATE_PARTIAL" in event.taints) for event in events if not event.provisional]


async def stated_gaps(node: mf.Node) -> list[Any]:
    batches = await read(node, ReaderOffset(), LITRES, own=False)
    return [gap for batch in batches if batch.is_progress for gap in report_gaps(batch.meta)]


@pytest.mark.parametrize(("retention", "max_age"), [(None, "1s"), ("1d", -1), ("1d", "soon"), ("1d", "999d")])
def test_an_invalid_maximum_age_is_rejected(retention: str | None, max_age: Any) -> None:
    with pytest.raises(WiringError):
        mf.route("edge/tank/litres", int, retention=retention, max_age=max_age)


@pytest.mark.parametrize("age_s", [0, 3, 100, 900])
def test_each_delay_after_each_event_is_reported_within_its_bound(age_s: int) -> None:
    draw = random.Random(age_s)
    events = sorted(draw.uniform(0, 10 ** draw.uniform(1, 3.5)) for _ in range(60))
    schedule = ReportSchedule(0)
    reports: list[float] = []
    for event_s in [*events, 10_000]:
        while schedule.due_s < event_s:
            reports.append(schedule.due_s)
            schedule.record_report(schedule.due_s)
        schedule.record_timed(event_s, age_s)
    for event_s in events:
        for delay_s in range(1, 400, 3):
            fired_s = next(at for at in reports if at >= event_s + age_s + delay_s)
            assert fired_s <= event_s + 2 * delay_s + 7 + age_s


@pytest.mark.soak_variants
@pytest.mark.parametrize("max_age", [None, "20s", "unbounded"])
async def test_an_alarm_is_on_time_for_each_kind_of_writer(
    simulated_mesh: SimulatedMesh, max_age: str | None
) -> None:
    mesh = simulated_mesh
    office = await start_office(mesh, lambda pipe: pipe.debounce("10s"))
    edge = await mesh.start("edge")
    route = LITRES.with_options(max_age=max_age)
    door = SimulatedSource()
    await edge.source("door", door.connector(replays=False), into=route).ready()
    await edge.publish(route, 1, key="published", time=time.time_ns())
    await edge.bridge.append(route, [(2, {"key": "appended", "time": time.time_ns()})])
    door.send(3, key="read", time=time.time_ns())
    await mesh.advance(29 if max_age else 9)
    assert not await finals(office)
    await mesh.advance(18)
    alarms = {event.value: "STATE_EARLY" in event.taints for event in await office.history(RESULTS)}
    assert alarms == ({} if max_age == "unbounded" else dict.fromkeys((1, 2, 3), max_age is None))


async def test_the_reports_of_a_busy_writer_need_no_entries_of_their_own(
    simulated_mesh: SimulatedMesh,
) -> None:
    edge, office = await simulated_mesh.start("edge", "office")
    await edge.bridge.share(LITRES).ready()
    for pause_s in [1.03] * 7 + [0.97] * 7:
        await simulated_mesh.advance(pause_s)
        await edge.publish(LITRES, 1, time=time.time_ns(), until="broker")
    _declaration, *batches = await read(office, ReaderOffset(), LITRES, own=False)
    reports = {batch.seq for batch in batches if batch.is_progress}
    assert len(reports) >= 2
    assert reports <= {batch.seq for batch in batches if batch.count}


async def test_a_source_reports_only_while_it_is_connected(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = simulated_mesh
    office = await start_office(mesh, lambda pipe: pipe.debounce("5s"))
    edge = await mesh.start("edge")
    door = SimulatedSource()
    connector = door.connector(replays=True)
    await edge.source("door", connector, into=LITRES, max_age="1s").ready()

    async def fail(*_: object) -> None:
        raise ConnectionError("the cable is cut")

    with monkeypatch.context() as patch:
        patch.setattr(connector, "ack", fail)
        patch.setattr(connector, "open", fail)
        door.send(1, time=time.time_ns())
        await mesh.advance(30)
        assert not await finals(office)
    await mesh.advance(45)
    assert await finals(office) == [(1, False)]


async def test_a_busy_writer_with_a_maximum_age_closes_the_windows_of_passing_devices(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    office = await start_office(mesh, totals)
    edge = await mesh.start("edge")
    await mesh.advance(10.1 - time.time() % 10)
    route = LITRES.with_options(max_age="2s", linger="1s")
    for number in range(125):
        await edge.publish(route, 1, device=f"order-{number}", time=time.time_ns())
        await mesh.advance(0.2)
    assert (await finals(office))[0] == (50, False)


@pytest.mark.soak_variants
@pytest.mark.parametrize("rows", [3, 1000], ids=["one read", "several reads"])
@pytest.mark.parametrize("unit", ["key", "partition"])
async def test_a_source_holds_totals_back_while_it_catches_up(
    simulated_mesh: SimulatedMesh, rows: int, unit: str
) -> None:
    mesh = simulated_mesh
    office = await start_office(mesh, totals)
    edge = await mesh.start("edge")
    logger = SimulatedSource()
    start_ns = time.time_ns() // HOUR * HOUR - HOUR
    for name in "abc":
        origin: Any = {unit: name}
        for row in range(rows):
            logger.send(Reading(1, time=start_ns + 60 * SECOND * (row == rows - 1), **origin))
    edge.source("logger", logger.connector(replays=True), into=LITRES)
    await mesh.advance(5)
    assert await finals(office) == [(3 * (rows - 1), False)]


async def test_a_rejected_reading_taints_only_its_own_window(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    office = await start_office(mesh, lambda pipe: pipe.tumbling_window("10s", aggregate=mf.sum_()))
    edge = await mesh.start("edge")
    logger = SimulatedSource()
    start_ns = time.time_ns() // HOUR * HOUR - HOUR
    for key, value, at_s in [("a", 1, 0), ("b", 2, 0), ("a", "?", 1), ("a", 3, 10), ("a", 4, 20)]:
        logger.send(value, key=key, time=start_ns + at_s * SECOND)
    logger.send(Reading(quality="refused", reason="garbled"))
    for value, at_s in [(5, 22), (6, 30)]:
        logger.send(value, key="a", time=start_ns + at_s * SECOND)
    edge.source("logger", logger.connector(replays=True), into=LITRES, max_age=0)
    await mesh.advance(10)
    assert await finals(office) == [(1, True), (2, False), (3, False), (9, True), (6, False)]


@pytest.mark.soak_variants
@pytest.mark.parametrize("restarts", [False, True])
async def test_all_backlogs_are_announced_before_any_is_sent(
    simulated_mesh: SimulatedMesh, restarts: bool
) -> None:
    mesh = simulated_mesh
    doubled = mf.route("edge/tank/doubled", int, retention="7d")
    edge, office = await mesh.start("edge", "office")
    await edge.bridge.share(LITRES).ready()
    with mesh.disconnect(edge):
        await mesh.advance(30)
        edge.pipe(LITRES).map(lambda litres: 2 * litres).into(doubled)
        await edge.publish(LITRES, 1)
        await edge.publish(FAULTS.of("edge"), 7)
        await mesh.advance(20)
        if restarts:
            await mesh.restart("edge")
    await mesh.advance(30)
    await assert_announced_first(office, LITRES, FAULTS.of("edge"), doubled)
    mesh.wipe_broker()
    await mesh.advance(30)
    await assert_announced_first(office, LITRES, FAULTS.of("edge"), doubled)


async def assert_announced_first(office: mf.Node, *routes: mf.Route[int]) -> None:
    stored = [await read(office, ReaderOffset(), r, own=False) for r in routes]
    first_events = [next(batch.seq for batch in batches if batch.count) for batches in stored]
    assert max(batches[0].seq for batches in stored) < min(first_events)


async def test_the_first_fault_of_an_offline_truck_is_joined(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    office = await start_office(mesh, lambda pipe: pipe.interval_join(FAULTS, "4s", lambda _, code: code))
    edge, other = await mesh.start("edge", "other")
    await edge.publish(LITRES, 1, until="broker")
    with mesh.disconnect(edge):
        for number in range(8):
            await other.publish(FAULTS.of("other"), 0)
            await edge.publish(LITRES, 1)
            if number == 2:
                await edge.publish(FAULTS.of("edge"), 7)
            await mesh.advance(3)
    await mesh.advance(20)
    assert list((await office.history(RESULTS)).values) == [7, 7, 7]


@pytest.mark.soak_variants
@pytest.mark.parametrize("has_log", [True, False])
async def test_a_successor_closes_the_gap_of_a_retirement_as_far_as_it_replays(
    simulated_mesh: SimulatedMesh, has_log: bool
) -> None:
    mesh = simulated_mesh
    logger = SimulatedSource()

    async def edge_app(node: mf.Node, stop: asyncio.Event) -> None:
        node.source("logger", logger.connector(replays=True), into=LITRES, max_age="1s")

    office = await start_office(
        mesh, lambda pipe: pipe.key_by(lambda _: "all").tumbling_window("1h", aggregate=mf.sum_())
    )
    _, other = await mesh.start(edge_app, "other")
    await other.publish(FLEET.of("other"), 100)
    logger.send(1, time=time.time_ns())
    await mesh.advance(3)
    mesh.kill("edge")
    logger.send(2, time=time.time_ns())
    await mesh.advance(3)
    logger = logger if has_log else SimulatedSource()
    await mesh.replace("edge")
    logger.send(4, time=time.time_ns())
    await mesh.advance(20)
    await mesh.skip("1h")
    assert await finals(office) == [(107, False) if has_log else (105, True)]


async def test_a_rejected_route_stops_no_other_backlog(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    edge, office = await mesh.start("edge", "office")
    await office.publish(mf.route("shared/tank/notes", str, retention="7d"), "", until="broker")
    with mesh.disconnect(edge):
        await mesh.advance(30)
        await edge.publish(mf.route("shared/tank/notes", int, retention="7d"), 1)
        await edge.publish(LITRES, 1)
        await mesh.advance(5)
    await edge.bridge.share(LITRES).reached("broker", 30)


@pytest.mark.parametrize("restarts", [False, True])
async def test_stamps_do_not_go_back_after_a_small_step(
    simulated_mesh: SimulatedMesh, restarts: bool
) -> None:
    mesh = simulated_mesh
    edge, office = await mesh.start("edge", "office")
    for number in range(14):
        if number == 4:
            if restarts:
                mesh.kill(edge)
            mesh.set_clock("edge", -5.5)
            edge = await mesh.restart("edge") if restarts else edge
        last = await edge.publish(LITRES, number)
        await mesh.advance(1)
    events = sorted(await office.history(LITRES), key=lambda event: event.time)
    assert [event.value for event in events] == list(range(14))
    assert events[-1].time == last.time
    assert not await stated_gaps(office)


@pytest.mark.soak_variants
@pytest.mark.parametrize("fault", ["+1h", "-1h", "1970", "1970 until a restart", "downtime"])
async def test_a_large_step_is_a_gap_where_its_events_belong(
    simulated_mesh: SimulatedMesh, fault: str
) -> None:
    mesh = simulated_mesh
    edge, office = await mesh.start("edge", "office")
    earlier = await edge.publish(LITRES, 1)
    await mesh.skip("3h")
    is_running = fault.endswith("1h")
    if not is_running:
        mesh.kill(edge)
        await mesh.skip("1h")
    clock = datetime(1970, 1, 2, tzinfo=UTC) if "1970" in fault else fault if is_running else 0
    with mesh.set_clock("edge", clock):
        edge = edge if is_running else await mesh.restart("edge")
        await mesh.advance(1)
        measured_ns = time.time_ns()
        await edge.publish(LITRES, 2)
        await mesh.advance(5)
        if "restart" in fault:
            mesh.kill(edge)
    if "restart" in fault:
        await mesh.restart("edge")
    await mesh.advance(70)
    gaps = await stated_gaps(office)
    assert any(gap.since_ns <= measured_ns <= gap.until_ns for gap in gaps) == (fault != "downtime")
    assert not any(gap.since_ns <= earlier.time <= gap.until_ns for gap in gaps)


@pytest.mark.soak_variants
@pytest.mark.parametrize("fault", ["refill", "outage", "outage with a restart"])
async def test_a_clock_that_was_ahead_makes_no_reading_late_once_its_times_have_passed(
    simulated_mesh: SimulatedMesh, fault: str
) -> None:
    mesh = simulated_mesh
    office = await start_office(mesh, lambda pipe: pipe.tumbling_window("10s", aggregate=mf.sum_()))
    edge = await mesh.start("edge")
    await edge.publish(LITRES, 1, until="broker")
    with contextlib.nullcontext() if fault == "refill" else mesh.disconnect("edge"):
        with mesh.set_clock("edge", "+1h"):
            await edge.publish(LITRES, 8)
            await mesh.advance(10)
            if "restart" in fault:
                mesh.kill(edge)
        edge = mesh.node("edge") or await mesh.start("edge")
        for litres in (2, 4):
            await edge.publish(LITRES, litres)
            await mesh.advance(10)
        await mesh.skip("2h")
    if fault == "refill":
        mesh.wipe_broker()
        await mesh.advance(20)
        await mesh.command("consumer rewind results --yes")
    await mesh.skip("10m")
    await mesh.advance(20)
    assert [litres for litres, _ in await finals(office)] == [1, 2, 4, 8]


@pytest.mark.soak_variants
@pytest.mark.parametrize("end", ["stopped", "killed", "may be offline"])
@pytest.mark.mesh(grace="7d")
async def test_only_an_unexpected_silence_taints_a_total(simulated_mesh: SimulatedMesh, end: str) -> None:
    mesh = simulated_mesh
    offline = 'roles.truck.offline_max = "30d"\nnodes.truck = ["edge"]\n' * (end == "may be offline")
    await mesh.apply(offline + 'roles.office.reads = ["*/tank/*"]\nnodes.office = ["office"]')
    office = await start_office(mesh, totals)
    edge, other = await mesh.start("edge", "other")
    await mesh.advance(11 - time.time() % 10)
    await other.publish(FLEET.of("other"), 1)
    await edge.publish(LITRES, 2, until="broker")
    if end == "stopped":
        await mesh.stop(edge)
    else:
        mesh.kill(edge)
    await mesh.skip("9d")
    assert await finals(office) == ([] if offline else [(3, end == "killed")])
