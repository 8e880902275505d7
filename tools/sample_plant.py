"""A small plant for the screenshots and the browser tests:
real nodes with simulated sensors, all in this process.
"""

import asyncio
import contextlib
import itertools
import math
import os
import random
import subprocess
import time
from collections.abc import AsyncGenerator, Generator
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

from meshfold.actors import Network, Stop, actor, template
from meshfold.core import Schema, key, mean, route, value
from meshfold.core.errors import GrantDenied, NotLeader
from meshfold.mesh import Node
from meshfold_core.concurrency.tasks import cancel_and_wait
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.links import LINK_INVITE, LINK_JOIN, InviteSites, JoinSite
from meshfold_mesh.protocol.rules import RULES_APPLY, RulesText
from meshfold_mesh.telemetry import TelemetrySettings
from meshfold_mesh.transport.broker import find_server
from meshfold_ops.console.listener import listen_on
from meshfold_ops.console.server import serve

#: The machine that each node pretends to run on.
HOSTS = {
    "hub": "control-room",
    "kiln-7": "gateway-1",
    "press-1": "gateway-1",
    "weather": "gateway-2",
    "monitor": "line-server",
    "archive": "line-server",
    "panel": "control-room",
}
RULES = """# The plant is open, so these roles only show what rules look like.
[roles.monitor]
reads = ["kiln-7/thermal/*"]

[nodes]
monitor = ["monitor"]
"""


@dataclass
class Size:
    """The measures of a part."""

    width_mm: float
    height_mm: float


@dataclass
class Part:
    """What the press has made."""

    serial: str
    force_kn: float
    size: Size
    good: bool


parts = route("press-1/line/parts", Part, retention="7d")
celsius = route("kiln-7", "thermal", "celsius", schema=Schema.float("Celsius"))
load = route("press-1", "hydraulics", "load", schema=Schema.float("kN"))
wind = route("weather", "roof", "wind", schema=Schema.float(), secrecy="none")
rain = route("weather", "roof", "rain", schema=Schema.float("mm"), retention="7d")
means = route("monitor", "thermal", "mean", schema=Schema.float("Celsius"))
alarm = route("panel", "thermal", "too-hot", schema=Schema.bool())
EARLIER_PARTS = 600
TRACED = ("kiln-7", "monitor", "panel")
READS = {"monitor": (celsius, load), "archive": (load, wind), "panel": (means,), "hub": (means,)}


@dataclass
class Plant:
    """The running plant. The last of `links` opens the console of its operator."""

    mesh: LocalMesh
    nodes: dict[str, Node]
    links: list[str]

    async def pages(self) -> dict[str, str]:
        """Return the URL of each view."""
        with self.nodes["panel"].bridge.graph.stream(alarm) as alarms:
            event = await anext(alarms)
        base = self.links[0].partition("login/")[0]
        subjects = {"why": event.id, "live": parts.text, "history": parts.text, "consumers": "archive"}
        views = ("why", "live", "history", "routes", "consumers", "sites", "rules", "access", "health", "map")
        return {view: f"{base}{view}/{subjects.get(view, '')}" for view in views}


@contextlib.asynccontextmanager
async def running_plant(folder: Path) -> AsyncGenerator[Plant]:
    """Run the plant and its console, with their state in a folder."""
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(mock.patch.dict(os.environ, MESHFOLD_CONTEXTS=str(folder / "contexts")))
        plant = Plant(stack.enter_context(LocalMesh(folder / "state", name="plant")), {}, [])
        assert plant.mesh.context is not None
        for name, host in HOSTS.items():
            with mock.patch("socket.gethostname", return_value=host):
                tracing = TelemetrySettings(on=name in TRACED, roots_per_s=None)
                plant.nodes[name] = await stack.enter_async_context(
                    Node(name, plant.mesh.context, telemetry=tracing)
                )
        wire(plant.nodes)
        await store_earlier_parts(plant.nodes["press-1"])
        pair_parts(stack.enter_context(Network(plant.nodes["archive"].bridge.graph, "quality")))
        jobs = [asyncio.create_task(work(plant.nodes)) for work in (measure, lead)]
        stack.push_async_callback(cancel_and_wait, jobs)
        await link_office(stack, plant.mesh, folder)
        operator = await stack.enter_async_context(Node("operator", plant.mesh.context, quiet=True))
        console = serve(operator, listen_on("127.0.0.1:0"), plant.links.append)
        plant.links.append(await stack.enter_async_context(console))
        yield plant


