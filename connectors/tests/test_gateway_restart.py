"""A gateway in the simulation keeps its states through edits,
and starts with the last file that it has accepted.
"""

import asyncio
from importlib import metadata
from pathlib import Path
from typing import Any

import pytest

from meshfold.actors import Actor, Effects, In, Out, Tick
from meshfold.connectors import Reading, Readings, Setup
from meshfold.core import Event, route
from meshfold.core.errors import EffectDenied, WiringError
from meshfold.mesh import Node
from meshfold.testing import SimulatedMesh
from meshfold_connectors.gateway.plan import GatewayEnvironment
from meshfold_connectors.gateway.runner import Gateway
from meshfold_connectors.gateway.saved_version import FOLDER
from meshfold_mesh.telemetry.readiness import readiness_checks

pytestmark = pytest.mark.slow

FILE = """format = "meshfold-network/1"
name = "line"
connections = [
  { source = "raw", sink = "offset.in" },
  { source = "offset.out", sink = "scale.in" },
  { source = "scale.out", sink = "three.in" },
  { source = "scale.out", sink = "alarm.in" },
  { source = "three.out", sink = "sums" },
  { source = "alarm.out", sink = "alarms" },
]
routes.raw = { address = "gateway/line/raw", schema = "float" }
routes.sums = { address = "gateway/line/sums", schema = "float" }
routes.alarms = { address = "gateway/line/alarms", schema = "bool" }
sources.meter = { use = "meter", into = "raw", config.level = "level.txt" }
actors.offset = { use = "Offset" }
actors.scale = { use = "compute", config.expression = "value * 10.0", types.out = "float" }
actors.three = { use = "window", config = { width = "3s", aggregate = "max" } }
actors.alarm = { use = "hysteresis", config = { low = 5, high = 8 } }
"""


class Meter:
    """A source of another package.

    Each second it reads the number that a file had when the source was made.
    """

    replays = False
    reaches = (("connect", "meter.local:502"),)

    def __init__(self, level: Path) -> None:
        self._level = float(level.read_text())

    async def open(self, setup: Setup) -> None:
        pass

    async def read(self) -> Readings:
        await asyncio.sleep(1)
        return Readings([Reading(self._level, "a")])

    async def ack(self) -> None:
        pass

    async def close(self) -> None:
        pass


class Offset(Actor):
    """Adds the number in a file, which is a part of its settings."""

    in_ = In(float)
    out = Out(float)

    def check_effects(self) -> None:
        assert self.effects is not None
        text = self.effects.read_config(Path(self.effects.files[0]) / "offset.txt")
        if not text.isdigit():
            raise WiringError("the offset is not a number", item="offset")
        self._offset = int(text)

    def start(self, tick: Tick[None]) -> None:
        if self._offset == 13:
            raise ConnectionError("unlucky")

    def run(self, tick: Tick[None]) -> None:
        tick.emit(self.out, tick[self.in_] + self._offset)
        tick.done()


class Plant:
    def __init__(self, mesh: SimulatedMesh, folder: Path) -> None:
        self.mesh = mesh
        self.folder = folder
        self.effects = Effects(files=[folder])
        self.sums: list[float] = []
        self.alarms: list[bool] = []
        for name, text in {"line.toml": FILE, "level.txt": "1", "offset.txt": "0"}.items():
            (folder / name).write_text(text)

    async def start(self) -> None:
        async def panel(node: Node, stop: asyncio.Event) -> None:
            @node.on(route("gateway/line/sums", float, retention="7d"))
            async def record_sum(event: Event[float]) -> None:
                self.sums.append(event.value)

            @node.on(route("gateway/line/alarms", bool, retention="7d"))
            async def record_alarm(event: Event[bool]) -> None:
                self.alarms.append(event.value)

            await stop.wait()

        await self.mesh.start(("gateway", self._gateway), ("panel", panel))
        assert await self.next_sum() == 10.0

    async def _gateway(self, node: Node, stop: asyncio.Event) -> None:
        await Gateway(self.folder / "line.toml", GatewayEnvironment(self.effects, {"Offset": Offset})).run(
            node, stop
        )

    def edit(self, old: str, new: str, name: str = "line.toml") -> None:
        file = self.folder / name
        assert old in file.read_text()
        file.write_text(file.read_text().replace(old, new))

    async def next_sum(self) -> float:
        """Return the result of a window that has begun after the call,
        and after the gateway has seen each edit.
        """
        before = len(self.sums)
        await self.mesh.until(lambda: len(self.sums) >= before + 3)
        return self.sums[-1]

    async def kill_and_start(self) -> None:
        self.mesh.kill("gateway")
        await self.mesh.restart("gateway")

    def problems(self) -> str:
        node = self.mesh.node("gateway")
        assert node is not None
        return "\n".join(node.bridge.graph.problems.lines())

    async def is_ready(self) -> bool:
        node = self.mesh.node("gateway")
        assert node is not None
        return all(check.result != "failed" for check in readiness_checks(await node.diagnostics.report()))


