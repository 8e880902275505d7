"""Runs the commands of docs/operate on hosts that are network namespaces.

They have real users, and no systemd.

If MESHFOLD_TEST_PREVIOUS names a checkout of the previous version after `make bootstrap`,
the hosts start with that version.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from integration import nats_release
from integration.hosts import Host
from integration.machines import wait_for

HANDBOOK = Path(__file__).parents[1] / "docs/operate"
CONTEXT = "--context node/context.json"
#: The last number of each host's address. The new host `d` takes the address of `a`, and `e` that of `c`.
ADDRESSES = {"a": 1, "b": 2, "c": 3, "d": 1, "e": 3, "edge": 9}
REPLACES = {"d": "a", "e": "c"}
SET_UP = ("Create the mesh", "Start the voters", "Define the permissions", "Run your application")
COMMANDS_MAX = 25
ALL_REPLICAS = "3 replicas survive"
STORE_ONE = """
from meshfold.core import Schema, route

async def app(node, stop):
    counts = route("writer", "line", "counts", schema=Schema.int(), retention="7d")
    shared = node.share(counts.with_options(retention_bytes=1 << 20))
    node.graph.publish(counts, 1)
    await shared.reached("broker", 90)
    stop.set()
"""
HARBOUR_RULES = """
[links.ship]
listen = "10.78.0.1:4333"
relay = "nats://10.78.0.1:4333"
"""
SHIP_RULES = """
[links.harbour]
sends = ["gateway/line-7/tags"]

[roles.gateway]
reads = ["gateway/line-7/means"]

