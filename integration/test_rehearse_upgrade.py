"""Two linked sites go to the next release one node at a time, back, and forward to the end, under traffic.

Numbers pass through a gateway, a partitioned pipeline on two workers, a link, and a handler at the other
site. The results must equal those of a model: none is missing, repeated or out of order.

The mesh starts with this checkout, and goes to `compatibility/next_release.py` with `next_engine.py`.
"""

import contextlib
import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path
from typing import Any

import pytest

from integration import upgrade_apps
from integration.compatibility.next_engine import NEW_BATCH, NEW_STATE, build_next_engine
from integration.compatibility.next_release import FIELD, LEVEL, create_next_release
from integration.machines import RUN_S, Machine, Server, wait_for
from integration.upgrade_apps import KEYS, RESULTS
from integration.voters import NAMES, Voters

pytestmark = [pytest.mark.rehearsal, pytest.mark.timeout(1800)]

CONTEXT = ("--context", "node/context.json")
RUN = ("node", "run", "--state-dir", "node")
PLANT_RULES = """
[roles.worker]
runs = ["sums"]
reads = ["gateway/>"]
publishes = ["shared/>"]

[nodes]
worker = ["worker-*"]

[links.office]
relay = "{relay}"
sends = ["shared/line/sums"]
"""
OFFICE_RULES = """
[roles.clerk]
reads = ["shared/>@plant"]

[nodes]
clerk = ["clerk"]

[links.plant]
"""
GATEWAY = """
format = "meshfold-network/1"
name = "line"
routes.numbers = {{ address = "gateway/line/numbers", schema = "int" }}

[sources.line]
use = "nats"
into = "numbers"
config = {{ url = "{url}", subject = "line.>", stream = "LINE" }}
"""


@dataclass
class Service:
    """A `meshfold` command that keeps running as the node `name` of a site."""

    name: str
    site: Voters
    machine: Machine
    command: tuple[str, ...]
    process: subprocess.Popen[str] | None = None

    def restart(self, release: Path | None) -> subprocess.Popen[str]:
        """Install a release on its machine, None for this checkout, and start the service with it."""
        if self.process is not None and self.process.poll() is None:
            self.process.terminate()
            assert self.process.wait(RUN_S) == 0, self.machine.logs()
        self.machine.environ["PYTHONPATH"] = f"{release}:." if release else "."
        self.process = self.machine.start_meshfold(*self.command)
        return self.process

    def responds(self) -> bool:
        assert self.process is not None and self.process.poll() is None, self.machine.logs()
        return self.process.pid in [node["pid"] for node in self.site.status().get("nodes", [])]


class Deployment:
    """The plant and the office, with all their services running."""

    def __init__(self, folder: Path, stack: contextlib.ExitStack) -> None:
        self._folder = folder
        self._stack = stack
        self.services: list[Service] = []
        self._external = Server(folder / "nats", f'jetstream {{ store_dir: "{folder / "nats"}" }}')
        stack.callback(self._external.kill)
        url = self._external.url
        self.plant = self._site("plant", NAMES, PLANT_RULES.format(relay=url))
        self.office = self._site("office", NAMES[:1], OFFICE_RULES)
        token = str(folder / "link.token")
        self.plant.home.ask("link", "invite", "office", "--out", token, *CONTEXT)
        self.office.home.ask("link", "join", "--token-file", token, *CONTEXT)
        self._source = self.plant.home.start(sys.executable, upgrade_apps.__file__, url)
        for name in ("worker-1", "worker-2"):
            self.worker = self._join(name, self.plant, *RUN, "--app", "upgrade_apps:worker")
        (folder / "gateway.toml").write_text(GATEWAY.format(url=url))
        self._join(
            "gateway",
            self.plant,
            "network",
            "run",
            str(folder / "gateway.toml"),
            "--node",
            "gateway",
            "--state-dir",
            "node",
        )
        for site in (self.plant, self.office):
            self._add(Service("link-1", site, site.home, ("link", "run", *CONTEXT)))
        self.clerk = self._join("clerk", self.office, *RUN, "--app", "upgrade_apps:clerk")

    def _add(self, service: Service) -> Service:
        # As under systemd, each service has its own session, and so its own share of a busy processor.
        service.machine.via = ("setsid",)
        self.services.append(service)
        service.restart(None)
        return service

    def _site(self, mesh: str, names: tuple[str, ...], rules: str) -> Voters:
        (self._folder / mesh).mkdir()
        site = Voters(self._folder / mesh, names, mesh)
        self._stack.callback(site.stop)
        for name, machine in site.machines.items():
            self._add(Service(name, site, machine, (*RUN, "--name", name)))
        wait_for(
            lambda: any(
                row["leader"] for row in site.status().get("groups", ()) if row["group"] == "control"
            ),
            site.logs,
        )
        (site.home.folder / "rules.toml").write_text(rules)
        site.home.ask("rules", "apply", "rules.toml", *CONTEXT)
        return site

    def _join(self, name: str, site: Voters, *command: str) -> Service:
        machine = Machine(self._folder / name, environ={"NATS_URL": site.server.url})
        self._stack.callback(machine.stop)
        shutil.copy(upgrade_apps.__file__, machine.folder)
        site.home.ask("node", "invite", name, "--out", str(machine.folder / "token"), *CONTEXT)
        machine.ask("node", "join", "--state-dir", "node", "--token-file", "token")
        return self._add(Service(name, site, machine, command))

    def logs(self) -> str:
        machines = dict.fromkeys(service.machine for service in self.services)
        return "".join(f"\n== {machine.folder}{machine.logs()}" for machine in machines)

    def results(self) -> list[list[int]]:
        """Return the sums of each key that have arrived at the office."""
        path = self.clerk.machine.folder / RESULTS
        rows = [line.split() for line in (path.read_text() if path.exists() else "").split("\n")[:-1]]
        return [[int(value) for name, value in rows if name.endswith(f".{key}")] for key in range(KEYS)]

    def wait_for_traffic(self) -> None:
        """Wait until every key, and therefore every partition, has a new result."""
        before = self.results()
        wait_for(lambda: all(new != old for new, old in zip(self.results(), before, strict=True)), self.logs)

    def roll(self, services: list[Service], release: Path | None) -> None:
        for service in services:
            service.restart(release)
            wait_for(service.responds, self.logs)
            self.wait_for_traffic()

    def wait_until_behind(self, site: Voters, *names: str) -> None:
        def status() -> Any:
            return json.loads(site.home.meshfold("upgrade", "status", "--json", *CONTEXT).stdout)

        def behind() -> tuple[str, ...] | None:
            rows = status().get("behind")
            return None if rows is None else tuple(row["name"] for row in rows)

        wait_for(lambda: behind() == names, lambda: str(status()))

    def has_written_the_new_level(self) -> bool:
        """Return whether a voter has a new record in its control log, which is not encrypted."""
        for path in (self.plant.machines["hub-2"].folder / "node").rglob("*"):
            with contextlib.suppress(FileNotFoundError, IsADirectoryError):
                if FIELD.encode() in path.read_bytes():
                    return True
        return False

    def stop_traffic(self) -> int:
        """Return the number of messages that were sent."""
        self._source.terminate()
        assert self._source.stdout is not None
        return int(self._source.stdout.read())