@pytest.fixture
def plant(simulated_mesh: SimulatedMesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Plant:
    point = metadata.EntryPoint("meter", f"{__name__}:Meter", "")
    installed = metadata.entry_points

    def entry_points(group: str) -> Any:
        return metadata.EntryPoints([point]) if group == "meshfold.sources" else installed(group=group)

    monkeypatch.setattr(metadata, "entry_points", entry_points)
    simulated_mesh.allow_failures("is not applied|an actor cannot start")
    return Plant(simulated_mesh, tmp_path)


async def test_an_edited_formula_and_threshold_are_applied_and_the_alarm_keeps_its_state(
    simulated_mesh: SimulatedMesh, plant: Plant
) -> None:
    await plant.start()
    # An alarm that began empty would report False: the value is now between its thresholds.
    plant.edit("10.0", "100.0")
    plant.edit("high = 8", "high = 500")
    plant.edit('"3s"', '"3000ms"')
    assert await plant.next_sum() == 100.0
    await simulated_mesh.stop("gateway")
    plant.edit("100.0", "200.0")
    plant.edit("high = 500", "high = 600")
    await simulated_mesh.restart("gateway")
    assert (await plant.next_sum(), plant.alarms, plant.problems()) == (200.0, [True], "")
    plant.edit("low = 5", "low = 300")
    plant.edit("0", "1", "offset.txt")
    plant.edit("200.0", "100.0")
    assert (await plant.next_sum(), plant.alarms) == (200.0, [True, False])
    # An actor without a state is replaced and removed without a problem.
    plant.edit('"compute", config.expression = "value * 100.0"', '"clamp", config.max = 1.5')
    assert await plant.next_sum() == 1.5
    plant.edit("scale", "limit")
    assert (await plant.next_sum(), plant.problems()) == (1.5, "")


async def test_after_each_kind_of_refusal_the_last_accepted_version_starts(
    simulated_mesh: SimulatedMesh, plant: Plant
) -> None:
    await plant.start()
    plant.edit("1", "2", "level.txt")
    assert await plant.next_sum() == 20.0
    for name, old, new, why in (
        ("line.toml", "config.level", "config.levl", "did you mean level"),
        ("line.toml", "routes.raw", "routes raw", "line.toml: "),
        ("line.toml", 'name = "line"', 'name = "lime"', 'from "line" to "lime"'),
        ("level.txt", "2", "two", "Meter cannot be created"),
        ("offset.txt", "0", "zero", "the offset is not a number"),
        ("offset.txt", "0", "13", "an actor cannot start"),
    ):
        plant.edit(old, new, name)
        await simulated_mesh.until(lambda why=why: why in plant.problems())  # type: ignore[misc] # a default
        await plant.kill_and_start()
        assert await plant.next_sum() == 20.0
        assert "the change of line.toml is not applied" in plant.problems() and why in plant.problems()
        plant.edit(new, old, name)
        await simulated_mesh.until(lambda: not plant.problems())
    assert plant.alarms == [True]

    for file in list(plant.folder.iterdir()):
        file.unlink()
    await plant.kill_and_start()
    assert await plant.next_sum() == 20.0 and "cannot read" in plant.problems()
    assert len(list((simulated_mesh.folder("gateway") / FOLDER).iterdir())) == 3


async def test_a_gateway_that_starts_with_a_rejected_file_is_not_ready(
    simulated_mesh: SimulatedMesh, plant: Plant
) -> None:
    """A rejected edit reaches all running gateways at once, so it must not take them out of service."""
    await plant.start()
    plant.edit("config.level", "config.levl")
    await simulated_mesh.until(plant.problems)
    assert await plant.is_ready()
    await plant.kill_and_start()
    assert await plant.next_sum() == 10.0 and not await plant.is_ready()
    plant.edit("config.levl", "config.level")
    await simulated_mesh.until(lambda: not plant.problems())
    assert await plant.is_ready()


async def test_the_saved_version_gets_no_permission_that_has_ended_and_is_not_used_if_damaged(
    simulated_mesh: SimulatedMesh, plant: Plant
) -> None:
    await plant.start()
    await simulated_mesh.stop("gateway")
    plant.edit("config.level", "config.levl")
    simulated_mesh.allow_failures("cannot be read")
    allowed = plant.effects
    plant.effects = Effects(files=[plant.folder], secrets=[f"{plant.folder}/offset.txt@db:1"])
    with pytest.raises(EffectDenied):
        await simulated_mesh.restart("gateway")
    plant.effects = allowed
    next((simulated_mesh.folder("gateway") / FOLDER).glob("*.txt")).write_text("9")
    with pytest.raises(WiringError, match="did you mean level"):
        await simulated_mesh.restart("gateway")


async def test_a_version_that_cannot_be_saved_is_a_problem_until_it_is(
    simulated_mesh: SimulatedMesh, plant: Plant
) -> None:
    await plant.start()
    obstacle = simulated_mesh.folder("gateway") / FOLDER / "accepted.new"
    obstacle.mkdir()
    plant.edit("10.0", "100.0")
    assert await plant.next_sum() == 100.0 and "cannot be saved for the next start" in plant.problems()
    obstacle.rmdir()
    await simulated_mesh.until(lambda: not plant.problems())
    plant.edit("connections", "connection")
    await plant.kill_and_start()
    assert await plant.next_sum() == 100.0