async def link_office(stack: contextlib.AsyncExitStack, plant: LocalMesh, folder: Path) -> None:
    """Run a second site, which gets the rainfall."""
    office = stack.enter_context(LocalMesh(folder / "office", name="head-office"))
    await stack.enter_async_context(office.node("hub"))
    relay = stack.enter_context(plain_server())
    async with plant.node("operator") as inviting, office.node("operator") as joining:
        table = f'[links.{office.name}]\nrelay = "{relay}"\nsends = ["{rain.text}"]\n'
        await inviting.admin.query(RULES_APPLY, RulesText(RULES))
        wider = RULES.replace('*"]', '*", "press-1/>"]')
        await inviting.admin.query(RULES_APPLY, RulesText(f"{wider}\n{table}"))
        await joining.admin.query(RULES_APPLY, RulesText(f"[links.{plant.name}]"))
        made = await inviting.admin.query(LINK_INVITE, InviteSites(office.name, plant.name))
        await joining.admin.query(LINK_JOIN, JoinSite(made.token, office.name))
    for mesh in (plant, office):
        with mock.patch("socket.gethostname", return_value="gateway-2"):
            end = await stack.enter_async_context(mesh.node("link-1"))
        stack.push_async_callback(cancel_and_wait, [asyncio.create_task(end.admin.run_links())])


@contextlib.contextmanager
def plain_server() -> Generator[str]:
    """Run a NATS server without logins, and yield its URL."""
    with subprocess.Popen(
        (find_server(), "-a", "127.0.0.1", "-p", "-1"), stderr=subprocess.PIPE, text=True
    ) as server:
        try:
            yield "nats://" + next(
                line.split()[-1] for line in server.stderr or () if "client connections on" in line
            )
        finally:
            server.kill()


def wire(nodes: dict[str, Node]) -> None:
    """Share and read the routes, and try one thing without a grant."""
    for shared in (celsius, load, wind, means, alarm):
        nodes[shared.addr.owner].bridge.share(shared)
        nodes[shared.addr.owner].bridge.graph.flow.retain(shared, history=10_000)
    nodes["weather"].bridge.share(rain.with_options(retention_bytes=2**24))
    for name, routes in READS.items():
        for wired in routes:
            nodes[name].bridge.read(wired)
    windows = (
        nodes["monitor"].bridge.graph.pipe(celsius).key_by(key).tumbling_window("500ms", aggregate=mean())
    )
    windows.into(means, name="mean")
    nodes["panel"].bridge.graph.pipe(means).map(value > 900).into(alarm, name="limit")
    with contextlib.suppress(GrantDenied):
        nodes["panel"].bridge.share(load)


def make_part(number: int) -> Part:
    """Return a simulated part. The force drifts, and is too high for a few."""
    noise = random.Random(number)
    force_kn = 80 + 4 * math.sin(number / 70) + noise.gauss(0, 0.5) + 12 * (number % 251 == 200)
    size = Size(round(noise.gauss(40, 0.05), 2), round(noise.gauss(12.5, 0.03), 2))
    return Part(f"P-{number:05}", round(force_kn, 1), size, force_kn < 87)


async def store_earlier_parts(press: Node) -> None:
    """Store a part for each of the last minutes."""
    now_ns = time.time_ns()
    for number in range(EARLIER_PARTS):
        press.publish(parts, make_part(number), time=now_ns - (EARLIER_PARTS - number) * 60 * 10**9)
    await press.publish(parts, make_part(EARLIER_PARTS), until="broker")


def pair_parts(net: Network) -> None:
    """Start a network in which three masses wait for their volumes,
    and two parts for a printer that has failed.
    """

    @actor
    def calibrate(raw: float) -> float:
        return raw * 1.02

    @actor
    def density(mass: float, volume: float) -> float:
        return mass / volume

    @actor
    def label(part: float) -> None:
        raise OSError("the printer has no paper")

    for name, kind in (("scale", calibrate), ("scanner", calibrate), ("density", density)):
        net.add(name, kind)
    net.connect("scale.out", "density.mass")
    net.connect("scanner.out", "density.volume")
    net.add("good", template("branch", when="value > 0.5"))
    net.add("label", label, run="thread", on_failure=Stop())
    net.connect("density.out", "good.in")
    net.connect("good.yes", "label.part")
    net.start()
    for port in ["scanner.raw"] * 2 + ["scale.raw"] * 5:
        net.publish(port, 2.5)


async def measure(nodes: dict[str, Node]) -> None:
    """Publish simulated readings."""
    noise = random.Random(7)
    for step in itertools.count():
        for place, zone in enumerate(("floor", "middle", "roof")):
            reading = 850 + 22 * place + 9 * math.sin(step / (7 + 3 * place) + place) + noise.gauss(0, 0.8)
            nodes["kiln-7"].bridge.graph.publish(celsius, round(reading, 1), key=zone)
        nodes["press-1"].bridge.graph.publish_many(load, [noise.gauss(80, 3) for _ in range(200)])
        if step % 5 == 0:
            nodes["press-1"].publish(parts, make_part(EARLIER_PARTS + 1 + step // 5))
        if step % 10 == 0:
            nodes["weather"].bridge.graph.publish(wind, noise.uniform(2, 4))
            nodes["weather"].bridge.graph.publish(rain, noise.uniform(0, 1))
        await asyncio.sleep(0.1)


async def lead(nodes: dict[str, Node]) -> None:
    """Let the monitor lead the line, and again whenever it had to step down."""
    while True:
        with contextlib.suppress(NotLeader):
            async with nodes["monitor"].election("line-7").lead(lease=30.0) as lease:
                await lease.ended()
