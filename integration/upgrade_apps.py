"""The apps of the upgrade rehearsal. As a script, it sends the messages that the gateway reads."""

import asyncio
import signal
import sys
from pathlib import Path

import nats

import meshfold as mf

KEYS = 8
PERIOD_S = 0.25
RESULTS = "results"

numbers = mf.route("gateway/line/numbers", int, retention="1d")
sums = mf.route("shared/line/sums", int, retention="1d")


async def worker(node: mf.Node, stop: asyncio.Event) -> None:
    """Sum up the numbers of each key, with checkpoints at the broker."""
    node.pipe(numbers).scan(lambda total, number: total + number, 0).into(
        sums, name="sums", partitions=4, lease="15s"
    )
    await stop.wait()


async def clerk(node: mf.Node, stop: asyncio.Event) -> None:
    """Write the sums of the other site to a file, with checkpoints on disk."""

    @node.on(sums.at_site("plant"))
    def save(event: mf.Event[int]) -> None:
        with Path(RESULTS).open("a") as file:
            file.write(f"{event.key} {event.value}\n")

    await stop.wait()


async def count(url: str) -> None:
    """Store consecutive numbers in a stream until SIGTERM, and print how many there were."""
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    async with await nats.connect(url) as client:
        stream = client.jetstream(timeout=60)
        await stream.add_stream(name="LINE", subjects=["line.>"])
        number = 0
        while not stop.is_set():
            await stream.publish(f"line.{number % KEYS}", b"%d" % number)
            number += 1
            await asyncio.sleep(PERIOD_S)
    sys.stdout.write(f"{number}\n")


if __name__ == "__main__":
    asyncio.run(count(sys.argv[1]))
