"""The real 0.4.0 on three hosts with systemd is upgraded as docs/operate/upgrade-from-0.4.md says.

It is also rolled back once. The mesh has open windows, dead letters, a retired writer, a rolled-out gateway
file, a linked site that is upgraded later, and two offline devices, one of them with a full outbox.
"""

import csv
import json
import shutil
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Iterator
from datetime import datetime
from pathlib import Path

import pytest

from integration.hosts import ADMIN, CHECKOUT
from integration.machines import wait_for
from integration.offline_upgrade import apps
from integration.offline_upgrade.oracle import WINDOW_NS, Oracle
from integration.plant import CONTEXT, RECOVERY_S, SET_UP, Plant, commands_in, section_of

pytestmark = [pytest.mark.rehearsal, pytest.mark.timeout(3000)]

PAGE = "upgrade-from-0.4.md"
HOME = "/var/lib/meshfold"
VOTERS = ("a", "b", "c")
PRESS_URL = "nats://10.78.0.8:4555"
RULES = """
[roles.worker]
runs = ["totals", "audit"]
reads = ["*/line/readings"]
publishes = ["shared/line/totals"]

[roles.site]
gateway = "gateway.toml"

[roles.vehicle]
offline_max = "7d"

[nodes]
worker = ["worker-*"]
site = ["gateway"]
vehicle = ["truck", "van"]

[links.office]
sends = ["shared/line/totals"]
"""
OFFICE_RULES = """
[links.plant]
listen = "10.78.0.8:4333"
relay = "nats://10.78.0.8:4333"
"""
GATEWAY = f"""
format = "meshfold-network/1"
name = "press"
connections = [{{ source = "strokes", sink = "sum.in" }}, {{ source = "sum.out", sink = "sums" }}]
routes.strokes = {{ address = "{{self}}/press/strokes", schema = "int" }}
routes.sums = {{ address = "{{self}}/press/sums", schema = {{ sum = "float" }} }}

[sources.press]
use = "nats"
into = "strokes"
config = {{ url = "{PRESS_URL}", subject = "press.>", stream = "PRESS" }}

[actors.sum]
use = "window"
config = {{ width = "{apps.WINDOW_S}s", aggregate = {{ sum = "sum" }} }}
"""
#: The host and the options of each app.
UNITS = {
    "sensor": ("b", "--app apps:measure"),
    "stolen": ("c", "--app apps:measure"),
    "worker-1": ("b", "--app apps:work"),
    "worker-2": ("c", "--app apps:work"),
    "gateway": ("c", "--app gateway --config /opt/app/gateway-settings.toml"),
    "truck": ("edge", "--app apps:measure"),
    "van": ("edge", "--app apps:measure"),
}


