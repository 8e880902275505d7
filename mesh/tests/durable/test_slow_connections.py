"""A backlog uses most of a slow connection to the broker, in both directions,
and the node keeps its voter and its server.
"""

import asyncio
import contextlib
import itertools
import random
from collections.abc import Awaitable, Callable, Generator, Sequence
from typing import Any

import pytest
from msgspec import structs

import meshfold as mf
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.owning import let_all_own
from meshfold.core import Event, Graph
from meshfold.core.ports import Message
from meshfold.mesh import Node, Publisher
from meshfold.testing import SimulatedMesh
from meshfold_core.concurrency.tasks import first_of
from meshfold_mesh.protocol.call import NOTHING
from meshfold_mesh.protocol.store import DURABLE_PULL, DURABLE_STORE, PullEntries

pytestmark = pytest.mark.slow

KIB = 1024
EVENT_BYTES = 4 * KIB
#: Bytes per second.
KBIT_16 = 2000
KBIT_256 = 32_000
MBIT_2 = 250_000
MBIT_16 = 2_000_000
UTILISATION_MIN = 0.7

BLOBS = [mf.route(f"plant/line/blobs-{number}", bytes, retention="1d") for number in range(4)]
COUNTS = mf.route("plant/line/counts", int, retention="1d")
SIZES = mf.route("plant/line/sizes", int, retention="1d")

Record = Callable[[str, object], None]
#: Starts a reader, which calls the function with each value.
Reader = Callable[[Node, Callable[[bytes], object]], Awaitable[object]]


async def handler(node: Node, got: Callable[[bytes], object], route: mf.Route[bytes] = BLOBS[0]) -> None:
    @node.on(route, name=f"reader-{route.text[-1]}")
    async def handle(value: bytes) -> None:
        got(value)


async def four_handlers(node: Node, got: Callable[[bytes], object]) -> None:
    for route in BLOBS:
        await handler(node, got, route)


async def observer(node: Node, got: Callable[[bytes], object]) -> None:
    node.bridge.graph.observe(BLOBS[0], lambda event: got(event.value))
    node.bridge.read(BLOBS[0])


def _keep(got: Callable[[bytes], object]) -> Callable[[bytes], bytes]:
    def keep(value: bytes) -> bytes:
        got(value)
        return value

    return keep


async def pipe(node: Node, got: Callable[[bytes], object]) -> None:
    node.pipe(BLOBS[0]).map(_keep(got)).map(len).into(SIZES)


async def sink(node: Node, got: Callable[[bytes], object]) -> None:
    class Peer:
        async def open(self, setup: object) -> None:
            pass

        async def write(self, events: Sequence[Event[Any]], offset: bytes) -> None:
            for event in events:
                got(event.value)

        async def close(self) -> None:
            pass

    node.sink("peer", Peer(), of=BLOBS[0])


async def history(node: Node, got: Callable[[bytes], object]) -> None:
    for event in await node.history(BLOBS[0]):
        got(event.value)


def _build(got: Callable[[bytes], object]) -> Callable[[Graph], object]:
    return lambda graph: graph.pipe(BLOBS[0]).map(_keep(got)).map(len).into(SIZES)


async def failover_pipeline(node: Node, got: Callable[[bytes], object]) -> None:
    node.pipeline("sizes", failover=True)(_build(got))


async def partitions(node: Node, got: Callable[[bytes], object]) -> None:
    node.pipeline("sizes", key_by=lambda value: str(value[0]), partitions=2)(_build(got))


async def queue(node: Node, got: Callable[[bytes], object]) -> None:
    async for job in node.queue("sizes", BLOBS[0]).consumer(prefetch=256):
        got(job.value)
        job.ack()


async def stream(node: Node, got: Callable[[bytes], object]) -> None:
    events = node.bridge.graph.stream(BLOBS[0])
    node.bridge.read(BLOBS[0])
    async for event in events:
        got(event.value)


