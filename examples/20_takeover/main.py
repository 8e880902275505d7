"""Kill the leading controller. Another takes over, and loses no window and no alarm count. Needs: a running `meshfold up`."""

import asyncio
import itertools
import subprocess
import sys

from meshfold.core import Schema, route
from meshfold.mesh import Node

load = route("press-1", "hydraulics", "load", schema=Schema.float("kN"))
overload = route("line-7", "hydraulics", "overload", schema=Schema.int("s"))


def start(name: str) -> subprocess.Popen[bytes]:
    """Grant a controller the routes of the line, and start it. On this mesh every node may lead elections."""
    with Node.open(name):
        pass
    command = f"meshfold grant issue {name} line-7/> --action publishes"
    subprocess.run(command.split(), check=True, capture_output=True)
    return subprocess.Popen([sys.executable, f"{sys.path[0]}/controller.py", name], stdout=subprocess.PIPE)


async def press(node: Node) -> None:
    """Publish ten values for each second of event time. One such second takes 0.1 s here."""
    for step in itertools.count():
        node.graph.publish(load, 95.0, time=step * 100_000_000)
        await asyncio.sleep(0.01)


async def watch(controllers: dict[str, subprocess.Popen[bytes]]) -> None:
    async with Node.open("press-1") as source, Node.open("panel") as panel:
        await source.share(load).ready()
        for controller in controllers.values():
            await asyncio.to_thread(controller.stdout.readline)  # it prints a line when it is ready
        seconds = panel.graph.stream(overload)
        await panel.read(overload).ready(30)
        pressing = asyncio.create_task(press(source))
        counts: dict[int, int] = {}
        async for event in seconds:
            if event.time in counts:
                continue  # the new leader may repeat the last events of the old one
            counts[event.time] = event.value
            if len(counts) == 20:
                leader = await panel.election("line-7").leader()
                controllers[leader.leader].kill()
                print("killed the controller that leads")
            if len(counts) == 60:
                break
        pressing.cancel()
    ordered = [counts[time] for time in sorted(counts)]
    print("the count went on:", ordered == list(range(ordered[0], ordered[0] + 60)))


controllers = {name: start(name) for name in ("controller-a", "controller-b")}
try:
    asyncio.run(watch(controllers))
finally:
    for controller in controllers.values():
        controller.kill()
