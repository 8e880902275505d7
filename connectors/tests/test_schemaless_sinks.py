"""A sink whose route has no schema in its gateway file follows the declarations of the producers."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pyarrow.parquet
import pytest

from meshfold.actors import Effects
from meshfold.connectors import Setup
from meshfold.core import Event, route
from meshfold.testing import SimulatedMesh
from meshfold_connectors.gateway import plan
from meshfold_connectors.gateway.runner import Gateway
from meshfold_connectors.route_entry import RouteEntry
from meshfold_core.history.layout import Layout
from meshfold_mesh.connectors.followed_schema import ADDED_FIELDS_MAX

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


class Table:
    """Has the columns of the schema that it was opened with, as a database has."""

    reaches = ()
    linger = "1s"

    def __init__(self) -> None:
        self.rows: list[dict[str, Any]] = []

    async def open(self, setup: Setup) -> None:
        self._layout = Layout(setup.route.schema, None)

    async def write(self, events: Sequence[Event[Any]], offset: bytes) -> None:
        for event in events:
            assert not event.taints
            (row,) = self._layout.rows(event)
            self.rows.append({name: row[name] for name in self._layout.fields if row.get(name) is not None})

    async def close(self) -> None:
        pass


@pytest.fixture
def table(monkeypatch: pytest.MonkeyPatch) -> Table:
    made = Table()
    monkeypatch.setattr(plan, "find_class", lambda kind, name: Table)
    monkeypatch.setattr("meshfold_connectors.gateway.plan.ConnectorFactory.make", lambda *_: made)
    return made


async def start_recorder(mesh: SimulatedMesh, folder: Path, text: str = RECORDER) -> None:
    (file := folder / "recorder.toml").write_text(text)
    await mesh.start(("recorder", Gateway(file, plan.GatewayEnvironment(Effects(files=[folder]))).run))


async def publish(mesh: SimulatedMesh, site: str, schema: Any, value: Any, version: int = 1) -> None:
    """Publish from a new process, because a node cannot change the schema of a route."""
    node = await mesh.start(site)
    entry = RouteEntry(address=f"{site}/line/rows", schema=schema, version=version)
    await node.append(entry.route(), [(value, {})])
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


@pytest.mark.slow
async def test_a_new_field_is_one_edit_in_one_file(simulated_mesh: SimulatedMesh, tmp_path: Path) -> None:
    mesh = simulated_mesh
    mesh.allow_failures("is not applied|has no default")
    load = route("press/line/load", float, retention="7d")

    def written() -> list[tuple[float, float | None]]:
        tables = [pyarrow.parquet.read_table(file) for file in tmp_path.glob("history/*.parquet")]
        return sorted((row["mean"], row.get("min")) for table in tables for row in table.to_pylist())

    await start_recorder(mesh, tmp_path)
    await mesh.advance(6)
    assert "the sink history waits for the schema of {site}/line/rows" in (await mesh.command("status")).out
    (file := tmp_path / "line.toml").write_text(SITE)
    press, _ = await mesh.start("press", ("site-1", file))
    for minute, text in enumerate([SITE, WITH_MIN.replace("float?", "float"), WITH_MIN, SITE]):
        await press.publish(load, 10.0 * minute, key="load", time=(60 * minute + 1) * 10**9)
        await mesh.until(lambda minute=minute: len(written()) == minute)  # type: ignore[misc] # a default
        file.write_text(text)
        await mesh.advance(8)
        assert ('write min = "float?"' in (await mesh.command("status", check=False)).out) == (minute == 1)
        await press.publish(load, 10.0 * minute + 2, key="load", time=(60 * minute + 2) * 10**9)
    await press.publish(load, 0.0, key="load", time=300 * 10**9)
    await mesh.until(lambda: len(written()) == 4)
    assert written() == [(1.0, None), (11.0, None), (21.0, 20.0), (31.0, None)]
    assert not (await mesh.status()).problems


@pytest.mark.slow
async def test_sites_with_different_fields_lose_none(
    simulated_mesh: SimulatedMesh, tmp_path: Path, table: Table
) -> None:
    base = {"mean": "float", "at": {"x": "int"}}
    first = {"mean": 1.0, "at": {"x": 1}}
    sent = [
        ("site-1", base, first),
        ("site-2", base | {"min": "float?"}, first | {"min": 0.5}),
        (
            "site-3",
            base | {"max": "float", "at": {"x": "int", "y": "int"}},
            first | {"max": 2.0, "at": {"x": 1, "y": 2}},
        ),
        ("site-2", base, first),
    ]
    for site, schema, value in sent:
        await publish(simulated_mesh, site, schema, value)
    await start_recorder(simulated_mesh, tmp_path)
    await simulated_mesh.until(lambda: len(table.rows) >= len(sent))
    assert table.rows == [value for _, _, value in sent]


@pytest.mark.slow
@pytest.mark.parametrize(
    "names", [["time"], [f"f{number}" for number in range(ADDED_FIELDS_MAX + 1)]], ids=["reserved", "many"]
)
async def test_one_site_cannot_add_any_field_but_most_sites_can(
    simulated_mesh: SimulatedMesh, tmp_path: Path, table: Table, names: list[str]
) -> None:
    mesh = simulated_mesh
    mesh.allow_failures("omits fields")
    schema = {"mean": "float"} | dict.fromkeys(names, "int?")
    value = {"mean": 1.0, names[0]: 1}
    for site in ("site-1", "site-2", "site-3"):
        await publish(mesh, site, {"mean": "float"}, {"mean": 1.0})
    await start_recorder(mesh, tmp_path)
    for site, problems in (("site-1", 1), ("site-2", 0)):
        await publish(mesh, site, schema, value)
        await mesh.advance(6)
        assert sum("omits fields of site-1" in str(one) for one in (await mesh.status()).problems) == problems
    assert table.rows == [*[{"mean": 1.0}] * 4, value]


@pytest.mark.slow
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
