"""What a query costs its node, by how the events are stored and by the form of the result."""

import tempfile
from pathlib import Path
from typing import Final

import meshfold as mf
from benchmarks.workloads.bench import WAIT_S, Bench, Comparison, Member
from benchmarks.workloads.history import BATCH, KEY, READINGS, STEP_NS, Plant, peak_mib
from benchmarks.workloads.kiln import Reading, reading

__all__ = ("measure",)

SINGLE: Final = mf.route("plant/kilns/single", Reading, retention="7d")
#: Each has the same events in its first minutes. In the long one, one event in `OLD_EVERY` is older.
SHORT, LONG = (mf.route(f"plant/kilns/{name}", Reading, retention="7d") for name in ("short", "long"))
OLD_EVERY: Final = 6000
MINUTE_NS: Final = 60 * 10**9


class Writer(Plant):
    """Also stores events in entries of their own, and old events among new ones."""

    async def fill_singly(self, events: int) -> None:
        for number in range(events):
            value = reading(number)
            await self.node.publish(SINGLE, value, key=value.machine, time=number * STEP_NS, until="broker")

    async def fill_with_old(self, is_long: bool, events: int) -> None:
        route = LONG if is_long else SHORT
        shared = await self.node.bridge.share(route).ready(WAIT_S)
        values = [reading(number) for number in range(BATCH)]
        for start in range(0, events, BATCH):
            numbers = range(start, start + BATCH)
            times = [0 if is_long and not number % OLD_EVERY else number * STEP_NS + 1 for number in numbers]
            self.node.bridge.graph.publish_many(
                route, values, times=times, keys=[value.machine for value in values]
            )
            await shared.reached("broker", WAIT_S)


class Reader(Member):
    """Each method returns its number of rows."""

    async def single(self, key: str | None) -> int:
        return len(await self.node.history(SINGLE, key=key))

    async def minute(self, is_long: bool) -> int:
        route = LONG if is_long else SHORT
        return len(await self.node.history(route, key=KEY, since=MINUTE_NS, until=2 * MINUTE_NS))

    async def to_arrow(self, limit: int | None) -> int:
        return len((await self.node.history(READINGS, limit=limit)).to_arrow())

    async def export(self, extension: str, until_ns: int | None) -> int:
        with tempfile.TemporaryDirectory() as folder:
            path = Path(folder) / f"readings.{extension}"
            return (await self.node.export(READINGS, path, until=until_ns)).events


def measure(*, quick: bool) -> list[Comparison]:
    """Measure the CPU time and the memory of the reader."""
    entries, events = (200, 4 * BATCH) if quick else (50_000, 1_000_000)
    with Bench() as bench:
        writer = bench.member("plant", Writer)
        writer.call("fill_singly", entries)
        writer.call("fill", 0, events)
        writer.call("fill_with_old", False, max(4 * BATCH, events // 10))
        writer.call("fill_with_old", True, events)
        reader = bench.member("lab", Reader)

        def us_each(count: int, method: str, *arguments: object) -> float:
            with bench.measuring(f"reading-{method}") as usage:
                assert reader.call(method, *arguments)
            return usage.processor_s["lab"] / count * 1e6

        # These import the libraries, and load the keys and the indexes.
        reader.call("to_arrow", 1)
        reader.call("export", "parquet", 1)
        for is_long in (False, True):
            reader.call("minute", is_long)
        short_us, long_us = (us_each(1, "minute", is_long) for is_long in (False, True))
        return [
            Comparison("reading, single entries: one key", "µs/entry", us_each(entries, "single", KEY)),
            Comparison("reading, single entries: all", "µs/entry", us_each(entries, "single", None)),
            Comparison(
                "reading, one key and minute of a long route", "µs", long_us, "a tenth of it", short_us
            ),
            Comparison("reading, export to Parquet", "µs/event", us_each(events, "export", "parquet", None)),
            Comparison("reading, export to CSV", "µs/event", us_each(events, "export", "csv", None)),
            Comparison("reading, batches to Arrow", "µs/event", us_each(events, "to_arrow", None)),
            Comparison("reading, batches to Arrow: memory", "MiB", peak_mib(reader)),
        ]
