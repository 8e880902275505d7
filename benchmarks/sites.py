"""Links between sites: a backlog on a slow line, and the bytes of a trickle and of silence.

Five edges run at once, each behind a line of its own, in a new network namespace. All options of the links
are the defaults, apart from one priority. It takes about ten minutes, and mostly waits.
"""

import asyncio
import contextlib
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
from collections.abc import AsyncGenerator
from pathlib import Path
from time import monotonic
from typing import NamedTuple

import meshfold as mf
from benchmarks.reference import ROOT, SYNC_INTERVAL, Result
from benchmarks.release_build import require_release_build
from benchmarks.shaped_link import Direction, Shape, ip, open_tun
from meshfold.mesh import Node
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.links import LINK_INVITE, LINK_JOIN, InviteSites, JoinSite
from meshfold_mesh.protocol.rules import RULES_APPLY, RulesText
from meshfold_mesh.transport.broker.server import find_server, guarded

__all__ = ("run_sites",)

PORT = 4222
#: 600 ms for a round trip
SLOW = Shape(64_000, 0.3, 0.02)
CLEAN = Shape(1_000_000, 0.03, 0.0)
WAIT_S = 300
#: An idle link calls less and less often for this time. Then its pings repeat after the same time.
SETTLE_S = 120
DAY_S = 86_400
PICTURES = mf.route("sensor/gate/picture", bytes, retention="1d")
ALARMS = mf.route("sensor/gate/alarm", float, retention="1d")
LEVELS = mf.route("sensor/water/level", float, retention="1d")
LINGERING_LEVELS = mf.route("sensor/water/level", float, retention="1d", linger="1m")


class Line:
    """The way to the relay at `url`.

    A packet comes back with its two addresses swapped, so one device is both ends.
    """

    def __init__(self, number: int, shape: Shape) -> None:
        self.url = f"nats://10.79.{number}.2:{PORT}"
        self._up = Direction(shape, random.Random(2 * number))
        self._down = Direction(shape, random.Random(2 * number + 1))
        self._device = open_tun(f"line{number}", self._reflect)
        ip(f"addr add 10.79.{number}.1/24 dev line{number}", f"link set line{number} up")

    def _reflect(self, packet: bytes) -> None:
        direction = self._up if int.from_bytes(packet[22:24]) == PORT else self._down
        direction.carry(packet[:12] + packet[16:20] + packet[12:16] + packet[20:], self._device)

    def counts(self) -> tuple[int, int]:
        """Return the bytes of both directions so far: of TCP payload, and of IP packets."""
        return self._up.payload_bytes + self._down.payload_bytes, self._up.ip_bytes + self._down.ip_bytes

    def since(self, before: tuple[int, int]) -> tuple[int, int]:
        """Return what `counts` has grown by."""
        payload_bytes, ip_bytes = self.counts()
        return payload_bytes - before[0], ip_bytes - before[1]


class Edge(NamedTuple):
    """A site whose link works."""

    name: str
    sensor: Node
    line: Line


@contextlib.asynccontextmanager
async def _site(folder: Path, name: str, rules: str) -> AsyncGenerator[Node]:
    """Run a mesh and its links, and yield its node `sensor`."""
    with LocalMesh(folder / name, name=name, sync_interval=SYNC_INTERVAL) as mesh:
        async with mesh.node("hub"), mesh.node("link-1") as link, asyncio.TaskGroup() as tasks:
            async with mesh.node("operator") as operator:
                await operator.admin.query(RULES_APPLY, RulesText(rules))
                token = folder / "token"
                if token.exists():
                    await operator.admin.query(LINK_JOIN, JoinSite(token.read_text(), name))
                else:
                    made = await operator.admin.query(LINK_INVITE, InviteSites("edges", name, 5))
                    token.write_text(made.token)
            running = tasks.create_task(link.admin.run_links())
            async with mesh.node("sensor") as sensor:
                yield sensor
            running.cancel()


async def _backlog(edge: Edge, centre: Node, *, quick: bool) -> list[Result]:
    sizes = [50_000, *[5000] * 10] if quick else [300_000, *[5000] * 60]
    pictures = asyncio.Queue[object]()
    alarms = asyncio.Queue[object]()
    centre.bridge.graph.observe(PICTURES.at_site(edge.name), pictures.put_nowait)
    centre.bridge.graph.observe(ALARMS.at_site(edge.name), alarms.put_nowait)
    centre.bridge.read(PICTURES.at_site(edge.name), since="first")
    centre.bridge.read(ALARMS.at_site(edge.name), since="first")
    await edge.sensor.publish(ALARMS, 0.0)
    await edge.sensor.publish(PICTURES, b"first")
    await alarms.get()
    await pictures.get()
    before = edge.line.counts()
    began = monotonic()
    for size in sizes:
        await edge.sensor.publish(PICTURES, os.urandom(size))

    async def wait_for_pictures() -> float:
        for _ in sizes:
            await pictures.get()
        return monotonic() - began

    waits_s: list[float] = []
    backlog = asyncio.ensure_future(wait_for_pictures())
    while not (await asyncio.wait([backlog], timeout=5))[0]:
        published = monotonic()
        await edge.sensor.publish(ALARMS, 1.0)
        await alarms.get()
        waits_s.append(monotonic() - published)
    line_s = 8 * sum(sizes) / SLOW.bits_per_s
    return [
        Result.at_most("slow line: IP bytes / backlog", "x", [edge.line.since(before)[1] / sum(sizes)], 1.3),
        Result.at_most("slow line: time / that of the bare bytes", "x", [backlog.result() / line_s], 2),
        Result.at_most("slow line: priority event, median", "s", waits_s, 5),
        Result.at_most("slow line: priority event, slowest", "s", [max(waits_s)], 5),
    ]