[nodes]
gateway = ["gateway"]
"""


def ip(command: str) -> None:
    subprocess.run(["ip", *command.split()], check=True)


def section_of(page: str, section: str) -> str:
    return (HANDBOOK / page).read_text().split(f"## {section}\n")[1].split("\n## ")[0]


def commands_in(text: str) -> list[tuple[str, str, str]]:
    """Return the host, the prompt and the line of each command.

    The host is empty for a command that runs on each one.
    """
    blocks = "".join(re.findall(r"```console\n(.*?)```", text, re.DOTALL))
    commands = re.findall(r"^([a-e]?|clone)([$#]) (.*)$", blocks, re.MULTILINE)
    assert commands and len(commands) == len(blocks.splitlines())
    return commands


class Plant:
    """Hosts at one switch."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._switch = f"mf{os.getpid()}-"
        self.hosts: dict[str, Host] = {}

    def wire(self) -> None:
        previous = os.environ.get("MESHFOLD_TEST_PREVIOUS")
        ip(f"netns add {self._switch}")
        ip(f"-n {self._switch} link add switch up type bridge")
        for name, number in ADDRESSES.items():
            space = self._switch + name
            hardware = f"02:00:00:00:00:0{number}"
            ip(f"netns add {space}")
            ip(
                f"-n {self._switch} link add to-{name} type veth peer name wire address {hardware}"
                f" netns {space}"
            )
            for command in (f"addr add 10.78.0.{number}/24 dev wire", "link set wire up", "link set lo up"):
                ip(f"-n {space} {command}")
            python = f"{previous}/.venv/bin/python" if previous and name not in REPLACES else sys.executable
            self.hosts[name] = Host(self._folder / name, space, python)
            if name not in REPLACES:
                self.plug(name)
        self._install_nats()
        for name in "bc":
            self.run(name, "#", "meshfold new app")
            self.run(name, "#", "mv app /var/lib/app")
        # Host b has a disk of its own, with a little more space than `status` asks for,
        # and host c a clock of its own.
        self.run("b", "#", "mount --mkdir -t tmpfs -o size=320m,mode=755 disk /var/lib/meshfold")
        source = Path(__file__).with_name("wrong_clock.c")
        self.run("c", "#", f"cc -shared -fPIC -o /var/lib/clock.so {source}")
        self.hosts["c"].via += ("LD_PRELOAD=/var/lib/clock.so",)

    def _install_nats(self) -> None:
        """Follow the handbook, with a mirror whose release is built from the official Go module."""
        built = subprocess.run(
            [nats_release.CHECKOUT / "tools/build_nats.sh"], stdout=subprocess.PIPE, text=True, check=True
        )
        nats_release.publish(self._folder / "mirror", Path(built.stdout.strip()))
        download, *_, install = (
            line for _, _, line in commands_in(section_of("three-hosts.md", "Prepare each host"))
        )
        assert download == "tools/download_nats.sh dist"
        nats_release.download(self._folder / "mirror", self._folder / "dist").check_returncode()
        for name, host in self.hosts.items():
            (host.folder / "dist").symlink_to(self._folder / "dist")
            self.run(name, "#", install.replace("/opt/meshfold/bin", str(Path(host.python).parent)))

    def plug(self, host: str) -> None:
        ip(f"-n {self._switch} link set to-{host} master switch up")

    def power_off(self, host: str) -> None:
        """Cut the network first, so that no connection is closed."""
        ip(f"-n {self._switch} link set to-{host} down")
        self.hosts[host].kill()

    def follow(self, page: str, section: str, on: str = "") -> None:
        """Run the commands of a section. `on` replaces the host `c` in them."""
        text = section_of(page, section)
        for rules in re.findall(r"```toml\n(.*?)```", text, re.DOTALL):
            self.hosts["a"].path("/var/lib/meshfold/rules.toml").write_text(rules)
        for host, prompt, line in commands_in(text):
            self.run(on or host, prompt, line.replace("host-c", f"host-{on or 'c'}"))

    def run(self, name: str, prompt: str, line: str) -> None:
        """Run a command as root (`#`) or as the voter's user (`$`)."""
        host = self.hosts[name]
        match shlex.split(line):
            case ["scp", *files, target]:
                for file in files:
                    shutil.copy(host.path(file), self.hosts[target[:-1]].folder)
            case ["rsync", "--archive", "--mkpath", "--remove-source-files", source, target]:
                other, _, folder = target.partition(":")
                shutil.copytree(host.path(source), self.hosts[other].path(folder))
                shutil.rmtree(host.path(source))
            case ["/opt/meshfold/bin/pip", "install", *_]:
                for unit in host.path("/etc/systemd/system").glob("*.service"):
                    if not unit.is_symlink() and host.python in unit.read_text():
                        unit.write_text(unit.read_text().replace(host.python, sys.executable))
                host.python = sys.executable
            case ["timedatectl", "set-ntp", "true"]:
                host.path("/var/lib/wrong-clock").unlink()
            case ["journalctl", "--vacuum-size=100M"]:
                host.path("/var/lib/meshfold/filler").unlink()
            case words:
                self._execute(host, prompt, words)
                host.follow_systemctl()

    def _execute(self, host: Host, prompt: str, words: list[str]) -> None:
        """A command that asks the mesh is repeated while services start, as a person would do."""
        command = [host.python, "-m", *words] if words[0] == "meshfold" else words
        errors = []

        def succeeds() -> bool:
            done = host.run(*(host.as_user("meshfold", *command) if prompt == "$" else command))
            errors.append(done.stdout + done.stderr)
            assert done.returncode == 0 or "--context" in words, errors
            return done.returncode == 0

        wait_for(succeeds, lambda: f"{words}: {errors[-1]}{host.logs()[-3000:]}")

    def ask(self, host: str, words: str) -> None:
        self.run(host, "$", f"meshfold {words} {CONTEXT}")

    def invite_to_edge(self, name: str, at: str) -> None:
        self.ask(at, f"invite {name} --out {name}.token")
        self.run(at, "#", f"scp /var/lib/meshfold/{name}.token edge:")

    def works(self, host: str) -> None:
        """Check that the voters decide, and that events of the edge node arrive afterwards."""
        self.ask(host, "key rotate edge/host/memory")
        self.ask(host, "route latest edge/host/memory")

    def stores(self) -> None:
        """Check that the servers store an event."""
        edge = self.hosts["edge"]
        (edge.folder / "store_one.py").write_text(STORE_ONE)
        done = edge.meshfold(
            "node", "run", "--dir=writer", "--token-file=writer.token", "--app=store_one:app"
        )
        assert done.returncode == 0, done.stderr

    def readers_of(self, name: str, path: str, users: list[str]) -> list[str]:
        """Return those of the users who can read a file or folder."""
        host = self.hosts[name]
        return [user for user in users if host.run(*host.as_user(user, "test", "-r", path)).returncode == 0]

    def fill_disk(self) -> None:
        with suppress(OSError):
            self.hosts["b"].path("/var/lib/meshfold/filler").write_bytes(bytes(321 << 20))

    def doctor_says(self, words: str, meanwhile: Callable[[], object] = lambda: None, on: str = "a") -> None:
        host = self.hosts[on]
        doctor = host.as_user("meshfold", host.python, "-m", "meshfold", "doctor", *CONTEXT.split())
        said = [""]

        def says() -> bool:
            meanwhile()
            said[0] = host.run(*doctor).stdout
            return words in said[0]

        wait_for(says, lambda: said[0])

    def close(self) -> None:
        for host in self.hosts.values():
            host.close()
        for name in ("", *ADDRESSES):
            subprocess.run(["ip", "netns", "del", self._switch + name], check=False)


