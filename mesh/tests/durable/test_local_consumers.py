"""A consumer of its own node's events reads them from the outboxes, and needs neither broker nor voter."""

import asyncio
import contextlib
from collections.abc import Coroutine
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import pytest

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.own_consumers import passed_and_missed
from mesh.tests.support.shreddable import rules_for
from meshfold.core import Route, route
from meshfold.mesh import Node
from meshfold.testing import SimulatedMesh
from meshfold_mesh.consumers.handlers.handler_runner import HandlerRunner
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable import LogReader, ProducerId, ReaderOffset, Sections
from meshfold_mesh.durable.entry import EntryHeader
from meshfold_mesh.durable.options import ShareOptions

pytestmark = pytest.mark.slow


READINGS = route("edge/line/readings", int, retention="1d")
ORDERS = route("office/line/orders", int, retention="1d")


def handle(node: Node, values: list[Any], of: Route[Any] = READINGS, name: str = "sum") -> Any:
    return node.on(of, name=name)(lambda value: values.append(value))


async def inside[T](node: Node, work: Coroutine[Any, Any, T]) -> T:
    loop = parts_of(node).store.routes._scope.loop
    return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, loop))


async def follow(
    node: Node, *routes: Route[Any], offset: ReaderOffset | None = None, own: bool = True
) -> LogReader:
    async def create() -> LogReader:
        return parts_of(node).store.routes.log.follow(routes, offset or ReaderOffset(), own=own)

    return await inside(node, create())


async def read(node: Node, log_reader: LogReader, seconds: float = 3) -> list[Batch]:
    batches: list[Batch] = []

    async def collect() -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while True:
                    batches.append(await log_reader.next())

    await inside(node, collect())
    return batches


async def test_rows_are_read_after_the_grace_period_with_their_old_schema(
    simulated_mesh: SimulatedMesh,
) -> None:
    @dataclass
    class Old:
        text: str

    @dataclass
    class New:
        text: str
        unit: str = "none"

    Old.__name__ = Old.__qualname__ = New.__name__ = New.__qualname__ = "Note"
    mesh = simulated_mesh
    texts = ["a secret of the line", "a secret of the line" * 100_000]
    edge = await mesh.start("edge")
    for text in texts:
        await edge.publish(route("edge/line/notes", Old, retention="1d"), Old(text), until="broker")
    await mesh.stop("broker")
    mesh.kill("edge")
    await mesh.skip("2h")
    edge = await mesh.restart("edge")
    notes: list[New] = []
    await handle(edge, notes, route("edge/line/notes", New, retention="1d")).ready(5)
    await mesh.until(lambda: len(notes) == 2)
    assert notes == [New(text) for text in texts]
    assert not any(texts[0].encode() in path.read_bytes() for path in mesh.folder("edge").glob("durable*"))


