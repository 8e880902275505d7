"""The apps of a mesh that is upgraded from 0.4. They run on both releases, and differ as a user's would.

Each app appends what it has published or handled to a file in the folder `RECORDS`. As a script, this module
sends the messages that the gateway reads.
"""

import asyncio
import itertools
import os
import sys
import time
from pathlib import Path
from typing import Any

import nats

import meshfold as mf
from meshfold.core.errors import MeshfoldError

IS_UPGRADED = hasattr(mf.Node, "publish_many")
WINDOW_S = 20
PERIOD_S = 0.1
#: The truck measures faster, and fills its outbox within a minute.
TRUCK_PERIOD_S = 0.02
SMALL_OUTBOX_BYTES = 1 << 20
#: The worker of 0.4 rejects the multiples of this.
REJECTED = 97

READINGS = mf.route("{device}/line/readings", int, retention="1d")
TOTALS = mf.route("shared/line/totals", int, retention="1d")
_SHREDDABLE: dict[str, Any] = {} if IS_UPGRADED else {"shreddable": True}
SHIFTS = mf.route("sensor/line/shifts", str, retention="1d", **_SHREDDABLE)


def _record(name: str, line: str) -> None:
    with Path(os.environ.get("RECORDS", "."), name).open("a") as file:
        file.write(f"{line}\n")


async def measure(node: mf.Node, stop: asyncio.Event) -> None:
    """Publish readings, and record each one that the node has accepted."""
    route = READINGS.of(node.name)
    if node.name == "truck":
        bridge: Any = getattr(node, "bridge", node)
        bridge.share(route, outbox_bytes=SMALL_OUTBOX_BYTES)
    if node.name == "sensor":
        node.publish(SHIFTS, "begun")
    while not stop.is_set():
        time_ns = time.time_ns()
        value = time_ns // 1000 % 10_000
        stored = node.publish(route, value, time=time_ns, timeout="2s")
        _record(f"measured-{node.name}", f"{node.name},{time_ns},{value}")
        try:
            await stored
        except MeshfoldError as error:
            _record(f"waits-{node.name}", str(error))
        await asyncio.sleep(TRUCK_PERIOD_S if node.name == "truck" else PERIOD_S)


async def work(node: mf.Node, stop: asyncio.Event) -> None:
    """Sum up the readings of each device in windows, and handle each reading."""
    readings: Any = node.pipe(READINGS)
    window = (
        readings.tumbling_window
        if IS_UPGRADED
        else lambda width, **more: readings.window(width=width, **more)
    )
    window(f"{WINDOW_S}s", aggregate=mf.sum_()).map(int).into(TOTALS, name="totals", failover=True)

    @node.on(READINGS, name="audit", failover=True)
    async def audit(event: mf.Event[int]) -> None:
        if event.value % REJECTED == 0 and not IS_UPGRADED:
            raise mf.Rejected("a multiple")
        _record("handled", f"{event.device},{event.time},{event.value}")


async def feed(url: str) -> None:
    """Store consecutive numbers in a stream."""
    async with await nats.connect(url) as client:
        stream = client.jetstream(timeout=60)
        await stream.add_stream(name="PRESS", subjects=["press.>"])
        for number in itertools.count():
            await stream.publish("press.strokes", b"%d" % number)
            await asyncio.sleep(PERIOD_S)


if __name__ == "__main__":
    asyncio.run(feed(sys.argv[1]))