@pytest.fixture
def plant(tmp_path: Path) -> Iterator[Plant]:
    if not os.environ.get("CI") and (shutil.which("ip") is None or os.geteuid() != 0):
        pytest.skip("network namespaces need root and iproute2")
    made = Plant(tmp_path)
    try:
        made.wire()
        yield made
    finally:
        made.close()


def test_the_set_up_has_five_apps_and_at_most_25_commands() -> None:
    page = (HANDBOOK / "three-hosts.md").read_text()
    commands = commands_in(page)
    followed = [
        command for section in SET_UP for command in commands_in(section_of("three-hosts.md", section))
    ]
    assert [command for command in commands if command[0] in ADDRESSES] == followed
    assert not any(re.search("[|;&`]|[$][(]", line) for _, _, line in commands), (
        "a line hides a second command"
    )
    assert sum(" --app " in line for _, _, line in commands) == 5
    # Writing a file counts as a command.
    assert sum(1 if host else 3 for host, _, _ in commands) + page.count("```toml") <= COMMANDS_MAX


def check_users(plant: Plant) -> None:
    """Each unit of host b can read its own files, and none of the others."""
    users = ["meshfold", "meshfold-nats", "meshfold-sensor", "meshfold-host-b"]
    for path, user in (
        *((f"/var/lib/{user}", user) for user in users),
        ("/var/lib/meshfold/node/authority/issuer/grant.key", "meshfold"),
        ("/var/lib/meshfold-nats/jetstream", "meshfold-nats"),
        ("/etc/meshfold/meshfold-nats.conf", "meshfold-nats"),
        ("/var/lib/meshfold-sensor/node/sign.key", "meshfold-sensor"),
        ("/etc/meshfold/sensor.token", "meshfold-sensor"),
    ):
        assert plant.readers_of("b", path, users) == [user], path


def survive_faults(plant: Plant) -> None:
    plant.fill_disk()
    plant.doctor_says("No space left", meanwhile=lambda: plant.works("a"))
    plant.follow("recovery.md", "A full disk")
    plant.hosts["c"].path("/var/lib/wrong-clock").touch()
    plant.doctor_says("the clock of c")
    plant.works("a")
    plant.follow("recovery.md", "A wrong clock")

    for lost, other in ("ab", "bc"):
        plant.power_off(lost)
        plant.works(other)
        plant.plug(lost)
        plant.hosts[lost].boot()
        plant.ask(other, f"route latest host-{lost}/host/memory")
    plant.follow("maintenance.md", "Certificates and keys")
    plant.follow("recovery.md", "A lost NATS server")


def recover_from_lost_hosts(plant: Plant) -> None:
    plant.invite_to_edge("writer", at="a")
    plant.stores()
    plant.doctor_says(ALL_REPLICAS)
    plant.power_off("c")
    plant.works("a")
    plant.doctor_says("only 2 of 3 replicas")
    plant.plug("e")
    plant.follow("recovery.md", "A lost host")
    plant.doctor_says(ALL_REPLICAS)

    for lost in "be":
        plant.power_off(lost)
    plant.follow("recovery.md", "A lost majority")
    plant.works("a")

    plant.follow("backup.md", "Create a backup")
    assert b"context.json" not in (plant.hosts["d"].folder / "plant.backup").read_bytes()
    plant.works("a")
    plant.run("a", "#", "scp root.key d:")
    plant.power_off("a")
    plant.plug("d")
    plant.follow("backup.md", "Restore a backup")
    plant.works("d")
    plant.run("b", "$", "rm -r node")
    plant.plug("b")
    plant.follow("backup.md", "Return to three voters")
    plant.works("b")
    plant.plug("e")
    plant.run("e", "#", "systemctl start meshfold-nats")
    plant.stores()
    plant.doctor_says(ALL_REPLICAS, on="d")


