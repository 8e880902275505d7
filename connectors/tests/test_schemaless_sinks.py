"""A sink whose route has no schema in its gateway file takes it from the rules, or from its one writer."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pyarrow.parquet
import pytest

from meshfold.actors import Effects
from meshfold.connectors import Setup
from meshfold.core import Event, route
from meshfold.testing import GatewayApp, SimulatedMesh
from meshfold_connectors.gateway import plan
from meshfold_connectors.gateway.runner import Gateway
from meshfold_connectors.route_entry import RouteEntry
from meshfold_core.history.layout import Layout
from meshfold_mesh.route_lookup.routes import require_declaration

pytestmark = pytest.mark.slow

RECORDER = """format = "meshfold-network/1"
name = "recorder"
routes.rows = { address = "{site}/line/rows" }
sinks.history = { use = "parquet", of = "rows", linger = "1s", config.folder = "history" }
"""
SITE = """format = "meshfold-network/1"
name = "line"
connections = [{ source = "load", sink = "minute.in" }, { source = "minute.out", sink = "rows" }]
routes.load = { address = "press/line/load", schema = "float" }
routes.rows = { address = "{self}/line/rows", schema = { mean = "float" } }
actors.minute = { use = "window", config = { width = "1m", aggregate = { mean = "mean" } } }
"""
WITH_MIN = SITE.replace('"float" } }', '"float", min = "float?" } }').replace(
    '"mean" }', '"mean", min = "min" }'
)

RULES = """
roles.site = { gateway = "line.toml", reads = ["press/line/load"] }
roles.recorder.reads = ["*/line/rows"]
nodes = { site = ["site-*"], recorder = ["recorder"] }
"""
WITH_SCHEMA = RECORDER.replace('rows" }', 'rows", schema = { mean = "float" } }', 1)


class Table:
    """Has the columns of the schema that it was opened with, as a database has."""

    reaches = ()
    linger = "1s"
    allows_taints = False

    def __init__(self) -> None:
        self.rows: list[dict[str, Any]] = []
        #: those of each connection
        self.columns: list[list[str]] = []

    async def open(self, setup: Setup) -> None:
        self._layout = Layout(setup.route.schema, None)
        self.columns.append(list(self._layout.fields))

    async def write(self, events: Sequence[Event[Any]], offset: bytes) -> None:
        for event in events:
            assert self.allows_taints or not event.taints
            (row,) = self._layout.rows(event)
            self.rows.append({name: row[name] for name in self._layout.fields if row.get(name) is not None})

    async def close(self) -> None:
        pass


@pytest.fixture
def table(monkeypatch: pytest.MonkeyPatch) -> Table:
    made = Table()
    monkeypatch.setattr(plan, "find_class", lambda kind, name: Table)
    monkeypatch.setattr("meshfold_connectors.gateway.plan.ConnectorFactory.make", lambda *_, **__: made)
    return made


async def start_recorder(mesh: SimulatedMesh, folder: Path, text: str = RECORDER) -> None:
    (file := folder / "recorder.toml").write_text(text)
    await mesh.start(("recorder", Gateway(file, plan.GatewayEnvironment(Effects(files=[folder]))).run))


async def apply(mesh: SimulatedMesh, folder: Path, text: str, rules: str = RULES) -> str:
    (folder / "line.toml").write_text(text)
    (folder / "rules.toml").write_text(rules)
    return (await mesh.command(f"rules apply {folder}/rules.toml", check=False)).out


async def status(mesh: SimulatedMesh) -> str:
    await mesh.advance(6)
    return (await mesh.command("status", check=False)).out


async def publish(mesh: SimulatedMesh, site: str, schema: Any, value: Any, version: int = 1) -> None:
    """Publish from a new process, because a node cannot change the schema of a route."""
    node = await mesh.start(site)
    entry = RouteEntry(address=f"{site}/line/rows", schema=schema, version=version)
    await node.bridge.append(entry.route(), [(value, {})])
    await mesh.stop(site)


@pytest.mark.parametrize(
    "use",
    [
        'connections = [{ source = "rows", sink = "once.in" }]\nactors.once.use = "distinct"',
        'sources.scales = { use = "mqtt", into = "rows" }',
    ],
)
def test_only_a_sink_can_use_a_route_without_a_schema(tmp_path: Path, use: str) -> None:
    environment = plan.GatewayEnvironment(Effects(files=[tmp_path]))
    (error,) = plan.Plan(tmp_path / "recorder.toml", (RECORDER + use).encode(), environment).errors
    assert "routes.rows: the route has no `schema`, so only sinks can use it" in str(error)


def test_a_route_of_linked_sites_can_only_be_read(tmp_path: Path) -> None:
    def planned(text: str) -> plan.Plan:
        return plan.Plan(
            tmp_path / "a.toml", text.encode(), plan.GatewayEnvironment(Effects(files=[tmp_path]))
        )

    reader = planned(RECORDER.replace("{site}/line/rows", "press/line/rows@*"))
    assert [own.text for own in reader.inputs] == ["press/line/rows@{site}"]
    (error,) = planned(SITE.replace('/line/rows"', '/line/rows@oslo"')).errors
    assert "a route of another site can only be read" in str(error)


@pytest.mark.mesh(rules="")
async def test_a_new_field_is_one_edit_in_one_file(simulated_mesh: SimulatedMesh, tmp_path: Path) -> None:
    mesh = simulated_mesh
    mesh.allow_failures("is rejected|has no default")
    load = route("press/line/load", float, retention="7d")

    def written() -> list[tuple[float, float | None]]:
        tables = [pyarrow.parquet.read_table(file) for file in tmp_path.glob("history/*.parquet")]
        return sorted((row["mean"], row.get("min")) for table in tables for row in table.to_pylist())

    await apply(mesh, tmp_path, SITE)
    await start_recorder(mesh, tmp_path)
    press, _ = await mesh.start("press", ("site-1", GatewayApp()))
    for minute, text in enumerate([SITE, WITH_MIN.replace("float?", "float"), WITH_MIN, SITE]):
        await press.publish(load, 10.0 * minute, key="load", time=(60 * minute + 1) * 10**9)
        await mesh.until(lambda minute=minute: len(written()) == minute)  # type: ignore[misc] # a default
        assert ('write min = "float?"' in await apply(mesh, tmp_path, text)) == (minute == 1)
        await press.publish(load, 10.0 * minute + 2, key="load", time=(60 * minute + 2) * 10**9)
    await press.publish(load, 0.0, key="load", time=300 * 10**9)
    await mesh.until(lambda: len(written()) == 4)
    assert written() == [(1.0, None), (11.0, None), (21.0, 20.0), (31.0, None)]
    assert not (await mesh.status()).problems


@pytest.mark.soak_variants
@pytest.mark.mesh(rules="")
@pytest.mark.parametrize("recorder", [RECORDER, WITH_SCHEMA], ids=["rules", "own"])
async def test_no_device_changes_the_columns_of_its_fleet(
    simulated_mesh: SimulatedMesh, tmp_path: Path, table: Table, recorder: str
) -> None:
    mesh = simulated_mesh
    mesh.allow_failures("dead letter")
    await apply(mesh, tmp_path, SITE)
    for device in ("a", "b"):
        await publish(mesh, device, {"mean": "float", "xmin": "int"}, {"mean": 1.0, "xmin": 1})
    await publish(mesh, "c", {"mean": "str"}, {"mean": "high"})
    await publish(mesh, "site-1", {"mean": "int"}, {"mean": 2})
    await start_recorder(mesh, tmp_path, recorder)
    await mesh.until(lambda: len(table.rows) >= 3)
    assert table.rows == [{"mean": 1.0}, {"mean": 1.0}, {"mean": 2.0}]
    assert table.columns == [["mean"]]
    said = await status(mesh)
    assert "the producer b sends fields that a sink omits on b/line/rows: 'xmin'" in said
    assert "the producer c sends invalid values on c/line/rows" in said and "dead letters: 1" in said
    assert "the producer site-1" not in said


@pytest.mark.mesh(rules="")
async def test_a_dead_letter_with_further_fields_can_be_redriven(
    simulated_mesh: SimulatedMesh, tmp_path: Path, table: Table
) -> None:
    mesh = simulated_mesh
    mesh.allow_failures("dead letter")
    await apply(mesh, tmp_path, SITE.replace('mean = "float"', 'mean = "int"'))
    await publish(mesh, "a", {"mean": "float", "xmin": "int"}, {"mean": 1.5, "xmin": 1})
    await start_recorder(mesh, tmp_path)
    assert "dead letters: 1" in await status(mesh)
    await apply(mesh, tmp_path, SITE)
    await publish(mesh, "site-1", {"mean": "float"}, {"mean": 2.5})
    await mesh.until(lambda: table.rows)
    table.allows_taints = True
    await mesh.command("consumer redrive history --node recorder")
    await mesh.until(lambda: table.rows == [{"mean": 2.5}, {"mean": 1.5}])


@pytest.mark.mesh(rules="")
async def test_the_sink_of_a_fleet_needs_one_schema_in_the_rules(
    simulated_mesh: SimulatedMesh, tmp_path: Path, table: Table
) -> None:
    mesh = simulated_mesh
    mesh.allow_failures("is rejected")
    await apply(mesh, tmp_path, SITE.replace("{self}/line/rows", "{self}/line/other"))
    await publish(mesh, "site-1", {"mean": "float", "min": "float?"}, {"mean": 1.0, "min": 0.5})
    await start_recorder(mesh, tmp_path)
    assert "{site}/line/rows has no schema: no gateway file of the rules publishes" in await status(mesh)
    rules = RULES.replace("nodes = {", 'roles.canary.gateway = "next.toml"\nnodes = { canary = ["site-2"],')
    (tmp_path / "next.toml").write_text(SITE.replace('mean = "float"', 'mean = "str"'))
    await apply(mesh, tmp_path, SITE, rules)
    assert "the schemas in line.toml and next.toml conflict" in await status(mesh)
    assert not table.columns
    (tmp_path / "next.toml").write_text(WITH_MIN)
    await apply(mesh, tmp_path, SITE, rules)
    await mesh.until(lambda: table.rows == [{"mean": 1.0, "min": 0.5}])
    assert "has no schema" not in await status(mesh)


@pytest.mark.mesh(rules="")
async def test_an_unfit_event_does_not_delay_the_schema_of_the_rules(
    simulated_mesh: SimulatedMesh, tmp_path: Path, table: Table
) -> None:
    mesh = simulated_mesh
    mesh.allow_failures("dead letter")
    await apply(mesh, tmp_path, SITE)
    await start_recorder(mesh, tmp_path)
    await mesh.until(lambda: table.columns)
    await apply(mesh, tmp_path, SITE.replace('{ mean = "float" }', '{ state = "str" }, version = 3'))
    with mesh.disconnect("recorder"):
        await publish(mesh, "site-1", {"level": "int"}, {"level": 1}, version=2)
        await publish(mesh, "site-1", {"state": "str"}, {"state": "warm"}, version=3)
    await mesh.until(lambda: table.rows == [{"state": "warm"}])


async def test_a_lookup_of_a_fleet_follows_no_later_or_retired_device(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    for device, field in (("c", "first"), ("d", "second"), ("a", "later"), ("b", "later")):
        await publish(mesh, device, {field: "int"}, {field: 1})
    office = await mesh.start("office")

    async def declared_by() -> str:
        return (await require_declaration(office, route("{site}/line/rows", int).addr)).declared_by

    assert await declared_by() == "c"
    await mesh.command("node retire c")
    assert await declared_by() == "d"


async def test_the_sink_of_one_route_follows_each_version(
    simulated_mesh: SimulatedMesh, tmp_path: Path, table: Table
) -> None:
    values: list[dict[str, Any]] = [{"kelvin": 300.0}, {"celsius": 27.0}, {"state": "warm"}]
    for version, value in enumerate(values, 1):
        schema = {name: type(field).__name__ for name, field in value.items()}
        await publish(simulated_mesh, "site-1", schema, value, version)
    await start_recorder(simulated_mesh, tmp_path, RECORDER.replace("{site}", "site-1"))
    await simulated_mesh.until(lambda: len(table.rows) >= len(values))
    assert table.rows == values


async def test_a_sink_that_gives_only_an_address_accepts_any_retention(
    simulated_mesh: SimulatedMesh, tmp_path: Path, table: Table
) -> None:
    site = await simulated_mesh.start("site-1")
    await site.publish(route("site-1/line/rows", float, retention="1h"), 1.5, until="broker")
    await start_recorder(simulated_mesh, tmp_path, RECORDER.replace("{site}", "site-1"))
    await simulated_mesh.advance(10)
    assert len(table.rows) == 1 and not (await simulated_mesh.status()).warnings
