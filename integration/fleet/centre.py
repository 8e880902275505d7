"""The centre of the fleet's rehearsal, and its version with plain processes."""

import contextlib
import json
import subprocess
import sys
from abc import ABC, abstractmethod
from pathlib import Path
from typing import Any

from integration.machines import RUN_S, Machine, Server, wait_for


class Centre(ABC):
    """A mesh with the nodes `centre-*`, `recorder*` and `link-*`."""

    #: The address at which its nodes reach the servers of the test.
    test_host = "127.0.0.1"
    #: The host and the port of its broker.
    broker: tuple[str, int]

    @abstractmethod
    def meshfold(self, *arguments: str) -> str:
        """Run a command as the operator, and return its output. It may exit with 1 to report problems."""

    def ask(self, *arguments: str) -> Any:
        """Return the JSON document of a command, which is empty if the command has failed."""
        return json.loads(self.meshfold(*arguments, "--json") or "{}")

    @abstractmethod
    def apply(self, files: Path) -> None:
        """Apply the rules and the gateway file in a folder."""

    @abstractmethod
    def link_token(self, site: str) -> str:
        """Invite a site."""

    @abstractmethod
    def start_workers(self, files: Path, otlp_url: str) -> None:
        """Start the apps in a folder, and the link."""

    @abstractmethod
    def kill(self, node: str) -> None:
        """Kill a node, and start it again."""

    @abstractmethod
    def upgrade(self) -> None:
        """Restart the voter and the workers."""


class ProcessMesh(Centre):
    """A closed mesh with one voter, whose nodes are processes."""

    def __init__(self, folder: Path, stack: contextlib.ExitStack) -> None:
        folder.mkdir()
        self._folder = folder
        self._stack = stack
        self._hub = Machine(folder / "hub")
        self._hub.ask("init", "--state-dir", "node", "--mesh", folder.name, "--key-file", "root.key")
        lines = (self._hub.folder / "node" / "nats-server.conf").read_text().splitlines()
        server = Server(folder / "nats", "\n".join(line for line in lines if not line.startswith("listen")))
        stack.callback(server.kill)
        stack.callback(self._hub.stop)
        self.url = self._hub.environ["NATS_URL"] = server.url
        self.broker = "127.0.0.1", int(server.url.rpartition(":")[2])
        self._nodes = {"hub": NodeProcess(self._hub)}
        wait_for(lambda: self.ask("status").get("problems") == [], self._hub.logs)

    def meshfold(self, *arguments: str) -> str:
        done = self._hub.meshfold(*arguments, "--context", "node/context.json")
        sys.stderr.write(done.stderr)
        assert done.returncode in (0, 1)
        return done.stdout

    def apply(self, files: Path) -> None:
        self.meshfold("rules", "apply", str(files / "rules.toml"))

    def link_token(self, site: str) -> str:
        self.meshfold("link", "invite", site, "--out", "link.token")
        return (self._hub.folder / "link.token").read_text()

    def start(self, name: str, environ: dict[str, str], *options: str) -> None:
        """Invite a node, and start it on a machine of its own."""
        machine = Machine(self._folder / name, environ={"NATS_URL": self.url, **environ})
        self._stack.callback(machine.stop)
        self._nodes[name] = NodeProcess.joining(self, machine, *options)

    def start_workers(self, files: Path, otlp_url: str) -> None:
        environ = {"PYTHONPATH": str(files), "OTEL_EXPORTER_OTLP_ENDPOINT": otlp_url}
        for name in ("centre-1", "centre-2"):
            self.start(name, environ, "--app", "linked_centre:app")
        self.start("recorder", environ, "--app", str(files / "recorder.toml"))
        self.start("link-1", environ)

    def kill(self, node: str) -> None:
        self._nodes[node].kill()
        self._nodes[node].start()

    def upgrade(self) -> None:
        for node in self._nodes.values():
            node.process.terminate()
            assert node.process.wait(RUN_S) == 0, node.machine.logs()
            node.start()


class NodeProcess:
    """Runs `meshfold node run` on a machine."""

    process: subprocess.Popen[str]

    def __init__(self, machine: Machine, *options: str) -> None:
        self.machine = machine
        self._options = options
        self.start()

    @classmethod
    def joining(cls, mesh: Centre, machine: Machine, *options: str) -> NodeProcess:
        """Start a new node, which is named after the folder of its machine."""
        token = machine.folder / "token"
        token.touch(0o600)
        token.write_text(mesh.meshfold("node", "invite", machine.folder.name))
        return cls(machine, "--token-file", "token", *options)

    def start(self) -> None:
        self.process = self.machine.start_meshfold("node", "run", "--state-dir", "node", *self._options)

    def kill(self) -> None:
        assert self.process.poll() is None, self.machine.logs()
        self.process.kill()
        self.process.wait()
