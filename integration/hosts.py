"""`Host`: a Debian container with systemd as process 1, and with ext4 disks whose power can be cut.

It needs root, and the root file system that tools/host_image.sh creates.
"""

import fcntl
import os
import shlex
import signal
import struct
import subprocess
import sys
from functools import cache
from pathlib import Path

import psutil

from integration.machines import RUN_S, Machine, wait_for

__all__ = ("ADMIN", "Host")

CHECKOUT = Path(__file__).parents[1]
#: Where a host sees its `folder`. It is not on the host's disks, so a power cut loses nothing in it.
ADMIN = "/srv/admin"
PACKAGES = f"lib/python3.{sys.version_info.minor}/site-packages"
#: With this flag, the file system discards all that was not synced. See ioctl_xfs_goingdown(2).
EXT4_IOC_SHUTDOWN = 0x8004587D
NOLOGFLUSH = struct.pack("I", 2)


@cache
def _image() -> str:
    return subprocess.check_output([CHECKOUT / "tools/host_image.sh"], text=True).strip()


def _control_groups(name: str) -> list[Path]:
    """Return a group below our own in each hierarchy that systemd uses."""
    own = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    mounts = {"/sys/fs/cgroup": "", "/sys/fs/cgroup/unified": "", "/sys/fs/cgroup/systemd": "name=systemd"}
    return [Path(at + own[key], name) for at, key in mounts.items() if Path(at, "cgroup.procs").exists()]


