"""Runs `meshfold up` as a user does: in its own process, with real child processes and files."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil

from integration.machines import RUN_S, survivors, wait_for
from mesh.tests.support.forked_command import run_forked


class Up:
    """One `meshfold up` process."""

    def __init__(self, folder: Path, *arguments: str) -> None:
        self.environment = {**os.environ, "MESHFOLD_CONTEXTS": str(folder / "contexts"), "NO_COLOR": "1"}
        self.log = (folder / "up.err").open("w+")
        self.process = subprocess.Popen(
            [sys.executable, "-m", "meshfold", "up", "--json", *arguments],
            stdout=subprocess.PIPE,
            stderr=self.log,
            env=self.environment,
            text=True,
            process_group=0,
        )
        self._seen: dict[int, psutil.Process] = {}

    def children(self) -> list[psutil.Process]:
        """Return its running child processes, with their children. They are recorded for `leftovers`."""
        try:
            found = psutil.Process(self.process.pid).children(recursive=True)
        except psutil.NoSuchProcess:
            return []
        self._seen.update({child.pid: child for child in found})
        return found

    def child(self, name: str) -> psutil.Process | None:
        """Return the running child process whose command line contains `name`, or None."""
        for child in self.children():
            try:
                if any(part == name or part.endswith(f"/{name}") for part in child.cmdline()):
                    return child
            except psutil.NoSuchProcess:
                continue
        return None

    def ctrl_c(self) -> None:
        """Send SIGINT to the whole process group, as a terminal does."""
        os.killpg(self.process.pid, signal.SIGINT)

    def command(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run another command, as in a second terminal."""
        return run_forked(arguments, env=self.environment)

    def is_ready(self) -> bool:
        """Return whether a command in a second terminal sees events of all routes at the hub."""
        assert self.process.poll() is None, f"up ended early: {self.errors()}"
        if "ready in" not in self.errors():
            return False
        answer = self.command("status", "--flow", "--json")
        if answer.returncode not in (0, 1) or not answer.stdout.strip():
            return False
        rows = json.loads(answer.stdout)["routes"]
        return sum(row["reader"] == "hub" and row["delivered"] > 0 for row in rows) >= 12

    def errors(self) -> str:
        """Return what it has written to stderr so far."""
        self.log.flush()
        return Path(self.log.name).read_text()

    def finish(self) -> tuple[int, dict[str, Any] | None]:
        """Wait until it ends. Returns the exit code and the JSON document, or None if it printed none."""
        out, _ = self.process.communicate(timeout=RUN_S)
        return self.process.returncode, json.loads(out) if out.strip() else None

    def leftovers(self) -> list[str]:
        """Return the command lines of child processes that are still running."""
        return survivors(self._seen.values())

    def stop(self) -> None:
        """Stop it, and kill it if it does not react."""
        self.children()
        # Leaving the block closes the pipe, also of a process that has ended by itself.
        with self.log, self.process:
            if self.process.poll() is None:
                self.process.send_signal(signal.SIGINT)
                try:
                    self.process.communicate(timeout=RUN_S)
                except subprocess.TimeoutExpired:
                    self.process.kill()


def wait_until(condition: Callable[[], Any], what: str) -> Any:
    """Wait until `condition` returns a true value, and return it."""
    return wait_for(condition, lambda: what)
