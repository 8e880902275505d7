"""A retirement leaves no gap only after an operator's confirmation."""

import asyncio
import time
from pathlib import Path
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.durable.test_gaps import COPIES, SUMS, summing, sums, wait_for_sums
from meshfold.testing import GatewayApp, SimulatedMesh

pytestmark = pytest.mark.slow

FLEET = mf.route("{truck}/tank/litres", int, retention="30d")
LITRES = FLEET.of("truck-1")
RELAYED = mf.route("shared/tank/relayed", int, retention="7d")
WINDOW_S = 4 * 3600
RULES = """
roles.truck = {{ {offline_max} }}
roles.office = {{ runs = ["sums"], reads = ["*/>"], publishes = ["*/>"], reads_since = 2020-01-01 }}
nodes = {{ truck = ["truck-*"], office = ["office"] }}
"""
GATEWAY = """
format = "meshfold-network/1"
name = "tank"
connections = [{{ source = "raw", sink = "use.in" }}, {{ source = "use.out", sink = "litres" }}]
routes.raw = {{ address = "truck-1/tank/raw", schema = "int", retention = "30d", local = true }}
routes.litres = {{ address = "truck-1/tank/litres", schema = "int", retention = "30d" }}
actors.use = {actor}
sources.meter = {{ use = "mqtt", into = "raw", config = {{ url = "mqtt://meter", topics = ["litres"] }} }}
"""


async def prepare(mesh: SimulatedMesh, offline_max: str | None = "30d") -> None:
    """Apply the rules, and go to the start of a window."""
    await mesh.apply(RULES.format(offline_max=f'offline_max = "{offline_max}"' if offline_max else ""))
    await mesh.skip(WINDOW_S - time.time() % WINDOW_S + 1)


async def retire(mesh: SimulatedMesh, arguments: str = "truck-1") -> str:
    said = (await mesh.command(f"node retire {arguments}")).out
    await mesh.advance(6)
    return said


async def final_sums(mesh: SimulatedMesh, office: mf.Node) -> list[int | str]:
    await mesh.skip(WINDOW_S + 60)
    await mesh.advance(10)
    return await wait_for_sums(mesh, office, 1)


async def rewound_sums(mesh: SimulatedMesh, office: mf.Node) -> list[int | str]:
    await mesh.command("consumer rewind sums --yes")
    await mesh.advance(20)
    return await sums(office)


@pytest.mark.soak_variants
@pytest.mark.parametrize("options", [{"failover": True, "partitions": 2}, {}], ids=["failover", "local"])
async def test_a_planned_replacement_leaves_no_mark(
    simulated_mesh: SimulatedMesh, options: dict[str, Any]
) -> None:
    mesh = simulated_mesh
    await prepare(mesh)
    _, truck = await mesh.start(summing(FLEET, "4h", **options), "truck-1")
    await truck.publish(LITRES, 1)
    await mesh.stop(truck)
    await mesh.advance(3)
    office = await mesh.restart("office")
    truck = await mesh.replace("truck-1")
    await truck.publish(LITRES, 2, until="broker")
    await mesh.advance(6)
    assert await final_sums(mesh, office) == [3]
    assert await rewound_sums(mesh, office) == [3]
    assert not (await office.history(SUMS)).gaps