class Rehearsal:
    """The plant on the hosts a, b and c, the vehicles on edge, and the office."""

    def __init__(self, plant: Plant, previous: Path) -> None:
        self.plant = plant
        self._previous = previous
        #: the apps that are stopped and started with the mesh
        self.running = list(UNITS)

    def set_up(self) -> None:
        """Use only commands of 0.4."""
        plant = self.plant
        plant.power_on(*VOTERS, "edge", "office")
        for host in plant.hosts.values():
            if (host.folder / "dist").exists():
                shutil.copy(apps.__file__, host.path("/opt/app"))
                (host.folder / "records").mkdir()
                (host.folder / "records").chmod(0o777)
        for section in SET_UP[:2]:
            plant.follow("three-hosts.md", section, handbook=self._previous / "docs/operate")
        press = plant.hosts["office"]
        plant.hosts["a"].path(f"{HOME}/gateway.toml").write_text(GATEWAY)
        plant.hosts["a"].path(f"{HOME}/rules.toml").write_text(RULES)
        allowed = f'[allow]\nconnect = ["{PRESS_URL.removeprefix("nats://")}"]\n'
        plant.hosts["c"].path("/opt/app/gateway-settings.toml").write_text(allowed)
        plant.ask("a", "apply rules.toml")
        press.start("nats-server", "--jetstream", "--store_dir", "/var/lib/press", "--port", "4555")
        for unit, (name, options) in UNITS.items():
            (overrides := plant.hosts[name].path(f"/etc/systemd/system/{unit}.service.d")).mkdir()
            records = f"Environment=RECORDS={ADMIN}/records\nReadWritePaths={ADMIN}/records\nUMask=0"
            (overrides / "records.conf").write_text(f"[Service]\n{records}\n")
            plant.ask("a", f"invite {unit} --out {unit}.token")
            plant.run("a", "#", f"scp {HOME}/{unit}.token {name}:")
            plant.run(
                name, "#", f"meshfold service install --unit {unit} --token-file {unit}.token -- {options}"
            )
        press.start(press.python, "/opt/app/apps.py", PRESS_URL)
        self._link_office()

    def _link_office(self) -> None:
        plant = self.plant
        init = f"init --dir {HOME}/node --mesh office --key-file root.key --nats nats://10.78.0.8:4222"
        plant.run("office", "#", f"meshfold {init}")
        plant.run("office", "#", f"meshfold service install --nats-config {HOME}/node/nats-server.conf")
        plant.hosts["office"].path(f"{HOME}/rules.toml").write_text(OFFICE_RULES)
        plant.ask("office", "apply rules.toml")
        plant.ask("office", "link invite plant --out plant.token")
        token = plant.hosts["office"].path(f"{HOME}/plant.token").read_text()
        plant.hosts["a"].path(f"{HOME}/plant.token").write_text(token)
        plant.ask("a", "link join --token-file plant.token")
        for name in ("a", "office"):
            plant.run(name, "#", "meshfold service install --unit link-1 --invite")

    def meshfold(self, name: str, words: str) -> subprocess.CompletedProcess[str]:
        host = self.plant.hosts[name]
        return host.run(*host.as_user("meshfold", "meshfold", *words.split(), *CONTEXT.split()))

    def wait_until_status(self, *, says: tuple[str, ...], on: str = "a") -> None:
        said = [""]

        def has_all() -> bool:
            said[0] = self.meshfold(on, "status").stdout
            return all(words in said[0] for words in says)

        wait_for(has_all, lambda: said[0] + self.plant.hosts[on].logs(), RECOVERY_S)

    def recorded(self, pattern: str) -> str:
        files = (
            path for host in self.plant.hosts.values() for path in host.folder.glob(f"records/{pattern}")
        )
        return "".join(text[: text.rfind("\n") + 1] for text in map(Path.read_text, files))

    def export(self, route: str, on: str = "a") -> str:
        """Return the stored events as CSV, or an empty string if the command fails or reports a gap."""
        file = self.plant.hosts[on].path(f"{HOME}/export.csv")
        file.unlink(missing_ok=True)
        return (
            file.read_text() if self.meshfold(on, f"route export {route} export.csv").returncode == 0 else ""
        )

    def wait_for_more(self, route: str, on: str = "a") -> None:
        """Wait until a route has an event from after now."""
        begun_ns = time.time_ns()

        def has_more() -> bool:
            answer = self.meshfold(on, f"route latest {route} --json")
            return answer.returncode == 0 and json.loads(answer.stdout)["time"] > begun_ns

        wait_for(has_more, lambda: self.meshfold(on, "status").stdout + self.plant.logs(), RECOVERY_S)

    def follow(self, section: str, *names: str) -> None:
        """Run a section of the page on some hosts, with the units that `running` has there."""
        for name in names:
            units = [unit for unit in self.running if UNITS[unit][0] == name]
            units += ["link-1"] if name in ("a", "office") else []
            for _, prompt, line in commands_in(section_of(PAGE, section)):
                self.plant.run(name, prompt, line.replace("APPS", " ".join(units)))

    def wait_for_agreement(self, check: Callable[[str], object], rows: Callable[[], str]) -> None:
        found: list[object] = ["no rows"]

        def agrees() -> bool:
            found[0] = check(text) if (text := rows()) else "no rows"
            return not found[0]

        wait_for(agrees, lambda: f"{found[0]}\n{self.meshfold('a', 'status').stdout}", RECOVERY_S)


@pytest.fixture
def rehearsal(tmp_path: Path) -> Iterator[Rehearsal]:
    previous = Path(subprocess.check_output([CHECKOUT / "tools/previous_release.sh"], text=True).strip())
    plant = Plant(tmp_path, previous)
    try:
        plant.wire()
        yield Rehearsal(plant, previous)
    finally:
        plant.close()


def run_release_0_4(rehearsal: Rehearsal) -> None:
    plant = rehearsal.plant
    rehearsal.set_up()
    rehearsal.wait_for_more("shared/line/totals@plant", on="office")
    rehearsal.wait_for_more("gateway/press/sums")
    rehearsal.wait_until_status(says=("dead letters",))
    plant.disconnect("edge")
    plant.run("c", "#", "systemctl disable --now stolen")
    rehearsal.running.remove("stolen")
    plant.ask("a", "node retire stolen")
    wait_for(lambda: rehearsal.recorded("waits-truck"), plant.hosts["edge"].logs, RECOVERY_S)


def upgrade(rehearsal: Rehearsal, *names: str) -> None:
    for section in ("Stop the mesh", "Upgrade each host"):
        rehearsal.follow(section, *names)


