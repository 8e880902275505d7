"""The actors of a gateway are a consumer: it has dead letters, works offline,
and takes checkpoints only when it has to.
"""

import asyncio
import itertools
from collections import Counter
from collections.abc import Mapping, Sequence
from importlib import metadata
from pathlib import Path
from typing import Any

import pyarrow.parquet
import pytest

from meshfold.actors import Effects, actor
from meshfold.connectors import Reading, Readings, Setup
from meshfold.core import route
from meshfold.mesh import Node
from meshfold.testing import SimulatedMesh
from meshfold_connectors.gateway.plan import GatewayEnvironment
from meshfold_connectors.gateway.runner import Gateway
from meshfold_mesh.durable.disk.local_store import LocalStore
from meshfold_mesh.durable.disk.write_ahead_log import Row

pytestmark = pytest.mark.slow

HEAD = """format = "meshfold-network/1"
name = "line"
connections = [{ source = "raw", sink = "step.in" }, { source = "step.out", sink = "results" }]
routes.raw = { address = "gateway/line/raw", schema = "float" }
routes.results = { address = "gateway/line/results", schema = "float" }
"""


class Counting:
    """Each second it reads the next number for each of its keys."""

    replays = True
    reaches = ()

    def __init__(self, keys: int = 1) -> None:
        self._keys = keys
        self._last = 0

    async def open(self, setup: Setup) -> None:
        self._last = int(setup.offset or 0)

    async def read(self) -> Readings:
        await asyncio.sleep(1)
        self._last += 1
        readings = [Reading(self._last, f"tag-{key}") for key in range(self._keys)]
        return Readings(readings, b"%d" % self._last)

    async def ack(self) -> None:
        pass

    async def close(self) -> None:
        pass


@pytest.fixture(autouse=True)
def _counting(monkeypatch: pytest.MonkeyPatch) -> None:
    point = metadata.EntryPoint("counting", f"{__name__}:Counting", "")
    installed = metadata.entry_points

    def entry_points(group: str) -> Any:
        return metadata.EntryPoints([point]) if group == "meshfold.sources" else installed(group=group)

    monkeypatch.setattr(metadata, "entry_points", entry_points)


async def start(mesh: SimulatedMesh, folder: Path, text: str, **actors: object) -> None:
    async def gateway(node: Node, stop: asyncio.Event) -> None:
        await Gateway(folder / "line.toml", GatewayEnvironment(Effects(files=[folder]), actors)).run(
            node, stop
        )

    (folder / "line.toml").write_text(HEAD + text)
    await mesh.start(("gateway", gateway))