async def _trickle(edge: Edge, r: mf.Route[float], wanted: int, count: int) -> list[Result]:
    await edge.sensor.publish(r, 0.0, until="replicated", timeout=WAIT_S)
    before = edge.line.counts()
    rng = random.Random(0)
    for _ in range(count - 1):
        edge.sensor.bridge.graph.publish(r, rng.random())
        await asyncio.sleep(1)
    await edge.sensor.publish(r, rng.random(), until="replicated", timeout=WAIT_S)
    payload_bytes, ip_bytes = edge.line.since(before)
    case = f"1 float/s, linger={r.linger}" if r.linger else "1 float/s"
    return [
        Result.at_most(f"{case}: TCP payload", "B/event", [payload_bytes / count], wanted),
        Result.at_most(f"{case}: IP bytes", "B/event", [ip_bytes / count], 2 * wanted),
    ]


async def _idle(edge: Edge, seconds: float, *, reports_progress: bool) -> list[Result]:
    case, wanted = ("link with a quiet route", 2) if reports_progress else ("idle link", 1)
    if reports_progress:
        # From now on, the writer reports its clock.
        await edge.sensor.publish(LEVELS, 0.0, until="replicated", timeout=WAIT_S)
    await asyncio.sleep(1.5 * seconds)
    before = edge.line.counts()
    # Six minutes have a whole number of pings, and of reports at their longest interval.
    seconds *= 3
    await asyncio.sleep(seconds)
    payload_mb, ip_mb = (count * DAY_S / seconds / 1e6 for count in edge.line.since(before))
    return [
        Result.at_most(f"{case}: TCP payload", "MB/day", [payload_mb], wanted),
        Result.at_most(f"{case}: IP bytes", "MB/day", [ip_mb], wanted),
    ]


async def _measure(folder: Path, *, quick: bool) -> list[Result]:
    seconds = SETTLE_S // 6 if quick else SETTLE_S
    async with contextlib.AsyncExitStack() as stack:
        rules = f'[links.edges]\nsites = ["edge-*"]\nrelay = "nats://127.0.0.1:{PORT}"\n'
        centre = await stack.enter_async_context(_site(folder, "centre", rules))
        edges: list[Edge] = []
        for number, shape in enumerate((SLOW, CLEAN, CLEAN, CLEAN, CLEAN)):
            line = Line(number, shape)
            name = f"edge-{number}"
            rules = (
                f'[links.centre]\nrelay = "{line.url}"\nsends = ["sensor/>"]\npriority = ["{ALARMS.text}"]\n'
            )
            edges.append(Edge(name, await stack.enter_async_context(_site(folder, name, rules)), line))
        async with asyncio.timeout(3 * WAIT_S):
            results = await asyncio.gather(
                _backlog(edges[0], centre, quick=quick),
                _trickle(edges[1], LEVELS, 400, seconds),
                _trickle(edges[2], LINGERING_LEVELS, 100, 2 * seconds),
                _idle(edges[3], seconds, reports_progress=False),
                _idle(edges[4], seconds, reports_progress=True),
            )
    return [result for part in results for result in part]


def run_sites(*, quick: bool) -> tuple[list[Result], list[str]]:
    """Return the measurements, or a line that says why there are none.

    With `quick` they say little, because nothing settles.
    """
    if not (shutil.which("ip") and shutil.which("unshare") and os.access("/dev/net/tun", os.W_OK)):
        return [], ["links are not measured: that needs Linux with unshare, iproute2 and /dev/net/tun"]
    command = ["unshare", "-rn", sys.executable, "-m", "benchmarks.sites", *["--quick"] * quick]
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=True)
    return [Result(**document) for document in json.loads(done.stdout)], []


def _main() -> None:
    ip("link set lo up")
    relay_command = guarded(find_server(), "-p", str(PORT))
    with (
        tempfile.TemporaryDirectory() as folder,
        subprocess.Popen(relay_command, stderr=subprocess.DEVNULL) as relay,
    ):
        os.environ["MESHFOLD_CONTEXTS"] = str(Path(folder, "contexts"))
        try:
            results = asyncio.run(_measure(Path(folder), quick="--quick" in sys.argv))
        finally:
            relay.terminate()
    json.dump([result.document() for result in results], sys.stdout)


if __name__ == "__main__":
    require_release_build()
    _main()
