"""One of two controllers. Both compute the averages; only the leader publishes. Started by main.py."""

import asyncio
import sys
from collections import deque

from meshfold.core import Event, Schema, route
from meshfold.core.errors import NotLeader
from meshfold.core.operators.expressions import mean
from meshfold.mesh import Node

load = route("press-1", "hydraulics", "load", schema=Schema.float("kN"))
average = route("line-7", "hydraulics", "average", schema=Schema.float("kN"))
overload = route("line-7", "hydraulics", "overload", schema=Schema.int("s"))


async def publish_while_leading(node: Node, averages: deque[Event[float]]) -> None:
    async with node.election("line-7").lead(lease=1.0):
        while True:
            while averages:
                event = averages.popleft()
                # Continue after the latest published event, whichever controller published it.
                last = node.graph.latest(overload)
                if last is None or event.time > last.time:
                    before = last.value if last is not None else 0
                    node.graph.publish(overload, before + 1 if event.value > 90 else 0, time=event.time)
            await asyncio.sleep(0.02)


async def main(name: str) -> None:
    async with Node.open(name) as node:
        # Both controllers compute all averages, so either can take over. The standby keeps the latest thousand.
        averages: deque[Event[float]] = deque(maxlen=1000)
        node.graph.observe(average, averages.append)
        node.graph.pipe(load).window(width="1s", aggregate=mean()).into(average)
        for bridge in (node.share(overload), node.read(overload), node.read(load)):
            await bridge.ready(60)
        print("ready", flush=True)
        while True:
            try:
                await publish_while_leading(node, averages)
            except NotLeader:
                continue  # the other controller leads now; wait for the next election


asyncio.run(main(sys.argv[1]))
