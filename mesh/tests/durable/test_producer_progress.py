"""A producer that stamps its events reports its progress, so that the last windows of a route close."""

import asyncio
import time
from collections.abc import AsyncIterator
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.durable.test_progress_reports import read
from mesh.tests.support.node_parts import parts_of
from meshfold.connectors import Reading, Readings
from meshfold.testing import SimulatedMesh
from meshfold_core.ports.connectors import Setup
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.durable.writing import progress_reporter, report_schedule
from meshfold_mesh.protocol.store import SIZE_BYTES_MIN

pytestmark = pytest.mark.slow

LITRES = mf.route("edge/tank/litres", int, retention="7d")
FLEET = mf.route("{truck}/tank/litres", int, retention="7d")


async def stored_reports(node: mf.Node, r: mf.Route[Any] = LITRES) -> int:
    return sum(batch.is_progress for batch in await read(node, ReaderOffset(), r, own=False))


async def collect(results: AsyncIterator[int], values: list[int]) -> None:
    async for result in results:
        values.append(result)  # noqa: PERF401 - the test looks at them meanwhile


async def start_sums(mesh: SimulatedMesh, name: str, r: mf.Route[int] = LITRES) -> tuple[mf.Node, list[int]]:
    """Start a node that collects the final sums of each key in ten seconds."""
    values: list[int] = []

    async def app(node: mf.Node, stop: asyncio.Event) -> None:
        values.clear()
        windows = node.pipe(r).tumbling_window("10s", aggregate=mf.sum_())
        collecting = asyncio.ensure_future(collect(windows.stream(since="first"), values))
        await stop.wait()
        collecting.cancel()

    return await mesh.start((name, app)), values


