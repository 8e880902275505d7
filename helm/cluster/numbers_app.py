"""The apps of the cluster test.

One publishes 1,000 numbers a second. Another counts them without the help of the mesh.
"""

import asyncio
import json
import time
from pathlib import Path

from meshfold.core import Event, Schema, route
from meshfold.mesh import Node

NUMBERS = route("line", "test", "number", schema=Schema.int())
RATE = 1000


async def publish(node: Node, stop: asyncio.Event) -> None:
    """Publish consecutive numbers."""
    await node.bridge.share(NUMBERS).ready(120)
    begun = time.monotonic()
    sent = 0
    while not stop.is_set():
        await asyncio.sleep(0.05)
        due = int((time.monotonic() - begun) * RATE)
        node.bridge.graph.publish_many(NUMBERS, list(range(sent, due)))
        sent = due


async def count(node: Node, stop: asyncio.Event) -> None:
    """Keep the counts of received, missing and repeated numbers in the file `ledger`."""
    ledger = {"received": 0, "missing": 0, "repeated": 0}
    last: dict[bytes, int] = {}

    def note(event: Event[int]) -> None:
        step = event.value - last.get(event.incarnation, event.value - 1)
        last[event.incarnation] = event.value
        ledger["received"] += 1
        ledger["missing"] += max(step - 1, 0)
        ledger["repeated"] += step < 1

    def save() -> None:
        Path("ledger.new").write_text(json.dumps(ledger))
        Path("ledger.new").replace("ledger")

    with node.bridge.graph.observe(NUMBERS, note):
        node.bridge.read(NUMBERS)
        while not stop.is_set():
            await asyncio.to_thread(save)
            await asyncio.sleep(0.5)


async def bill(node: Node, stop: asyncio.Event) -> None:
    """Publish the number of this start as an order. List the orders that this pod handles in /tmp/handled."""
    orders = route(f"{node.name}/shop/orders", int, retention="1d")

    @node.on(orders, name="bill")
    def handle(order: int) -> None:
        _append(Path("/tmp/handled"), order)

    await node.publish(orders, _append(Path("starts"), 1), until="broker", timeout="120s")


def _append(path: Path, number: int) -> int:
    """Append a line to a file, and return how many it has."""
    with path.open("a") as file:
        file.write(f"{number}\n")
    return len(path.read_text().split())