class Office:
    """The node `office` behind a slow connection, and the node `plant` behind a fast one."""

    node: Node
    _reader: asyncio.Future[Reader]

    def __init__(self, mesh: SimulatedMesh, plant: Node) -> None:
        self.mesh = mesh
        self.plant = plant
        self.sent: set[bytes] = set()
        self.got: set[bytes] = set()
        self._bridges: dict[str, Publisher] = {}
        self._began_at = 0.0
        self._received_before = 0

    @classmethod
    async def start(cls, mesh: SimulatedMesh) -> Office:
        await let_all_own(mesh, "plant")
        office = cls(mesh, await mesh.start("plant"))
        await mesh.start(("office", office._app))
        return office

    async def _app(self, node: Node, stop: asyncio.Event) -> None:
        self.node = node
        self._reader = asyncio.get_running_loop().create_future()

        async def read() -> None:
            await (await self._reader)(node, self.got.add)
            await stop.wait()

        await first_of(read(), stop.wait())

    async def store(
        self, size_bytes: int, entry_bytes: int = 64 * KIB, routes: Sequence[mf.Route[bytes]] = BLOBS[:1]
    ) -> None:
        for number in range(size_bytes // entry_bytes):
            route = routes[number % len(routes)]
            if route.text not in self._bridges:
                self._bridges[route.text] = self.plant.bridge.share(route)
            values = [random.randbytes(EVENT_BYTES) for _ in range(entry_bytes // EVENT_BYTES)]
            self.sent.update(values)
            self.plant.bridge.graph.publish_many(route, values)
            await self._bridges[route.text].reached("broker")

    @contextlib.contextmanager
    def connection(self, bytes_per_s: int, round_trip_s: float = 0.1) -> Generator[None]:
        with self.mesh.bandwidth("office", bytes_per_s), self.mesh.delay("office", round_trip_s / 2):
            yield

    def read(self, reader: Reader) -> None:
        self.begin()
        self._reader.set_result(reader)

    def begin(self) -> None:
        """Measure from now on."""
        self._began_at = self.mesh.elapsed_s
        self._received_before = self.counter("bytes_received")

    def counter(self, name: str) -> int:
        return parts_of(self.node).connection.transport.counters().get(name, 0)

    @property
    def elapsed_s(self) -> float:
        return self.mesh.elapsed_s - self._began_at

    @property
    def received_bytes(self) -> int:
        """Of all messages that subscriptions have got."""
        return self.counter("bytes_received") - self._received_before

    @property
    def sent_bytes(self) -> int:
        return len(self.sent) * EVENT_BYTES

    async def has_all(self, within_s: float) -> None:
        await self.mesh.until(lambda: len(self.got) >= len(self.sent), within_s)
        assert self.got == self.sent

    async def slowest_query_s(self, is_done: Callable[[], bool]) -> float:
        """Ask the voter every second, and return the longest time that it has taken."""
        slowest_s = 0.0
        while not is_done():
            began_s = self.mesh.elapsed_s
            await self.node.admin.query(DURABLE_STORE, NOTHING, timeout=60)
            slowest_s = max(slowest_s, self.mesh.elapsed_s - began_s)
            await self.mesh.advance(1)
        return slowest_s


def losses(mesh: SimulatedMesh) -> list[str]:
    """The warnings about a lost voter or server."""
    words = ("does not hear", "lost the server")
    return [str(entry) for entry in mesh.timeline.entries if any(word in entry.text for word in words)]


def lost_leases(mesh: SimulatedMesh) -> list[str]:
    return [str(entry) for entry in mesh.timeline.entries if "has lost its lease" in entry.text]


@pytest.fixture
async def office(simulated_mesh: SimulatedMesh) -> Office:
    return await Office.start(simulated_mesh)


def matrix(readers: Sequence[Reader], *cheap: tuple[Reader, int, int]) -> list[Any]:
    cases = itertools.product(readers, (KBIT_256, MBIT_2, MBIT_16), (4 * KIB, 64 * KIB))
    usual = {(reader, KBIT_256, 64 * KIB) for reader in readers} | set(cheap)
    return [pytest.param(*case, marks=() if case in usual else pytest.mark.soak) for case in cases]


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    ("reader", "bytes_per_s", "entry_bytes"),
    matrix(
        (handler, four_handlers, observer, stream, pipe, sink, history, failover_pipeline, partitions),
        (handler, MBIT_16, 64 * KIB),
        (handler, KBIT_256, 4 * KIB),
    ),
)
async def test_a_reader_with_a_backlog_uses_most_of_a_slow_connection(
    office: Office, record_property: Record, reader: Reader, bytes_per_s: int, entry_bytes: int
) -> None:
    has_commits = reader in (failover_pipeline, partitions)
    # Such a consumer needs seconds to start. It may lose its first lease, and then begins with small steps.
    seconds = {KBIT_256: 90 if has_commits else 30, MBIT_2: 16, MBIT_16: 16 if has_commits else 8}[
        bytes_per_s
    ]
    await office.store(seconds * bytes_per_s, entry_bytes, BLOBS if reader is four_handlers else BLOBS[:1])
    with office.connection(bytes_per_s):
        office.read(reader)
        await office.has_all(3 * seconds)
    # It reads back its commits, too.
    useful_bytes = office.received_bytes if has_commits else office.sent_bytes
    assert useful_bytes < 1.5 * office.sent_bytes
    utilisation = useful_bytes / office.elapsed_s / bytes_per_s
    record_property("utilisation", round(utilisation, 2))
    assert utilisation >= UTILISATION_MIN
    assert not losses(office.mesh)


@pytest.mark.parametrize(("reader", "bytes_per_s", "entry_bytes"), matrix((queue,)))
async def test_a_queue_that_stores_its_inputs_again_gets_through_a_backlog(
    office: Office, record_property: Record, reader: Reader, bytes_per_s: int, entry_bytes: int
) -> None:
    """An event crosses the connection in a commit as well, and one commit is in flight at a time."""
    await office.store(8 * bytes_per_s if bytes_per_s == KBIT_256 else 3 * bytes_per_s, entry_bytes)
    with office.connection(bytes_per_s):
        office.read(reader)
        await office.has_all(150)
    record_property("utilisation", round(office.received_bytes / office.elapsed_s / bytes_per_s, 2))
    record_property("goodput", round(office.sent_bytes / office.elapsed_s / bytes_per_s, 2))
    assert not losses(office.mesh)


async def small_events(office: Office, events: int, kind: str) -> set[int]:
    """Store a backlog, and return the values that a consumer has got of it.

    An output is ten times as large as its input.
    """
    bridge = office.plant.bridge.share(COUNTS)
    for first in range(0, events, 500):
        office.plant.bridge.graph.publish_many(COUNTS, list(range(first, first + 500)))
        await bridge.reached("broker")
    got: set[int] = set()

    def keep(value: int) -> int:
        got.add(value)
        return value

    def build(graph: Graph) -> None:
        graph.pipe(COUNTS).map(keep).into(SIZES)

    async def work(node: Node, _: object) -> None:
        if kind == "failover":
            node.pipeline("sizes", failover=True)(build)
        elif kind == "partitions":
            node.pipeline("sizes", key_by=lambda value: str(value % 2), partitions=2)(build)
        else:
            async for job in node.queue("sizes", COUNTS).consumer(prefetch=256):
                keep(job.value)
                job.ack()

    office.read(work)
    return got


@pytest.mark.soak_variants
@pytest.mark.parametrize("kind", ["failover", "partitions", "queue"])
@pytest.mark.parametrize(
    ("bytes_per_s", "events"),
    [
        (KBIT_256, 2000),
        pytest.param(MBIT_2, 15_000, marks=pytest.mark.soak),
        pytest.param(MBIT_16, 60_000, marks=pytest.mark.soak),
    ],
)
async def test_work_keeps_its_lease_while_it_catches_up_with_small_events(
    office: Office, record_property: Record, kind: str, bytes_per_s: int, events: int
) -> None:
    got = await small_events(office, events, kind)
    with office.connection(bytes_per_s):
        await office.mesh.until(lambda: len(got) == events, 60 if kind == "failover" else 200)
    record_property("events_per_s", round(events / office.elapsed_s))
    assert not lost_leases(office.mesh)
    assert not losses(office.mesh)


async def test_work_that_has_lost_its_lease_does_not_commit_events_singly(office: Office) -> None:
    got = await small_events(office, 1000, "failover")
    with office.connection(KBIT_256):
        # The run is still in its first probes.
        await office.mesh.until(lambda: len(got) > 20, 30)
        with office.mesh.delay("office", 3):
            await office.mesh.until(lambda: lost_leases(office.mesh))
        await office.mesh.until(lambda: len(got) > 100, 13)


async def test_a_node_logs_in_over_a_very_slow_connection(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    route = mf.route("meter/power/wh", int, retention="1d")
    await (await mesh.start("meter")).publish(route, 1, until="broker")
    await mesh.stop("meter")
    with mesh.bandwidth("meter", KBIT_16):
        meter = await mesh.restart("meter")
        await meter.publish(route, 2, until="broker", timeout=180)


async def test_a_failover_pipeline_restores_its_state_over_a_slow_connection(
    office: Office, record_property: Record
) -> None:
    def build(got: Callable[[bytes], object]) -> Callable[[Graph], object]:
        return lambda graph: (
            graph.pipe(BLOBS[0]).map(_keep(got)).sliding_count_window(1000).map(len).into(SIZES)
        )

    async def first(node: Node, stop: asyncio.Event) -> None:
        node.pipeline("sizes", failover=True)(build(office.got.add))

    async def second(node: Node, got: Callable[[bytes], object]) -> None:
        node.pipeline("sizes", failover=True)(build(got))

    await office.mesh.start(first)
    for _ in range(6):
        await office.store(64 * KIB)
        await office.mesh.advance(2)
    await office.mesh.stop("first")
    await office.store(EVENT_BYTES, EVENT_BYTES)
    with office.connection(MBIT_2):
        office.read(second)
        await office.has_all(60)
    record_property("utilisation", round(office.received_bytes / office.elapsed_s / MBIT_2, 2))
    assert office.received_bytes > office.sent_bytes
    assert not losses(office.mesh)


async def test_a_link_exports_a_backlog_over_a_slow_connection_to_its_broker(
    office: Office, record_property: Record
) -> None:
    mesh = office.mesh
    other = await mesh.add_site("other")
    await mesh.link(other, routes=[BLOBS[0].text])
    await handler(await other.start("far"), office.got.add, BLOBS[0].at_site(mesh.name))
    await mesh.stop("link-1")
    await office.store(20 * MBIT_2)
    with mesh.bandwidth("link-1", MBIT_2), mesh.delay("link-1", 0.05):
        mesh.launch("link-1")
        await mesh.until(lambda: office.got)
        office.begin()
        await office.has_all(60)
    utilisation = office.sent_bytes / office.elapsed_s / MBIT_2
    record_property("utilisation", round(utilisation, 2))
    assert utilisation >= UTILISATION_MIN
    assert not losses(mesh)


async def test_readers_share_a_connection_and_no_query_waits_for_two_entries(office: Office) -> None:
    await office.store(16 * 64 * KIB, routes=BLOBS)
    with office.connection(KBIT_256):
        office.read(four_handlers)
        assert await office.slowest_query_s(lambda: office.got == office.sent or office.elapsed_s > 60) < 4
    assert office.got == office.sent


async def test_a_reader_adapts_when_the_rate_drops(office: Office) -> None:
    await office.store(3 * MBIT_16)
    with office.connection(MBIT_16):
        office.read(handler)
        await office.mesh.until(lambda: office.received_bytes > 2 * MBIT_16)
        left_bytes = office.sent_bytes - office.received_bytes
        with office.mesh.bandwidth("office", KBIT_256):
            await office.has_all(3 + left_bytes / KBIT_256 / UTILISATION_MIN)
    assert office.received_bytes < 1.05 * office.sent_bytes
    assert not losses(office.mesh)


@pytest.mark.soak_variants
@pytest.mark.parametrize(("bytes_per_s", "entry_bytes"), [(8000, 64 * KIB), (KBIT_256, 512 * KIB)])
async def test_an_entry_that_takes_longer_than_every_timeout_arrives_once(
    office: Office, bytes_per_s: int, entry_bytes: int
) -> None:
    await office.store(3 * entry_bytes, entry_bytes)
    with office.connection(bytes_per_s):
        office.read(handler)
        await office.has_all(120)
    assert office.received_bytes < 3.5 * entry_bytes
    assert not office.counter("disconnected")


async def test_a_live_reader_that_falls_behind_changes_to_pulling(office: Office) -> None:
    await office.store(EVENT_BYTES, EVENT_BYTES)
    office.read(handler)
    await office.has_all(5)
    with office.connection(MBIT_2):
        office.begin()
        await office.store(28 * MBIT_2)
        # The server has pushed 2 MiB at once.
        await office.mesh.advance(10)
        assert await office.slowest_query_s(lambda: office.got == office.sent or office.elapsed_s > 60) < 1.5
    assert office.sent_bytes / office.elapsed_s / MBIT_2 >= UTILISATION_MIN
    assert office.received_bytes < 1.05 * office.sent_bytes


async def test_a_reader_that_has_caught_up_needs_no_voter(office: Office) -> None:
    await office.store(8 * 64 * KIB)
    office.read(handler)
    await office.has_all(5)
    office.mesh.kill("hub")
    await office.store(8 * 64 * KIB)
    await office.has_all(5)


@pytest.mark.mesh(voters=["v1", "v2", "v3"])
async def test_another_voter_pulls_when_one_is_cut_off(office: Office) -> None:
    await office.store(12 * MBIT_2)
    with office.connection(MBIT_2):
        office.read(handler)
        await office.mesh.until(lambda: office.got)
        with office.mesh.disconnect(parts_of(office.node).voter_client._next().name):
            await office.has_all(30)
    assert office.received_bytes < 1.05 * office.sent_bytes


async def test_a_member_cannot_pull_from_the_consumer_of_another(
    office: Office, monkeypatch: pytest.MonkeyPatch
) -> None:
    queries: list[PullEntries] = []

    async def withhold(query: PullEntries) -> None:
        queries.append(query)

    await office.store(64 * KIB)
    downlink = parts_of(office.node).store.routes.log.readers.downlink
    pull = downlink.pull
    monkeypatch.setattr(downlink, "pull", withhold)
    office.read(handler)
    await office.mesh.until(lambda: queries)
    thief = parts_of(office.plant)
    stolen: list[Message] = []
    inbox = thief.connection.subjects.inbox(thief.me.identity.tag)
    await office.plant._reply(
        thief.connection.transport.subscribe(f"{inbox}.{queries[0].inbox}.*", stolen.append)
    )
    query = structs.replace(queries[0], size_bytes=1024 * KIB)
    await office.plant.admin.query(DURABLE_PULL, query)
    await office.mesh.advance(0.5)
    assert [message.data for message in stolen] == [b""]
    assert not office.got
    # A new handler also looks for stored corrections.
    monkeypatch.setattr(downlink, "pull", pull)
    await office.node.admin.query(DURABLE_PULL, query)
    await office.has_all(1)


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    ("bytes_per_s", "routes"),
    [(KBIT_256, 1), (KBIT_256, 4), pytest.param(MBIT_16, 1, marks=pytest.mark.soak)],
)
async def test_an_outbox_with_a_backlog_uses_most_of_a_slow_connection(
    office: Office, record_property: Record, bytes_per_s: int, routes: int
) -> None:
    size_bytes = (40 if bytes_per_s == KBIT_256 else 20) * bytes_per_s
    bridges = [await office.node.bridge.share(route).ready() for route in BLOBS[:routes]]

    def is_stored() -> bool:
        return not any(bridge.counters["unsent"] for bridge in bridges)

    with office.connection(bytes_per_s):
        office.begin()
        for number in range(size_bytes // (16 * KIB)):
            office.node.bridge.graph.publish(BLOBS[number % routes], random.randbytes(16 * KIB))
            await bridges[number % routes].reached("local")
        slowest_s = await office.slowest_query_s(lambda: is_stored() or office.elapsed_s > 120)
    utilisation = size_bytes / office.elapsed_s / bytes_per_s
    record_property("utilisation", round(utilisation, 2))
    assert slowest_s < 2.5
    assert utilisation >= UTILISATION_MIN
    assert not losses(office.mesh)