async def test_a_quiet_producer_reports_after_seconds_and_then_at_doubling_intervals(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    edge, office = await mesh.start("edge", "office")
    for _ in range(5):
        await edge.publish(LITRES, 1)
        await mesh.advance(4)
    await mesh.advance(3)
    assert await stored_reports(office) == 1
    for seconds, reports in ((6, 2), (12, 3), (24, 4), (48, 5)):
        await mesh.advance(seconds)
        assert await stored_reports(office) == reports
    assert not (await mesh.status()).problems


async def test_reports_become_rare_before_they_would_evict_events(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(progress_reporter, "INTERVAL_S", 1.0)
    monkeypatch.setattr(report_schedule, "QUIET_S", 1.0)
    monkeypatch.setattr(report_schedule, "GROWTH", 0)
    monkeypatch.setattr(progress_reporter, "COUNT_S", 10.0)
    monkeypatch.setattr(progress_reporter, "STORED_BYTES", SIZE_BYTES_MIN // 40)
    edge, office = await simulated_mesh.start("edge", "office")
    await edge.publish(LITRES.with_options(retention_bytes=SIZE_BYTES_MIN), 1)
    await simulated_mesh.advance(120)
    assert 10 < await stored_reports(office) < 40


async def test_a_report_waits_for_lingering_events(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    edge, office = await mesh.start("edge", "office")
    lingering = LITRES.with_options(linger="50s")
    await edge.publish(lingering, 1, until="broker")
    await mesh.advance(2)
    await edge.publish(lingering, 2)
    await mesh.advance(60)
    assert [batch.count for batch in await read(office, ReaderOffset(), LITRES)] == [1, 1, 0]


async def test_an_offline_node_closes_its_windows_and_keeps_one_report(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    edge, own = await start_sums(mesh, "edge")
    office, remote = await start_sums(mesh, "office")
    await edge.publish(LITRES, 1, until="broker")
    with mesh.disconnect(edge):
        await mesh.advance(30)
        await edge.publish(LITRES, 2)
        await mesh.until(lambda: own == [1, 2], within=90)
        await mesh.advance(240)
        share = parts_of(edge).store.shared(LITRES.address)
        assert share is not None
        assert share.outbox.last <= 3
    await mesh.until(lambda: remote == [1, 2], within=45)
    # The start and the end of the backlog, one report from the outage, and one after it.
    assert await stored_reports(office) == 4


async def test_an_unsent_report_delays_nobody(simulated_mesh: SimulatedMesh) -> None:
    edge = await simulated_mesh.start("edge")
    await edge.publish(LITRES, 1, until="broker")
    await simulated_mesh.advance(5.9)
    with simulated_mesh.disconnect(edge):
        await simulated_mesh.advance(20)
        await edge.bridge.share(LITRES).reached("broker", 1)
        assert edge.bridge.share(LITRES).counters["unsent"] == 0


@pytest.mark.soak_variants
@pytest.mark.parametrize("shares", [False, True])
async def test_a_restarted_node_goes_on_reporting_until_the_route_is_purged(
    simulated_mesh: SimulatedMesh, shares: bool
) -> None:
    mesh = simulated_mesh
    edge = await mesh.start("edge")
    _, sums = await start_sums(mesh, "office")
    await edge.publish(LITRES, 7)
    mesh.kill(edge)
    await mesh.advance(30)
    edge = await mesh.restart("edge")
    if shares:
        edge.bridge.share(LITRES)
    await mesh.until(lambda: sums == [7], within=10)

    await mesh.stop("office")
    await mesh.command(f"route purge {LITRES.text} --yes")
    await mesh.advance(240)
    assert (await mesh.command(f"route purge {LITRES.text} --yes", check=False)).code
    assert not (await mesh.status()).problems
    await edge.publish(LITRES, 8, until="broker", timeout=120)
    _, sums = await start_sums(mesh, "auditor")
    await mesh.until(lambda: sums == [8], within=200)


async def test_a_window_in_the_graph_of_a_reader_gets_the_reports(simulated_mesh: SimulatedMesh) -> None:
    edge, office = await simulated_mesh.start("edge", "office")
    sums = mf.route("office/tank/sums", int)
    office.bridge.graph.pipe(LITRES).tumbling_window("10s", aggregate=mf.sum_()).into(sums)
    values: list[int] = []
    office.bridge.graph.observe(sums, lambda event: values.append(event.value))
    office.bridge.read(LITRES)
    await edge.publish(LITRES, 3)
    await simulated_mesh.until(lambda: values == [3], within=90)


class Meter:
    """A source that returns each reading some seconds after it has stamped it."""

    replays = False
    stamps_readings = True

    def __init__(self, delay_s: float = 0.0) -> None:
        self.waiting: list[Reading] = []
        self._delay_s = delay_s

    @property
    def holds_readings(self) -> bool:
        return bool(self.waiting)

    async def open(self, setup: Setup) -> None: ...

    async def read(self) -> Readings:
        while not self.waiting:  # noqa: ASYNC110 - simulated time
            await asyncio.sleep(0.5)
        await asyncio.sleep(self._delay_s)
        items, self.waiting = self.waiting, []
        return Readings(items)

    async def ack(self) -> None: ...

    async def close(self) -> None: ...


async def test_a_source_with_the_clock_of_its_node_reports_after_its_readings(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    edge = await mesh.start("edge")
    _, sums = await start_sums(mesh, "office")
    meter = Meter(delay_s=90)
    edge.source("meter", meter, into=LITRES)
    for value in (1, 2):
        meter.waiting.append(Reading(value, "tank", time.time_ns()))
        await mesh.advance(100)
    await mesh.until(lambda: sums == [1, 2], within=10)


@pytest.mark.parametrize("writer", ["publish", "source"])
async def test_each_device_of_a_node_and_each_key_of_a_source_is_an_origin(
    simulated_mesh: SimulatedMesh, writer: str
) -> None:
    mesh = simulated_mesh
    edge = await mesh.start("edge")
    _, sums = await start_sums(mesh, "office")
    meter = Meter()
    meter.stamps_readings = False
    if writer == "source":
        edge.source("meter", meter, into=LITRES)
    start_ns = (time.time_ns() // 10**10 - 100) * 10**10
    for key, value, at_s in [("a", 1, 0), ("b", 10, 1), ("a", 2, 500), ("b", 20, 2), ("b", 40, 500)]:
        if writer == "publish":
            await edge.publish(LITRES, value, device=key, time=start_ns + at_s * 10**9)
        else:
            meter.waiting.append(Reading(value, key, start_ns + at_s * 10**9))
        await mesh.advance(1)
    assert sums == [1, 30]


async def test_an_appended_event_without_a_time_holds_no_result_back(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    edge = await mesh.start("edge")
    _, sums = await start_sums(mesh, "office")
    await mesh.advance(10 - time.time() % 10)
    await edge.publish(LITRES, 1)
    await edge.bridge.append(LITRES, [(2, {})])
    await edge.bridge.append(LITRES, [(4, {})], producer="one request", sequence=1)
    await mesh.until(lambda: sums == [7], within=90)


async def test_all_windows_of_a_retired_truck_close_although_no_other_truck_writes(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    truck = await mesh.start("truck-1")
    _, sums = await start_sums(mesh, "office", FLEET)
    # Times that are ahead do not advance the watermark, so that several windows stay open.
    for litres in (1, 2, 3):
        ahead_ns = (200 + 20 * litres) * 10**9
        await truck.publish(FLEET.of("truck-1"), litres, time=time.time_ns() + ahead_ns, until="broker")
    await mesh.stop(truck)
    await mesh.skip("10m")
    await mesh.command("node retire truck-1")
    await mesh.until(lambda: len(sums) == 3, within=20)
    assert sums == [1, 2, 3]


@pytest.mark.soak_variants
@pytest.mark.parametrize("width_s", [2, 40], ids=["after its window", "inside its window"])
async def test_a_partition_whose_only_truck_is_retired_delays_no_total(
    simulated_mesh: SimulatedMesh, width_s: int
) -> None:
    mesh = simulated_mesh
    sums = mf.route("shared/tank/sums", int, retention="7d")
    totals = mf.route("shared/tank/totals", int, retention="7d")

    async def office_app(node: mf.Node, stop: asyncio.Event) -> None:
        node.pipe(FLEET).tumbling_window(f"{width_s}s", aggregate=mf.sum_()).map(int).into(sums, partitions=2)
        fleet = node.pipe(sums).key_by(lambda _: "fleet")
        fleet.tumbling_window("2s", aggregate=mf.sum_()).map(int).into(totals)

    async def final_sum() -> int:
        await mesh.advance(10 + 3 * width_s)
        return sum(event.value for event in await office.history(totals) if not event.provisional)

    office, first, second = await mesh.start(office_app, "truck-1", "truck-2")
    await first.publish(FLEET.of("truck-1"), 1)
    await second.publish(FLEET.of("truck-2"), 10, until="broker")
    mesh.kill(second)
    await mesh.advance("4s")
    await mesh.command("node retire truck-2")
    await first.publish(FLEET.of("truck-1"), 100)
    assert await final_sum() == 111


async def test_a_stream_reads_its_routes_in_the_order_of_the_store(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    other = mf.route("edge/tank/other", int, retention="7d")
    edge, office = await mesh.start("edge", "office")
    for number in range(40):
        r = other if number in (20, 39) else LITRES
        await edge.publish(r, number, until="broker")
        await mesh.advance(7 if number < 20 else 0.1)
    values: list[int] = []
    collecting = asyncio.ensure_future(
        collect(office.pipe(LITRES).sample(trigger=other).stream(since="first"), values)
    )
    await mesh.until(lambda: len(values) == 2)
    collecting.cancel()
    assert values == [19, 38]


async def test_a_roll_up_on_a_gateway_feeds_one_at_another_site(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    sums = mf.route("edge/tank/sums", int, retention="7d")
    total = mf.route("office/tank/total", int, retention="7d")
    totals: list[int] = []

    async def edge_app(node: mf.Node, stop: asyncio.Event) -> None:
        node.pipe(LITRES).tumbling_window("10s", aggregate=mf.sum_()).into(sums)

    async def office_app(node: mf.Node, stop: asyncio.Event) -> None:
        node.pipe(sums.at_site("local")).tumbling_window("1m", aggregate=mf.sum_()).into(total)
        node.on(total, name="totals")(totals.append)

    centre = await mesh.add_site("centre")
    edge = await mesh.start(edge_app)
    await mesh.link(centre, routes=[sums.text])
    await centre.start(office_app)
    await mesh.advance(60 - time.time() % 60)
    await edge.publish(LITRES, 1)
    await mesh.advance(25)
    with mesh.disconnect("relay"):
        await edge.publish(LITRES, 2)
        await mesh.advance(150)
        assert not totals
    await mesh.until(lambda: totals, within=90)
    assert totals == [3]
