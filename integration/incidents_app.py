"""Causes the three incidents of docs/guide/jaeger.md, prints the ids of their events as JSON, and ends."""

import asyncio
import json
import sys
import time

import meshfold as mf

LABELS = mf.route("line/boxes/label", str, retention="1d")
WEIGHTS = mf.route("office/boxes/weight", int, retention="1d")
CELSIUS = mf.route("line/oven/celsius", float, retention="1d")
MEANS = mf.route("office/oven/mean", float, retention="1d")
ALARMS = mf.route("office/oven/too-hot", bool, retention="1d")
UNSAMPLED = f"00-{'ab' * 16}-{'cd' * 8}-00"
#: The planted delay, which a search by duration must find.
LOOKUP_S = 0.4


def look_up_weight(label: str) -> int:
    """Fail for a label that is not a number, and be slow for one that is."""
    weight = int(label)
    time.sleep(LOOKUP_S)
    return weight


async def main() -> None:
    """Run both nodes."""
    async with mf.Node.open("line") as line, mf.Node.open("office") as office:
        weights = office.stream(WEIGHTS)
        alarms = office.stream(ALARMS)
        # The slow event also waits in the store, because its consumer starts late.
        slow = await line.publish(LABELS, "12", device="scanner-1", until="broker")

        @office.pipeline("weights", retry=mf.Retry(2))
        def weigh(graph: mf.Graph) -> None:
            graph.pipe(LABELS).map(look_up_weight).into(WEIGHTS)

        await anext(weights)
        failed = await line.publish(LABELS, "smudged", device="scanner-2", until="broker")
        await line.publish(LABELS, "13", device="scanner-2", traceparent=UNSAMPLED)
        await anext(weights)

        office.pipe(CELSIUS).sliding_count_window(4, aggregate=mf.mean(), full_only=True).into(
            MEANS, name="mean"
        )
        office.pipe(MEANS).map(mf.value > 300).into(ALARMS, name="limit")
        start = time.time_ns() - 4 * 10**9
        readings = [
            await line.publish(CELSIUS, value, device="oven-3", time=start + n * 10**9, traceparent=UNSAMPLED)
            for n, value in enumerate((201.0, 900.0, 199.0, 200.0))
        ]
        events = {"slow": slow, "failed": failed, "reading": readings[1], "alarm": await anext(alarms)}
    json.dump({name: event.id for name, event in events.items()}, sys.stdout)


if __name__ == "__main__":
    asyncio.run(main())
