"""A pipeline with failover and a running total for each of many keys,
while 1,000 events a second have random keys.

The peer is the design of Kafka Streams and Quix Streams on plain JetStream:
every 20 ms it writes the changed keys to the broker and to its disk, and then the outputs. It has no standby.
"""

import asyncio
import os
import random
import sys
import time
from collections import Counter
from pathlib import Path
from statistics import median
from typing import Final

import msgspec
import nats
from nats.aio.msg import Msg

import meshfold as mf
from benchmarks.workloads.bench import WAIT_S, Bench, Comparison, Member, Usage, on_the_beat, until
from meshfold.core import sum_, value

__all__ = ("measure", "measure_turns")

USE: Final = mf.route("meters/power/use", int, retention="1d")
TOTALS: Final = mf.route("work/power/totals", int, retention="1d")
HERTZ: Final = 100
BATCH: Final = 10
LEASE_S: Final = 2
COMMIT_S: Final = 0.02
FILL_BATCH: Final = 50_000
STATE_BYTES: Final = 256 << 20
TICK_S: Final = 0.005


def _meter(number: int) -> str:
    return f"meter-{number:07}"


def _some_meters(keys: int) -> list[str]:
    return [_meter(random.randrange(keys)) for _ in range(BATCH)]


class Meters(Member):
    """Publishes the events, and reads the totals."""

    async def fill(self, keys: int) -> None:
        self.delays_ns: list[int] = []
        self.node.bridge.graph.observe(
            TOTALS, lambda event: self.delays_ns.append(time.time_ns() - event.time)
        )
        self.node.bridge.read(TOTALS, since="first")
        shared = await self.node.bridge.share(USE).ready(WAIT_S)
        for first in range(0, keys, FILL_BATCH):
            names = [_meter(number) for number in range(first, min(keys, first + FILL_BATCH))]
            self.node.bridge.graph.publish_many(USE, [0] * len(names), keys=names)
            await shared.reached("broker", WAIT_S)

    async def run(self, keys: int, seconds: float) -> float:
        """Return the median delay of the totals, in seconds."""
        self.delays_ns.clear()
        publish = self.node.bridge.graph.publish_many
        await on_the_beat(HERTZ, seconds, lambda _: publish(USE, [1] * BATCH, keys=_some_meters(keys)))
        await until(lambda: len(self.delays_ns) >= round(HERTZ * seconds) * BATCH)
        return median(self.delays_ns) / 1e9


class Worker(Member):
    """Runs the pipeline, or stands by."""

    async def declare(self) -> None:
        @self.node.pipeline("totals", failover=True, lease=f"{LEASE_S}s", state_bytes=STATE_BYTES)
        def totals(graph: mf.Graph) -> None:
            graph.pipe(USE).scan(sum_()).filter(value > 0).into(TOTALS)

        await totals.ready(WAIT_S)

    def watch_turns(self) -> None:
        """Measure how late a timer of the node's event loop fires. That includes waiting for a processor."""
        loop = asyncio.get_running_loop()
        self._longest_s = 0.0

        def tick(due_s: float) -> None:
            self._longest_s = max(self._longest_s, loop.time() - due_s)
            loop.call_later(TICK_S, tick, loop.time() + TICK_S)

        tick(loop.time())

    def longest_turn_s(self) -> float:
        """Return the longest delay since the last call."""
        longest_s, self._longest_s = self._longest_s, 0.0
        return longest_s


class Changelog:
    """Either end of the peer."""

    async def connect(self, url: str) -> None:
        self.stream = (await nats.connect(url)).jetstream()
        await self.stream.add_stream(name="power", subjects=["power.>"])

    async def work(self, folder: Path) -> None:
        totals: Counter[str] = Counter()
        self.outputs: list[tuple[str, int]] = []

        async def add(message: Msg) -> None:
            for name in msgspec.msgpack.decode(message.data):
                totals[name] += 1
                self.outputs.append((name, totals[name]))

        await self.stream.subscribe("power.use", cb=add, ordered_consumer=True)
        self.committing = asyncio.create_task(
            self._commit(os.open(folder / "changes", os.O_WRONLY | os.O_CREAT))
        )

    async def _commit(self, file: int) -> None:
        while True:
            await asyncio.sleep(COMMIT_S)
            if outputs := self.outputs:
                self.outputs = []
                changes = msgspec.msgpack.encode(dict(outputs))
                await self.stream.publish("power.changes", changes)
                if sys.platform != "linux":
                    raise OSError("this needs Linux")
                os.write(file, changes)
                os.fdatasync(file)
                await self.stream.publish("power.totals", msgspec.msgpack.encode(outputs))

    async def run(self, keys: int, seconds: float) -> None:
        totals: list[object] = []

        async def take(message: Msg) -> None:
            totals.extend(msgspec.msgpack.decode(message.data))

        await self.stream.subscribe("power.totals", cb=take, ordered_consumer=True)
        send = self.stream.publish_async
        await on_the_beat(
            HERTZ, seconds, lambda _: send("power.use", msgspec.msgpack.encode(_some_meters(keys)))
        )
        await until(lambda: len(totals) >= round(HERTZ * seconds) * BATCH)


