"""`Plant`: hosts at one switch, which run the commands of docs/operate."""

import os
import re
import shlex
import shutil
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from integration import ledger, nats_release
from integration.hosts import ADMIN, CHECKOUT, Host
from integration.machines import wait_for

HANDBOOK = Path(__file__).parents[1] / "docs/operate"
CONTEXT = "--context node/context.json"
#: The last number of each host's address. The new hosts `d`, `e` and `f` take those of `a`, `c` and `b`.
ADDRESSES = {"a": 1, "b": 2, "c": 3, "d": 1, "e": 3, "f": 2, "office": 8, "edge": 9}
REPLACEMENTS = ("d", "e", "f")
SET_UP = ("Create the mesh", "Start the voters", "Define the permissions", "Run your application")
#: The timeout for results after a fault.
RECOVERY_S = 300.0
ALL_REPLICAS = "3 replicas survive"


def ip(command: str) -> None:
    subprocess.run(["ip", *command.split()], check=True)


def section_of(page: str, section: str, handbook: Path = HANDBOOK) -> str:
    return (handbook / page).read_text().split(f"## {section}\n")[1].split("\n## ")[0]


def commands_in(text: str) -> list[tuple[str, str, str]]:
    """Return the host, the prompt and the line of each command.

    The host is empty for a command that runs on each one.
    """
    blocks = "".join(re.findall(r"```console\n(.*?)```", text, re.DOTALL))
    commands = re.findall(r"^([a-e]?|clone)([$#]) (.*)$", blocks, re.MULTILINE)
    assert commands and len(commands) == len(blocks.splitlines())
    return commands


