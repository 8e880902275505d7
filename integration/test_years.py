"""Real processes and a real server run for three years, in steps of 20 days.

Nobody gives a command that changes anything.
"""

import json
import platform
import re
import shutil
import socket
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final
from urllib.request import ProxyHandler, build_opener

import pytest
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from integration.machines import RUN_S, Machine, wait_for
from integration.moving_clock import MovingClock
from meshfold_mesh.transport.broker import find_server

pytestmark = [
    pytest.mark.soak("real processes run for 1,100 days; the life test of CI skips time, too"),
    pytest.mark.timeout(3600),
    pytest.mark.skipif(platform.machine() != "x86_64" or not shutil.which("cc"), reason="needs cc on x86-64"),
]

DAY_S: Final = 86_400
STEP_DAYS: Final = 20
LAST_DAY: Final = 1100
VOTERS: Final = ("a", "b", "c")
APPS: Final = ("sensor", "historian")
RULES: Final = '[roles.historian]\nreads = ["sensor/>"]\n[nodes]\nhistorian = ["historian"]\n'
PLANT: Final = """\
import asyncio
import time
from pathlib import Path

import meshfold as mf

TIMES = mf.route("sensor/clock/time", float, retention="7d")


async def sensor(node, stop):
    node.bridge.share(TIMES)
    while not stop.is_set():
        node.bridge.graph.publish(TIMES, time.time())
        await asyncio.sleep(0.5)


async def historian(node, stop):
    node.on(TIMES, name="history")(lambda now: Path("newest").write_text(str(now)))
    await stop.wait()
"""
#: The conditions of the chart's alerts on gauges: by metric, whether a sample would fire one at a time.
_FIRES: Final[dict[str, Callable[[Sample, float], bool]]] = {
    "meshfold_broker_connected": lambda sample, now_s: sample.value == 0,
    "meshfold_progress_age_seconds": lambda sample, now_s: sample.value > 10,
    "meshfold_problems": lambda sample, now_s: sample.value > 0,
    "meshfold_bridge_state": lambda sample, now_s: sample.labels["state"] == "failed" and sample.value == 1,
    "meshfold_route_stalled_seconds": lambda sample, now_s: sample.value > 30,
    "meshfold_queue_depth": lambda sample, now_s: sample.value > 1000,
    "meshfold_grant_expiry_timestamp_seconds": lambda sample, now_s: sample.value - now_s < DAY_S,
    "meshfold_credential_expiry_timestamp_seconds": lambda sample, now_s: sample.value - now_s < 7 * DAY_S,
    "meshfold_members": lambda sample, now_s: sample.labels["state"] == "silent" and sample.value > 0,
}
#: The other alerts fire when these rise. That is not checked across a step,
#: which makes frames on their way 20 days old.
_COUNTERS: Final = ("meshfold_route_dropped_total", "meshfold_queue_dropped_total", "meshfold_rejected_total")


class Plant:
    """Three voters, a sensor with a durable route, and its reader."""

    def __init__(self, machine: Machine, clock: MovingClock) -> None:
        self.machine = machine
        self.clock = clock
        self.trouble = ""
        self._nodes: dict[str, subprocess.Popen[str]] = {}
        self._logs: dict[str, Path] = {}

    def start(self, name: str) -> None:
        folder = f"a/voters/{name}" if name in VOTERS[1:] else name
        app = ("--app", f"plant:{name}") if name in APPS else ()
        self._logs[name] = self.machine.folder / f"log-{len(self.machine.processes)}"
        self._nodes[name] = self.machine.start_meshfold(
            "node", "run", "--state-dir", folder, "--health-listen", "127.0.0.1:0", *app
        )

    def restart(self, name: str) -> None:
        self._nodes[name].terminate()
        self._nodes[name].wait(RUN_S)
        self.start(name)

    def wait_until_well(self, day: int) -> None:
        """Wait until a new event has arrived, and then until `status` is clean and no alert would fire."""
        since_s = self.clock.now_s()
        newest = self.machine.folder / "newest"

        def describe() -> str:
            return f"day {day}: {self.trouble}" + "".join(
                f"\n{name}: {log.read_text()[-2000:]}" for name, log in self._logs.items()
            )

        self.trouble = "no event arrives"
        wait_for(lambda: newest.exists() and float(newest.read_text() or 0) > since_s, describe)
        wait_for(self._is_well, describe)
        assert all(process.poll() is None for process in self._nodes.values()), describe()

    def _is_well(self) -> bool:
        try:
            before = self._samples()
            status = self.machine.meshfold("status", "--json", "--context", "a/context.json")
            after = self._samples()
        except OSError as error:
            self.trouble = str(error)
            return False
        now_s = self.clock.now_s()
        firing = [sample for sample in after if sample.name in _FIRES and _FIRES[sample.name](sample, now_s)]
        firing += (
            sample for sample in after if sample.name in _COUNTERS and sample.value and sample not in before
        )
        self.trouble = f"{firing} {status.stdout}{status.stderr}"
        if status.returncode or firing:
            return False
        document = json.loads(status.stdout)
        return not document["warnings"] and len(document["nodes"]) == len(self._nodes)

    def _samples(self) -> list[Sample]:
        samples: list[Sample] = []
        for name, log in self._logs.items():
            address = re.search(r"health on (http://[^/]+)/", log.read_text())
            if address is None:
                raise OSError(f"{name} has not started")
            with build_opener(ProxyHandler({})).open(f"{address[1]}/metrics", timeout=RUN_S) as page:
                families = text_string_to_metric_families(page.read().decode())
            samples += (sample for family in families for sample in family.samples)
        return samples


@pytest.fixture
def plant(tmp_path: Path) -> Iterator[Plant]:
    clock = MovingClock(tmp_path / "clock")
    machine = Machine(tmp_path / "machine", environ=clock.environ)
    (machine.folder / "plant.py").write_text(PLANT)
    (machine.folder / "rules.toml").write_text(RULES)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    voters = [f"--voter={name}" for name in VOTERS]
    machine.ask(
        "init", "--state-dir", "a", "--key-file", "root.key", "--nats", f"nats://127.0.0.1:{port}", *voters
    )
    (machine.folder / "root.key").unlink()
    with clock.start_server(
        find_server(), "-c", machine.folder / "a" / "nats-server.conf", "-a", "127.0.0.1"
    ) as server:
        try:
            yield Plant(machine, clock)
        finally:
            machine.stop()
            server.kill()


def test_a_mesh_without_an_operator_is_well_on_every_twentieth_day_of_three_years(plant: Plant) -> None:
    machine = plant.machine
    context = ("--context", "a/context.json")
    for name in VOTERS:
        plant.start(name)
    wait_for(lambda: machine.meshfold("rules", "apply", *context).returncode == 0, machine.logs)
    for name in APPS:
        machine.ask("node", "invite", name, "--out", f"{name}.token", *context)
        machine.ask("node", "join", "--state-dir", name, "--token-file", f"{name}.token")
        plant.start(name)
    plant.wait_until_well(0)
    names = (*VOTERS, *APPS)
    for step, day in enumerate(range(STEP_DAYS, LAST_DAY + 1, STEP_DAYS)):
        plant.clock.step(STEP_DAYS)
        # So each node runs for a year at a time.
        if step % 4 == 3:
            plant.restart(names[step // 4 % len(names)])
        plant.wait_until_well(day)
