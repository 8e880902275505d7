"""Analyse stored events with polars, and replay them through a changed pipeline to compare the results.

Needs: a running `meshfold up`, polars.
"""

import asyncio
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import polars

import meshfold as mf


@dataclass
class Trip:
    driver: str
    km: float


trips = mf.route("van/log/trips", Trip, retention="30d")
daily = mf.route("office/log/daily-km", float)
monday = datetime(2026, 3, 2, tzinfo=UTC)


def add_up(graph: mf.Graph, shortest_km: float = 0) -> None:
    distances = graph.pipe(trips).map(mf.field("km")).filter(mf.value >= shortest_km)
    distances.tumbling_window("1d", aggregate=mf.sum_()).into(daily)


async def fetch() -> mf.History[Trip]:
    async with mf.Node.open("van") as van:
        for hour, driver, km in (
            (8, "ada", 12),
            (15, "bob", 80),
            (33, "ada", 2),
            (40, "ada", 30),
            (57, "bob", 9),
        ):
            await van.publish(trips, Trip(driver, km), time=monday + timedelta(hours=hour), until="broker")
    async with mf.Node.open("lab") as lab:
        return await lab.history(trips, since=monday, until=monday + timedelta(days=2))


past = asyncio.run(fetch())
print(past, "with", len(past.gaps), "gaps")
print(polars.DataFrame(past).group_by("driver").agg(polars.sum("km")).sort("driver").rows())
past.save("trips.arrow")

# This part needs no mesh, so it can be a test.
past = mf.History.load("trips.arrow", trips)
before = past.through(add_up)[daily]
after = past.through(lambda graph: add_up(graph, shortest_km=5))[daily]
print(before.values, after.differences(before))
