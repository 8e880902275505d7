"""A handler and a pipeline with failover catch up on events that were stored one at a time,
as those of a slow sensor are.

The pipeline has a window of ten values for each key. It was stopped while they were stored, and its start is
measured apart. The peer is an ordered consumer of nats-py.
"""

import struct
import time
from typing import Final

import nats
from nats.aio.msg import Msg

import meshfold as mf
from benchmarks.workloads.bench import WAIT_S, Bench, Comparison, Member, Usage, events_read, until

__all__ = ("measure",)

READINGS: Final = mf.route("plc/tags/all", float, retention="1d")
MEANS: Final = mf.route("work/tags/means", float, retention="1d")
WINDOW: Final = 10
_SAMPLE: Final = struct.Struct("<qd")


class Sensor(Member):
    """Stores the events."""

    async def fill(self, keys: int) -> None:
        names = [f"tag-{number % keys}" for number in range(WINDOW * keys)]
        shared = await self.node.bridge.share(READINGS).ready(WAIT_S)
        self.node.bridge.graph.publish_many(READINGS, [1.0] * len(names), keys=names)
        await shared.reached("broker", WAIT_S)

    async def store_singly(self, events: int, keys: int) -> None:
        for number in range(events):
            await self.node.publish(READINGS, number * 0.37, key=f"tag-{number % keys}", until="broker")


class Reader(Member):
    """Reads them, in a handler or in a pipeline."""

    async def read(self, events: int) -> None:
        """Continue where the last call has stopped."""
        values: list[float] = []

        @self.node.on(READINGS, batch=1024)
        async def historian(batch: list[float]) -> None:
            values.extend(batch)

        await until(lambda: len(values) >= events)
        await historian.close()

    async def work(self, events: int) -> None:
        """Run until so many events were read in all runs."""

        @self.node.pipeline("means", failover=True, lease="30s", state_bytes=60 << 20)
        def means(graph: mf.Graph) -> None:
            graph.pipe(READINGS).sliding_count_window(WINDOW, aggregate=mf.mean()).into(MEANS)

        await until(lambda: events_read(means) >= events)
        await means.close()


class Consumer:
    """Both ends of the peer."""

    async def store(self, url: str, events: int) -> None:
        self.stream = (await nats.connect(url)).jetstream()
        await self.stream.add_stream(name="plc", subjects=["plc.>"])
        for number in range(events):
            await self.stream.publish_async(
                f"plc.tag-{number % 2000}", _SAMPLE.pack(time.time_ns(), number * 0.37)
            )
        await self.stream.publish_async_completed()

    async def read(self, events: int) -> None:
        values: list[object] = []

        async def take(message: Msg) -> None:
            values.append(_SAMPLE.unpack(message.data))

        await self.stream.subscribe("plc.>", cb=take, ordered_consumer=True)
        await until(lambda: len(values) >= events)


def _peer(events: int) -> Usage:
    with Bench() as bench:
        url = bench.plain_broker()
        consumer = bench.role("consumer", Consumer)
        consumer.call("store", url, events)
        with bench.measuring("consumer") as usage:
            consumer.call("read", events)
    return usage


def measure(*, quick: bool) -> list[Comparison]:
    """Measure both readers. The state of 14,000 keys has about 20 MB."""
    events, keys = (50, 10) if quick else (6000, 14_000)
    filled = WINDOW * keys
    with Bench() as bench:
        sensor = bench.member("plc", Sensor)
        reader = bench.member("office", Reader, works=True)
        sensor.call("fill", keys)
        reader.call("read", filled)
        reader.call("work", filled)
        with bench.measuring("start") as start:
            reader.call("work", filled)
        sensor.call("store_singly", events, keys)
        with bench.measuring("reader") as reading:
            reader.call("read", events)
        with bench.measuring("pipeline") as working:
            reader.call("work", filled + events)
    theirs = _peer(events).us_each(events)
    working_us = working.us_each(events) - start.us_each(events)
    return [
        Comparison("catching up: a reader", "µs/event", reading.us_each(events), "nats-py", theirs),
        Comparison("catching up: a pipeline with a large state", "µs/event", working_us, "nats-py", theirs),
        Comparison("start and stop of that pipeline", "ms", start.us_each(1000)),
    ]
