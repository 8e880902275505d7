"""A stored value that a reader cannot read is counted, and the reader continues."""

from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.node_parts import parts_of
from meshfold.core import Taint
from meshfold.core.errors import SchemaMismatch
from meshfold.testing import SimulatedMesh
from meshfold_mesh.durable.entry import EntryHeader, ProducerId

pytestmark = pytest.mark.slow

ROUTES = pytest.mark.parametrize(
    "storage", [{"retention": "7d"}, {"latest": True}], ids=["history", "latest"]
)


async def store_undeclared(writer: mf.Node, route: mf.Route[int]) -> None:
    """Store a string as a modified node would, without declaring its schema."""
    strings = mf.route("any/test/route", str)
    with mf.Graph() as graph, graph.links.tap(strings) as tap:
        graph.publish(strings, "high", key="b")
        batch = tap.drain()
    assert batch is not None
    log = parts_of(writer).store.routes.log
    header = EntryHeader(0, ProducerId.named("other"), strings.schema.description)
    frames = log.sealer.seal(route, batch, await log.sealer.wait_for_stamp(route), header, strings.schema.id)
    await log.entry_store.store_with_retries(route, frames, log.declarations.last(route)[1])


def collect(reader: mf.Node, route: mf.Route[Any]) -> tuple[list[Any], Any]:
    values: list[Any] = []
    reader.bridge.graph.observe(route, lambda event: values.append(event.value))
    return values, reader.bridge.read(route) if route.latest else reader.bridge.read(route, since="first")


@pytest.mark.soak_variants
@ROUTES
@pytest.mark.parametrize("owner", ["tank", "{tank}"])
async def test_a_value_that_ignores_the_declaration_stops_no_reader(
    simulated_mesh: SimulatedMesh, storage: dict[str, Any], owner: str
) -> None:
    level = mf.route("tank/oil/level", int, **storage)
    tank, panel = await simulated_mesh.start("tank", "panel")
    await tank.publish(level, 1, key="a", until="broker")
    await store_undeclared(tank, level)
    values, bridge = collect(panel, mf.route(f"{owner}/oil/level", int, **storage))
    await simulated_mesh.until(lambda: values)
    await tank.publish(level, 2, key="a")
    await simulated_mesh.until(lambda: values == [1, 2])
    assert bridge.counters["dropped"] == {"schema": 1}
    await simulated_mesh.advance(10)
    status = await simulated_mesh.status()
    assert "tank/oil/level" in str([*status.problems, *status.warnings])


@ROUTES
async def test_a_value_with_a_forbidden_taint_stops_no_reader(
    simulated_mesh: SimulatedMesh, storage: dict[str, Any]
) -> None:
    level = mf.route("tank/oil/level", int, **storage)
    tank, panel = await simulated_mesh.start("tank", "panel")
    await tank.publish(level, 1, key="a", taints=[Taint.TRUST_UNVERIFIED], until="broker")
    panel.bridge.graph.flow.bound_taints(level, [taint for taint in Taint if taint != Taint.TRUST_UNVERIFIED])
    values, bridge = collect(panel, level)
    await simulated_mesh.advance(5)
    await tank.publish(level, 2, key="b")
    await simulated_mesh.until(lambda: values == [2])
    assert bridge.counters["dropped"] == {"link_loss": 1}


@pytest.mark.soak_variants
@ROUTES
@pytest.mark.parametrize("is_running", [False, True])
async def test_a_newer_version_pauses_a_reader_only_while_its_writer_owns_the_route(
    simulated_mesh: SimulatedMesh, storage: dict[str, Any], is_running: bool
) -> None:
    old = mf.route("tank/oil/level", int, **storage)
    new = mf.route("tank/oil/level", mf.Schema.of(list[str], version=2), **storage)
    tank, panel = await simulated_mesh.start("tank", "panel")
    await tank.publish(old, 1, key="a", until="broker")
    bridge = collect(panel, old)[1] if is_running else None
    tank = await simulated_mesh.restart(tank)
    await tank.publish(new, ["high"], key="b", until="broker")
    bridge = bridge or collect(panel, old)[1]
    await simulated_mesh.advance(5)
    with pytest.raises(SchemaMismatch):
        await bridge.ready(5)
    simulated_mesh.kill(tank)
    await simulated_mesh.command("node retire tank")
    await simulated_mesh.advance(10)
    values, bridge = collect(await simulated_mesh.restart(panel), old)
    await bridge.ready(30)
    await simulated_mesh.until(lambda: bridge.counters["dropped"] == {"schema": 1})
    assert values == [1]