def _peer(keys: int, seconds: float) -> Usage:
    with Bench() as bench:
        url = bench.plain_broker()
        meters, worker = (bench.role(name, Changelog) for name in ("meters", "worker"))
        for role in (meters, worker):
            role.call("connect", url)
        worker.call("work", bench.folder)
        with bench.measuring("changelog") as usage:
            meters.call("run", keys, seconds)
    return usage


def _ours(keys: int, seconds: float) -> tuple[Usage, float, float]:
    """Return the steady state with its delay, and the seconds from a kill to the next output."""
    with Bench() as bench:
        meters = bench.member("meters", Meters)
        worker, standby = (bench.member(name, Worker, works=True) for name in ("worker", "standby"))
        meters.call("fill", keys)
        worker.call("declare")
        meters.call("run", keys, 1 / HERTZ)
        standby.call("declare")
        # The standby learns of the state, and reads it.
        meters.call("run", keys, seconds)
        with bench.measuring(f"state-{keys}") as usage:
            delay_s = meters.call("run", keys, seconds)
        bench.kill("worker", worker)
        with bench.measuring(f"takeover-{keys}") as takeover:
            meters.call("run", keys, 1 / HERTZ)
    return usage, delay_s, takeover.seconds


def measure_turns(*, quick: bool) -> list[Comparison]:
    """Measure the longest turn of the event loop of a worker and its standby, with two million keys."""
    keys, seconds = (2000, 0.2) if quick else (2_000_000, 20.0)
    turns_s: dict[str, float] = {}
    with Bench() as bench:
        meters = bench.member("meters", Meters)
        names = ("worker", "standby", "replacement")
        worker, standby, replacement = (bench.member(name, Worker, works=True) for name in names)
        meters.call("fill", keys)
        for role in (worker, standby):
            role.call("watch_turns")
            role.call("declare")
        meters.call("run", keys, 1 / HERTZ)
        turns_s["while the state grows"] = max(role.call("longest_turn_s") for role in (worker, standby))
        meters.call("run", keys, seconds)
        turns_s["at 1,000 events a second"] = max(role.call("longest_turn_s") for role in (worker, standby))
        memory_bytes = bench.resident_bytes("worker")
        bench.kill("worker", worker)
        # After a few seconds, a new leader rewrites the whole state.
        meters.call("run", keys, seconds)
        turns_s["in a takeover by the standby"] = standby.call("longest_turn_s")
        bench.kill("standby", standby)
        replacement.call("watch_turns")
        replacement.call("declare")
        meters.call("run", keys, seconds)
        turns_s["in a takeover by a new node"] = replacement.call("longest_turn_s")
    return [
        *(Comparison(f"{keys:,} keys: longest turn {when}", "ms", 1e3 * s) for when, s in turns_s.items()),
        Comparison(f"{keys:,} keys: memory of the worker", "MB", memory_bytes / 1e6),
    ]


def measure(*, quick: bool) -> list[Comparison]:
    """Measure the cost with 100,000 keys, and the delays with a million."""
    many, most, seconds = (1000, 2000, 0.2) if quick else (100_000, 1_000_000, 5.0)
    events = round(HERTZ * seconds) * BATCH
    theirs = _peer(many, seconds)
    ours, _, _ = _ours(many, seconds)
    _, delay_s, takeover_s = _ours(most, seconds)
    peer = "a changelog on JetStream"
    return [
        Comparison(
            f"{many:,} keys: to the broker",
            "B/event",
            ours.broker_bytes / events,
            peer,
            theirs.broker_bytes / events,
        ),
        Comparison(f"{many:,} keys", "µs/event", ours.us_each(events), peer, theirs.us_each(events)),
        Comparison(f"{most:,} keys: delay", "ms", delay_s * 1e3),
        Comparison(
            f"{most:,} keys: next output after kill -9", "ms", takeover_s * 1e3, "the lease", LEASE_S * 1e3
        ),
    ]
