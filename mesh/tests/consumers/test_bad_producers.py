"""One device's values and clock stop no reader of its fleet, and `status` names the device."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.consumer_kinds import each_of
from mesh.tests.support.node_parts import parts_of
from meshfold.connectors import Setup
from meshfold.testing import SimulatedMesh
from meshfold_mesh.base.producer_keys import SourceKey
from meshfold_mesh.consumers import dead_letters, producer_shares
from meshfold_mesh.durable.entry import ProducerId, Sections
from meshfold_mesh.durable.offset import ONE_ROUTE_SOURCES_MAX, ReaderOffset
from meshfold_mesh.protocol.limits import INVALID_VALUES
from meshfold_mesh.protocol.store import Retention

pytestmark = pytest.mark.slow

RULES = """
[roles.tracker]
reads = ["*/gps/*"]
runs = ["job"]
[roles.truck]
publishes = ["depot/gps/position"]
[nodes]
tracker = ["tracker"]
truck = ["truck-*"]
"""
PLACES: dict[str, dict[str, Any]] = {"": {}, "failover": {"failover": True}, "partitions": {"partitions": 2}}


@dataclass
class Position:
    km: float

    def __post_init__(self) -> None:
        assert self.km >= 0


@dataclass
class OldPosition:
    km: int


UNCHECKED = mf.Schema.from_descriptor(mf.Schema.of(Position).descriptor())
FLEET = mf.route("{vehicle}/gps/position", Position, retention="1d")
RESULTS = mf.route("tracker/fleet/results", float, retention="1d")


class ListSink(list[float]):
    async def open(self, setup: Setup) -> None:
        pass

    async def write(self, events: Sequence[mf.Event[Position]], offset: bytes) -> None:
        self.extend(event.value.km for event in events)

    async def close(self) -> None:
        pass


async def dropped(mesh: SimulatedMesh) -> Counter[str]:
    rows = (await mesh.command("status --flow --json", check=False)).json["routes"]
    return sum((Counter(row["dropped"]) for row in rows), Counter[str]())


async def named(mesh: SimulatedMesh, what: str) -> set[str]:
    lines = [line for line in (await mesh.status()).warnings if what in line]
    return {name for name in ("truck-1", "truck-2") if any(f" {name} " in line for line in lines)}


@pytest.mark.soak_variants
@pytest.mark.parametrize("retention", [None, "1d"])
@pytest.mark.parametrize("schema", [UNCHECKED, OldPosition], ids=["same schema", "converted"])
async def test_streams_and_history_skip_and_count_invalid_values(
    simulated_mesh: SimulatedMesh, retention: str | None, schema: Any
) -> None:
    mesh = simulated_mesh
    await mesh.apply(RULES)
    fleet = mf.route("{vehicle}/gps/position", Position, retention=retention)
    own = mf.route("truck-2/gps/position", schema, retention=retention)
    tracker, truck = await mesh.start("tracker", "truck-2")
    stream = tracker.stream(fleet)
    await truck.bridge.share(own).ready()
    await mesh.advance(5)
    make = OldPosition if schema is OldPosition else dict
    truck.bridge.graph.publish_many(own, [make(km=km) for km in (-1, 1, -1, -1, 2, -1)])
    await mesh.advance(3)
    assert [event.value.km for event in stream.blocking(0)] == [1, 2]
    assert await dropped(mesh) == {"schema": 4}
    assert await named(mesh, "invalid values") == {"truck-2"}
    if retention:
        history = await tracker.history(fleet)
        assert [event.value.km for event in history] == [1, 2] and history.gaps


@pytest.mark.soak_variants
@each_of(["handler", "handler+partitions", "sink", "sink+failover", "pipe", "pipe+partitions", "queue"])
async def test_invalid_values_beyond_a_producers_share_are_counted_and_the_others_go_on(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setattr(dead_letters, "DEAD_MAX", 3)
    monkeypatch.setattr(producer_shares, "INVALID_VALUES", replace(INVALID_VALUES, amount=5))
    mesh = simulated_mesh
    kind, _, place = kind.partition("+")
    jobs = mf.route("depot/gps/position", Position, retention="1d")
    handled = ListSink()

    async def tracker(node: mf.Node, stop: asyncio.Event) -> None:
        if kind == "handler":
            node.on(FLEET, name="job", **PLACES[place])(lambda position: handled.append(position.km))
        elif kind == "sink":
            node.sink("job", handled, of=FLEET, **PLACES[place])
        elif kind == "pipe":
            node.pipe(FLEET).map(mf.field("km")).into(RESULTS, name="job", **PLACES[place])
            node.on(RESULTS, name="results")(lambda km: handled.append(km))
        else:
            async for job in node.queue("job", jobs).consumer():
                with job:
                    handled.append(job.value.km)

    async def store(node: mf.Node, *values: object) -> None:
        own = mf.route(jobs.text if kind == "queue" else FLEET.of(node.name).text, UNCHECKED, retention="1d")
        bridge = await node.bridge.share(own).ready()
        node.bridge.graph.publish_many(own, [{"km": km} for km in values])
        await bridge.reached("broker")

    await mesh.apply(RULES)
    _, honest, bad = await mesh.start(tracker, "truck-1", "truck-2")
    await store(bad, *[-1.0, "?"] * 10, 1.0)
    await store(honest, 2.0)
    await mesh.advance(10)
    assert sorted(handled) == [1, 2]
    assert await dropped(mesh) == {"schema": 15}
    rows = (await mesh.command("status --flow --json")).json["routes"]
    assert sum(row["dead_letters"] for row in rows) == 5

    mesh.kill("tracker")
    await mesh.restart("tracker")
    await store(bad, -1.0)
    await store(honest, -1.0, 3.0)
    await mesh.until(lambda: 3 in handled)
    await mesh.advance(15)
    rows = (await mesh.command("consumer ls --json")).json["consumers"]
    assert sum(row["dead"] for row in rows) == 6
    assert sum(row["counters"].get("invalid", 0) for row in rows) == 16
    assert await named(mesh, "exceeded its budget") == {"truck-2"}
    mesh.kill("tracker")


async def test_huge_gaps_in_the_numbers_of_one_device_stop_no_consumer(simulated_mesh: SimulatedMesh) -> None:
    async def bad(node: mf.Node, stop: asyncio.Event) -> None:
        log = parts_of(node).store.routes.log
        await log.declare(FLEET.of("bad"), "at_least_once", Retention())
        for run in range(5):
            producer_id = ProducerId.named(str(run), bytes(8))
            for seq in (1, 2**62):
                await log.append(FLEET.of("bad"), Sections(seq, 1, b"m", b"p"), producer_id=producer_id)

    mesh = simulated_mesh
    await mesh.apply(RULES)
    tracker, honest, _ = await mesh.start("tracker", "truck-1", bad)
    pipeline = tracker.pipe(FLEET).map(mf.field("km")).into(RESULTS, name="job")
    await mesh.advance(3)
    await honest.publish(FLEET.of("truck-1"), Position(1.0), until="broker")
    await mesh.advance(3)
    assert [event.value for event in await tracker.history(RESULTS)] == [1.0]
    assert pipeline.counters["missed"] == 5 * 2**32


def test_invented_producers_of_one_route_do_not_evict_other_routes_from_an_offset() -> None:
    offset = ReaderOffset()
    honest = SourceKey(b"truck-1 " + bytes(16))
    offset.touch(honest).add(1, 5)
    for number in range(ONE_ROUTE_SOURCES_MAX + 10):
        offset.touch(SourceKey(b"truck-2 " + number.to_bytes(16)))
    offset.touch(SourceKey(b"truck-3 " + bytes(16)))
    assert offset.has(honest, 1, 5) and len(offset.sources) == ONE_ROUTE_SOURCES_MAX + 2


@each_of(["handler", "pipe"])
async def test_invented_producers_have_one_share_of_dead_letters_and_their_writer_is_named(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    async def bad(node: mf.Node, stop: asyncio.Event) -> None:
        own = FLEET.of(node.name)
        unchecked = mf.route(own.text, UNCHECKED)
        with mf.Graph() as graph, graph.links.tap(unchecked) as tap:
            graph.publish(unchecked, {"km": -1.0})
            invalid = tap.drain()
        assert invalid is not None
        log = parts_of(node).store.routes.log
        await log.declare(own, "at_least_once", Retention())
        for number in range(12):
            batch = invalid if number % 2 else Sections(1, 1, b"m", b"p")
            await log.append(own, batch, producer_id=ProducerId.named(str(number), bytes(8)))

    monkeypatch.setattr(producer_shares, "INVALID_VALUES", replace(INVALID_VALUES, amount=5))
    mesh = simulated_mesh
    await mesh.apply(RULES)
    tracker, _ = await mesh.start("tracker", ("truck-2", bad))
    if kind == "handler":
        tracker.on(FLEET, name="job")(lambda position: None)
    else:
        tracker.pipe(FLEET).map(mf.field("km")).into(RESULTS, name="job")
    await mesh.advance(15)
    (row,) = (await mesh.command("consumer ls --json")).json["consumers"]
    assert (row["dead"], row["counters"].get("invalid")) == (5, 7)
    assert await named(mesh, "sends invalid values") == {"truck-2"}
    assert "a writer of truck-2/> has exceeded" in str((await mesh.status()).warnings)


@pytest.mark.soak_variants
@pytest.mark.parametrize("devices", [("north", None), (None, "north"), ("north", "south"), (None, None)])
async def test_status_names_a_producer_whose_events_lack_the_device_for_an_interval_join(
    simulated_mesh: SimulatedMesh, devices: tuple[str | None, str | None]
) -> None:
    mesh = simulated_mesh
    routes = [mf.route(f"truck-{number}/gps/km", float, retention="1d") for number in (1, 2)]
    tracker, *trucks = await mesh.start("tracker", "truck-1", "truck-2")
    mesh.allow_failures("cannot pair its inputs")
    tracker.pipe(routes[0]).interval_join(routes[1], "1m", max).into(RESULTS)
    for truck, route, device in zip(trucks, routes, devices, strict=True):
        await truck.publish(route, 1.0, device=device, key="trip", until="broker")
    await mesh.advance(5)
    expected = [trucks[devices.index(None)].name] if devices.count(None) == 1 else []
    assert await named(mesh, "sends events without a device") == set(expected)