class Host(Machine):
    """A host in a network namespace. It is off until `boot`. Commands run as root, in `ADMIN`.

    :param checkout: whose Meshfold is installed at first
    :param disks: the sizes of further disks, such as `400M`, by mount point
    """

    def __init__(self, folder: Path, namespace: str, checkout: Path, disks: dict[str, str]) -> None:
        super().__init__(folder)
        self.python = "/opt/meshfold/bin/python"
        self._namespace = namespace
        self._first_checkout = checkout
        self._checkouts = {checkout: "/opt/previous", CHECKOUT: "/opt/current"}
        self._hardware = folder.with_name(f"{folder.name}-hardware")
        self._hardware.mkdir()
        self._images: dict[str, Path] = {}
        for number, (at, size) in enumerate({"/": "20G", **disks}.items()):
            self._images[at] = self._hardware / f"{number}.img"
            subprocess.check_output(["mkfs.ext4", "-q", "-m0", self._images[at], size])
        self._container: subprocess.Popen[bytes] | None = None
        self._init = 0

    def _mount_point(self, at: str) -> str:
        return f"{self._hardware}/disk" if at == "/" else f"{self._hardware}/root{at}"

    def _boot_script(self) -> str:
        first, *others = (
            ["mount", "--mkdir", "-o", "loop,noinit_itable", str(image), self._mount_point(at)]
            for at, image in self._images.items()
        )
        layers = f"lowerdir={_image()},upperdir=disk/upper,workdir=disk/work"
        container = [
            *("exec", "systemd-nspawn", "--boot", "--directory=root", "--register=no", "--keep-unit"),
            *("--console=passive", "--link-journal=no", "--resolv-conf=off", "--timezone=off"),
            f"--machine={self._namespace}",
            f"--hostname={self.folder.name}",
            f"--network-namespace-path=/run/netns/{self._namespace}",
            f"--bind={self.folder}:{ADMIN}",
            *(f"--bind-ro={path}:{inside}" for path, inside in self._checkouts.items()),
            *([] if sys.base_prefix == "/usr" else [f"--bind-ro={sys.base_prefix}"]),
        ]
        steps = [
            first,
            ["mkdir", "-p", "disk/upper", "disk/work"],
            ["mount", "--mkdir", "-t", "overlay", "-o", layers, "overlay", "root"],
            *others,
            container,
        ]
        groups = (shlex.quote(str(group)) for group in _control_groups(self._namespace))
        joins = [f"mkdir -p {group}; echo $$ >{group}/cgroup.procs" for group in groups]
        return "\n".join([*joins, *map(shlex.join, steps)])

    def boot(self) -> None:
        """Power the host on, and wait until systemd has started its units."""
        log = self._hardware / "log"
        with log.open("w") as output:
            # The disks are unmounted when this mount namespace ends.
            container = self._container = subprocess.Popen(
                ["unshare", "--mount", "sh", "-ec", self._boot_script()],
                cwd=self._hardware,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )

        def init() -> bytes:
            assert container.poll() is None, log.read_text()
            find = ["pgrep", f"--parent={container.pid}", "--exact", "systemd"]
            return subprocess.run(find, capture_output=True, check=False).stdout

        self._init = int(wait_for(init, log.read_text))
        self.via = (
            *("nsenter", f"--target={self._init}", "--mount", "--uts", "--net", "--pid", "--root"),
            *("env", "-i", f"--chdir={ADMIN}", f"HOME={ADMIN}", "PATH=/usr/local/bin:/usr/sbin:/usr/bin"),
        )
        wait_for(lambda: self.run("systemctl", "is-active", "multi-user.target").returncode == 0, self.logs)
        if not self.path("/opt/meshfold").exists():
            python = f"{sys.base_prefix}/bin/python3.{sys.version_info.minor}"
            self.check(python, "-m", "venv", "--without-pip", "/opt/meshfold")
            self.install(self._first_checkout)

    def install(self, checkout: Path = CHECKOUT) -> None:
        """Let /opt/meshfold import the packages of a checkout, as if its wheels were installed."""
        folders = [checkout / "src", *checkout.glob("*/python"), checkout / ".venv" / PACKAGES]
        paths = "".join(f"{self._checkouts[checkout]}/{each.relative_to(checkout)}\n" for each in folders)
        self.path(f"/opt/meshfold/{PACKAGES}/meshfold.pth").write_text(f"{paths}/opt/app\n")
        command = self.path("/opt/meshfold/bin/meshfold")
        command.write_text(f'#!/bin/sh\nexec {self.python} -P -m meshfold "$@"\n')
        command.chmod(0o755)
        self.sync()

    def check(self, *command: str) -> str:
        """Run a command that must succeed, and return its output."""
        done = self.run(*command)
        assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
        return done.stdout

    def sync(self) -> None:
        """Flush the root disk, so that the files that a test has written survive a power cut."""
        self.check("sync", "--file-system", "/")

    def path(self, name: str) -> Path:
        """Return where the test finds a file that root on this host has named."""
        return Path(f"/proc/{self._init}/root{Path(ADMIN, name)}")

    def as_user(self, user: str, *command: str) -> list[str]:
        """Return a command that runs as a user, in the user's home folder."""
        home = f"/var/lib/{user}"
        become = ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups"]
        return [*become, "env", f"--chdir={home}", f"HOME={home}", *command]

    def logs(self) -> str:
        """Return the errors of the programs that the test has started, and the end of the journal."""
        journal = self.run("journalctl", "--lines=80", "--no-pager").stdout if self._container else ""
        return f"{super().logs()}\n{journal}"

    def shut_down(self) -> None:
        """Let systemd stop all units, and power off."""
        os.kill(self._init, signal.SIGRTMIN + 4)
        self._wait_until_off()

    def cut_power(self) -> None:
        """Kill all programs, and discard what they have not synced. Does nothing if the host is off."""
        if self._container is None:
            return
        if self._container.poll() is None:
            container = psutil.Process(self._container.pid)
            disks = [os.open(f"/proc/{container.pid}/root{self._mount_point(at)}", 0) for at in self._images]
            for child in container.children():
                child.kill()
            for disk in disks:
                fcntl.ioctl(disk, EXT4_IOC_SHUTDOWN, NOLOGFLUSH)
                os.close(disk)
        self._wait_until_off()

    def _wait_until_off(self) -> None:
        assert self._container is not None
        self.stop()
        self.processes.clear()
        self._container.wait(RUN_S)
        self._container = None
        wait_for(
            lambda: f"{self._hardware}/" not in subprocess.check_output(["losetup"], text=True),
            lambda: "a disk is still mounted",
        )
        for group in _control_groups(self._namespace):
            subprocess.run(["find", group, "-depth", "-type", "d", "-delete"], check=False)

    def destroy(self) -> None:
        """Cut the power, and delete the disks. Idempotent."""
        self.cut_power()
        for image in self._images.values():
            image.unlink(missing_ok=True)
