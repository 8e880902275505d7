"""Queries on a route with 10 million records of 100 keys, beside DuckDB on a local Parquet file.

Each key has one event per second. The targets: an hour fetches at most 3 times its own bytes plus 8 MiB, one
event by id fetches at most 8 MiB, and all events of one key are read within 200 MiB of memory. The broker
needs 1.5 GB of disk space.
"""

import re
from pathlib import Path
from typing import Any, Final

import meshfold as mf
from benchmarks.workloads.bench import WAIT_S, Bench, Comparison, Member, Role, Usage
from benchmarks.workloads.kiln import KEYS, Reading, reading

__all__ = ("BATCH", "KEY", "READINGS", "STEP_NS", "Plant", "measure", "peak_mib")

READINGS: Final = mf.route("plant/kilns/readings", Reading, retention="7d", retention_bytes=4 << 30)
KEY: Final = "kiln-7"
BATCH: Final = 4000
STEP_NS: Final = 10**9 // KEYS
MIB: Final = 2**20


def peak_mib(role: Role) -> float:
    """Return the most memory that a process has had."""
    status = Path(f"/proc/{role.process.pid}/status").read_text()
    return int(re.findall(r"VmHWM:\s+(\d+)", status)[0]) / 1024


class Plant(Member):
    """Stores the events."""

    async def fill(self, first: int, end: int) -> str:
        """Return the id of the last event."""
        shared = await self.node.bridge.share(READINGS).ready(WAIT_S)
        values = [reading(number) for number in range(BATCH)]
        keys = [value.machine for value in values]
        for start in range(first, end, BATCH):
            times = list(range(start * STEP_NS, (start + BATCH) * STEP_NS, STEP_NS))
            self.node.bridge.graph.publish_many(READINGS, values, times=times, keys=keys)
            await shared.reached("broker", WAIT_S)
        last = self.node.bridge.graph.latest(READINGS)
        assert last is not None
        return last.id


class Ours(Member):
    """Queries the store. Each method returns its number of rows."""

    async def by_time(self, first: int, count: int) -> int:
        return len(await self.node.history(READINGS, since=first * STEP_NS, until=(first + count) * STEP_NS))

    async def by_id(self, event_id: str, number: int) -> int:
        return (await self.node.diagnostics.why(event_id)).stored

    async def by_key(self) -> int:
        page = await self.node.history(READINGS, key=KEY, limit=10_000)
        rows = len(page)
        while page.cursor is not None:
            page = await self.node.history(READINGS, key=KEY, limit=10_000, cursor=page.cursor)
            rows += len(page)
        return rows

    async def latest(self) -> int:
        return len(await self.node.latest(READINGS))


class Peer:
    """Runs the same queries in DuckDB, and also returns the rows as Python objects."""

    def connect(self, path: Path) -> None:
        import duckdb

        self._database: Any = duckdb.connect()
        self._database.execute("set enable_progress_bar = false")
        self._path = str(path)

    def fill(self, events: int) -> None:
        self._database.sql(
            "select i as id, i * $step as time, 'kiln-' || i % $keys as machine, i // 500 as batch,"
            " round(826 + 87 * random(), 2) as celsius, round(1.9 + random() / 5, 2) as bar,"
            " 1400 + i % 97 as rpm, round(29 + 3 * random(), 2) as amps, 'firing' as state,"
            " false as door_open from range($events) as numbers(i)",
            params={"step": STEP_NS, "keys": KEYS, "events": events},
        ).write_parquet(self._path)

    def _rows(self, condition: str) -> int:
        return len(self._database.read_parquet(self._path).filter(condition).fetchall())

    def by_time(self, first: int, count: int) -> int:
        return self._rows(f"time >= {first * STEP_NS} and time < {(first + count) * STEP_NS}")

    def by_id(self, event_id: str, number: int) -> int:
        return self._rows(f"id = {number}")

    def by_key(self) -> int:
        return self._rows(f"machine = '{KEY}'")

    def latest(self) -> int:
        return len(
            self._database.read_parquet(self._path)
            .aggregate("arg_max(columns(*), time)", "machine")
            .fetchall()
        )


def _run(bench: Bench, role: Role, events: int, hour: int, event_id: str) -> tuple[dict[str, Usage], float]:
    """Return the usage of each query, and the peak memory up to the query by key."""

    def query(rows: int, method: str, *arguments: object) -> Usage:
        with bench.measuring(f"history-{method}") as usage:
            assert role.call(method, *arguments) == rows
        return usage

    role.call("by_time", 0, 1)
    usages = {
        "one event by id": query(1, "by_id", event_id, events // 2),
        "one key of 100": query(events // KEYS, "by_key"),
    }
    memory_mib = peak_mib(role)
    usages["latest of each key"] = query(KEYS, "latest")
    usages["one hour"] = query(hour, "by_time", events // 2, hour)
    return usages, memory_mib


def measure(*, quick: bool) -> list[Comparison]:
    """Measure the CPU time of all processes, the traffic of the broker, and the memory of the reader."""
    events, hour = (4 * BATCH, BATCH) if quick else (10_000_000, 3600 * KEYS)
    with Bench() as bench:
        plant = bench.member("plant", Plant)
        with bench.measuring("history-fill") as filling:
            event_id = plant.call("fill", 0, events // 2)
            plant.call("fill", events // 2, events)
        ours, our_mib = _run(bench, bench.member("lab", Ours), events, hour, event_id)
    with Bench() as bench:
        writer, reader = (bench.role(name, Peer) for name in ("writer", "reader"))
        for role in (writer, reader):
            role.call("connect", bench.folder / "readings.parquet")
        writer.call("fill", events)
        bench.kill("writer", writer)
        theirs, their_mib = _run(bench, reader, events, hour, event_id)
    rows = [
        Comparison(f"history, {name}: CPU", "ms", usage.us_each(1000), "DuckDB", theirs[name].us_each(1000))
        for name, usage in ours.items()
    ]
    rows += [
        Comparison(f"history, {name}: fetched", "MiB", usage.network_bytes / MIB)
        for name, usage in ours.items()
    ]
    return [
        *rows,
        Comparison("history, one hour: uploaded", "MiB", filling.network_bytes * hour / events / MIB),
        Comparison("history, one key of 100: memory", "MiB", our_mib, "DuckDB", their_mib),
    ]
