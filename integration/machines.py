"""Simulated machines for tests: each one has its own files and contexts,
and optionally its own network namespace.
"""

import contextlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from select import select
from typing import Any

import psutil

from mesh.tests.support.forked_command import run_forked
from meshfold_mesh.transport.broker import find_server

__all__ = ("RUN_S", "Machine", "Server", "survivors", "wait_for")

#: Timeout for commands and conditions. No test depends on their speed.
RUN_S = 100.0
#: The pause after a condition was false is as long as its check took, within these limits.
PAUSE_MIN_S = 0.1
PAUSE_MAX_S = 2.0


def wait_for(condition: Callable[[], Any], what: Callable[[], str], timeout_s: float = RUN_S) -> Any:
    """Wait until `condition` returns a true value, and return it.

    `what` describes the state for the error message.
    """
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        begun = time.monotonic()
        found = condition()
        if found:
            return found
        # A condition that runs a command takes the processor from the processes that it waits for.
        select([], [], [], min(max(time.monotonic() - begun, PAUSE_MIN_S), PAUSE_MAX_S))
    raise AssertionError(f"not reached within {timeout_s:.0f} s: {what()}")


def survivors(processes: Iterable[psutil.Process]) -> list[str]:
    """Wait until the processes have ended. Return the command lines of those that still run after `RUN_S`.

    A zombie has ended. The system may take seconds to remove one whose parent was killed.
    """
    watched = list(processes)
    deadline = time.monotonic() + RUN_S
    while True:
        running: list[str] = []
        for process in watched:
            with contextlib.suppress(psutil.NoSuchProcess):
                if process.is_running() and not _is_zombie(process):
                    running.append(" ".join(process.cmdline()))
        if not running or time.monotonic() > deadline:
            return running
        select([], [], [], PAUSE_MIN_S)


def _is_zombie(process: psutil.Process) -> bool:
    # The main thread becomes a zombie first, while the others may still hold files and locks.
    return process.status() == psutil.STATUS_ZOMBIE and process.num_threads() <= 1


class Machine:
    """A simulated machine: a folder, and the processes that use it.

    :param via: a prefix for every command, such as `ip netns exec NAME`
    """

    def __init__(self, folder: Path, *via: str, environ: dict[str, str] | None = None) -> None:
        self.folder = folder
        #: the prefix of every command
        self.via = via
        #: the interpreter whose Meshfold is installed on this machine
        self.python = sys.executable
        self.environ = environ or {}
        folder.mkdir()
        self.processes: list[subprocess.Popen[str]] = []

    def _environment(self) -> dict[str, str]:
        kept = {key: value for key, value in os.environ.items() if not key.startswith(("NATS_", "MESHFOLD_"))}
        mine = {"MESHFOLD_CONTEXTS": str(self.folder / "contexts"), "HOME": str(self.folder)}
        return {**kept, **mine, **self.environ}

    def start(self, *command: str) -> subprocess.Popen[str]:
        """Start a program. `stop` ends it."""
        with (self.folder / f"log-{len(self.processes)}").open("w") as log:
            process = subprocess.Popen(
                [*self.via, *command],
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
                cwd=self.folder,
                env=self._environment(),
            )
        self.processes.append(process)
        return process

    def start_meshfold(self, *arguments: str) -> subprocess.Popen[str]:
        """Start a `meshfold` command that keeps running."""
        return self.start(self.python, "-m", "meshfold", *arguments)

    def run(self, *command: str) -> subprocess.CompletedProcess[str]:
        """Run a program and wait until it ends."""
        return subprocess.run(
            [*self.via, *command],
            capture_output=True,
            text=True,
            stdin=subprocess.DEVNULL,
            cwd=self.folder,
            env=self._environment(),
            timeout=RUN_S,
            check=False,
        )

    def meshfold(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run a `meshfold` command and wait until it ends."""
        if self.via or self.python != sys.executable or self.environ.keys() & {"LD_PRELOAD", "PYTHONPATH"}:
            return self.run(self.python, "-m", "meshfold", *arguments)
        return run_forked(arguments, cwd=self.folder, env=self._environment())

    def ask(self, *arguments: str) -> Any:
        """Run a `meshfold` command that must succeed, and return its JSON document."""
        answer = self.meshfold(*arguments, "--json")
        assert answer.returncode == 0, f"{arguments}: {answer.stderr}{self.logs()}"
        return json.loads(answer.stdout)

    def logs(self) -> str:
        """Return what its programs have written to stderr."""
        return "".join(f"\n{path.name}: {path.read_text()}" for path in sorted(self.folder.glob("log-*")))

    def delivered(self, reader: str) -> dict[str, dict[str, Any]]:
        """Return the accounting of a reader by route, for the routes that have delivered events."""
        answer = self.meshfold("status", "--flow", "--json")
        rows = json.loads(answer.stdout)["routes"] if answer.returncode in (0, 1) and answer.stdout else []
        return {row["route"]: row for row in rows if row["reader"] == reader and row["delivered"] > 0}

    def wait_for_demo(self) -> None:
        """Wait until the hub of `meshfold up` has received events of the demo's routes."""
        # Until then, a command would only take the processor from the nodes that are starting.
        wait_for(lambda: "ready in" in self.logs(), self.logs)
        wait_for(lambda: len(self.delivered("hub")) >= 12, self.logs)

    def stop(self) -> None:
        """Stop all programs."""
        for process in self.processes:
            if process.poll() is None:
                process.terminate()
            try:
                process.communicate(timeout=20)
            except subprocess.TimeoutExpired:
                process.kill()
                process.communicate()


class Server:
    """A NATS server with the configuration of a test, on free ports."""

    def __init__(self, folder: Path, config: str = "", *, tls: bool = False) -> None:
        folder.mkdir()
        path = folder / "own.conf"
        ports = f'listen: "127.0.0.1:-1"\nhttp: "127.0.0.1:-1"\nports_file_dir: "{folder}"\n'
        path.write_text(ports + f'log_file: "{folder / "log"}"\n{config}')
        self.process = subprocess.Popen(
            [find_server(), "-c", str(path)], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        self._ports = folder / f"nats-server_{self.process.pid}.ports"
        wait_for(self._up, lambda: (folder / "log").read_text() if (folder / "log").exists() else "no log")
        self.ports: dict[str, list[str]] = json.loads(self._ports.read_text())
        self.url = ("tls" if tls else "nats") + "://" + self.ports["nats"][0].partition("://")[2]

    def _up(self) -> bool:
        assert self.process.poll() is None, "nats-server ended"
        try:
            return bool(json.loads(self._ports.read_text())["nats"])
        except OSError, ValueError, KeyError:
            return False

    def clients(self) -> set[str]:
        """Return the names of its current connections."""
        from urllib.request import urlopen

        with urlopen(f"{self.ports['monitoring'][0]}/connz", timeout=RUN_S) as answer:
            return {str(row.get("name", "")) for row in json.load(answer)["connections"]}

    def kill(self) -> None:
        """Kill the server with SIGKILL. Idempotent."""
        self.process.kill()
        self.process.wait()
