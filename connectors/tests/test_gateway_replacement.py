"""A gateway that replaces a retired one continues where the stored events of its predecessor end."""

from __future__ import annotations

import time
from dataclasses import dataclass
from pathlib import Path

import pytest

import meshfold as mf
from meshfold.testing import GatewayApp, SimulatedMesh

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
    await store.assert_exact(45)

    await mesh.replace("store")
    await store.measure(range(46, 51))
    await mesh.skip("9d")
    await mesh.command("consumer seek meters --node store --to first --yes")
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
    # It has read the times of the earlier rows, but may not read their values.
    own = await node.history(ROWS, key="east")
    assert len(own) == 3 and [gap.reason for gap in own.gaps] == ["no_key"]
    assert await store.rows("east") == [
        (5, 4, 5, False),
        (15, 2, 3, True),
        (20, 5, 5, False),
        (25, 5, 5, False),
    ]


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


async def test_files_in_the_wrong_order_are_reported(simulated_mesh: SimulatedMesh, tmp_path: Path) -> None:
    store = Store(simulated_mesh, tmp_path)
    await store.start()
    await store.measure(range(10, 16))
    await store.measure(range(3))
    await simulated_mesh.advance("15s")
    (warning,) = (await simulated_mesh.status()).warnings
    assert "dropped as late since the consumer was first declared: 6" in warning


@pytest.mark.parametrize("local", [True, False], ids=["local readings", "stored readings"])
async def test_a_log_that_is_read_again_under_another_key_is_reported(
    simulated_mesh: SimulatedMesh, tmp_path: Path, local: bool
) -> None:
    mesh = simulated_mesh
    store = Store(mesh, tmp_path, local=local)
    await store.start(reads_its_past=not local)
    await store.measure(range(12))
    await mesh.replace("store", GatewayApp(store.file))

    async def reported_routes() -> set[str]:
        await mesh.advance("15s")
        warnings = [text for text in (await mesh.status()).warnings if "duplicates" in text]
        return {route.text for route in (RAW, ROWS) if any(route.text in text for text in warnings)}

    await store.measure(range(21), "east")
    await store.measure(range(12, 21), "added")
    assert await reported_routes() == set()
    await store.measure(range(21), "renamed")
    assert await reported_routes() == ({ROWS.text} if local else {RAW.text, ROWS.text})
    await mesh.restart("store")
    await store.measure(range(21, 31), "renamed")
    assert await reported_routes() == set()


async def test_commands_reach_the_new_node_at_once(simulated_mesh: SimulatedMesh, tmp_path: Path) -> None:
    mesh = simulated_mesh
    await mesh.apply('roles.store.offline_max = "7d"\nnodes.store = ["store"]')
    await mesh.start(("store", GatewayApp(Store(mesh, tmp_path).file)))
    await mesh.advance("15s")
    await mesh.replace("store")
    await mesh.advance("5s")
    assert [row["running"] for row in (await mesh.command("consumer ls --json")).json["consumers"]] == [True]
