"""One trace leads from a reading at one site, through two windows, to a sink at another site."""

import asyncio
import time
from collections.abc import Sequence
from importlib import metadata
from pathlib import Path
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.node_parts import parts_of
from meshfold.actors import Effects
from meshfold.connectors import Reading, Readings, Setup
from meshfold.testing import SimulatedMesh
from meshfold_connectors.gateway.plan import GatewayEnvironment
from meshfold_connectors.gateway.runner import Gateway
from meshfold_mesh.telemetry import TelemetrySettings

pytestmark = pytest.mark.slow

GATEWAY = """format = "meshfold-network/1"
name = "fuel"
connections = [{ source = "raw", sink = "sum.in" }, { source = "sum.out", sink = "sums" }]
routes.raw = { address = "gateway/fuel/raw", schema = "float", local = true }
routes.sums = { address = "gateway/fuel/sums", schema = "float", retention = "7d" }
sources.meter = { use = "meter", into = "raw" }
actors.sum = { use = "window", config = { width = "10s", aggregate = "sum" } }
"""
SUMS = mf.route("gateway/fuel/sums", float, retention="7d")
TOTALS = mf.route("shared/fuel/totals", float, retention="7d")


class Meter:
    """Reads one litre every five seconds."""

    replays = False
    reaches = ()

    async def open(self, setup: Setup) -> None:
        pass

    async def read(self) -> Readings:
        await asyncio.sleep(5)
        return Readings([Reading(1.0, "diesel", time.time_ns())])

    async def ack(self) -> None:
        pass

    async def close(self) -> None:
        pass


class Table:
    """A sink that keeps all updates."""

    provisional = True

    def __init__(self) -> None:
        self.rows: list[mf.Event[Any]] = []

    async def open(self, setup: Setup) -> None:
        pass

    async def write(self, events: Sequence[mf.Event[Any]], offset: bytes) -> None:
        self.rows += events

    async def close(self) -> None:
        pass


@pytest.fixture(autouse=True)
def _meter(monkeypatch: pytest.MonkeyPatch) -> None:
    point = metadata.EntryPoint("meter", f"{__name__}:Meter", "")
    installed = metadata.entry_points

    def entry_points(group: str) -> Any:
        return metadata.EntryPoints([point]) if group == "meshfold.sources" else installed(group=group)

    monkeypatch.setattr(metadata, "entry_points", entry_points)


async def test_a_corrected_fleet_total_is_in_the_trace_of_the_late_reading(
    simulated_mesh: SimulatedMesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def gateway(node: mf.Node, stop: asyncio.Event) -> None:
        await Gateway(tmp_path / "fuel.toml", GatewayEnvironment(Effects())).run(node, stop)

    async def start_worker(name: str) -> mf.Node:
        node = await centre.start(name)
        fleet = node.pipe(SUMS.at_site("*")).key_by(mf.key)
        fleet.tumbling_window("20s", aggregate=sum, idle="5s").into(TOTALS, name="totals", failover=True)
        return node

    monkeypatch.setattr(TelemetrySettings, "from_environ", lambda environ: TelemetrySettings(on=True))
    (tmp_path / "fuel.toml").write_text(GATEWAY)
    centre = simulated_mesh
    nodes = {"worker-1": await start_worker("worker-1"), "office": await centre.start("office")}
    nodes["office"].sink("table", table := Table(), of=TOTALS)
    sites = {name: await centre.add_site(name) for name in ("punctual", "late")}
    for name, site in sites.items():
        await centre.link(site, back=["gateway/fuel/sums"])
        nodes[name] = await site.start(("gateway", gateway))
    recorders = {name: parts_of(node).diagnostics.recorder for name, node in nodes.items()}
    await centre.advance(40)
    with sites["late"].disconnect("gateway"):
        await centre.advance(70)
    provisional = {row.result_id for row in table.rows} - {
        row.result_id for row in table.rows if not row.provisional
    }
    await centre.advance(40)
    recorders["worker-2"] = parts_of(await start_worker("worker-2")).diagnostics.recorder
    await centre.stop("worker-1")
    await centre.advance(40)

    spans = {(span.trace, span.span): (name, span) for name, own in recorders.items() for span in own.kept()}
    writes = {span.event: span for _, span in spans.values() if span.kind == "handle"}

    def path_to(row: mf.Event[Any]) -> list[tuple[str, str, str]]:
        path: list[tuple[str, str, str]] = []
        span_id: bytes | None = writes[row.id].span
        while span_id is not None:
            name, span = spans[row.trace, span_id]
            path.insert(0, (name, span.kind, span.route))
            span_id = span.parent
        return path

    finals = [row for row in table.rows if not row.provisional]
    corrected = [row for row in finals if row.result_id in provisional]
    assert len(corrected) > 1
    for row in corrected:
        path = path_to(row)
        assert row.value == 8
        assert path[0] == ("late", "publish", "gateway/fuel/raw")
        assert ("worker-1", "process", "gateway/fuel/sums@late") in path
        assert path[-1] == ("office", "handle", TOTALS.text)
    assert {path_to(row)[0][1:] for row in finals} == {("publish", "gateway/fuel/raw")}
    assert ("worker-2", "operator", TOTALS.text) in path_to(finals[-1])