def upgrade_and_roll_back(rehearsal: Rehearsal) -> None:
    """The workers run meanwhile. The sensor and the gateway would record events that the backups lack."""
    upgrade(rehearsal, *VOTERS)
    running = rehearsal.running
    rehearsal.running = [unit for unit in running if unit not in ("sensor", "gateway")]
    rehearsal.follow("Start the mesh", *VOTERS)
    rehearsal.wait_until_status(says=("dead letters",))
    rehearsal.plant.ask("a", "consumer redrive audit")
    rehearsal.running = running
    for section in ("Stop the mesh", "Roll back", "Start the mesh"):
        rehearsal.follow(section, *VOTERS)
    assert rehearsal.meshfold("a", "node invite x").returncode, "0.4 has no such command"
    rehearsal.wait_for_more("shared/line/totals@plant", on="office")
    rehearsal.wait_until_status(says=("dead letters",))


def upgrade_the_plant(rehearsal: Rehearsal) -> None:
    plant = rehearsal.plant
    upgrade(rehearsal, *VOTERS)
    plant.power_off("b")
    plant.power_on("b")
    rehearsal.follow("Start the mesh", *VOTERS)
    rehearsal.wait_for_more("shared/line/totals")
    assert "sensor/line/shifts" in rehearsal.meshfold("a", "rules export").stdout.partition("[shreddable]")[2]


def meet_those_that_are_behind(rehearsal: Rehearsal) -> None:
    edge = rehearsal.plant.hosts["edge"]
    rehearsal.plant.connect("edge")
    names = ("truck runs Meshfold 0.4", "van runs Meshfold 0.4", "link to office is blocked: version")
    rehearsal.wait_until_status(says=names)
    # A device that restarts also keeps recording.
    edge.check("systemctl", "restart", "van")
    recorded = len(rehearsal.recorded("measured-van"))
    rehearsal.wait_for_more("shared/line/totals")
    wait_for(lambda: len(rehearsal.recorded("measured-van")) > recorded + 3000, edge.logs)
    assert (
        edge.check("systemctl", "show", "--value", "--property=NRestarts", "truck", "van").split()
        == ["0"] * 2
    )
    behind = json.loads(rehearsal.meshfold("a", "upgrade status --json").stdout)["behind"]
    assert {row["name"] for row in behind} == {"truck", "van", "office"}


def check_the_gateway(rehearsal: Rehearsal) -> None:
    strokes = list(csv.DictReader(rehearsal.export("gateway/press/strokes").splitlines()))
    assert strokes and [int(row["value"]) for row in strokes] == list(range(len(strokes)))
    expected = Counter[int]()
    for row in strokes:
        expected[seconds_of(row["time"]) // apps.WINDOW_S * apps.WINDOW_S + apps.WINDOW_S] += int(
            row["value"]
        )
    sums = csv.DictReader(rehearsal.export("gateway/press/sums").splitlines())
    closed = sorted(expected.items())[:-2]
    assert [(seconds_of(row["window_end"]), float(row["sum"])) for row in sums][: len(closed)] == closed


def seconds_of(timestamp: str) -> int:
    return int(datetime.fromisoformat(timestamp).timestamp())


def test_every_row_is_right_after_an_upgrade_from_0_4_and_a_rollback(rehearsal: Rehearsal) -> None:
    run_release_0_4(rehearsal)
    upgrade_and_roll_back(rehearsal)
    upgrade_the_plant(rehearsal)
    meet_those_that_are_behind(rehearsal)
    rehearsal.follow("Upgrade devices and sites", "edge")
    upgrade(rehearsal, "office")
    rehearsal.follow("Start the mesh", "office")
    rehearsal.plant.ask("a", "consumer redrive audit")

    until_ns = (time.time_ns() // WINDOW_NS + 1) * WINDOW_NS
    wait_for(lambda: time.time_ns() > until_ns + 10**9, str)
    oracle = Oracle(rehearsal.recorded("measured-*"), until_ns)
    rehearsal.wait_for_agreement(oracle.check_readings, lambda: rehearsal.export("{device}/line/readings"))
    rehearsal.wait_for_agreement(oracle.check_handled, lambda: rehearsal.recorded("handled"))
    rehearsal.wait_for_agreement(oracle.check_totals, lambda: rehearsal.export("shared/line/totals"))
    rehearsal.wait_for_agreement(
        oracle.check_totals, lambda: rehearsal.export("shared/line/totals@plant", on="office")
    )
    check_the_gateway(rehearsal)
    for site in ("a", "office"):
        rehearsal.plant.ask(site, "upgrade status")
        rehearsal.plant.ask(site, "status")
    assert "Traceback" not in "".join(rehearsal.plant.hosts[name].check("journalctl") for name in VOTERS)
