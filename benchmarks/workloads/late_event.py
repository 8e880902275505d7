"""One reading arrives late among many stored ones, and the row of its hour in PostgreSQL is corrected.

A hundred meters report each minute, and a pipeline sums their hours.
"""

import statistics
import time
from typing import Final

import meshfold as mf
from benchmarks.workloads.bench import WAIT_S, Bench, Comparison, Member, Role, Usage, events_read, until
from benchmarks.workloads.gateways.plant import Plant
from meshfold.connectors import Postgres

__all__ = ("measure",)

KWH: Final = mf.route("meters/power/kwh", float, retention="30d")
HOURS: Final = mf.route("office/power/hours", float, retention="30d")
METERS: Final = 100
MINUTE_NS: Final = 60 * 10**9
HOUR_NS: Final = 60 * MINUTE_NS
#: The late readings of one measurement.
RUNS: Final = 5
#: Seconds for the processes to finish their background work.
QUIET_S: Final = 3.0
_SUM: Final = "SELECT sum(value) FROM hours WHERE NOT provisional"


class Meters(Member):
    """Publishes the readings."""

    async def fill(self, hours: int) -> None:
        self.start_ns = (time.time_ns() // HOUR_NS - hours - 1) * HOUR_NS
        keys = [f"meter-{number}" for number in range(METERS)]
        for hour in range(hours + 1):
            minutes = range(60 * hour, 60 * hour + (60 if hour < hours else 1))
            times = [self.start_ns + minute * MINUTE_NS for minute in minutes for _ in keys]
            await self.node.publish_many(KWH, [1.0] * len(times), keys=keys * len(minutes), times=times)
        await self.node.publish(KWH, 0.0, key=keys[0], time=self.start_ns + hours * HOUR_NS, until="broker")

    async def publish_late(self, hour: int, meter: int) -> None:
        await self.node.publish(KWH, 1000.0, key=f"meter-{meter}", time=self.start_ns + hour * HOUR_NS)


class Office(Member):
    """Computes the hours, and writes them to the table."""

    async def bill(self, url: str, events: int) -> None:
        hours = self.node.pipe(KWH).tumbling_window("1h", aggregate=mf.sum_()).into(HOURS, name="bill")
        self.node.sink("table", Postgres(url, table="hours"), of=HOURS)
        await until(lambda: events_read(hours) >= events, 10 * WAIT_S)


def _correct(hours: int) -> list[Usage]:
    """Return what each late reading has cost."""
    usages: list[Usage] = []
    with Bench() as bench:
        plant = Role(Plant)
        bench.callback(plant.kill)
        bench.callback(plant.call, "stop")
        url = f"postgresql://plant@127.0.0.1:{plant.call('start_database')}/postgres"
        meters = bench.member("meters", Meters)
        meters.call("fill", hours)
        kwh = 60.0 * METERS * hours
        bench.member("office", Office).call("bill", url, int(kwh))
        for run in range(RUNS):
            time.sleep(QUIET_S)
            plant.call("wait_for_answer", _SUM, kwh)
            kwh += 1000.0
            with bench.measuring(f"late-{hours}") as usage:
                meters.call("publish_late", run * hours // RUNS, run)
                plant.call("wait_for_answer", _SUM, kwh)
            usages.append(usage)
    return usages


def measure(*, quick: bool) -> list[Comparison]:
    """Measure the median of five late readings, among 100,000 and among a million."""
    few, many = (_correct(hours) for hours in ((1, 2) if quick else (17, 167)))
    few_ms, many_ms = (statistics.median(own.us_each(1000) for own in usages) for usages in (few, many))
    return [
        Comparison("one late reading among a million", "CPU ms", many_ms, "among 100,000", few_ms),
        Comparison("until its row is corrected", "s", statistics.median(own.seconds for own in many)),
    ]
