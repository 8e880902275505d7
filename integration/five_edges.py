"""Five edges replicate to a centre whose link process is killed again and again. Prints one JSON document.

unshare -rn python -m integration.five_edges SECONDS FOLDER

Each edge is a process with a mesh of its own, in a network namespace behind a shaped line.
The relay and the centre are in this namespace.
"""

import asyncio
import contextlib
import hashlib
import json
import os
import random
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from time import monotonic
from typing import Any

import meshfold as mf
from benchmarks.shaped_link import Direction, Shape, ip, open_tun
from meshfold_mesh import sites
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.links import LINK_INVITE, LINK_JOIN, InviteSites, JoinSite
from meshfold_mesh.protocol.rules import RULES_APPLY, RulesText
from meshfold_mesh.transport.broker.server import find_server, guarded

READINGS = mf.route("sensor/line/readings", bytes, retention="1d")
RELAY_HOST = "10.78.100.1"
SHAPES = {
    "edge-0": Shape(64_000, 0.3, 0.02),
    "edge-1": Shape(64_000, 0.6, 0.02),
    "edge-2": Shape(256_000, 0.1, 0.01),
    "edge-3": Shape(1_000_000, 0.04, 0.05),
    "edge-4": Shape(10_000_000, 0.01, 0.0),
}
#: Each edge publishes a small event each second, and after so many a large one.
PERIOD_S = 1
LARGE_EVERY = 60
LARGE_BYTES = 100_000
#: Seconds between two kills, and for anything that is waited for.
KILL_S = 60
WAIT_S = 300
POLL_S = 0.5


async def until(condition: Callable[[], object]) -> None:
    """Wait for a condition."""
    async with asyncio.timeout(WAIT_S):
        while not condition():  # noqa: ASYNC110 - it depends on other processes
            await asyncio.sleep(POLL_S)


def summary(values: list[bytes], folder: sites.LinkFolder) -> dict[str, Any]:
    """Return the digest of events in their order, and how many the link's journal has."""
    (row,) = sites.verify(folder).routes
    digest = hashlib.sha256(b"".join(hashlib.sha256(value).digest() for value in values)).hexdigest()
    return {"events": len(values), "digest": digest, "readable": row.readable}


def have_equal_journals(*ends: sites.LinkFolder) -> bool:
    """Compare them at one time, because progress reports follow the last event."""
    return len({row.ours.digest for end in ends for row in sites.verify(end).routes}) == 1


async def run_edge(seconds: int, folder: Path, name: str) -> None:
    """Join, publish, and write what was published when the link has delivered it. End when the centre has."""
    (folder / f"{name}.started").touch()
    await until((folder / "wired").exists)
    with LocalMesh(folder / name, name=name) as mesh:
        async with mesh.node("hub"), mesh.node("sensor") as sensor, asyncio.TaskGroup() as tasks:
            async with mesh.node("operator") as operator:
                await operator.admin.query(RULES_APPLY, RulesText('[links.centre]\nsends = ["sensor/>"]\n'))
                await operator.admin.query(LINK_JOIN, JoinSite((folder / "token").read_text(), name))
            async with mesh.node("link-1") as link:
                running = tasks.create_task(link.admin.run_links())
                values: list[bytes] = []
                for number in range(1, seconds + 1):
                    values.append(os.urandom(50 if number % LARGE_EVERY else LARGE_BYTES))
                    await sensor.publish(READINGS, values[-1])
                    await asyncio.sleep(PERIOD_S)
                (folder / f"{name}.published").touch()
                end = sites.LinkFolder(mesh.state_dir, "centre")
                await until(lambda: sites.verify(end).equal and summary(values, end)["readable"] == seconds)
                (folder / f"{name}.part").write_text(json.dumps(summary(values, end)))
                (folder / f"{name}.part").rename(folder / f"{name}.json")
                await until((folder / "done").exists)
                running.cancel()


def wire(number: int, shape: Shape, pid: int) -> None:
    """Connect the namespace of a process to this one."""
    up = Direction(shape, random.Random(2 * number))
    down = Direction(shape, random.Random(2 * number + 1))
    near: int = open_tun(f"edge{number}", lambda packet: down.carry(packet, far))
    far: int = open_tun("wan", lambda packet: up.carry(packet, near))
    ip(
        f"link set wan netns {pid}",
        f"addr add 10.78.{number}.1/24 dev edge{number}",
        f"link set edge{number} up",
    )
    ip("link set lo up", "link set wan up", f"addr add 10.78.{number}.2/24 dev wan", pid=pid)
    ip("route add default dev wan", pid=pid)