async def test_a_dead_letter_of_an_actor_survives_a_restart_and_is_redriven(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    calls = Counter[float]()
    failing = {3.0}

    @actor
    def check(in_: float) -> float:
        calls[in_] += 1
        if in_ in failing:
            raise ConnectionError("away")
        return in_

    simulated_mesh.allow_failures("away|dead letter")
    text = """
    retry = 1
    sources.meter = { use = "counting", into = "raw" }
    actors.step.use = "check"
    """
    await start(simulated_mesh, tmp_path, text, check=check)
    await simulated_mesh.until(lambda: calls[6.0])
    failing.clear()
    await simulated_mesh.restart("gateway")
    await simulated_mesh.until(lambda: calls[9.0])
    assert calls[3.0] == 2
    assert "dead letter" in (await simulated_mesh.command("status", check=False)).out
    await simulated_mesh.command("consumer redrive line")
    await simulated_mesh.until(lambda: calls[3.0] == 3)


async def test_an_offline_gateway_computes_and_writes_its_parquet_files(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    def written() -> list[float]:
        tables = [pyarrow.parquet.read_table(file) for file in tmp_path.glob("history/**/*.parquet")]
        return sorted(value for table in tables for value in table["value"].to_pylist())

    text = """
    sources.meter = { use = "counting", into = "raw" }
    actors.step = { use = "compute", config.expression = "value * 10.0", types.out = "float" }
    sinks.history = { use = "parquet", of = "results", linger = "2s", config.folder = "history" }
    """
    await start(simulated_mesh, tmp_path, text)
    await simulated_mesh.advance(5)
    simulated_mesh.disconnect("gateway")
    await simulated_mesh.advance(10)
    simulated_mesh.kill("gateway")
    await simulated_mesh.restart("gateway")
    before = len(written())
    await simulated_mesh.advance(20)
    values = written()
    assert before >= 10 and len(values) >= before + 10
    assert values == [10.0 * number for number in range(1, len(values) + 1)]


async def test_keys_that_change_each_second_are_not_saved_each_second(
    simulated_mesh: SimulatedMesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    checkpoints: list[int] = []
    write = LocalStore.write

    def counting_write(store: LocalStore, rows: Sequence[Row], notes: Mapping[str, bytes]) -> Any:
        checkpoints.extend(len(row.frames) for row in rows if row.route.startswith("checkpoint of line"))
        return write(store, rows, notes)

    monkeypatch.setattr(LocalStore, "write", counting_write)
    text = """
    sources.meter = { use = "counting", into = "raw", config.keys = 1000 }
    actors.step = { use = "window", config = { width = "1d", aggregate = "mean" } }
    """
    await start(simulated_mesh, tmp_path, text)
    await simulated_mesh.advance(5)
    checkpoints.clear()
    await simulated_mesh.advance(95)
    assert 1 <= len(checkpoints) <= 2 and min(checkpoints) > 10_000


async def test_two_gateways_with_a_failover_source_publish_each_result_once(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    @actor
    def step(value: float) -> float:
        return value

    async def gateway(node: Node, stop: asyncio.Event) -> None:
        await Gateway(file, GatewayEnvironment(Effects(), {"step": step})).run(node, stop)

    mesh = simulated_mesh
    file = tmp_path / "line.toml"
    head = HEAD.replace("gateway/", "shared/").replace("step.in", "step.value")
    file.write_text(
        head + 'sources.count = { use = "counting", into = "raw", failover = true }\nactors.step.use = "step"'
    )
    await mesh.apply('[roles.gateway]\nleads = ["connectors/count"]\n[nodes]\ngateway = ["first", "second"]')
    first, _ = await mesh.start(("first", gateway), ("second", gateway))
    await mesh.advance(10)
    results = [
        event.value for event in await first.history(route("shared/line/results", float, retention="7d"))
    ]
    assert results[:4] == [1, 2, 3, 4]


async def test_an_input_that_nobody_publishes_is_a_warning(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    text = """
    sources.meter = { use = "counting", into = "raw" }
    actors.step = { use = "compute", config.expression = "value" }
    routes.far = { address = "oven/line/heat", schema = "float" }
    sinks.history = { use = "parquet", of = "far", config.folder = "history" }
    """
    await start(simulated_mesh, tmp_path, text)
    await simulated_mesh.advance(25)
    assert "reads oven/line/heat, which no node" in (await simulated_mesh.command("status", check=False)).out
    oven = await simulated_mesh.start("oven")
    await oven.publish(route("oven/line/heat", float, retention="7d"), 1.0)
    await simulated_mesh.advance(25)
    assert "which no node" not in (await simulated_mesh.command("status")).out


@pytest.mark.soak_variants
@pytest.mark.parametrize("mistake", ["", "narrow output"])
async def test_a_widened_input_keeps_its_windows_or_can_be_undone(
    simulated_mesh: SimulatedMesh, tmp_path: Path, mistake: str
) -> None:
    mesh = simulated_mesh
    mesh.allow_failures("not applied")
    floats = f"""{HEAD}
    sources.meter = {{ use = "counting", into = "raw" }}
    actors.step = {{ use = "window", config = {{ width = "4s", aggregate = "sum" }} }}
    """
    ints = floats.replace('"float"', '"int"')
    edits = {
        "": floats,
        "narrow output": ints.replace('"int"', '"float"', 1),
    }
    file = tmp_path / "line.toml"
    file.write_text(ints)
    gateways: list[Gateway] = []

    async def run(node: Node, stop: asyncio.Event) -> None:
        gateways.append(Gateway(file, GatewayEnvironment(Effects())))
        await gateways[-1].run(node, stop)

    hub, _ = await mesh.start("panel", ("gateway", run))
    for text in (edits[mistake], ints if mistake else floats):
        await mesh.advance(10)
        await mesh.stop("gateway")
        file.write_text(text)
        await mesh.restart("gateway")
    await mesh.advance(20)
    assert [gateway.refusal is not None for gateway in gateways] == [False, bool(mistake), False]
    sums = [event.value for event in await hub.history(route("gateway/line/results", float, retention="7d"))]
    assert len(sums) > 5 and sum(sums) in list(itertools.accumulate(range(100)))
