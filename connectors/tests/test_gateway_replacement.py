"""A gateway that was replaced, or restored from a disk image, publishes nothing twice without a gap."""

import asyncio
import shutil
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.durable.test_progress_reports import read
from meshfold.connectors import FileSource
from meshfold.testing import GatewayApp, SimulatedMesh
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.durable.writing.announcements import Announcements
from meshfold_mesh.durable.writing.sender import VERIFY_S
from meshfold_mesh.durable.writing.writer import RouteWriter
from meshfold_native import report_gaps

pytestmark = pytest.mark.slow

SECOND = 10**9
KEYS = ("east", "west")
FILE = """
format = "meshfold-network/1"
name = "meters"
connections = [{{ source = "raw", sink = "use.in" }}, {{ source = "use.out", sink = "rows" }}]
routes.raw = {{ address = "store/cold/raw", schema = "float", retention = "30d", local = {local} }}
routes.rows = {{ address = "store/cold/rows", schema = {{ kwh = "float", n = "int" }}, retention = "30d" }}
actors.use.use = "window"
actors.use.config = {{ width = "5s", aggregate = {{ kwh = "increase", n = "count" }} }}

[sources.meter]
use = "mqtt"
into = "raw"
config = {{ url = "mqtt://meter", topics = ["kwh"] }}
"""


@dataclass
class Row:
    kwh: float
    n: int


RAW = mf.route("store/cold/raw", float, retention="30d")
ROWS = mf.route("store/cold/rows", Row, retention="30d")


class Store:
    """Its meters count one kWh a second. All their readings are from the last hour."""

    def __init__(self, mesh: SimulatedMesh, folder: Path, *, local: bool = True) -> None:
        self.mesh = mesh
        self.file = folder / "gateway.toml"
        self.file.write_text(FILE.format(local=str(local).lower()))
        self.first_s = int(time.time()) // 5 * 5 - 3600

    async def start(self, *, reads_its_past: bool = False) -> None:
        role = 'roles.office = { reads = ["store/>"], reads_since = 2020-01-01 }'
        await self.mesh.apply(f"{role}\nnodes.office = {['office', 'store'][: 1 + reads_its_past]}")
        self.office, _ = await self.mesh.start("office", ("store", GatewayApp(self.file)))

    async def measure(self, seconds: range, *keys: str) -> None:
        meter = self.mesh.gateway("store").source("meter")
        for key in keys or KEYS:
            for second in seconds:
                meter.send(float(second), key=key, time=(self.first_s + second) * SECOND)
        await self.mesh.advance(3)

    async def take_image(self, *, is_running: bool = False) -> None:
        if not is_running:
            await self.mesh.stop("store")
        shutil.copytree(self.mesh.folder("store"), self.file.with_name("image"))
        if not is_running:
            await self.mesh.start("store")
        await self.mesh.advance(2)

    def restore(self) -> None:
        self.mesh.kill("store")
        shutil.rmtree(self.mesh.folder("store"))
        shutil.copytree(self.file.with_name("image"), self.mesh.folder("store"))

    async def gaps(self, route: mf.Route[Any]) -> list[Any]:
        """Return the gaps that the gateway has stated."""
        batches = await read(self.office, ReaderOffset(), route, own=False)
        return [
            gap for batch in batches if batch.is_progress and batch.meta for gap in report_gaps(batch.meta)
        ]

    async def rows(self, key: str) -> list[tuple[int, float, int, bool]]:
        """Return the end of each final window, its values, and whether it is tainted as partial."""
        return sorted(
            (
                (row.time + 1) // SECOND - self.first_s,
                row.value.kwh,
                row.value.n,
                "STATE_PARTIAL" in row.taints,
            )
            for row in await self.office.history(ROWS, key=key)
            if not row.provisional
        )

    async def assert_exact(self, until_s: int) -> None:
        for key in KEYS:
            expected = [(end, min(5, end - 1), 5, False) for end in range(5, until_s + 1, 5)]
            assert await self.rows(key) == expected


