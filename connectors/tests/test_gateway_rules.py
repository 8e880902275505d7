"""A gateway runs under the rules that `network check` prints, and under those of its guide."""

import asyncio
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, ClassVar

import pytest

import meshfold as mf
from mesh.tests.support.guide_rules import rules_of, toml_blocks
from meshfold.actors import Effects
from meshfold.connectors import Reading, Readings, Setup
from meshfold.core import WriteBinding
from meshfold.testing import SimulatedMesh
from meshfold_connectors.gateway import plan
from meshfold_connectors.gateway.runner import Gateway
from meshfold_core.ports.connectors import Secret

GUIDE = Path(__file__).parents[2] / "docs/guide/gateway-options.md"
RECORDER = """format = "meshfold-network/1"
name = "recorder"
failover = true
connections = [{ source = "load", sink = "twice.in" }, { source = "twice.out", sink = "out" }]

[routes]
load = { address = "{site}/line/load", schema = "float" }
out = { address = "plant/line/out", schema = "float" }
weights = { address = "plant/line/weights", schema = "float" }
levels = { address = "{site}/tanks/{tank}", schema = "float" }

[sources]
scales = { use = "mqtt", into = "weights", failover = true, setpoints = "plant/line/setpoint" }

[actors]
twice = { use = "compute", config.expression = "value * 2" }

[sinks]
history = { use = "postgres", of = "out", failover = true }
tanks = { use = "postgres", of = "levels" }
"""

pytestmark = [pytest.mark.slow, pytest.mark.mesh(rules="")]


class Scales:
    """Stands in for an MQTT broker with a weight every 20 seconds."""

    replays = False
    reaches = ()

    def __init__(
        self, url: str = "", topics: list[str] | None = None, fields: dict[str, str] | None = None
    ) -> None:
        pass

    async def open(self, setup: Setup) -> None:
        pass

    async def read(self) -> Readings:
        await asyncio.sleep(20)
        return Readings([Reading(250.0, "scale-1")])

    async def write(self, key: str, value: Any) -> Any:
        return value

    async def ack(self) -> None:
        pass

    async def close(self) -> None:
        pass


class Table:
    """Stands in for PostgreSQL."""

    reaches = (("connect", "db:5432"),)
    rows: ClassVar[list[mf.Event[Any]]] = []

    def __init__(self, url: str = "", password: Secret | None = None, table: str = "") -> None:
        pass

    async def open(self, setup: Setup) -> None:
        pass

    async def write(self, events: Sequence[mf.Event[Any]], offset: bytes) -> None:
        self.rows.extend(events)

    async def close(self) -> None:
        pass


@pytest.fixture(autouse=True)
def stand_ins(monkeypatch: pytest.MonkeyPatch) -> None:
    def find_class(kind: str, name: str) -> type:
        return Scales if kind == "source" else Table

    monkeypatch.setattr(plan, "find_class", find_class)
    monkeypatch.setattr(Table, "rows", [])


async def start_gateway(mesh: SimulatedMesh, file: Path) -> mf.Node:
    environment = plan.GatewayEnvironment(Effects())
    return await mesh.start(("gateway", Gateway(file, environment).run))


async def request(mesh: SimulatedMesh, setpoints: str) -> None:
    await mesh.command(f"grant issue operator {setpoints} --action calls")
    await mesh.command(f"route publish {setpoints} --key limit 18")


async def test_the_rules_that_check_prints_suffice(simulated_mesh: SimulatedMesh, tmp_path: Path) -> None:
    mesh = simulated_mesh
    file = tmp_path / "recorder.toml"
    file.write_text(RECORDER)
    lines = re.findall(r"needs the rule (.*)", (await mesh.command(f"network check {file}")).out)
    await mesh.apply("\n".join(["[roles.recorder]", *lines, "[nodes]", 'recorder = ["gateway"]']))
    await start_gateway(mesh, file)
    site = await mesh.start("site-1")
    await site.publish(mf.route("site-1/line/load", float, retention="7d"), 2.0)
    await site.publish(mf.route("site-1/tanks/north", float, retention="7d"), 7.0)
    await mesh.until(lambda: sorted(row.value for row in Table.rows) == [4.0, 7.0])
    await request(mesh, "plant/line/setpoint")
    assert not (await mesh.status()).problems


async def test_the_gateway_of_the_guide_runs_under_its_rules_and_is_explained(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    mesh = simulated_mesh
    await mesh.apply(rules_of(GUIDE))
    file = tmp_path / "gateway.toml"
    file.write_text(
        toml_blocks(GUIDE)[0].replace(
            'into = "weights"', 'into = "weights"\nsetpoints = "gateway/line-7/setpoint"'
        )
    )
    office = await mesh.start("office")
    gateway = await start_gateway(mesh, file)
    (row, *_) = await mesh.until(lambda: Table.rows, within="2m")
    setpoint = WriteBinding.logical(
        "gateway", "line-7", "setpoint", schema=mf.Schema.float(), acknowledged=True
    )
    await office.request(setpoint.request, -18.0, key="limit")
    assert not (await mesh.status()).problems

    await mesh.stop(gateway)
    total = await office.diagnostics.why(row.id)
    weights = [(cause.route, cause.value, cause.stored) for cause in total.causes]
    assert weights and weights == [("gateway/line-7/weights", "250.0", True)] * row.value["count"]