@pytest.mark.deploy
@pytest.mark.timeout(1800)
def test_three_hosts_survive_the_loss_of_each_and_a_backup_is_restored_on_a_fourth(plant: Plant) -> None:
    test_the_set_up_has_five_apps_and_at_most_25_commands()
    for section in SET_UP:
        plant.follow("three-hosts.md", section)
    check_users(plant)
    unit = plant.hosts["a"].path("/etc/systemd/system/meshfold-nats.service").read_text()
    assert "/usr/local/bin/nats-server" in unit
    plant.invite_to_edge("edge", at="b")
    plant.hosts["edge"].start_meshfold(
        "node", "run", "--dir=node", "--token-file=edge.token", "--app=sampler"
    )
    plant.works("c")
    for host, other in ("ca", "ab", "bc"):
        plant.follow("maintenance.md", "Upgrade", on=host)
        plant.works(host)
        plant.ask(other, f"route latest host-{host}/host/memory")
    survive_faults(plant)
    recover_from_lost_hosts(plant)


def found_site(plant: Plant, host: str, name: str, rules: str) -> None:
    """Make a mesh of one host, with a unit for its links."""
    folder = "/var/lib/meshfold/node"
    server = f"nats://10.78.0.{ADDRESSES[host]}:4222"
    plant.run(host, "#", f"meshfold init --dir {folder} --mesh {name} --key-file root.key --nats {server}")
    plant.run(host, "#", f"meshfold service install --nats-config {folder}/nats-server.conf")
    plant.hosts[host].path("/var/lib/meshfold/rules.toml").write_text(rules)
    plant.ask(host, "apply rules.toml")
    plant.run(host, "#", "meshfold service install --unit link-1 --invite")


@pytest.mark.deploy
@pytest.mark.timeout(900)
def test_the_units_of_a_gateway_and_of_a_link_send_to_another_site_again_after_a_power_cut(
    plant: Plant,
) -> None:
    found_site(plant, "a", "harbour", HARBOUR_RULES)
    found_site(plant, "c", "ship", SHIP_RULES)
    harbour = plant.hosts["a"]
    ship = plant.hosts["c"]
    plant.ask("a", "link invite ship --out ship.token")
    ship.path("/var/lib/meshfold/ship.token").write_text(
        harbour.path("/var/lib/meshfold/ship.token").read_text()
    )
    plant.ask("c", "link join --token-file ship.token")
    plant.run("c", "#", "meshfold new gateway /etc/meshfold/line-7")
    options = "--app /etc/meshfold/line-7/gateway.toml --config /etc/meshfold/line-7/meshfold.toml"
    plant.run("c", "#", f"meshfold service install --unit gateway --invite -- {options}")
    latest = ("route", "latest", "gateway/line-7/tags@ship", "--json", *CONTEXT.split())

    def press_is_seen_at_the_harbour() -> None:
        begun = time.time_ns()
        ship.start(ship.python, "-m", "meshfold.ops.demo.modbus_press")

        def has_a_new_value() -> bool:
            answer = harbour.run(*harbour.as_user("meshfold", harbour.python, "-m", "meshfold", *latest))
            return answer.returncode == 0 and json.loads(answer.stdout)["time"] > begun

        wait_for(has_a_new_value, lambda: harbour.logs() + ship.logs())

    press_is_seen_at_the_harbour()
    plant.power_off("c")
    plant.plug("c")
    ship.boot()
    press_is_seen_at_the_harbour()
    users = ["meshfold", "meshfold-gateway", "meshfold-link-1"]
    assert plant.readers_of("c", "/var/lib/meshfold-link-1/node", users) == ["meshfold-link-1"]