@pytest.mark.soak_variants
@pytest.mark.parametrize("local", [True, False], ids=["local readings", "stored readings"])
async def test_a_log_that_survives_is_counted_once(
    simulated_mesh: SimulatedMesh, tmp_path: Path, local: bool
) -> None:
    mesh = simulated_mesh
    store = Store(mesh, tmp_path, local=local)
    await store.start(reads_its_past=not local)
    await store.measure(range(23), "east")
    await store.measure(range(12), "west")
    with mesh.disconnect("store"):
        await store.measure(range(12, 23), "west")
        await store.measure(range(23, 32))
        mesh.kill("store")
    await mesh.command("node retire store")
    await mesh.command("node rm store")
    await mesh.advance("1m")

    await mesh.replace("store")
    await store.measure(range(32, 41))
    await mesh.restart("store")
    await store.measure(range(41, 46))
    await mesh.advance(5)
    await store.assert_exact(45)

    await mesh.replace("store")
    await store.measure(range(46, 51))
    await mesh.skip("1d")
    await mesh.command("consumer rewind meters --node store --yes")
    await mesh.advance("20s")
    await store.assert_exact(50)
    if not local:
        assert [event.value for event in await store.office.history(RAW, key="west")] == list(range(51))


async def test_the_first_window_is_tainted_if_the_log_is_lost(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    store = Store(simulated_mesh, tmp_path)
    await store.start()
    await store.measure(range(8))
    node = await simulated_mesh.replace("store", GatewayApp(store.file))
    await store.measure(range(12, 26))
    assert len(await node.history(ROWS, key="east")) == 4
    assert await store.rows("east") == [
        (5, 4, 5, False),
        (15, 2, 3, True),
        (20, 5, 5, False),
        (25, 5, 5, False),
    ]


@pytest.mark.soak_variants
@pytest.mark.parametrize("local", [True, False], ids=["local readings", "stored readings"])
async def test_the_time_from_a_retirement_to_the_new_log_is_a_gap(
    simulated_mesh: SimulatedMesh, tmp_path: Path, local: bool
) -> None:
    mesh = simulated_mesh
    store = Store(mesh, tmp_path, local=local)
    await store.start(reads_its_past=not local)
    store.first_s = int(time.time()) // 5 * 5 - 5
    await store.measure(range(6), "east")
    mesh.kill("store")
    await mesh.command("node retire store")
    await mesh.advance(store.first_s + 31 - time.time())
    await mesh.replace("store", GatewayApp(store.file))
    await store.measure(range(22, 31), "east")

    gaps = await store.gaps(ROWS)
    times_ns = [(store.first_s + second) * SECOND for second in (4, 17, 26)]
    assert [any(gap.since_ns <= at <= gap.until_ns for gap in gaps) for at in times_ns] == [
        False,
        True,
        False,
    ]
    assert (await store.rows("east"))[-1] == (30, 5, 5, False)


async def test_a_rewind_taints_all_totals_between_a_retirement_and_the_new_log(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    mesh = simulated_mesh
    store = Store(mesh, tmp_path)
    await store.start()
    await mesh.apply(
        'roles.office = { reads = ["*/>"], reads_since = 2020-01-01 }\nnodes.office = ["office"]'
    )
    depot = await mesh.start("depot")
    fleet = mf.route("{site}/cold/rows", Row, retention="30d")
    depot.bridge.share(fleet.of("depot"))
    totals = mf.route("office/cold/totals", int, retention="30d")
    rows = store.office.pipe(fleet).key_by(lambda _: "all")
    rows.tumbling_window("5s", aggregate=mf.count()).into(totals, name="totals")

    async def run_depot(until_s: int) -> None:
        while time.time() < store.first_s + until_s:
            # So many, that a replay releases its results in several steps.
            depot.bridge.graph.publish_many(fleet.of("depot"), [Row(1, 1)] * 30)
            await mesh.advance(1)

    store.first_s = int(time.time()) // 5 * 5 - 5
    await store.measure(range(6), "east")
    mesh.kill("store")
    await mesh.command("node retire store")
    await run_depot(61)
    await mesh.replace("store", GatewayApp(store.file))
    await store.measure(range(52, 61), "east")
    await run_depot(70)
    await mesh.command("consumer rewind totals --node office --yes")
    await mesh.advance(10)
    is_tainted = {
        (total.time + 1) // SECOND - store.first_s: "STATE_PARTIAL" in total.taints
        for total in await store.office.history(totals)
    }
    assert [end for end in range(20, 61, 5) if not is_tainted[end]] == [60]


async def test_a_gateway_that_is_restored_behind_a_slow_connection_repeats_nothing(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    mesh = simulated_mesh
    store = Store(mesh, tmp_path)
    await store.start()
    await store.measure(range(7))
    await store.take_image()
    await store.measure(range(7, 23))
    store.restore()
    with mesh.delay("store", "400ms"):
        await mesh.start("store")
        await store.measure(range(23, 31))
        await mesh.advance(40)
    await store.assert_exact(30)
    assert not await store.gaps(ROWS)


async def test_only_old_readings_wait_for_a_connection(simulated_mesh: SimulatedMesh, tmp_path: Path) -> None:
    mesh = simulated_mesh
    store = Store(mesh, tmp_path)
    await store.start()
    await store.measure(range(12))
    node = await mesh.replace("store", GatewayApp(store.file))
    with mesh.disconnect("store"):
        rows = node.stream(ROWS, since="first")
        for _ in range(2):
            mesh.gateway("store").source("meter").send(1.0, key="new", time=time.time_ns())
            await mesh.advance(6)
        assert (await anext(rows)).key == "new"
        await store.measure(range(21))
        await mesh.advance("1m")
    await mesh.advance("1m")
    assert [end for end, *_ in await store.rows("east")] == [5, 10, 15, 20]


async def test_files_in_the_wrong_order_are_counted(simulated_mesh: SimulatedMesh, tmp_path: Path) -> None:
    store = Store(simulated_mesh, tmp_path)
    await store.start()
    await store.measure(range(10, 16))
    await store.measure(range(3))
    await simulated_mesh.advance("15s")
    assert not (await simulated_mesh.status()).warnings
    for key in KEYS:
        assert [(end, count, is_partial) for end, _, count, is_partial in await store.rows(key)] == [
            (5, 3, False),
            (15, 5, False),
        ]


@pytest.mark.soak_variants
@pytest.mark.parametrize("local", [True, False], ids=["local readings", "stored readings"])
@pytest.mark.parametrize("is_running", [False, True], ids=["image of a stopped node", "of a running node"])
async def test_a_restored_gateway_counts_each_reading_once(
    simulated_mesh: SimulatedMesh, tmp_path: Path, local: bool, is_running: bool
) -> None:
    mesh = simulated_mesh
    store = Store(mesh, tmp_path, local=local)
    await store.start()
    await store.measure(range(7))
    await store.take_image(is_running=is_running)
    await store.measure(range(7, 23))
    with mesh.disconnect("store"):
        await store.measure(range(23, 32))
        store.restore()
    await mesh.start("store")
    await store.measure(range(32, 41))
    await mesh.restart("store")
    await store.measure(range(41, 46))
    await store.assert_exact(45)
    assert not await store.gaps(ROWS)
    if not local:
        assert [event.value for event in await store.office.history(RAW, key="west")] == list(range(46))


async def test_totals_do_not_wait_for_a_backlog_that_a_restore_has_lost(
    simulated_mesh: SimulatedMesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = simulated_mesh
    store = Store(mesh, tmp_path)
    await store.start()
    # The reports about its declarations are no backlog, so they must precede the patch below.
    await mesh.advance(10)
    totals: list[int] = []
    rows = store.office.bridge.graph.pipe(ROWS).key_by(lambda _: "all")
    rows.tumbling_window("5s", aggregate=mf.count()).results("final").observe(totals.append)
    store.office.bridge.read(ROWS, since="first")
    await store.measure(range(7), "east")
    await store.take_image()
    with monkeypatch.context() as patch:
        # The disk is lost before the end of a backlog is sent.
        patch.setattr(Announcements, "is_due", property(lambda own: not own.is_announced))
        patch.setattr(Announcements, "end", staticmethod(list))
        await store.measure(range(7, 12), "east")
        store.restore()
    await mesh.start("store")
    await store.measure(range(12, 21), "east")
    await mesh.until(lambda: totals == [1, 1, 1, 1], within="15s")


@pytest.mark.soak_variants
@pytest.mark.parametrize("is_only_task", [True, False], ids=["to the pipeline", "to all outboxes"])
async def test_a_slow_response_of_the_voters_causes_no_gap_after_a_restore(
    simulated_mesh: SimulatedMesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_only_task: bool
) -> None:
    store = Store(simulated_mesh, tmp_path)
    await store.start()
    await store.measure(range(7))
    await store.take_image()
    await store.measure(range(7, 23))
    store.restore()
    declare = RouteWriter.declare
    until_s = time.time() + 9

    async def declare_slowly(writer: RouteWriter) -> Any:
        if time.time() < until_s and not (is_only_task and writer.outbox.rows.is_shared):
            await asyncio.sleep(VERIFY_S + 1)
        return await declare(writer)

    monkeypatch.setattr(RouteWriter, "declare", declare_slowly)
    await simulated_mesh.start("store")
    await store.measure(range(23, 31))
    await simulated_mesh.advance(6)
    await store.measure(range(31, 36))
    await store.measure(range(36, 41))
    await store.assert_exact(40)
    assert not await store.gaps(ROWS)


@pytest.mark.soak_variants
@pytest.mark.parametrize("local", [True, False], ids=["local readings", "stored readings"])
async def test_what_a_restored_gateway_repeats_offline_is_a_gap(
    simulated_mesh: SimulatedMesh, tmp_path: Path, local: bool
) -> None:
    mesh = simulated_mesh
    store = Store(mesh, tmp_path, local=local)
    store.first_s += 3600
    await store.start()
    await store.measure(range(7))
    await store.take_image()
    await store.measure(range(7, 23))
    with mesh.disconnect("store"):
        store.restore()
        await mesh.start("store")
        await mesh.advance(15)
        await mesh.restart("store")
    await mesh.advance(30)
    repeated_ns = (store.first_s + 10) * SECOND
    route: mf.Route[Any] = ROWS if local else RAW
    gaps = await store.gaps(route)
    assert any(gap.cause == "repeat" and gap.since_ns <= repeated_ns <= gap.until_ns for gap in gaps)
    assert "repeat" in [gap.reason for gap in (await store.office.history(route)).gaps]


@pytest.mark.soak_variants
@pytest.mark.parametrize("local", [True, False], ids=["local readings", "stored readings"])
@pytest.mark.parametrize("restores", [True, False], ids=["restored", "killed"])
async def test_a_poller_has_a_gap_only_if_it_was_restored(
    simulated_mesh: SimulatedMesh, tmp_path: Path, local: bool, restores: bool
) -> None:
    mesh = simulated_mesh
    store = Store(mesh, tmp_path, local=local)
    text = store.file.read_text().replace("mqtt", "nats")
    store.file.write_text(text.replace('topics = ["kwh"]', 'subject = "kwh"'))
    await store.start()
    await mesh.advance(2)
    await store.measure(range(7))
    await store.take_image()
    await store.measure(range(7, 12))
    with mesh.disconnect("store"):
        await store.measure(range(12, 14))
        if restores:
            store.restore()
    await mesh.restart("store")
    await mesh.advance(2)
    await store.measure(range(14, 16))
    rows = await store.rows("east")
    assert [(end, is_partial) for end, _, _, is_partial in rows] == [(5, False), (10, False), (15, restores)]
    assert any(gap.cause != "not_measured" for gap in await store.gaps(ROWS)) == restores


async def test_a_time_alone_drops_no_reading(simulated_mesh: SimulatedMesh, tmp_path: Path) -> None:
    store = Store(simulated_mesh, tmp_path, local=False)
    await store.start(reads_its_past=True)
    await store.measure(range(8, 10), "east")
    await simulated_mesh.replace("store", GatewayApp(store.file))
    await store.measure(range(6, 9), "east")
    assert list((await store.office.history(RAW)).values) == [6, 7, 8, 8, 9]
    doubtful_ns = (store.first_s + 8) * SECOND
    gaps = [gap for gap in await store.gaps(RAW) if gap.cause == "repeat"]
    assert [(gap.since_ns, gap.until_ns) for gap in gaps] == [(doubtful_ns, doubtful_ns)]


@pytest.mark.parametrize("local", [True, False], ids=["local readings", "stored readings"])
async def test_the_windows_of_a_renamed_key_are_tainted(
    simulated_mesh: SimulatedMesh, tmp_path: Path, local: bool
) -> None:
    store = Store(simulated_mesh, tmp_path, local=local)
    await store.start()
    await store.measure(range(16), "east")
    await simulated_mesh.stop("store")
    await simulated_mesh.replace("store", GatewayApp(store.file))
    await store.measure(range(21), "north")
    assert [is_partial for *_, is_partial in await store.rows("north")] == [True, True, True, False]


@pytest.mark.soak_variants
@pytest.mark.parametrize("local", [True, False], ids=["local readings", "stored readings"])
@pytest.mark.parametrize("restores", [True, False], ids=["restored", "killed"])
async def test_what_a_restored_gateway_sends_without_voters_is_a_gap(
    simulated_mesh: SimulatedMesh, tmp_path: Path, local: bool, restores: bool
) -> None:
    mesh = simulated_mesh
    store = Store(mesh, tmp_path, local=local)
    route: mf.Route[Any] = ROWS if local else RAW
    counts = mf.route("office/cold/counts", int)
    await store.start()
    graph = store.office.bridge.graph
    graph.pipe(route).tumbling_window("1m", aggregate=mf.count()).into(counts)
    results = graph.stream(counts)
    store.office.bridge.read(route, since="first")
    store.first_s -= store.first_s % 60
    await store.measure(range(7), "east")
    await store.take_image()
    await store.measure(range(7, 23), "east")
    with mesh.disconnect("hub"):
        mesh.kill("store")
        if restores:
            store.restore()
        await mesh.start("store")
        await mesh.advance(10)
        await store.measure(range(23, 71), "east")
        await mesh.advance(5)
    result = await anext(event async for event in results if not event.provisional)
    assert ("STATE_PARTIAL" in result.taints) == restores
    assert restores or result.value == (12 if local else 60)
    await mesh.advance(15)
    await store.measure(range(71, 76), "east")
    assert ("repeat" in [gap.reason for gap in (await store.office.history(route)).gaps]) == restores


@pytest.mark.parametrize("name", ["a.log", "a2.log"])
async def test_the_rows_of_copied_files_are_recognized_or_are_a_gap(
    simulated_mesh: SimulatedMesh, tmp_path: Path, name: str
) -> None:
    mesh = simulated_mesh
    logs = tmp_path / "logs"
    logs.mkdir()

    async def store_app(node: mf.Node, stop: asyncio.Event) -> None:
        node.source("logs", FileSource(logs, pattern="*.log"), into=RAW)

    (logs / "a.log").write_text("1\n1\n2\n")
    office, _ = await mesh.start("office", store_app)
    await mesh.advance(3)
    mesh.kill("store")
    (logs / "a.log").unlink()
    (logs / name).write_text("1\n1\n2\n2\n")
    (logs / "b.log").write_text("1\n")
    await mesh.replace("store")
    await mesh.advance(5)
    history = await office.history(RAW)
    is_renamed = name != "a.log"
    assert sorted(history.values) == sorted([1, 1, 1, 2, 2] + [1, 1, 2] * is_renamed)
    assert ("repeat" in [gap.reason for gap in history.gaps]) == is_renamed


async def test_commands_reach_the_new_node_at_once(simulated_mesh: SimulatedMesh, tmp_path: Path) -> None:
    mesh = simulated_mesh
    await mesh.apply('roles.store.offline_max = "7d"\nnodes.store = ["store"]')
    await mesh.start(("store", GatewayApp(Store(mesh, tmp_path).file)))
    await mesh.advance("15s")
    await mesh.replace("store")
    await mesh.advance("5s")
    assert [row["running"] for row in (await mesh.command("consumer ls --json")).json["consumers"]] == [True]