class Processes(contextlib.ExitStack):
    """Processes that are killed at the end."""

    def start(self, *command: object) -> subprocess.Popen[bytes]:
        """Start one. Its output goes to stderr."""
        process = self.enter_context(subprocess.Popen(guarded(*map(str, command)), stdout=sys.stderr))
        self.callback(process.kill)
        return process


def have_all(folder: Path, suffix: str) -> bool:
    """Return whether each edge has written its file with this suffix."""
    return all((folder / f"{name}.{suffix}").exists() for name in SHAPES)


async def kill_links(processes: Processes, seconds: int, folder: Path, read: dict[str, list[bytes]]) -> int:
    """Run the centre's links, and kill them while events cross. Return how often."""
    command = (sys.executable, "-m", "meshfold", "link", "run", "--context", "centre")
    kills = 0
    while True:
        process = processes.start(*command)
        before = sum(map(len, read.values()))
        await until(lambda: sum(map(len, read.values())) > before or have_all(folder, "published"))  # noqa: B023 - awaited at once
        kill_at = monotonic() + min(KILL_S, seconds / 4) * random.uniform(0.5, 1)
        await until(lambda: monotonic() > kill_at)  # noqa: B023 - awaited at once
        if have_all(folder, "published"):
            return kills
        process.kill()
        process.wait()
        kills += 1


async def run_centre(processes: Processes, seconds: int, folder: Path) -> dict[str, Any]:
    """Run the relay, the lines, the edges and the centre."""
    ip("link set lo up", f"addr add {RELAY_HOST}/32 dev lo")
    processes.start(find_server(), "-a", RELAY_HOST, "-l", folder / "relay.log")
    command = (
        "/usr/bin/env",
        "unshare",
        "-n",
        sys.executable,
        "-m",
        "integration.five_edges",
        seconds,
        folder,
    )
    edges = {name: processes.start(*command, name) for name in SHAPES}
    read: dict[str, list[bytes]] = {name: [] for name in SHAPES}
    with LocalMesh(folder / "centre", name="centre") as mesh:
        async with mesh.node("hub"), mesh.node("office") as office:
            async with mesh.node("operator") as operator:
                rules = f'[links.edges]\nsites = ["edge-*"]\nrelay = "nats://{RELAY_HOST}:4222"\n'
                await operator.admin.query(RULES_APPLY, RulesText(rules))
                made = await operator.admin.query(LINK_INVITE, InviteSites("edges", "centre", len(SHAPES)))
            (folder / "token").write_text(made.token)
            await until(lambda: have_all(folder, "started"))
            for number, (name, edge) in enumerate(edges.items()):
                wire(number, SHAPES[name], edge.pid)
            (folder / "wired").touch()
            office.bridge.graph.observe(
                READINGS.at_site("*"), lambda event: read[event.site or ""].append(event.value)
            )
            office.bridge.read(READINGS.at_site("*"), since="first")
            kills = await kill_links(processes, seconds, folder, read)
            await until(lambda: have_all(folder, "json"))
            ends = {name: sites.LinkFolder(mesh.state_dir, name) for name in SHAPES}
            await until(lambda: all(sites.verify(end).equal for end in ends.values()))
            await until(lambda: all(len(values) >= seconds for values in read.values()))
            for name, end in ends.items():
                await until(partial(have_equal_journals, end, sites.LinkFolder(folder / name, "centre")))
            (folder / "done").touch()
            await until(lambda: all(edge.poll() is not None for edge in edges.values()))
            return {
                "kills": kills,
                "published": {name: json.loads((folder / f"{name}.json").read_text()) for name in SHAPES},
                "read": {name: summary(read[name], ends[name]) for name in SHAPES},
            }


def main() -> None:
    """Run the centre, or the edge that the third argument names."""
    seconds = int(sys.argv[1])
    folder = Path(sys.argv[2])
    os.environ["MESHFOLD_CONTEXTS"] = str(folder / "contexts")
    if len(sys.argv) > 3:
        asyncio.run(run_edge(seconds, folder, sys.argv[3]))
        return
    if subprocess.check_output(["ip", "-o", "addr"]):
        sys.exit("run it in a new network namespace: unshare -rn")
    with Processes() as processes:
        json.dump(asyncio.run(run_centre(processes, seconds, folder)), sys.stdout)


if __name__ == "__main__":
    main()
