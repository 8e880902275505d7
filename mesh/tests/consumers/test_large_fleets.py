"""A consumer of thousands of devices gives exact results, and its checkpoints have only what has changed.

One node stores the frames of all devices, each with its own producer id, runs and positions.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.node_parts import parts_of
from meshfold.testing import SimulatedMesh
from meshfold_mesh.consumers.checkpoints.changelog_state import ChangelogState
from meshfold_mesh.consumers.checkpoints.records import CHANGELOG_RECORD, ChangelogRecord
from meshfold_mesh.durable import ProducerId, offset
from meshfold_mesh.durable.entry import EntryHeader, fill_entries
from meshfold_mesh.durable.options import ShareOptions
from meshfold_mesh.durable.position import ProducerPosition
from meshfold_mesh.protocol.store import DeclareResponse

pytestmark = pytest.mark.slow

LITRES = mf.route("plant/{street}/litres", int, retention="30d")
TOTALS = mf.route("centre/flow/totals", int, retention="30d")
HOUR_NS = 3600 * 10**9

Frames = dict[mf.Route[int], list[bytes]]


class Fleet:
    """Devices that are spread evenly over some routes."""

    def __init__(self, node: mf.Node, routes: int) -> None:
        self._parts = parts_of(node)
        self._reply = node._lifecycle.reply
        self._routes = [LITRES.of(f"s{number}") for number in range(routes)]
        self._declared: dict[mf.Route[int], DeclareResponse] = {}
        self._positions = defaultdict[int, ProducerPosition](ProducerPosition)
        self._start_ns = (time.time_ns() // HOUR_NS - 3) * HOUR_NS
        #: by hour
        self.published = defaultdict[int, list[int]](list)

    async def publish(self, devices: Iterable[int], *, run: int = 1, hour: int = 0) -> Frames:
        """Store one event of each device, with a value that no other event has."""
        frames = await self._reply(self._seal(devices, run.to_bytes(8), hour))
        await self.store(frames)
        return frames

    async def _seal(self, devices: Iterable[int], run: bytes, hour: int) -> Frames:
        log = self._parts.store.routes.log
        frames: Frames = defaultdict(list)
        for device in devices:
            route = self._routes[device % len(self._routes)]
            if route not in self._declared:
                options = ShareOptions.of(route)
                self._declared[route] = await log.declare(route, options.delivery, options.retention)
            value = sum(map(len, self.published.values())) + 1
            self.published[hour].append(value)
            time_ns = self._start_ns + hour * HOUR_NS + value
            position = self._positions[device]
            seq = position.seq + 1 if position.incarnation == run else 1
            self._positions[device] = position.after(run, seq, time_ns, time.time_ns())
            producer_id = ProducerId.named(f"device-{device}", run)
            _, batch = self._parts.appender._encode(route, [(value, {"time": time_ns})], producer_id, seq)
            header = EntryHeader(0, producer_id, position=position.before(run, seq))
            frames[route] += log.sealer.seal(route, batch, await log.sealer.wait_for_stamp(route), header)
        return frames

    async def store(self, frames: Frames) -> None:
        """Store frames, also those that the broker already has."""
        log = self._parts.store.routes.log
        for route, own in frames.items():
            for entry in fill_entries(own):
                await self._reply(log.entry_store.store_with_retries(route, entry, self._declared[route]))


def add_up(node: mf.Node, **options: Any) -> None:
    windows = node.pipe(LITRES).key_by(lambda _: "all").tumbling_window("1h", aggregate=mf.sum_())
    windows.into(TOTALS, name="totals", **options)


async def final_totals(mesh: SimulatedMesh, node: mf.Node) -> list[tuple[int, bool]]:
    """Wait for a final result. Return all of them, each with whether it is tainted."""
    async with asyncio.timeout(120):
        while not (final := [event for event in await node.history(TOTALS) if not event.provisional]):
            await mesh.advance(2)
    return [(event.value, "STATE_PARTIAL" in event.taints) for event in final]


@pytest.mark.parametrize(
    ("routes", "runs", "failover"),
    [(10, 1, False), pytest.param(5000, 6, True, marks=[pytest.mark.soak, pytest.mark.timeout(1800)])],
)
async def test_a_window_over_5000_devices_is_exact_despite_duplicates_and_a_crash(
    simulated_mesh: SimulatedMesh, routes: int, runs: int, failover: bool
) -> None:
    mesh = simulated_mesh

    async def centre(node: mf.Node, stop: asyncio.Event) -> None:
        add_up(node, failover=failover)

    plant, _ = await mesh.start("plant", ("centre", centre))
    fleet = Fleet(plant, routes)
    devices = range(5000)
    oldest = await fleet.publish(devices[:500])
    await fleet.publish(devices[500:])
    for run in range(2, runs + 1):
        await fleet.publish(devices, run=run)
    await mesh.advance(100)
    mesh.kill("centre")
    await fleet.store(oldest)
    await mesh.start(("centre", centre))
    await fleet.publish(devices[1:], run=runs + 1, hour=1)
    await mesh.advance(10)
    # The window still waits for the device that has been silent longest.
    await fleet.publish([0], run=runs)
    await fleet.publish([0], run=runs, hour=1)
    assert await final_totals(mesh, plant) == [(sum(fleet.published[0]), False)]


@pytest.mark.soak_variants
@pytest.mark.parametrize("options", [{}, {"partitions": 2}], ids=["whole", "partitions"])
async def test_what_a_full_offset_cannot_deduplicate_is_tainted(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch, options: dict[str, Any]
) -> None:
    monkeypatch.setattr(offset, "SOURCES_MAX", 10)
    mesh = simulated_mesh
    untainted: list[int] = []

    async def centre(node: mf.Node, stop: asyncio.Event) -> None:
        add_up(node)

        @node.on(LITRES, **options)
        async def save(event: mf.Event[int]) -> None:
            if "DELIVERY_DUPLICATED" not in event.taints:
                untainted.append(event.value)

    plant, _ = await mesh.start("plant", ("centre", centre))
    fleet = Fleet(plant, 2)
    frames = await fleet.publish(range(20))
    await mesh.advance(10)
    await mesh.stop("centre")
    await mesh.start(("centre", centre))
    await mesh.advance(10)
    await fleet.store(frames)
    await fleet.publish(range(20), hour=1)
    assert [is_tainted for _, is_tainted in await final_totals(mesh, plant)] == [True]
    assert sorted(untainted) == list(range(1, 41))
    assert "repeated events" in str(await mesh.status())


class NullSink:
    async def open(self, setup: object) -> None:
        pass

    async def write(self, events: Sequence[mf.Event[Any]], offset: bytes) -> None:
        pass

    async def close(self) -> None:
        pass


@pytest.mark.soak_variants
@pytest.mark.parametrize("failover", [False, True], ids=["local", "failover"])
async def test_a_checkpoint_has_only_the_devices_that_have_changed(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch, failover: bool
) -> None:
    mesh = simulated_mesh
    plant, centre = await mesh.start("plant", "centre")

    @centre.pipeline("both", failover=failover)
    def both(graph: mf.Graph) -> None:
        graph.pipe(LITRES).tumbling_window("1h", aggregate=mf.sum_()).into(TOTALS)
        # Each copy is released by a checkpoint.
        graph.pipe(LITRES).into(mf.route("centre/flow/copies", int, retention="30d"))

    centre.on(LITRES, name="handler", failover=failover)(abs)
    centre.sink("sink", NullSink(), of=LITRES, failover=failover)
    fleet = Fleet(plant, 20)
    await fleet.publish(range(200))
    await mesh.advance(20)
    sizes: list[int] = []
    apply = ChangelogState.apply

    def measure(state: ChangelogState, record: ChangelogRecord, position: int = 0) -> bool:
        sizes.append(len(CHANGELOG_RECORD.encode(record)))
        return apply(state, record, position)

    monkeypatch.setattr(ChangelogState, "apply", measure)
    for device in range(12):
        await fleet.publish([device])
        await mesh.advance(2)
    # An offset has about 30 kB. Each of the three consumers may compact its increments once.
    assert len(sizes) >= 36
    assert sorted(sizes)[-4] < 3000


async def test_the_offset_of_a_sink_grows_by_the_devices_that_have_moved(
    simulated_mesh: SimulatedMesh,
) -> None:
    class Peer(NullSink):
        def __init__(self) -> None:
            self.values: list[int] = []
            self.offset = b""
            self.new_bytes: list[int] = []

        async def open(self, setup: object) -> Any:
            return self.offset

        async def write(self, events: Sequence[mf.Event[Any]], offset: bytes) -> None:
            self.new_bytes.append(len(offset.removeprefix(self.offset)))
            self.values += (event.value for event in events)
            self.offset = offset

    mesh = simulated_mesh
    plant, centre = await mesh.start("plant", "centre")
    peer = Peer()
    first = centre.sink("first", peer, of=LITRES)
    fleet = Fleet(plant, 20)
    await fleet.publish(range(200))
    await mesh.advance(20)
    peer.new_bytes.clear()
    for device in range(12):
        await fleet.publish([device])
        await mesh.advance(2)
    assert len(peer.offset) > 10_000 and len(peer.new_bytes) == 12 and sorted(peer.new_bytes)[-2] < 500
    # A sink without a checkpoint has only the offset of the peer.
    await first.close()
    await fleet.publish([3, 100])
    centre.sink("second", peer, of=LITRES)
    await mesh.advance(20)
    assert sorted(peer.values) == sorted(fleet.published[0])
