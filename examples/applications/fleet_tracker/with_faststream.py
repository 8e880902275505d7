"""The same program with FastStream, for comparison. It has no permissions, and manages its own timers.

Run `nats-server -js` first.
"""

import asyncio
import os
from dataclasses import dataclass

from faststream import AckPolicy, Path
from faststream.nats import ConsumerConfig, JStream, NatsBroker


@dataclass
class Position:
    km: float


positions = JStream("positions", subjects=["fleet.*.position"], max_age=86_400)
url = os.environ.get("NATS_URL", "nats://localhost:4222")
tracker = NatsBroker(url, logger=None)
news = asyncio.Queue[str]()
silent = asyncio.Queue[str]()
timers: dict[str, asyncio.TimerHandle] = {}


@tracker.subscriber(
    "fleet.{vehicle}.position",
    stream=positions,
    durable="save",
    pull_sub=True,
    max_workers=20,
    ack_policy=AckPolicy.NACK_ON_ERROR,
    config=ConsumerConfig(max_deliver=5),
)
async def save(position: Position, vehicle: str = Path()) -> None:
    if vehicle in timers:
        timers[vehicle].cancel()
    timers[vehicle] = asyncio.get_running_loop().call_later(1, silent.put_nowait, vehicle)
    await news.put(f"{vehicle} is at {position.km} km")  # await db.insert(...)


async def main() -> None:
    async with tracker:
        await tracker.start()
        for vehicle in ("truck-1", "truck-2"):
            async with NatsBroker(url, logger=None) as truck:
                await truck.publish(Position(12.5), f"fleet.{vehicle}.position", stream="positions")
                print(await news.get())
            print(await silent.get(), "is silent")


asyncio.run(main())
