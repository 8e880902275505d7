"""Print what the console sends to its page about a fleet of vans, of which some have fallen silent.

python -m tools.sample_fleet VANS SILENT

The nodes and the console's poller are the real ones.
They run in the simulation, so that hundreds need no fast machine.
"""

import asyncio
import sys
import time
from dataclasses import dataclass

import msgspec

import meshfold as mf
from meshfold.testing import SimulatedMesh, simulate
from meshfold_core.concurrency.scope import Scope
from meshfold_ops.console.poller import MeshPoller
from meshfold_ops.console.schedule import next_step

RULES = """
[roles.tracker]
reads = ["*/gps/position"]

[roles.dispatch]
reads = ["tracker/>"]

[roles.operator]
admin = true

[nodes]
tracker = ["tracker"]
dispatch = ["dispatch"]
operator = ["console"]
"""
#: Seconds for which the console runs before the kills, and after them.
WATCH_S = 7


@dataclass
class Position:
    """Where a van is."""

    km: float


positions = mf.route("{van}/gps/position", Position)
far = mf.route("tracker/fleet/far", Position)


async def poll_fleet(mesh: SimulatedMesh, count: int, silent: int) -> bytes:
    """Return a line of the feed `mesh`."""
    tracker, dispatch = await mesh.start("tracker", "dispatch")

    @tracker.on(positions)
    async def track(position: Position) -> None:
        if position.km > 0.9:
            tracker.publish(far, position)

    dispatch.bridge.read(far)
    vans = list(await mesh.start(*(f"van-{number}" for number in range(count))))

    document: dict[str, object] = {}

    async def drive(seconds: int) -> None:
        for _ in range(seconds):
            for van in vans:
                van.publish(positions.of(van.name), Position(mesh.random.random()))
            await mesh.advance(1)

    async def console(node: mf.Node, stop: asyncio.Event) -> None:
        async with Scope("poller") as scope:
            poller = MeshPoller(node, scope)
            while not stop.is_set():
                poller.watch(["map"])
                poller.step()
                document.clear()
                document.update(poller.parts, now=time.monotonic())
                await next_step()

    await drive(3)
    await mesh.start(console)
    await drive(WATCH_S)
    for _ in range(silent):
        mesh.kill(vans.pop().name)
    await drive(WATCH_S)
    line = msgspec.json.encode({"set": document, "gone": []})
    # The check of the accounting at the end of a simulation would take minutes for so many nodes.
    for van in vans:
        mesh.kill(van.name)
    return line


if __name__ == "__main__":
    line = simulate(lambda mesh: poll_fleet(mesh, int(sys.argv[1]), int(sys.argv[2])), rules=RULES)
    sys.stdout.buffer.write(line + b"\n")