async def test_shredded_rows_are_counted_and_not_read(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    personal = route("edge/line/personal", int, retention="1d")
    await mesh.apply(rules_for(personal))
    edge = await mesh.start("edge")
    await edge.publish(personal, 1, until="broker")
    await edge.publish(READINGS, 5, until="broker")
    await mesh.command(f"key shred {personal.text} 1", check=False)
    await mesh.advance(15)
    await edge.publish(personal, 2, until="broker")
    await mesh.stop("broker")
    await mesh.stop("edge")
    await mesh.skip("2h")
    edge = await mesh.restart("edge")
    log_reader = await follow(edge, personal, READINGS)
    batches = await read(edge, log_reader)
    assert [(batch.route, batch.first_seq) for batch in batches] == [(READINGS, 1), (personal, 2)]
    assert log_reader.offset.missed == 1


@pytest.mark.parametrize("has_expired", [False, True])
@pytest.mark.usefixtures("fast_rate")
async def test_evicted_rows_come_from_the_broker_first_unless_they_have_expired(
    simulated_mesh: SimulatedMesh, has_expired: bool
) -> None:
    mesh = simulated_mesh
    edge = await mesh.start("edge")
    await edge.publish(READINGS, 1, until="broker")
    offset = ReaderOffset()
    log_reader = await follow(edge, READINGS, offset=offset)
    assert len(await read(edge, log_reader)) == 1
    await inside(edge, log_reader.close())
    await edge.publish(READINGS, 2, until="broker")
    await mesh.advance(10)
    outage = mesh.disconnect("edge")
    if has_expired:
        await mesh.skip("25h")
    else:
        await inside(edge, parts_of(edge).store.routes._shares[READINGS.address].outbox.evict_up_to(2))
    await edge.publish(READINGS, 3)
    log_reader = await follow(edge, READINGS, offset=offset)
    offline = [batch.first_seq for batch in await read(edge, log_reader, 6)]
    outage.end()
    online = [batch.first_seq for batch in await read(edge, log_reader, 40)]
    assert (offline, online, offset.missed) == (([3], [], 1) if has_expired else ([], [2, 3], 0))


async def test_only_own_routes_are_read_up_to_now_without_the_broker(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    edge, office = await mesh.start("edge", "office")
    await edge.publish(READINGS, 1, until="broker")
    await mesh.advance(1)
    since = ReaderOffset(since_ns=int(datetime.now(UTC).timestamp() * 1e9))
    outage = mesh.disconnect("edge")
    await office.publish(ORDERS, 1, until="broker")
    await edge.publish(READINGS, 2)
    now = parts_of(edge).store.routes._scope.loop.time
    both = await follow(edge, READINGS, ORDERS)
    own = await follow(edge, READINGS, offset=since)
    assert [batch.first_seq for batch in await read(edge, both, 5)] == [1, 2]
    assert [batch.first_seq for batch in await read(edge, own, 5)] == [2]
    assert (own.caught_up, own.read_until_s) == (True, now())
    assert (both.caught_up, both.read_until_s) == (False, None)
    outage.end()
    assert [batch.route for batch in await read(edge, both, 30)] == [ORDERS]
    assert both.caught_up and not both.deduplicator.duplicates


async def test_the_output_of_a_consumer_is_read_and_sent_after_the_consumer_is_gone(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    edge = await mesh.start("edge")
    await mesh.stop("broker")
    await mesh.skip("2h")
    name = f"{READINGS.address} of sums"
    options = ShareOptions.of(READINGS)

    async def write(node: Node, run: int) -> None:
        routes = parts_of(node).store.routes
        await routes.earlier.hand_over(READINGS, options, name)
        writer = routes.writer(routes._scope.child("output"), READINGS, options, name)
        await writer.outbox.open()
        routes.committer.add_output(writer)
        writer.start()
        producer_id = ProducerId.named("sums", bytes([run]) * 8)
        for seq in (1, 2):
            batch = Sections(seq, 1, b"meta", bytes([run, seq]))
            writer.add_row(writer.seal(batch, EntryHeader(0, producer_id), READINGS.schema.id))
        await routes.committer.commit()

    for run in range(2):
        await inside(edge, write(edge, run))
        mesh.kill("edge")
        edge = await mesh.restart("edge")
    expected = [b"\0\1", b"\0\2", b"\1\1", b"\1\2"]
    log_reader = await follow(edge, READINGS)
    assert [batch.payload for batch in await read(edge, log_reader)] == expected
    await mesh.restart("broker")
    assert not await read(edge, log_reader, 30)
    log_reader = await follow(edge, READINGS, own=False)
    assert [batch.payload for batch in await read(edge, log_reader)] == expected


@pytest.mark.usefixtures("fast_rate")
async def test_since_placeholders_and_expired_rows_after_an_offline_restart(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    edge = await mesh.start("edge")
    await edge.publish(READINGS, 1, until="broker")
    await mesh.advance(10)
    await mesh.stop("broker")
    for number in (2, 3):
        await mesh.advance(1)
        await edge.publish(READINGS, number)
    await mesh.stop("edge")
    await mesh.skip("25h")
    edge = await mesh.restart("edge")
    matched: list[int] = []
    newest: list[int] = []
    handle(edge, matched, route("edge/{line}/readings", int, retention="1d"))
    await edge.on(READINGS, name="newest", since="last")(lambda value: newest.append(value)).ready(10)
    await edge.publish(READINGS, 4)
    await mesh.advance(5)
    assert (matched, newest) == ([2, 3, 4], [3, 4])
    await mesh.restart("broker")
    await mesh.advance(60)
    # The broker delivers the first one if the voters have not removed it yet.
    assert matched in ([2, 3, 4], [2, 3, 4, 1]) and newest == [3, 4]


async def test_a_second_writer_and_a_backward_seek(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    edge, spare = await mesh.start("edge", "spare")
    await mesh.command(f"grant issue spare {READINGS.text} --action OWN")
    await mesh.advance(10)
    await spare.publish(READINGS, 1, until="broker")
    await edge.publish(READINGS, 2, until="broker")
    handled: list[int] = []
    handle(edge, handled)
    await mesh.until(lambda: len(handled) == 2)
    outage = mesh.disconnect("edge")
    await spare.publish(READINGS, 4, until="broker")
    await edge.publish(READINGS, 3)
    await mesh.advance(10)
    (runner,) = parts_of(edge).consumer_runtime.runners()
    assert handled == [1, 2, 3]
    assert isinstance(runner, HandlerRunner) and (log_reader := runner._inputs.log_reader) is not None
    assert (log_reader.read_until_s or 0) < parts_of(edge).store.routes._scope.loop.time() - 9
    outage.end()
    await mesh.advance(20)
    assert handled == [1, 2, 3, 4]
    await mesh.command("consumer rewind sum --yes")
    await mesh.advance(10)
    assert handled[4:] == [1, 2, 4, 3] and passed_and_missed(edge) == [(4, 0)]


async def test_a_stream_gets_its_own_nodes_events_without_the_broker(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    edge = await mesh.start("edge")
    await edge.publish(READINGS, 1, until="broker")
    await mesh.stop("broker")
    await mesh.advance(1)
    values: list[int] = []

    async def app(node: Node, stop: asyncio.Event) -> None:
        async for event in node.stream(READINGS):
            values.append(event.value)
            break

    edge = await mesh.restart("edge", app)
    await mesh.advance(1)
    await edge.publish(READINGS, 2)
    await mesh.until(lambda: values, within=5)
    assert values == [2]
