"""`Host`: a machine with a network, users, `/etc`, `/usr/local/bin` and `/var/lib` of its own, on which units
can be installed and run.

It has no systemd. A stand-in for `systemctl` notes what it is asked, and the host starts the command of a
unit as the unit's user.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import stat
import subprocess
import sys
from pathlib import Path

from integration.machines import RUN_S, Machine

__all__ = ("Host",)

CHECKOUT = Path(__file__).parents[1]


def _open_to_all_users(needed: list[Path], scratch: Path) -> list[list[object]]:
    """Return the commands that make folders reachable, such as a Python in `/root`.

    The rest of a closed folder is hidden.
    """
    hidden = {
        path: closed for path in needed for closed in path.parents if not closed.stat().st_mode & stat.S_IXOTH
    }
    kept = {path: scratch / f"kept-{number}" for number, path in enumerate(hidden)}
    return [
        *(["mount", "--mkdir", "--bind", path, place] for path, place in kept.items()),
        *(["mount", "-t", "tmpfs", "-o", "mode=755", "open", path] for path in sorted(set(hidden.values()))),
        *(["mount", "--mkdir", "--bind", place, path] for path, place in kept.items()),
    ]


class Host(Machine):
    """A host in a network namespace. Its folder is the home of root.

    :param python: the interpreter whose Meshfold is installed
    """

    def __init__(self, folder: Path, namespace: str, python: str) -> None:
        super().__init__(folder)
        self.python = python
        self._units: dict[str, subprocess.Popen[str]] = {}
        for name in ("bin", "etc", "etc-work", "local-bin", "local-bin-work", "var-lib"):
            (folder / name).mkdir()
        (folder / "bin/systemctl").write_text(f'#!/bin/sh\necho "$@" >> {folder}/systemctl-calls\n')
        (folder / "bin/systemctl").chmod(0o755)
        self.environ = {
            "PATH": f"{folder}/bin:/usr/local/bin:/usr/sbin:{os.environ['PATH']}",
            "PYTHONPATH": "/var/lib/app",
        }
        overlay = f"lowerdir=/etc,upperdir={folder}/etc,workdir={folder}/etc-work"
        local_bin = f"lowerdir=/usr/local/bin,upperdir={folder}/local-bin,workdir={folder}/local-bin-work"
        # The host must run the nats-server that is installed on it, so the one for development is hidden.
        development_server = Path(python).with_name("nats-server")
        needed = [Path(sys.base_prefix).resolve(), CHECKOUT.resolve(), Path(python).parents[2].resolve()]
        steps: list[list[object]] = [
            ["mount", "-t", "overlay", "-o", overlay, "etc", "/etc"],
            ["mount", "-t", "overlay", "-o", local_bin, "bin", "/usr/local/bin"],
            ["mkdir", "-p", "/etc/systemd/system"],
            ["mount", "--bind", folder / "var-lib", "/var/lib"],
            *_open_to_all_users(needed, folder),
            ["mount", "--bind", "/dev/null", development_server],
            ["echo", "ready"],
            ["exec", "cat"],
        ]
        script = "\n".join(shlex.join(map(str, step)) for step in steps)
        # It holds the mounts, until its input is closed.
        self._holder = subprocess.Popen(
            ["ip", "netns", "exec", namespace, "unshare", "--mount", "sh", "-ec", script],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        assert self._holder.stdout is not None and self._holder.stdout.readline() == b"ready\n"
        self.via = ("nsenter", f"--target={self._holder.pid}", "--mount", "--net", "env", f"--chdir={folder}")

    def path(self, name: str) -> Path:
        """Return where the test finds a file that root on this host has named."""
        return Path(f"/proc/{self._holder.pid}/root{self.folder / name}")

    def as_user(self, user: str, *command: str) -> list[str]:
        """Return a command that runs as a user, in the user's home folder."""
        home = f"/var/lib/{user}"
        become = ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups"]
        environment = ["env", f"--chdir={home}", "--unset=MESHFOLD_CONTEXTS", f"HOME={home}"]
        return [*become, *environment, *command]

    def follow_systemctl(self) -> None:
        """Do what `systemctl` was asked since the last call."""
        calls = self.folder / "systemctl-calls"
        lines = calls.read_text().splitlines() if calls.exists() else []
        calls.unlink(missing_ok=True)
        for verb, *words in map(str.split, lines):
            for unit in (word.removesuffix(".service") for word in words if word != "--now"):
                if verb in ("stop", "restart"):
                    self._units[unit].terminate()
                    self._units[unit].wait(RUN_S)
                if verb == "enable" and shutil.which("systemd-analyze"):
                    verified = self.run("systemd-analyze", "verify", f"/etc/systemd/system/{unit}.service")
                    assert verified.returncode == 0, verified.stderr
                if verb != "stop":
                    self._start_unit(unit)

    def boot(self) -> None:
        """Start all units again."""
        for unit in self._units:
            self._start_unit(unit)

    def _start_unit(self, unit: str) -> None:
        if unit in self._units and self._units[unit].poll() is None:
            return
        text = self.path(f"/etc/systemd/system/{unit}.service").read_text()
        settings = dict(re.findall(r"(\w+)=(.*)", text))
        user = settings["User"]
        if state := settings.get("StateDirectory"):
            mode = settings["StateDirectoryMode"]
            self.run("install", "-d", "-o", user, "-m", mode, f"/var/lib/{state}").check_returncode()
        command = settings["ExecStart"].replace("%H", self.folder.name).replace("%S", "/var/lib")
        words = shlex.split(f"{settings.get('Environment', '')} {command}")
        self._units[unit] = self.start(*self.as_user(user, *words))

    def kill(self) -> None:
        """End all programs at once."""
        for process in self.processes:
            process.kill()
            process.wait()

    def close(self) -> None:
        """End all programs and mounts."""
        self.kill()
        self.stop()
        self._holder.communicate()
