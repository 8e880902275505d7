"""Sites that run one gateway file, and an office that reads them, for pictures and tests of the console.

python -m tools.sample_sites COUNT

`running_sites` runs a few real nodes in this process, with simulated devices. The command runs COUNT sites,
at least 19, in the simulation. It prints what the console sends about the mesh and about `site-1`.
"""

import asyncio
import contextlib
import itertools
import math
import os
import sys
import tempfile
import time
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

import msgspec

import meshfold as mf
from meshfold.testing import GatewayApp, SimulatedMesh, simulate
from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import all_of, cancel_and_wait, first_of
from meshfold_core.errors import WiringError
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_ops.console.consumer_feed import consumers_feed
from meshfold_ops.console.listener import listen_on
from meshfold_ops.console.node_feed import node_feed
from meshfold_ops.console.poller import MeshPoller
from meshfold_ops.console.schedule import next_step
from meshfold_ops.console.server import serve

GATEWAY = """
format = "meshfold-network/1"
name = "line"
connections = [{ source = "tags", sink = "mean.in" }, { source = "mean.out", sink = "means" }]

[routes]
tags = { address = "{self}/line/tags", schema = "float", local = true }
means = { address = "{self}/line/means", schema = "float" }

[sources.press]
use = "modbus"
into = "tags"
connection = "press"
config.tags = [{ key = "load", holding = 0, type = "int16" }]

[actors.mean]
use = "window"
config = { width = "4s", aggregate = "mean" }

[sinks.panel]
use = "nats"
of = "means"
connection = "panel"
config.subject = "means"
"""
RULES = """
closed = true

[roles.site]
gateway = "line.toml"
offline_max = "3d"

[roles.office]
reads = ["*/line/means"]

[roles.operator]
admin = true

[nodes]
site = ["site-*"]
office = ["office"]
operator = ["operator", "console"]
"""
TAGS = {"celsius": 40.0, "load": 870.0, "pressure": 6.2, "speed": 120.0, "vibration": 0.3}
READ_S = 2.0
#: Seconds for which the simulated console polls.
WATCH_S = 20

means = mf.route("{site}/line/means", float, retention="7d")


def write_rules(folder: Path, gateway: str) -> Path:
    """Write the rules with a gateway file, and return their path."""
    (folder / "line.toml").write_text(gateway)
    (folder / "rules.toml").write_text(RULES)
    return folder / "rules.toml"


@dataclass
class Sites:
    """A running mesh, and the login links of its console. The last one is not used yet."""

    mesh: LocalMesh
    folder: Path
    links: list[str]
    #: the task of each site, and the event that stops it
    running: dict[str, tuple[asyncio.Task[None], asyncio.Event]]

    async def stop(self, name: str) -> None:
        """Stop a site, and wait until its node has closed."""
        task, stop = self.running.pop(name)
        stop.set()
        await task

    async def close(self) -> None:
        """Stop all sites."""
        await all_of([self.stop(name) for name in list(self.running)])

    async def apply(self, gateway: str) -> None:
        """Roll out a gateway file with `meshfold rules apply`."""
        words = (sys.executable, "-m", "meshfold", "rules", "apply", write_rules(self.folder, gateway))
        process = await asyncio.create_subprocess_exec(*words, stdout=asyncio.subprocess.PIPE)
        output, _ = await process.communicate()
        if process.returncode:
            raise RuntimeError(f"the rules were not applied: {output.decode()}")


async def read_press(app: GatewayApp) -> None:
    """Send the readings of a press."""
    for step in itertools.count():
        await asyncio.sleep(READ_S)
        with contextlib.suppress(WiringError):
            for key, value in TAGS.items():
                app.source("press").send(value * (1 + 0.05 * math.sin(step)), key=key)


async def run_site(node: mf.Node, started: asyncio.Event, stop: asyncio.Event) -> None:
    """Run a gateway until it is stopped."""
    app = GatewayApp()
    async with node:
        started.set()
        reading = asyncio.create_task(read_press(app))
        try:
            await app(node, stop)
        finally:
            await cancel_and_wait([reading])


@contextlib.asynccontextmanager
async def running_sites(folder: Path, count: int) -> AsyncGenerator[Sites]:
    """Run the sites, the office and a console, with their state in a folder."""
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(mock.patch.dict(os.environ, MESHFOLD_CONTEXTS=str(folder / "contexts")))
        mesh = stack.enter_context(LocalMesh(folder / "state", name="fleet"))
        sites = Sites(mesh, folder, [], {})
        assert mesh.context is not None
        with mock.patch("socket.gethostname", return_value="server"):
            await stack.enter_async_context(mesh.node("hub"))
            await sites.apply(GATEWAY)
            office = await stack.enter_async_context(mesh.node("office"))
        office.on(means, name="report")(lambda mean: None)
        stack.push_async_callback(sites.close)
        for number in range(count):
            name = f"site-{number + 1}"
            started = asyncio.Event()
            stop = asyncio.Event()
            with mock.patch("socket.gethostname", return_value=name):
                task = asyncio.create_task(run_site(mesh.node(name), started, stop))
                sites.running[name] = task, stop
                await first_of(started.wait(), asyncio.shield(task))
        operator = await stack.enter_async_context(mf.Node("operator", mesh.context, quiet=True))
        console = serve(operator, listen_on("127.0.0.1:0"), sites.links.append)
        sites.links.append(await stack.enter_async_context(console))
        yield sites


async def poll_sites(mesh: SimulatedMesh, folder: Path, count: int) -> list[object]:
    """Return documents of the feeds `mesh`, `node` and `consumers`.

    Two sites have missed the second revision, and another one lacks a connection that it names.
    """
    await mesh.apply(write_rules(folder, GATEWAY))
    apps = {f"site-{number + 1}": GatewayApp() for number in range(count)}
    press = {"use": "modbus", "url": "tcp://press.local"}
    panel = {"use": "nats", "url": "nats://panel.local", "write": True}
    apps["site-12"] = GatewayApp(connections={"press": press, "panel": panel})
    office, *_ = await mesh.start("office", *apps.items())
    office.on(means, name="report")(lambda mean: None)
    await mesh.advance(READ_S)
    for name in ("site-7", "site-12", "site-19"):
        await mesh.stop(name)
    await mesh.apply(write_rules(folder, GATEWAY.replace('"panel"', '"display"')))
    mesh.allow_failures("site-12: revision 2")
    await mesh.start("site-12")
    documents: list[object] = []

    async def console(node: mf.Node, stop: asyncio.Event) -> None:
        async with (
            Scope("poller") as scope,
            contextlib.aclosing(node_feed(node, "site-1")) as gateway,
            contextlib.aclosing(consumers_feed(node, "site-1")) as consumers,
        ):
            poller = MeshPoller(node, scope)
            end_s = time.monotonic() + WATCH_S
            while time.monotonic() < end_s:
                poller.watch(["map", means.text])
                poller.step()
                await next_step()
            parts = poller.parts | {"now": time.monotonic()}
            documents.extend((parts, await anext(gateway), await anext(consumers)))

    reading = [asyncio.create_task(read_press(app)) for app in apps.values()]
    await mesh.start(console)
    await mesh.until(lambda: documents)
    await cancel_and_wait(reading)
    return documents


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        for document in simulate(lambda mesh: poll_sites(mesh, Path(temporary), int(sys.argv[1]))):
            sys.stdout.buffer.write(msgspec.json.encode({"set": document, "gone": []}) + b"\n")
