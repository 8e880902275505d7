"""Count the elections of idle voters: `python -m tools.idle_voters --minutes 10 --disk-ms 100`.

Idle voters should not hold elections, even on a busy machine or with a slow disk. Each group is a mesh with
three voters, each in its own process, that gets no requests. The tool reads the term of each group once a
minute. A higher term means that there was an election. The exit code is 1 if there was one.
"""

import argparse
import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Final, Self

from meshfold_mesh.node.local_mesh import LocalMesh

VOTERS: Final = ("hub", "hub-2", "hub-3")
MESHFOLD: Final = Path(sys.executable).parent / "meshfold"
#: How long a new group has to elect its first leader and to finish loading.
SETTLE_S: Final = 5.0
START_S: Final = 300.0
READ_EACH_S: Final = 60.0

#: A library that makes every flush to disk slower while the file WHILE exists. It works in all threads.
SLOW_DISK: Final = """
#include <sys/syscall.h>
#include <unistd.h>
static int slowly(long call, int file) {
    if (access(WHILE, F_OK) == 0) usleep(1000 * DISK_MS);
    return syscall(call, file);
}
int fsync(int file) { return slowly(SYS_fsync, file); }
int fdatasync(int file) { return slowly(SYS_fdatasync, file); }
"""


class Group:
    """A mesh with three voters. The processes are stopped at the end of the `with` block.

    :param env: additional environment variables for the voters
    """

    def __init__(self, folder: Path, env: dict[str, str]) -> None:
        self._folder = folder
        self._env = {**os.environ, **env}
        self._mesh = LocalMesh(folder / "mesh", name=folder.name, voters=VOTERS)
        self.voters: dict[str, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Self:
        self._mesh.start()
        for name in VOTERS:
            command = [
                str(MESHFOLD),
                "node",
                "run",
                "--state-dir",
                str(self._folder / "mesh"),
                "--name",
                name,
            ]
            with (self._folder / f"{name}.log").open("wb") as log:
                self.voters[name] = subprocess.Popen(command, stdout=log, stderr=log, env=self._env)
        return self

    def leads(self) -> tuple[str, int]:
        """Return the name and the term of the leader.

        :raises TimeoutError: if there is no leader within `START_S`
        """
        assert self._mesh.context is not None
        command = [
            str(MESHFOLD),
            "control",
            "leader",
            "control",
            "--json",
            "--context",
            str(self._mesh.context.path),
        ]
        end = time.monotonic() + START_S
        while time.monotonic() < end:
            said = subprocess.run(command, capture_output=True, check=False).stdout
            with contextlib.suppress(json.JSONDecodeError):
                status = json.loads(said)
                if status["leader"]:
                    return str(status["leader"]), int(status["term"])
            time.sleep(0.2)
        logs = "".join(f"\n{path.name}: {path.read_text()}" for path in sorted(self._folder.glob("*.log")))
        raise TimeoutError(f"{self._folder.name} has no leader after {START_S:.0f} s{logs}")

    def __exit__(self, *_: object) -> None:
        for process in self.voters.values():
            process.terminate()
        for process in self.voters.values():
            process.wait()
        self._mesh.stop()


@dataclass
class Outcome:
    """The result of a run."""

    seconds: float
    disk_ms: int
    #: number of elections in each group
    elections: list[int] = field(default_factory=list[int])
    #: 1-minute load average at each reading
    load: list[float] = field(default_factory=list[float])


def slow_disk(folder: Path, disk_ms: int) -> tuple[dict[str, str], Path]:
    """Build the library that slows the disk down.

    Returns the environment variables that load it, and the path of the file that enables it.
    """
    if (compiler := shutil.which("cc")) is None:
        sys.exit("--disk-ms needs a C compiler, but `cc` was not found")
    made = folder / "slow.so"
    switch = folder / "slow"
    options = ["-shared", "-fPIC", f'-DWHILE="{switch}"', f"-DDISK_MS={disk_ms}", "-xc", "-", "-o", str(made)]
    subprocess.run([compiler, *options], input=SLOW_DISK, text=True, check=True)
    return {"LD_PRELOAD": str(made)}, switch


def watch(groups: list[Group], first: list[int], outcome: Outcome, tell: Callable[[str], object]) -> None:
    """Read the terms of the groups until the time is over,
    and count the elections since the terms in `first`.
    """
    begun = time.monotonic()
    while (left_s := outcome.seconds - (time.monotonic() - begun)) > 0:
        time.sleep(min(READ_EACH_S, left_s))
        leaders = [group.leads() for group in groups]
        outcome.elections = [term - before for (_, term), before in zip(leaders, first, strict=True)]
        outcome.load.append(round(os.getloadavg()[0], 1))
        said = ", ".join(f"{name} leads in term {term}" for name, term in leaders)
        tell(f"{time.monotonic() - begun:5.0f} s, load {outcome.load[-1]:4.1f}: {said}\n")


def run(groups: int, seconds: float, disk_ms: int, tell: Callable[[str], object]) -> Outcome:
    """Start the groups, watch them, and return how many elections each one had."""
    outcome = Outcome(seconds, disk_ms)
    with tempfile.TemporaryDirectory(prefix="idle-voters-") as made, contextlib.ExitStack() as stack:
        folder = Path(made)
        env = dict[str, str]()
        os.environ["MESHFOLD_CONTEXTS"] = str(folder / "contexts")
        if disk_ms:
            env, switch = slow_disk(folder, disk_ms)
        running: list[Group] = []
        for number in range(groups):
            (folder / f"group-{number}").mkdir()
            running.append(stack.enter_context(Group(folder / f"group-{number}", env)))
        for group in running:
            group.leads()
        time.sleep(SETTLE_S)
        first = [group.leads()[1] for group in running]
        if disk_ms:
            switch.touch()
        watch(running, first, outcome, tell)
        if disk_ms:
            switch.unlink()
    return outcome


def main() -> int:
    """Parse the command line, run the groups and print the result."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--groups", type=int, default=1, help="how many groups to run at the same time")
    parser.add_argument("--minutes", type=float, default=10.0, help="how long to watch them")
    parser.add_argument("--disk-ms", type=int, default=0, help="delay of each flush to disk, in ms")
    options = parser.parse_args()
    if options.groups < 1 or options.minutes <= 0 or options.disk_ms < 0:
        parser.error("--groups must be at least 1, --minutes greater than 0, and --disk-ms not negative")
    outcome = run(options.groups, 60 * options.minutes, options.disk_ms, sys.stderr.write)
    sys.stdout.write(json.dumps(asdict(outcome), indent=2) + "\n")
    return 1 if any(outcome.elections) else 0


if __name__ == "__main__":
    sys.exit(main())
