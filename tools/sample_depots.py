"""Taxi depots in an incident, for pictures and tests of the console.

One depot uploads trips too late, two trips have an unknown zone, and another depot has stopped publishing.

`python -m tools.sample_depots` prints what the console sends about the pipeline in the simulation: while it
waits for that depot, and during a rewind.
"""

import contextlib
import sys
import time
from collections.abc import AsyncGenerator, Mapping
from dataclasses import dataclass

import msgspec

import meshfold as mf
from meshfold.mesh import Consumer
from meshfold.testing import SimulatedMesh, simulate
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_ops.console.consumer_feed import consumer_feed


@dataclass
class Trip:
    """A finished trip."""

    zone: int
    fare: float


DEPOTS = ("depot-east", "depot-north", "depot-west")
BOROUGHS = ("Bronx", "Brooklyn", "Queens")
HOUR_NS = 3600 * 10**9
#: The hours for which each depot has trips, and the trips per hour.
HOURS = 12
TRIPS = 6
LATE = 9
UNKNOWN = 2
TOTAL = (len(DEPOTS) * HOURS - 3) * TRIPS + LATE

trips = mf.route("{depot}/taxi/trips", Trip, retention="7d")
fares = mf.route("centre/taxi/fares", float, retention="7d")
totals = mf.route("centre/taxi/totals", float, retention="7d")


def borough(trip: Trip) -> str:
    """Return the borough of a trip. Raises IndexError for an unknown zone."""
    return BOROUGHS[trip.zone]


def declare_fares(centre: mf.Node) -> Consumer:
    """Sum the fares of each borough by the hour."""
    hourly = (
        centre.pipe(trips)
        .key_by(borough)
        .tumbling_window("1h", aggregate=mf.sum_(of=mf.field("fare")), idle="1s")
    )
    return hourly.into(fares, name="fares", closed_after="0s", retry=mf.Retry(1, backoff="1s"))


async def upload_trips(depots: Mapping[str, mf.Node]) -> int:
    """Store the trips of the last hours. Those of the last depot end three hours earlier.

    :return: the time of the first trip
    """
    begin_ns = (time.time_ns() // HOUR_NS - HOURS) * HOUR_NS
    for hour in range(HOURS):
        for place, name in enumerate(DEPOTS[:-1] if hour >= HOURS - 3 else DEPOTS):
            for number in range(TRIPS):
                zone = number % len(BOROUGHS)
                trip = Trip(zone, 9 + 7 * zone + (hour * 5 + place * 3 + zone * hour) % 8)
                if (hour, place) == (5, 0) and number < UNKNOWN:
                    trip.zone = 264
                time_ns = begin_ns + hour * HOUR_NS + number * HOUR_NS // TRIPS
                stored = depots[name].publish(trips.of(name), trip, time=time_ns, until="broker")
                if number == TRIPS - 1:
                    await stored
    return begin_ns


async def upload_late_trips(depots: Mapping[str, mf.Node], begin_ns: int) -> None:
    """Store further trips of the second and third hour."""
    for number in range(LATE):
        time_ns = begin_ns + HOUR_NS + number * 600 * 10**9
        await depots[DEPOTS[1]].publish(trips.of(DEPOTS[1]), Trip(0, 12), time=time_ns, until="broker")


@contextlib.asynccontextmanager
async def running_depots(mesh: LocalMesh) -> AsyncGenerator[None]:
    """Run the depots and the centre, and upload the trips."""
    async with contextlib.AsyncExitStack() as stack:
        nodes = {name: await stack.enter_async_context(mesh.node(name)) for name in ("centre", *DEPOTS)}
        await declare_fares(nodes["centre"]).ready(60)
        nodes["centre"].pipe(fares).scan(mf.sum_()).into(totals, name="totals")
        begin_ns = await upload_trips(nodes)
        with nodes["centre"].stream(fares, since="first", provisional=True) as results:
            missing = {"tainted", "last"}
            while missing:
                result = await anext(results)
                if result.taints and not result.provisional:
                    missing.discard("tainted")
                if result.window_end == begin_ns + HOURS * HOUR_NS:
                    missing.discard("last")
        await upload_late_trips(nodes, begin_ns)
        yield


async def simulate_incident(mesh: SimulatedMesh) -> list[object]:
    """Return two documents of the feed `consumer`."""
    mesh.allow_failures("fares")
    centre, *nodes = await mesh.start("centre", *DEPOTS)
    declare_fares(centre)
    depots = dict(zip(DEPOTS, nodes, strict=True))
    begin_ns = await upload_trips(depots)
    await mesh.advance(10)
    await upload_late_trips(depots, begin_ns)
    await mesh.advance("70s")
    async with contextlib.aclosing(consumer_feed(centre, "fares/centre")) as feed:
        waiting = await anext(feed)
        await mesh.command("consumer rewind fares --yes")
        return [waiting, await anext(feed)]


if __name__ == "__main__":
    rules = '[roles.operator]\nadmin = true\n[nodes]\noperator = ["centre"]'
    for document in simulate(simulate_incident, rules=rules):
        sys.stdout.buffer.write(msgspec.json.encode({"set": document, "gone": []}) + b"\n")
