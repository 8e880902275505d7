"""A plant with 2,000 tags at 1 Hz and 20 at 200 Hz.

A scan every 5 ms publishes 30 floats, each by a call of its own.

One reader takes each value. The peers are nats-py, live and on JetStream.
"""

import struct
import time
from typing import Final, Literal, TypeAlias

import nats
from nats.aio.msg import Msg
from nats.js.api import AckPolicy, ConsumerConfig

import meshfold as mf
from benchmarks.workloads.bench import WAIT_S, Bench, Comparison, Member, on_the_beat, until

__all__ = ("measure",)

Way: TypeAlias = Literal["live", "durable", "routes"]

HERTZ: Final = 200
#: The peer acknowledges after so many messages: ten times a second, as a handler saves its offset.
ACKNOWLEDGED: Final = 600
_SAMPLE: Final = struct.Struct("<qd")


class Tags:
    """The names of the tags, and the values that a reader has had."""

    def __init__(self) -> None:
        self.values: list[object] = []

    def name_tags(self, slow: int) -> None:
        self.slow = [f"slow-{number}" for number in range(slow)]
        self.fast = [f"fast-{number}" for number in range(slow // 100)]

    def scan(self, number: int) -> list[str]:
        return self.fast + self.slow[number % HERTZ :: HERTZ]

    def count(self, seconds: float) -> int:
        return sum(len(self.scan(number)) for number in range(round(HERTZ * seconds)))

    async def wait(self, count: int) -> None:
        await until(lambda: len(self.values) >= count)
        self.values.clear()


class Ours(Tags, Member):
    """Either end with Meshfold."""

    def _routes(self, way: Way) -> dict[str, mf.Route[float]]:
        if way == "routes":
            return {tag: mf.route("plc", "tags", tag, float) for tag in self.fast + self.slow}
        return {"": mf.route("plc/tags/all", float, retention="1d" if way == "durable" else None)}

    async def share(self, way: Way) -> None:
        self.routes = self._routes(way)
        for bridge in [self.node.bridge.share(route) for route in self.routes.values()]:
            await bridge.ready(WAIT_S)

    async def read(self, way: Way) -> None:
        routes = self._routes(way).values()
        if way == "durable":

            async def historian(batch: list[float]) -> None:
                self.values.extend(batch)

            for route in routes:
                await self.node.on(route, batch=1024, name="historian/{route}")(historian).ready(WAIT_S)
            return
        for route in routes:
            self.node.bridge.graph.observe(route, lambda event: self.values.append(event.value))
        for bridge in [self.node.bridge.read(route) for route in routes]:
            await bridge.ready(WAIT_S)

    async def run(self, seconds: float) -> None:
        publish = self.node.bridge.graph.publish
        keyed = self.routes.get("")

        def scan(number: int) -> None:
            for tag in self.scan(number):
                if keyed is None:
                    publish(self.routes[tag], number * 0.37)
                else:
                    publish(keyed, number * 0.37, key=tag)

        await on_the_beat(HERTZ, seconds, scan)


class Theirs(Tags):
    """Either end with nats-py."""

    async def connect(self, url: str) -> None:
        self.client = await nats.connect(url)
        self.stream = self.client.jetstream()

    async def share(self, way: Way) -> None:
        self.is_durable = way == "durable"
        if self.is_durable:
            await self.stream.add_stream(name="plc", subjects=["plc.>"])

    async def read(self, way: Way) -> None:
        async def take(message: Msg) -> None:
            self.values.append(_SAMPLE.unpack(message.data))
            if way == "durable" and not len(self.values) % ACKNOWLEDGED:
                await message.ack()

        if way == "durable":
            config = ConsumerConfig(ack_policy=AckPolicy.ALL, max_ack_pending=100_000)
            await self.stream.subscribe("plc.>", cb=take, durable="historian", manual_ack=True, config=config)
        else:
            await self.client.subscribe("plc.>", cb=take)
        await self.client.flush()

    async def run(self, seconds: float) -> None:
        publish = self.stream.publish_async if self.is_durable else self.client.publish

        async def scan(number: int) -> None:
            for tag in self.scan(number):
                await publish(f"plc.{tag}", _SAMPLE.pack(time.time_ns(), number * 0.37))

        await on_the_beat(HERTZ, seconds, scan)


def _us_each(way: Way, *, is_peer: bool, quick: bool) -> float:
    slow, seconds = (100, 0.2) if quick else (2000, 3.0)
    with Bench() as bench:
        if is_peer:
            url = bench.plain_broker()
            plc, panel = (bench.role(name, Theirs) for name in ("plc", "panel"))
            for role in (plc, panel):
                role.call("connect", url)
        else:
            plc, panel = (bench.member(name, Ours) for name in ("plc", "panel"))
        for role, method in ((plc, "share"), (panel, "read")):
            role.call("name_tags", slow)
            role.call(method, way)
        plc.call("run", seconds / 2)
        panel.call("wait", plc.call("count", seconds / 2))
        count = plc.call("count", seconds)
        with bench.measuring(f"plant-{way}-peer" if is_peer else f"plant-{way}") as usage:
            plc.call("run", seconds)
            panel.call("wait", count)
    return usage.us_each(count)


def measure(*, quick: bool) -> list[Comparison]:
    """Measure one keyed route, live and durable, and a live route for each tag."""
    live, durable = (_us_each(way, is_peer=True, quick=quick) for way in ("live", "durable"))
    cases: list[tuple[str, Way, str, float]] = [
        ("a plant on one keyed route, live", "live", "nats-py", live),
        ("a plant on one keyed route, durable", "durable", "JetStream", durable),
        ("a plant with a live route for each tag", "routes", "nats-py", live),
    ]
    return [
        Comparison(case, "µs/event", _us_each(way, is_peer=False, quick=quick), peer, theirs)
        for case, way, peer, theirs in cases
    ]
