"""The programs of the two sites. Started by run.sh."""

import asyncio
import sys
from datetime import UTC, datetime, timedelta

import meshfold as mf

fuel = mf.route("engine/fuel/used", int, retention="30d")
MINUTES = 23 * 60


async def measure() -> None:
    departure = datetime.now(UTC) - timedelta(minutes=MINUTES)
    async with mf.Node.open("engine") as node:
        times = [departure + timedelta(minutes=minute) for minute in range(MINUTES)]
        await asyncio.gather(*(node.publish(fuel, 4, time=time, until="broker") for time in times))


async def report() -> None:
    async with mf.Node.open("office") as node:
        readings = node.pipe(fuel.at_site("ship")).stream(since="first")
        litres = [await anext(readings) for _ in range(MINUTES)]
        print(f"the harbour has {len(litres)} readings: {sum(litres)} l")


asyncio.run(measure() if sys.argv[1] == "measure" else report())
