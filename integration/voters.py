"""`Voters`: a new mesh whose voters are processes on simulated machines."""

import json
import shutil
import signal
from pathlib import Path
from typing import Any

from integration.machines import Machine, Server, wait_for

NAMES = ("hub-1", "hub-2", "hub-3")


class Voters:
    """Voters, each on its own machine, and a NATS server."""

    def __init__(self, folder: Path, names: tuple[str, ...] = NAMES, mesh: str = "plant") -> None:
        self.machines = {name: Machine(folder / name) for name in names}
        self.home = self.machines["hub-1"]
        options = [part for name in names for part in ("--voter", name)]
        made = self.home.ask(
            "init", "--open", "--state-dir", "node", "--mesh", mesh, "--key-file", "root.key", *options
        )
        for path in map(Path, made["carry"]):
            shutil.move(path, self.machines[path.name].folder / "node")
        conf = (self.home.folder / "node" / "nats-server.conf").read_text().splitlines()
        self.server = Server(
            folder / "server", "\n".join(one for one in conf if not one.startswith("listen"))
        )
        self.running: dict[str, Any] = {}
        for machine in self.machines.values():
            machine.environ["NATS_URL"] = self.server.url

    def logs(self) -> str:
        """Return the output of all voters."""
        return "".join(machine.logs() for machine in self.machines.values())

    def start(self, *names: str) -> None:
        """Start some voters, and wait until one leads all that are running."""
        for name in names:
            options = ["--name", name] if name == "hub-1" else []
            self.running[name] = self.machines[name].start_meshfold(
                "node", "run", "--state-dir", "node", *options
            )
        wait_for(self.settled, self.logs)

    def kill(self, name: str) -> None:
        """Kill a voter, as if its machine had lost power."""
        process = self.running.pop(name)
        process.send_signal(signal.SIGKILL)
        process.communicate()

    def status(self) -> dict[str, Any]:
        """Return the status as an operator sees it; empty if no voter answers."""
        answer = self.home.meshfold("status", "--context", "node/context.json", "--json")
        return dict(json.loads(answer.stdout)) if answer.stdout else {}

    def settled(self) -> dict[str, Any] | None:
        """Return the row of the control log in `status`, if all running voters are visible and one leads."""
        found = self.status()
        here = {node["name"] for node in found.get("nodes", [])}
        control = next((dict(row) for row in found.get("groups", []) if row["group"] == "control"), {})
        return control if set(self.running) <= here and control.get("leader") in self.running else None

    def stop(self) -> None:
        """Stop all processes."""
        for machine in self.machines.values():
            machine.stop()
        self.server.kill()