@pytest.mark.mesh(grace="7d")
async def test_results_wait_for_a_node_that_has_stopped_within_its_offline_max(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    await prepare(mesh, "9d")
    office, truck, other = await mesh.start(summing(FLEET, "4h"), "truck-1", "truck-2")
    await truck.publish(LITRES, 1)
    await other.publish(FLEET.of("truck-2"), 1)
    await mesh.stop(truck)
    for days, expected in (("8.5d", []), ("1d", ["tainted"])):
        await mesh.skip(days)
        await mesh.advance(10)
        assert await sums(office) == expected

    await retire(mesh, "truck-1 --nothing-unsent")
    assert await rewound_sums(mesh, office) == [1]


@pytest.mark.soak_variants
@pytest.mark.parametrize("offline_max", [None, "30d"])
async def test_a_node_that_may_have_recorded_since_its_stop_leaves_a_gap(
    simulated_mesh: SimulatedMesh, offline_max: str | None
) -> None:
    mesh = simulated_mesh
    await prepare(mesh, offline_max)
    office, truck = await mesh.start(summing(FLEET, "4h"), "truck-1")
    await truck.publish(LITRES, 1)
    await mesh.stop(truck)
    with mesh.disconnect("truck-1"):
        truck = await mesh.start("truck-1")
        await truck.publish(LITRES, 2)
        await mesh.stop(truck)
    await mesh.advance(10)
    assert "it leaves a gap on truck-1/tank/litres" in await retire(mesh)
    assert await final_sums(mesh, office) == ["tainted"]


async def test_a_replacement_after_an_offline_run_leaves_a_gap(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    await prepare(mesh, None)
    office, truck = await mesh.start(summing(FLEET, "4h"), "truck-1")
    await truck.publish(LITRES, 1)
    await mesh.stop(truck)
    with mesh.disconnect("truck-1"):
        await (await mesh.start("truck-1")).publish(LITRES, 2)
        await mesh.stop("truck-1")
    await (await mesh.replace("truck-1")).publish(LITRES, 4, until="broker")
    assert await final_sums(mesh, office) == ["tainted"]


async def test_a_stop_counts_only_as_the_last_entry(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    await prepare(mesh, None)
    office, truck = await mesh.start(summing(FLEET, "4h"), "truck-1")
    await truck.publish(LITRES, 1)
    truck = await mesh.restart("truck-1")
    await truck.publish(LITRES, 2, until="broker")
    mesh.kill(truck)
    assert "it leaves a gap" in await retire(mesh, "truck-1 --nothing-unsent --if-stopped")
    assert await final_sums(mesh, office) == ["tainted"]


@pytest.mark.parametrize("end", ["stop", "confirmation"])
async def test_no_gap_arises_behind_a_pipeline_or_a_link(simulated_mesh: SimulatedMesh, end: str) -> None:
    async def office_app(node: mf.Node, stop: asyncio.Event) -> None:
        node.pipe(FLEET).tumbling_window("1h", aggregate=mf.sum_()).map(int).into(RELAYED, name="relay")
        await summing(RELAYED, "4h")(node, stop)

    mesh = simulated_mesh
    centre = await mesh.add_site("centre")
    await prepare(mesh)
    office, truck = await mesh.start(office_app, "truck-1")
    await truck.publish(LITRES, 1, until="broker")
    await mesh.link(centre, routes=[LITRES.text])
    remote = await centre.start(summing(LITRES.at_site("local"), "4h"))
    await mesh.advance(5)
    if end == "stop":
        await mesh.stop(truck)
        assert "it leaves no gap" in await retire(mesh, "truck-1 --nothing-unsent --if-stopped")
    else:
        refused = await mesh.command("node retire truck-1 --nothing-unsent", check=False)
        assert "truck-1 counts as online" in refused.err
        mesh.kill(truck)
        await mesh.skip("20m")
        await mesh.advance(3)
        assert "it leaves no gap, because an operator" in await retire(mesh, "truck-1 --nothing-unsent")
    assert await final_sums(mesh, office) == [1]
    assert await wait_for_sums(mesh, remote, 1, None) == [1]


@pytest.mark.soak_variants
@pytest.mark.parametrize("options", [{"failover": True, "partitions": 2}, {}], ids=["failover", "local"])
async def test_a_later_confirmation_lets_a_rewind_remove_the_marks(
    simulated_mesh: SimulatedMesh, options: dict[str, Any]
) -> None:
    mesh = simulated_mesh
    await prepare(mesh)
    office, truck, other = await mesh.start(summing(FLEET, "4h", **options), "truck-1", "truck-2")
    await truck.publish(LITRES, 1, until="broker")
    await other.publish(FLEET.of("truck-2"), 1, until="broker")
    mesh.kill(truck)
    mesh.kill(other)
    await retire(mesh, "truck-2")
    command = (await retire(mesh)).partition(": meshfold ")[2].splitlines()[0]
    truck = await mesh.replace("truck-1")
    await truck.publish(LITRES, 2, until="broker")
    assert await final_sums(mesh, office) == ["tainted"]

    refused = await mesh.command("node retire truck-1 --nothing-unsent", check=False)
    assert "give the id" in refused.err
    assert "consumer rewind" in (await mesh.command(command)).out
    await mesh.command(f"node rm {command.split()[2]}")
    assert await rewound_sums(mesh, office) == [3]
    assert await sums(office, "truck-2") == ["tainted"]
    assert not (await office.history(SUMS, device="truck-1")).gaps


@pytest.mark.parametrize(
    ("actor", "option", "expected"),
    [
        ('{ use = "deadband", config.by = 1 }', "--nothing-unsent --if-stopped", 15),
        ('{ use = "window", config = { width = "1m", aggregate = "count" } }', "--nothing-unsent", "tainted"),
    ],
    ids=["nothing is held", "open window"],
)
async def test_a_gateway_leaves_a_gap_only_if_results_are_lost_with_it(
    simulated_mesh: SimulatedMesh, tmp_path: Path, actor: str, option: str, expected: int | str
) -> None:
    mesh = simulated_mesh
    await prepare(mesh)
    (file := tmp_path / "gateway.toml").write_text(GATEWAY.format(actor=actor))
    office, _ = await mesh.start(summing(FLEET, "4h"), ("truck-1", GatewayApp(file)))
    mesh.gateway("truck-1").source("meter").send(5)
    await mesh.advance(65)
    mesh.gateway("truck-1").source("meter").send(10)
    await mesh.advance(1)
    await mesh.stop("truck-1")
    said = await retire(mesh, f"truck-1 {option}")
    assert ("open windows" if expected == "tainted" else "it leaves no gap") in said
    assert await final_sums(mesh, office) == [expected]


async def test_a_pipeline_whose_input_continues_leaves_a_gap(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    office, truck, copier = await mesh.start(summing(COPIES, "2m"), "truck-1", "copier")
    copier.pipe(LITRES).into(COPIES)
    await mesh.advance(121 - time.time() % 120)
    await truck.publish(LITRES, 1)
    await mesh.stop(truck)
    await mesh.advance(3)
    await mesh.stop(copier)
    truck = await mesh.start("truck-1")
    await truck.publish(LITRES, 2, until="broker")
    assert "unprocessed input" in await retire(mesh, "copier")
    assert await wait_for_sums(mesh, office, 1, None) == ["tainted"]
