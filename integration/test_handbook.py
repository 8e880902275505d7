"""Runs the commands of docs/operate on hosts that are network namespaces. The test starts the units' commands in place of systemd.

If MESHFOLD_TEST_PREVIOUS names a checkout of the previous version after `make bootstrap`, the hosts start with that version.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from machines import RUN_S, Machine, wait_for

pytestmark = [pytest.mark.deploy, pytest.mark.timeout(900)]

HANDBOOK = Path(__file__).parents[1] / "docs/operate"
CONTEXT = "--context node/context.json"
#: The last number of each host's address. The new host `d` takes the address of `a`, and `e` that of `c`.
ADDRESSES = {"a": 1, "b": 2, "c": 3, "d": 1, "e": 3, "edge": 9}
REPLACES = {"d": "a", "e": "c"}
ALL_REPLICAS = "3 replicas survive"
STORE_ONE = """
from meshfold.core import Schema, route

async def app(node, stop):
    counts = route("writer", "line", "counts", schema=Schema.int())
    shared = node.share(counts, contract="at_least_once", keep_bytes=1 << 20)
    node.graph.publish(counts, 1)
    await shared.reached("durable", 90)
    stop.set()
"""


def ip(command: str) -> None:
    subprocess.run(["ip", *command.split()], check=True)


class Plant:
    """Hosts at one switch."""

    def __init__(self, folder: Path) -> None:
        self._switch = f"mf{os.getpid()}-"
        self._units: dict[tuple[str, str], subprocess.Popen[str]] = {}
        self.hosts = {
            name: Machine(folder / name, "ip", "netns", "exec", self._switch + name) for name in ADDRESSES
        }
        self._disk = folder / "b/node"

    def wire(self) -> None:
        if previous := os.environ.get("MESHFOLD_TEST_PREVIOUS"):
            for name in ("a", "b", "c", "edge"):
                self.hosts[name].python = f"{previous}/.venv/bin/python"
        # Host b has a disk of its own, with a little more space than `status` asks for, and host c a clock of its own.
        self._disk.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=320m,mode=700", "disk", self._disk], check=True)
        clock = self.hosts["c"].environ["LD_PRELOAD"] = str(self.hosts["c"].folder / "clock.so")
        subprocess.run(
            ["cc", "-shared", "-fPIC", "-o", clock, Path(__file__).with_name("wrong_clock.c")], check=True
        )
        ip(f"netns add {self._switch}")
        ip(f"-n {self._switch} link add switch up type bridge")
        for name, number in ADDRESSES.items():
            space = self._switch + name
            hardware = f"02:00:00:00:00:0{number}"
            ip(f"netns add {space}")
            ip(
                f"-n {self._switch} link add to-{name} type veth peer name wire address {hardware} netns {space}"
            )
            for command in (f"addr add 10.78.0.{number}/24 dev wire", "link set wire up", "link set lo up"):
                ip(f"-n {space} {command}")
            if name not in REPLACES:
                self.plug(name)

    def plug(self, host: str) -> None:
        ip(f"-n {self._switch} link set to-{host} master switch up")

    def power_off(self, host: str) -> None:
        """Cut the network first, so that no connection is closed."""
        ip(f"-n {self._switch} link set to-{host} down")
        for process in self.hosts[host].processes:
            process.kill()
            process.wait()

    def follow(self, page: str, section: str = "", on: str = "") -> None:
        """Run the commands of a page, or of one section. `on` replaces the host of all commands."""
        text = (HANDBOOK / page).read_text()
        text = text.split(f"## {section}\n")[1].split("\n## ")[0] if section else text
        commands = re.findall(r"^([a-e])[$#] (.*)$", text, re.MULTILINE)
        assert commands
        for host, line in commands:
            self.run(on or host, line)

    def run(self, host: str, line: str) -> None:
        machine = self.hosts[host]
        match shlex.split(re.sub("/var/lib/(meshfold/)?", f"{machine.folder}/", line)):
            case ["scp", *files, target]:
                for file in files:
                    shutil.copy(machine.folder / file, self.hosts[target[:-1]].folder)
            case ["cp", *_] as command:
                machine.run(*command).check_returncode()
            case ["rm", "-r", path]:
                shutil.rmtree(path)
            case ["/opt/meshfold/bin/pip", "install", *_]:
                service = machine.folder / "meshfold.service"
                service.write_text(service.read_text().replace(machine.python, sys.executable))
                machine.python = sys.executable
            case ["timedatectl", "set-ntp", "true"]:
                (machine.folder / "wrong-clock").unlink()
            case ["journalctl", "--vacuum-size=100M"]:
                (self._disk / "filler").unlink()
            case ["systemctl", "enable" as verb, "--now", *units] | ["systemctl", verb, *units]:
                for unit in units:
                    self._systemctl(host, verb, unit)
            case ["meshfold", "service", "install", *options]:
                if os.environ.get("MESHFOLD_TEST_PREVIOUS") and host in REPLACES:
                    options.insert(0, f"--nats-name={REPLACES[host]}")
                self._meshfold(machine, ["service", "install", "--out=.", "--user=root", *options])
            case ["meshfold", *arguments]:
                self._meshfold(machine, arguments)
            case _:
                raise AssertionError(f"unknown command: {line}")

    def _meshfold(self, machine: Machine, arguments: list[str]) -> None:
        """Run a command. One that asks the mesh is repeated while services start, as a person would do."""
        errors = []

        def succeeds() -> bool:
            done = machine.meshfold(*arguments)
            errors.append(done.stdout + done.stderr)
            assert done.returncode == 0 or "--context" in arguments, errors
            return done.returncode == 0

        wait_for(succeeds, lambda: f"{arguments}: {errors[-1]}{machine.logs()[-3000:]}")

    def _systemctl(self, host: str, verb: str, unit: str) -> None:
        machine = self.hosts[host]
        if verb in ("stop", "restart"):
            self._units[host, unit].terminate()
            self._units[host, unit].wait(RUN_S)
        if verb != "stop":
            path = machine.folder / f"{unit}.service"
            if verb == "enable" and shutil.which("systemd-analyze"):
                subprocess.run(["systemd-analyze", "verify", path], check=True)
            settings = dict(re.findall(r"(\w+)=(.*)", path.read_text()))
            command = settings["ExecStart"].replace("%H", host).replace("%S", str(machine.folder))
            self._units[host, unit] = machine.start(
                "env", *shlex.split(f"{settings.get('Environment', '')} {command}")
            )

    def works(self, host: str) -> None:
        """Check that the voters decide, and that events of the edge node arrive afterwards."""
        self.run(host, f"meshfold key rotate edge/host/memory {CONTEXT}")
        self.run(host, f"meshfold route latest edge/host/memory {CONTEXT}")

    def stores(self) -> None:
        """Check that the servers store an event."""
        edge = self.hosts["edge"]
        (edge.folder / "store_one.py").write_text(STORE_ONE)
        done = edge.meshfold(
            "node", "run", "--dir=writer", "--token-file=writer.token", "--app=store_one:app"
        )
        assert done.returncode == 0, done.stderr

    def fill_disk(self) -> None:
        with suppress(OSError):
            (self._disk / "filler").write_bytes(bytes(321 << 20))

    def doctor_says(self, words: str, meanwhile: Callable[[], object] = lambda: None, on: str = "a") -> None:
        said = [""]

        def says() -> bool:
            meanwhile()
            said[0] = self.hosts[on].meshfold("doctor", *CONTEXT.split()).stdout
            return words in said[0]

        wait_for(says, lambda: said[0])

    def close(self) -> None:
        for machine in self.hosts.values():
            for process in machine.processes:
                process.kill()
            machine.stop()
        subprocess.run(["umount", "--lazy", self._disk], check=False)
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


def test_three_hosts_survive_the_loss_of_each_and_a_backup_is_restored_on_a_fourth(plant: Plant) -> None:
    for section in ("Create the mesh", "Start the services", "Add the voters"):
        plant.follow("three-hosts.md", section)
    plant.run("b", f"meshfold invite edge --out ../edge/token {CONTEXT}")
    plant.hosts["edge"].start_meshfold("node", "run", "--dir=node", "--token-file=token", "--app=sampler")
    plant.works("c")
    for host, other in ("ca", "ab", "bc"):
        plant.follow("maintenance.md", "Upgrade", on=host)
        plant.works(host)
        plant.run(other, f"meshfold route latest {host}/host/memory {CONTEXT}")
    plant.follow("three-hosts.md", "Run your application")

    plant.fill_disk()
    plant.doctor_says("No space left", meanwhile=lambda: plant.works("a"))
    plant.follow("recovery.md", "A full disk")
    (plant.hosts["c"].folder / "wrong-clock").touch()
    plant.doctor_says("the clock of c")
    plant.works("a")
    plant.follow("recovery.md", "A wrong clock")

    for lost, other in ("ab", "bc"):
        plant.power_off(lost)
        plant.works(other)
        plant.plug(lost)
        plant.run(lost, "systemctl start meshfold-nats meshfold")
        plant.run(other, f"meshfold route latest {lost}/host/memory {CONTEXT}")
    plant.follow("maintenance.md", "Certificates and keys")
    plant.follow("recovery.md", "A lost NATS server")

    plant.run("a", f"meshfold invite writer --out ../edge/writer.token {CONTEXT}")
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

    plant.follow("backup.md", "Make a backup")
    assert not (plant.hosts["a"].folder / "trial").exists()
    assert b"context.json" not in (plant.hosts["d"].folder / "plant.backup").read_bytes()
    plant.works("a")
    plant.run("a", "scp root.key d:")
    plant.power_off("a")
    plant.plug("d")
    plant.follow("backup.md", "Restore it")
    plant.works("d")
    plant.hosts["b"].run("find", "node", "-mindepth", "1", "-delete").check_returncode()
    plant.plug("b")
    plant.follow("backup.md", "Return to three voters")
    plant.works("b")
    plant.plug("e")
    plant.run("e", "systemctl start meshfold-nats")
    plant.stores()
    plant.doctor_says(ALL_REPLICAS, on="d")