@pytest.fixture
def release(tmp_path: Path) -> Path:
    folder = create_next_release(tmp_path / "next")
    build_next_engine(tmp_path / "engine", folder)
    return folder


@pytest.fixture
def deployment(tmp_path: Path) -> Iterator[Deployment]:
    with contextlib.ExitStack() as stack:
        yield Deployment(tmp_path, stack)


def test_an_upgrade_a_rollback_and_a_finished_upgrade_lose_nothing(
    release: Path, deployment: Deployment
) -> None:
    plant = deployment.plant
    services = deployment.services
    deployment.wait_for_traffic()

    deployment.roll(services, release)
    deployment.wait_until_behind(plant)
    deployment.roll(services[::-1], None)

    # The last service is a member of the office, which holds back both sites.
    deployment.roll(services[:-1], release)
    deployment.wait_until_behind(plant, "office")
    for site, culprit in ((plant, "site office"), (deployment.office, "member clerk")):
        refused = site.home.meshfold("upgrade", "finish", *CONTEXT)
        assert refused.returncode and culprit in refused.stderr
    deployment.roll(services[-1:], release)
    assert not deployment.has_written_the_new_level()
    assert NEW_BATCH not in deployment.logs()
    assert NEW_STATE not in deployment.logs()
    for site in (plant, deployment.office):
        deployment.wait_until_behind(site)
        assert site.home.ask("upgrade", "finish", *CONTEXT)["level"] == LEVEL
        deployment.wait_for_traffic()
    wait_for(deployment.has_written_the_new_level, deployment.logs)
    # Nothing has restarted. The worker reads batches of a node's graph, and the clerk those of a consumer's.
    readers = (deployment.worker, deployment.clerk)
    wait_for(lambda: all(NEW_BATCH in reader.machine.logs() for reader in readers), deployment.logs)
    deployment.wait_for_traffic()

    # It is too late for a rollback. Then these restore checkpoints and a control log that have both levels.
    assert deployment.worker.restart(None).wait(RUN_S)
    assert f"has format level {LEVEL}" in deployment.worker.machine.logs()
    deployment.roll([deployment.worker, services[1], services[-1]], release)
    wait_for(lambda: NEW_STATE in deployment.logs(), deployment.logs)

    count = deployment.stop_traffic()
    wait_for(lambda: sum(map(len, deployment.results())) >= count, deployment.logs)
    assert deployment.results() == [list(accumulate(range(key, count, KEYS))) for key in range(KEYS)]
    sites = (plant, deployment.office)
    wait_for(lambda: all(site.status().get("problems") == [] for site in sites), deployment.logs)
    assert "Traceback" not in deployment.logs()
