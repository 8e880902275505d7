"""The whole plant runs, and loses no alarm when the node that computes it is killed."""

import contextlib
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

import asyncpg
import pytest
from playwright.async_api import async_playwright

from integration.example_copy import copy_with_free_ports
from integration.jaeger import find_jaeger
from meshfold_connectors.conformance.harness import WAIT_S, until

PLANT = Path(__file__).parent / "applications" / "plant"
CHROMIUM = shutil.which("chromium")
READY = "the plant runs until Ctrl-C\n"


@dataclass
class Plant:
    """A copy of the example, with free ports."""

    folder: Path
    ports: dict[str, int]

    @classmethod
    def copied_to(cls, folder: Path) -> Plant:
        return cls(folder, copy_with_free_ports(PLANT, folder))

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        with (self.folder / "printed").open("w") as printed:
            process = subprocess.Popen([sys.executable, self.folder / "main.py"], stdout=printed)
        try:
            yield
        finally:
            process.send_signal(signal.SIGINT)
            code = process.wait(WAIT_S)
        assert code == 0
        assert not Path(re.findall(r"logs are in (.*)", self.printed)[0]).exists()
        for port in self.ports.values():
            with socket.socket() as probe:
                assert probe.connect_ex(("127.0.0.1", port)), f"a program still listens on {port}"

    @property
    def printed(self) -> str:
        return (self.folder / "printed").read_text()

    @property
    def at_the_office(self) -> list[tuple[str, str]]:
        return re.findall(r"office: the press at plant is (\w+) since (\S+) UTC", self.printed)

    async def rows(self, query: str) -> list[tuple[Any, ...]]:
        connection = await asyncpg.connect(
            f"postgresql://plant@127.0.0.1:{self.ports['5433']}/postgres", ssl=False
        )
        try:
            return [tuple(row) for row in await connection.fetch(query)]
        finally:
            await connection.close()

    async def on_the_dashboard(self) -> dict[str, int]:
        """Open the page in Chromium, and return its numbers once the load has changed there."""
        async with async_playwright() as playwright:
            browser = await playwright.chromium.launch(executable_path=CHROMIUM)
            page = await browser.new_page()
            page.set_default_timeout(1000 * WAIT_S)
            await page.goto(f"http://127.0.0.1:{self.ports['8090']}/")
            await page.wait_for_function("new Set(loads).size > 1 && element('state').className")
            return {name: int(await page.inner_text(f"#{name}")) for name in ("load", "overloads")}

    def services_of_traces(self) -> list[set[str]]:
        """Return the nodes in each trace that has reached the office."""
        with urllib.request.urlopen(
            f"http://127.0.0.1:{self.ports['16686']}/api/traces?service=office"
        ) as answer:
            traces = json.load(answer)["data"] or []
        return [{process["serviceName"] for process in trace["processes"].values()} for trace in traces]


def meshfold(line: str) -> str:
    command = [sys.executable, "-m", "meshfold", *line.split(), "--context", "plant"]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=WAIT_S, check=False).stdout


def changes_of(loads: list[tuple[datetime, float]]) -> list[tuple[datetime, bool]]:
    """Return the alarms of a plant in which nothing fails."""
    changes: list[tuple[datetime, bool]] = []
    for time, load in loads:
        overloaded = load > (880 if changes and changes[-1][1] else 900)
        if not changes or overloaded != changes[-1][1]:
            changes.append((time, overloaded))
    return changes


@pytest.fixture
def plant(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Plant:
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path / "contexts"))
    monkeypatch.delenv("OTEL_EXPORTER_OTLP_ENDPOINT", raising=False)
    return Plant.copied_to(tmp_path / "plant")


@pytest.mark.deploy
async def test_database_office_and_traces_have_each_alarm_after_a_kill(
    plant: Plant, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "jaeger").symlink_to(find_jaeger())
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    with plant.running():
        await until(lambda: READY in plant.printed)
        shown = (plant.folder / "output.txt").read_text()
        assert re.match(".*".join(map(re.escape, shown.split("…"))), plant.printed), plant.printed

        # The kill comes during an overload, so a successor without the state would report it again.
        await until(lambda: [state for state, _ in plant.at_the_office[-1:]] == ["overloaded"])
        (task,) = [row for row in json.loads(meshfold("consumer ls --json"))["consumers"] if row["failover"]]
        leader = task["node"]
        (successor,) = {"alarm-1", "alarm-2"} - {leader}
        os.kill(int(re.findall(rf"{leader} is process (\d+)", plant.printed)[0]), signal.SIGKILL)
        before = len(plant.at_the_office)
        await until(lambda: len(plant.at_the_office) >= before + 2)
        assert f"{leader} has ended with code -9" in plant.printed

        office = plant.at_the_office

        async def has_the_alarms() -> bool:
            return len(await plant.rows("SELECT FROM alarms")) >= len(office)

        await until(has_the_alarms)
        alarms = await plant.rows("SELECT time, value FROM alarms ORDER BY time")
        overloads = (await plant.on_the_dashboard())["overloads"]
        await until(lambda: plant.rows("SELECT FROM readings WHERE time > (SELECT max(time) FROM alarms)"))
        expected = changes_of(
            await plant.rows("SELECT time, value FROM readings WHERE key = 'load' ORDER BY time")
        )
        assert alarms == expected[: len(alarms)]
        said = [("overloaded" if is_on else "normal", f"{time:%H:%M:%S}") for time, is_on in alarms]
        assert office == said[: len(office)]
        assert sum(is_on for _, is_on in alarms) <= overloads <= sum(is_on for _, is_on in expected)

        await until(
            lambda: any({"gateway", successor, "office"} <= nodes for nodes in plant.services_of_traces())
        )


@pytest.mark.slow
async def test_it_runs_without_jaeger_and_says_how_to_get_it(
    plant: Plant, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", "")
    with plant.running():
        await until(lambda: plant.at_the_office)
        assert "traces: none. Put `jaeger` from" in plant.printed
        monkeypatch.setenv("PATH", os.defpath)
        assert 800 < (await plant.on_the_dashboard())["load"] < 1000
