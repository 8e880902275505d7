"""What a sensor with one durable event a second writes to its disk, and its reader.

With and without a linger of 10 s.

Five of each run side by side, for long enough that the row log of a sensor without a linger is full once.
Before, each log grows to its full size, which otherwise takes the first hour of a sensor's life and costs two
more blocks for each write.
"""

from statistics import median
from typing import Final

import meshfold as mf
from benchmarks.workloads.bench import WAIT_S, Bench, Comparison, Member, on_the_beat

__all__ = ("measure",)

LINGERS: Final = {"prompt": None, "delayed": "10s"}
#: Slow enough that a reader saves its position for each event.
GROWTH_HZ: Final = 5


def _route(sensor: str) -> mf.Route[int]:
    return mf.route(sensor, "tank", "level", int, retention="7d", linger=LINGERS[sensor.split("-")[0]])


class Sensor(Member):
    """Publishes."""

    async def run(self, seconds: float) -> None:
        level = _route(self.node.name)
        await on_the_beat(1, seconds, lambda number: self.node.publish(level, number))

    async def grow_log(self, seconds: float) -> None:
        level = _route(self.node.name)
        await on_the_beat(GROWTH_HZ, seconds, lambda number: self.node.publish(level, number, until="local"))


class Historian(Member):
    """Handles the events."""

    async def read(self, sensor: str) -> None:
        @self.node.on(_route(sensor), name="read/{route}")
        async def historian(value: object) -> None:
            pass

        await historian.ready(WAIT_S)


def measure(*, quick: bool) -> list[Comparison]:
    """Measure the bytes that each process gives to the disk."""
    copies, warm_s, seconds = (1, 1, 1) if quick else (5, 60, 260)
    names = [f"{kind}-{number}" for kind in LINGERS for number in range(copies)]
    with Bench() as bench:
        sensors = [bench.member(name, Sensor) for name in names]
        for name, sensor in zip(names, sensors, strict=True):
            sensor.call("run", 1)
            bench.member(f"reader-of-{name}", Historian).call("read", name)
        for method, duration_s in (("grow_log", warm_s), ("run", seconds)):
            with bench.measuring("slow-sensor") as usage:
                for sensor in sensors:
                    sensor.begin(method, duration_s)
                for sensor in sensors:
                    sensor.result()

    def daily(prefix: str) -> float:
        written = (size for name, size in usage.written_bytes.items() if name.startswith(prefix))
        return usage.per_day(median(written)) / 1e6

    return [
        Comparison("disk writes of a sensor at 1 Hz", "MB/day", daily("prompt")),
        Comparison("disk writes of its reader", "MB/day", daily("reader-of-prompt")),
        Comparison("disk writes of that sensor with a linger of 10 s", "MB/day", daily("delayed")),
        Comparison("disk writes of its reader then", "MB/day", daily("reader-of-delayed")),
    ]