class Plant:
    """Hosts at one switch.

    :param first_release: the checkout whose Meshfold the hosts have at first
    """

    def __init__(self, folder: Path, first_release: Path = CHECKOUT) -> None:
        self._first_release = first_release
        self._folder = folder
        self._switch = f"mf{os.getpid()}-"
        self.hosts: dict[str, Host] = {}
        self._ledger = folder / "ledger"

    def wire(self) -> None:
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
            checkout = CHECKOUT if name in REPLACEMENTS else self._first_release
            # The voter of b has its own disk, with a little more space than `status` asks for.
            disks = {"/var/lib/meshfold": "400M"} if name == "b" else {}
            self.hosts[name] = Host(self._folder / name, space, checkout, disks)
        # The release on this mirror is built from the official Go module.
        built = subprocess.check_output([CHECKOUT / "tools/build_nats.sh"], text=True)
        nats_release.publish(self._folder / "mirror", Path(built.strip()))
        nats_release.download(self._folder / "mirror", self._folder / "dist").check_returncode()

    def connect(self, name: str) -> None:
        ip(f"-n {self._switch} link set to-{name} master switch up")

    def disconnect(self, name: str) -> None:
        ip(f"-n {self._switch} link set to-{name} down")

    def power_on(self, *names: str) -> None:
        """Connect and boot hosts. A new one is prepared as the handbook says."""
        for name in names:
            self.connect(name)
            self.hosts[name].boot()
            if not self.hosts[name].path("dist").exists():
                self._prepare(name)

    def _prepare(self, name: str) -> None:
        host = self.hosts[name]
        download, *_, install = (
            line for _, _, line in commands_in(section_of("three-hosts.md", "Prepare each host"))
        )
        assert download == "tools/download_nats.sh dist"
        shutil.copytree(self._folder / "dist", host.folder / "dist")
        self.run(name, "#", install)
        self.run(name, "#", "meshfold new app /opt/app")
        shutil.copy(ledger.__file__, host.path("/opt/app"))
        if name == "c":
            source = Path(__file__).with_name("wrong_clock.c")
            subprocess.run(["cc", "-shared", "-fPIC", "-o", host.path("/opt/clock.so"), source], check=True)
            for unit in ("meshfold", "monitor", "host-c"):
                host.path(f"/etc/default/{unit}").write_text("LD_PRELOAD=/opt/clock.so\n")
        host.sync()

    def power_off(self, *names: str) -> None:
        """Cut the network first, so that no connection is closed."""
        for name in names:
            self.disconnect(name)
        for name in names:
            self.hosts[name].cut_power()

    def follow(self, page: str, section: str, on: str = "", handbook: Path = HANDBOOK) -> None:
        """Run the commands of a section. `on` replaces the host `c` in them."""
        text = section_of(page, section, handbook)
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
                self.hosts[other].check("sync", "--file-system", folder)
                shutil.rmtree(host.path(source))
            case ["/opt/meshfold/bin/pip", "install", *_, "dist-0.4/*.whl"]:
                host.install(self._first_release)
            case ["/opt/meshfold/bin/pip", "install", *_]:
                host.install()
            case ["timedatectl", "set-ntp", "true"]:
                host.path("/var/lib/wrong-clock").unlink()
            case ["journalctl", "--vacuum-size=100M"]:
                host.path("/var/lib/meshfold/filler").unlink()
            case _ if "/*" in line or "*/" in line:
                self._execute(host, prompt, ["sh", "-ec", line])
            case words:
                self._execute(host, prompt, words)

    def _execute(self, host: Host, prompt: str, words: list[str]) -> None:
        """A command that asks the mesh is repeated while services start, as a person would do."""
        errors = []

        def succeeds() -> bool:
            done = host.run(*(host.as_user("meshfold", *words) if prompt == "$" else words))
            errors.append(done.stdout + done.stderr)
            assert done.returncode == 0 or "--context" in words, f"{errors}{host.logs()}"
            return done.returncode == 0

        wait_for(succeeds, lambda: f"{words}: {errors[-1]}{host.logs()[-3000:]}")

    def ask(self, host: str, words: str) -> None:
        self.run(host, "$", f"meshfold {words} {CONTEXT}")

    def install_app(self, host: str, unit: str, app: str) -> None:
        """Run an app as a unit, with a token from the voter of host a."""
        self.ask("a", f"node invite {unit} --out {unit}.token")
        self.run("a", "#", f"scp /var/lib/meshfold/{unit}.token {host}:")
        self.run(host, "#", f"meshfold node install --unit {unit} --token-file {unit}.token -- --app {app}")

    def start_traffic(self, on: str) -> None:
        """Add the roles of `ledger` to the rules, and run its apps on a host."""
        rules = self.hosts["a"].path("/var/lib/meshfold/rules.toml")
        roles, _, nodes = (rules.read_text() if rules.exists() else "").partition("[nodes]")
        rules.write_text(roles + ledger.RULES + nodes)
        self.ask("a", "rules apply rules.toml")
        host = self.hosts[on]
        self._ledger = host.folder / "ledger"
        self._ledger.touch()
        self._ledger.chmod(0o666)
        (overrides := host.path("/etc/systemd/system/producer-1.service.d")).mkdir()
        (overrides / "ledger.conf").write_text(
            f"[Service]\nEnvironment=LEDGER={ADMIN}/ledger\nReadWritePaths={ADMIN}/ledger\n"
        )
        host.sync()
        self.install_app(on, "producer-1", "ledger:produce")
        self.install_app(on, "counter-1", "ledger:count")
        self.check_traffic()

    def check_traffic(self, more_s: float = 0.0) -> ledger.Ledger:
        """Wait for the result of an event from `more_s` in the future, and compare all with the model."""
        after = time.time() + more_s

        def recorded() -> ledger.Ledger:
            return ledger.Ledger.parse(self._ledger.read_text())

        wait_for(lambda: recorded().has_result_after(after), self.logs, timeout_s=RECOVERY_S)
        (result := recorded()).check()
        return result

    def logs(self) -> str:
        return "".join(host.logs() for host in self.hosts.values())

    def works(self, host: str) -> None:
        """Check that the voters decide, and that events of the edge node arrive afterwards."""
        self.ask(host, "key rotate edge/host/memory")
        self.ask(host, "route latest edge/host/memory")

    def readers_of(self, name: str, path: str, users: list[str]) -> list[str]:
        """Return those of the users who can read a file or folder."""
        host = self.hosts[name]
        return [user for user in users if host.run(*host.as_user(user, "test", "-r", path)).returncode == 0]

    def fill_disk(self) -> None:
        with suppress(OSError):
            self.hosts["b"].path("/var/lib/meshfold/filler").write_bytes(bytes(400 << 20))

    def doctor_says(self, words: str, meanwhile: Callable[[], object] = lambda: None, on: str = "a") -> None:
        host = self.hosts[on]
        doctor = host.as_user(
            "meshfold", host.python, "-m", "meshfold", "status", "--checks", *CONTEXT.split()
        )
        said = [""]

        def says() -> bool:
            meanwhile()
            said[0] = host.run(*doctor).stdout
            return words in said[0]

        wait_for(says, lambda: said[0])

    def close(self) -> None:
        for host in self.hosts.values():
            host.destroy()
        for name in ("", *ADDRESSES):
            subprocess.run(["ip", "netns", "del", self._switch + name], check=False)
