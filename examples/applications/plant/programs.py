"""Starts and stops the processes of an example. On real machines, systemd or Kubernetes does this."""

import contextlib
import os
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

START_S = 120
STOP_S = 20


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Programs(contextlib.ExitStack):
    """Runs programs with their logs in `folder`, and stops them in reverse order on exit."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.folder = folder
        self.environment = dict(os.environ)
        self.environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    def _environment(self, site: str | None) -> dict[str, str]:
        context = {"MESHFOLD_CONTEXT": str(self.folder / site / "context.json")} if site else {}
        return self.environment | context

    def run(self, *command: object, site: str | None = None, attempts: int = 1, **options: Any) -> str:
        """Run a command in the mesh of a site, and return its output. Exit if all attempts fail."""
        words = [str(word) for word in command]
        for _ in range(attempts):
            done = subprocess.run(
                words, env=self._environment(site), capture_output=True, check=False, **options
            )
            if done.returncode == 0:
                return done.stdout.decode()
        sys.exit(f"{' '.join(words)} has failed:\n{done.stderr.decode()}")

    def start(
        self,
        name: str,
        *command: object,
        site: str | None = None,
        port: int | None = None,
        to_terminal: bool = False,
        **options: Any,
    ) -> None:
        """Start a program, and wait until it listens on its port, if it has one."""
        if port is not None and is_listening(port):
            sys.exit(f"{name} needs the port {port}, which another program uses")
        with (self.folder / f"{name}.log").open("wb") as log:
            # A separate session does not receive our Ctrl-C, so the programs can be stopped in order.
            process = self._running[name] = subprocess.Popen(
                [str(word) for word in command],
                env=self._environment(site),
                stdout=None if to_terminal else log,
                stderr=log,
                start_new_session=True,
                **options,
            )
        self.callback(stop, process)
        if port is not None:
            self.wait_for_port(name, port)

    def start_mesh(self, site: str, port: int, rules: str) -> None:
        """Create a mesh with a NATS server and a voter, and apply its rules."""
        folder = self.folder / site
        url = f"nats://127.0.0.1:{port}"
        key = self.folder / f"{site}.key"
        self.run("meshfold", "init", "--mesh", site, "--state-dir", folder, "--nats", url, "--key-file", key)
        config = folder / "nats-server.conf"
        self.start(f"{site}-nats", "nats-server", "-c", config, "-a", "127.0.0.1", "-p", port, port=port)
        self.start(f"{site}-hub", "meshfold", "node", "run", "--state-dir", folder)
        self.run("meshfold", "rules", "apply", rules, site=site, attempts=10)

    def stop(self, name: str) -> None:
        stop(self._running.pop(name))

    def pid(self, name: str) -> int:
        return self._running[name].pid

    def wait_for_port(self, name: str, port: int) -> None:
        deadline = time.monotonic() + START_S
        while not is_listening(port):
            if self._running[name].poll() is not None or time.monotonic() > deadline:
                sys.exit(f"{name} has not started:\n{self._end_of_log(name)}")
            time.sleep(0.1)

    def watch(self) -> None:
        """Report each program that exits, and leave the others running."""
        while True:
            time.sleep(0.5)
            for name, process in list(self._running.items()):
                if process.poll() is not None:
                    del self._running[name]
                    print(f"{name} has ended with code {process.returncode}", flush=True)
                    print(self._end_of_log(name), end="", file=sys.stderr)

    def _end_of_log(self, name: str) -> str:
        return "".join((self.folder / f"{name}.log").read_text().splitlines(keepends=True)[-10:])


def stop(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    try:
        process.wait(STOP_S)
    except subprocess.TimeoutExpired, KeyboardInterrupt:
        process.kill()
        process.wait()
