"""The apps for the nodes of the container tests: one sends numbered events, and the other one receives them.

Both write a ledger of the events. The tests compare these ledgers with the accounting of the mesh.
"""

import asyncio
import contextlib
import os
from pathlib import Path
from typing import Any

from meshfold.core import Event, Schema, route
from meshfold.mesh import Node

LEDGER = Path(os.environ["HOME"]) / "ledger"
READY_S = 60.0
PACE_S = 0.02

#: The numbers begin at 1 in each incarnation of the edge node.
NUMBERS = route("edge", "test", "number", schema=Schema.int())
#: An encrypted route, and a route without encryption.
#: The second one shows that the test can find plaintext on the network.
SECRET = route("edge", "test", "secret", schema=Schema.str())
OPEN = route("edge", "test", "open", schema=Schema.str(), secrecy="none")


async def count(node: Node, stop: asyncio.Event) -> None:
    """Publish numbers. Each one is written to the ledger before it is published."""
    for r in (NUMBERS, SECRET, OPEN):
        await node.bridge.share(r).ready(READY_S)
    number = 0
    with LEDGER.open("a") as ledger:
        while not stop.is_set():
            number += 1
            ledger.write(f"{node.incarnation} {number}\n")
            ledger.flush()
            node.bridge.graph.publish(NUMBERS, number)
            node.bridge.graph.publish(SECRET, os.environ["CANARY_SECRET"])
            node.bridge.graph.publish(OPEN, os.environ["CANARY_OPEN"])
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(stop.wait(), PACE_S)


async def collect(node: Node, stop: asyncio.Event) -> None:
    """Read the numbers, and write each one to the ledger when it arrives."""
    with LEDGER.open("a") as ledger:

        def note(event: Event[Any]) -> None:
            ledger.write(f"{node.incarnation} {event.incarnation.hex()} {event.value}\n")
            ledger.flush()

        with node.bridge.graph.observe(NUMBERS, note):
            for r in (NUMBERS, SECRET, OPEN):
                node.bridge.read(r)
            await stop.wait()
