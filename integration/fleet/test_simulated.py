"""The fleet example in the simulation, with outages of up to a week.

The stations measure for some seconds, and the time until their next readings is skipped.
"""

import contextlib
import random
import shutil
import time
from pathlib import Path
from typing import Any

import pytest

import meshfold as mf
from examples.applications.fleet import centre
from examples.applications.fleet.batch import Tables, batch_answer
from examples.applications.fleet.devices import reading
from integration.fleet import files
from meshfold.testing import GatewayApp, SimulatedMesh, simulate

#: The hours between the periods with readings. They add up to a week.
PAUSES_H = (1, 23, 144)


class Fleet:
    def __init__(self, mesh: SimulatedMesh, folder: Path, stations: int) -> None:
        self.mesh = mesh
        self.folder = folder
        self.gateways = {f"station-{number}": GatewayApp() for number in range(1, stations + 1)}
        self.readings: dict[str, list[str]] = {name: [] for name in self.gateways}
        self.recorder = GatewayApp(folder / "recorder.toml")

    async def start(self) -> None:
        mesh = self.mesh
        *names, self.last = self.gateways
        self.island = await mesh.add_site("island", rules=self.folder / "rules.toml", grace="30d")
        await mesh.link(self.island, back=["*/flow/rollups"])

        async def app(node: mf.Node, stop: Any) -> None:
            await centre.app(node, stop, (centre.rollups, centre.rollups.at_site("*")))

        await mesh.start(("centre-1", app), ("centre-2", app), ("recorder", self.recorder))
        await mesh.start(*((name, self.gateways[name]) for name in names))
        await self.island.start((self.last, self.gateways[self.last]))
        # The first roll-up of each station arrives before the first total is complete.
        await mesh.advance(10 - time.time() % 10)
        await self.measure(6)
        await mesh.until(lambda: len(self.rows()["rollups"]) == len(self.gateways))

    async def measure(self, seconds: int) -> None:
        first = round(time.time())
        await self.mesh.advance(seconds)
        for number, (name, gateway) in enumerate(self.gateways.items(), 1):
            for second in range(first, first + seconds):
                litres = reading(number, len(self.readings[name]))
                gateway.source("meter").send(litres, time=second * 10**9)
                self.readings[name].append(f"{second},{litres}\n")
        await self.mesh.advance(1)

    async def roll_out(self) -> None:
        files.add_a_field(self.folder)
        for site in (self.mesh, self.island):
            (self.folder / "next.toml").write_text((await site.command("rules export")).out)
            await site.command(f"rules apply {self.folder / 'next.toml'}")

    def events(self, *sinks: str) -> list[mf.Event[Any]]:
        return [event for sink in sinks for event in self.recorder.sink(f"{sink}-rows").events]

    def rows(self) -> Tables:
        def ends(event: mf.Event[Any]) -> int:
            return (event.time + 1) // 10**9

        def station(name: str | None) -> str:
            return str(name).partition("/")[0]

        return {
            "rollups": sorted(
                (ends(event), station(event.device), round(event.value["litres"], 2), event.value["lowest"])
                for event in self.events("rollup", "linked")
            ),
            "totals": sorted((ends(event), round(event.value, 2)) for event in self.events("total")),
            "alarms": sorted(
                (ends(event), station(event.key), event.value) for event in self.events("alarm")
            ),
        }

    async def run(self) -> Fleet:
        mesh = self.mesh
        await self.start()
        dice = random.Random(0)
        first, *others, _ = self.gateways
        with mesh.disconnect(first):
            for period, hours in enumerate(PAUSES_H):
                with contextlib.ExitStack() as outages:
                    for name in dice.sample(others, (len(others) + 2) // 3) + ["relay"] * (period == 1):
                        outages.enter_context(mesh.disconnect(name))
                    await self.measure(12)
                    for name in (first, *dice.sample(others, len(others) // 10), f"centre-{period % 2 + 1}"):
                        mesh.kill(name)
                        mesh.launch(name)
                    await mesh.skip(f"{hours}h")
                    if period == 0:
                        await self.roll_out()
        await mesh.advance("5s")
        for _ in range(12):
            await self.measure(11)
            statuses = [await site.status() for site in (mesh, self.island)]
            findings = [finding for status in statuses for finding in (*status.problems, *status.warnings)]
            if not findings:
                return self
        pytest.fail(f"status is not clean: {findings}")


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(
    "stations", [pytest.param(3, marks=pytest.mark.slow), pytest.param(100, marks=pytest.mark.rehearsal)]
)
def test_the_rows_equal_the_batch_answer_after_a_week_of_outages(tmp_path: Path, stations: int) -> None:
    folder = shutil.copytree(files.EXAMPLE, tmp_path / "files")
    files.read_linked_sites(folder)
    files.write_recorder(folder, "127.0.0.1:5433")
    fleet = simulate(
        lambda mesh: Fleet(mesh, folder, stations).run(), rules=folder / "rules.toml", grace="30d"
    )

    logs = [tmp_path / name / "logger" / "flow.csv" for name in fleet.readings]
    for log, lines in zip(logs, fleet.readings.values(), strict=True):
        log.parent.mkdir(parents=True)
        log.write_text("".join(["at,litres\n", *lines]))
    answer = batch_answer(logs)
    assert fleet.rows() == answer
    assert any(is_low for *_, is_low in answer["alarms"])
    assert not any(event.taints for event in fleet.events("rollup", "linked", "alarm"))
    # An event names the parents of at most 64 producers.
    truncated = {"LINEAGE_TRUNCATED"} if stations > 64 else set()
    assert {taint for event in fleet.events("total") for taint in event.taints} == truncated
    revised = {event.device for event in fleet.events("rollup", "linked") if event.value.get("highest")}
    assert len(revised) == stations
