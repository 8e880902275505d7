"""Credit over the wire: a slow reader on another node holds the producer's bridge up, and nothing is lost."""

import asyncio
import random
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.waiting import POLL_S, WAIT_S, until
from meshfold.core import EventStream, Schema, route
from meshfold.core.errors import WouldBlock
from meshfold.core.ports import Message
from meshfold.mesh import Node
from meshfold_core.model.policy import FlowPolicy
from meshfold_mesh.live.send_queue import TAP_EVENTS_MAX
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.flow_totals import ACCOUNTING
from meshfold_mesh.protocol.records import Credit
from meshfold_mesh.protocol.route_rows import ROWS, FlowRow, RowsQuery

pytestmark = pytest.mark.slow

NUMBERS = route("edge", "pump", "count", schema=Schema.int())
FRAMES = route("edge", "camera", "frame", schema=Schema.bytes())


@asynccontextmanager
async def joined(mesh: LocalMesh, r: Any = NUMBERS, **share: Any) -> AsyncIterator[tuple[Node, Node]]:
    """A hub that reads a route, and the edge that shares it."""
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        await edge.bridge.share(r, **share).ready(WAIT_S)
        await hub.bridge.read(r).ready(WAIT_S)
        yield hub, edge


def out(node: Node, r: Any = NUMBERS) -> dict[str, Any]:
    """Counters of the bridge by which a route leaves."""
    return parts_of(node).bridges.outgoing[r.address].counters


def coming(node: Node, r: Any = NUMBERS) -> dict[str, Any]:
    """Counters of the bridge by which a route arrives."""
    return parts_of(node).bridges.incoming[r.address].counters


async def told(edge: Node, r: Any = NUMBERS) -> None:
    """Wait until the hub has told how much it takes."""
    await until(lambda: "hub" in out(edge, r)["credit"]["readers"])


def taken(stream: EventStream[Any], count: int) -> list[Any]:
    """The next values of a stream that are there."""
    found: list[Any] = []
    for event in stream.blocking(timeout=0):
        found.append(event.value)
        if len(found) == count:
            break
    return found


async def accounts(hub: Node, r: Any = NUMBERS) -> FlowRow:
    """The row of the accounting equation at the hub, once both ends have exchanged counters."""
    heard = parts_of(hub).trust.directory
    before = {tag: last.counter for tag in heard.tags() if (last := heard.last(tag)) is not None}

    def fresh(tag: bytes, counter: int) -> bool:
        last = heard.last(tag)
        return last is not None and (last.closing or last.counter > counter + 1)

    await until(lambda: all(fresh(tag, counter) for tag, counter in before.items()))
    flow = await hub.admin.query(ROWS, RowsQuery(ACCOUNTING), node="hub")
    (row,) = [row for row in flow.flow if row.route == r.text]
    return row


@pytest.mark.real_server("one test of this feature uses a real server")
async def test_a_slow_reader_at_the_hub_loses_nothing_and_keeps_no_more_than_its_window(
    mesh: LocalMesh,
) -> None:
    async with joined(mesh) as (hub, edge):
        stream = hub.bridge.graph.stream(NUMBERS, capacity=16, overflow="block")
        await told(edge)
        edge.bridge.graph.publish_many(NUMBERS, list(range(5000)))
        found: list[int] = []
        most = 0
        async with asyncio.timeout(WAIT_S):
            while len(found) < 5000:
                most = max(most, parts_of(hub).bridges.incoming[NUMBERS.address].inlet.held)
                found += taken(stream, 5)
                await asyncio.sleep(0)
        assert found == list(range(5000))
        # What is on its way when the window is full waits here; more than a window there never is.
        assert most <= 16
        assert out(edge)["dropped"] == {}
        row = await accounts(hub)
        assert parts_of(hub).diagnostics.refusals.rejected["limit"] == 0
    assert (row.offered, row.delivered, row.pending) == (5000, 5000, 0)
    assert (row.dropped, row.unexplained) == ({}, 0)


async def test_the_snapshot_shows_who_holds_a_route_up_and_how_much_it_still_takes(
    mesh: LocalMesh,
) -> None:
    async with joined(mesh) as (hub, edge):
        assert edge.bridge.graph.flow.snapshot(NUMBERS).leaving is None
        _unread = hub.bridge.graph.stream(NUMBERS, capacity=16, overflow="block")
        await told(edge)
        assert edge.bridge.graph.flow.snapshot(NUMBERS).leaving == 16
        edge.bridge.graph.publish_many(NUMBERS, list(range(100)))
        await until(lambda: edge.bridge.graph.flow.snapshot(NUMBERS).leaving == 0)
        await until(lambda: out(edge)["pending"] == 84)
        tap, reader = [
            info for info in edge.bridge.graph.flow.credit() if info.authority in ("bridge", "reader")
        ]
        assert (tap.authority, tap.gate, tap.available) == ("bridge", False, TAP_EVENTS_MAX - 84)
        assert (reader.name, reader.available, reader.granted, reader.spent) == ("hub", 0, 16, 16)
        await until(lambda: edge.bridge.graph.flow.credit()[-1].waits > 0)
        # What a reader holds up is no failure of this node.
        assert parts_of(edge).bridges.outgoing[NUMBERS.address].stalled_s() == 0.0
        row = await accounts(hub)
        assert (row.offered, row.delivered, row.pending, row.unexplained) == (100, 16, 84, 0)


async def test_a_reader_that_vanishes_holds_the_others_up_no_longer_than_it_counts_as_a_member(
    mesh: LocalMesh,
) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("operator") as slow:
        await edge.bridge.share(NUMBERS).ready(WAIT_S)
        await hub.bridge.read(NUMBERS).ready(WAIT_S)
        await slow.bridge.read(NUMBERS).ready(WAIT_S)
        everything = hub.bridge.graph.stream(NUMBERS, capacity=4096)
        _unread = slow.bridge.graph.stream(NUMBERS, capacity=8, overflow="block")
        await until(lambda: "operator" in out(edge)["credit"]["readers"])
        edge.bridge.graph.publish_many(NUMBERS, list(range(1000)))
        await until(lambda: out(edge)["delivered"] == 8)
        # It is cut off from the server without a word, holding its credit.
        await parts_of(slow).connection.transport.close()
        found: list[int] = []
        async with asyncio.timeout(WAIT_S):
            while len(found) < 1000:
                found += taken(everything, 1000)
                await asyncio.sleep(POLL_S)
        assert found == list(range(1000))
        counters = out(edge)["credit"]
    assert (counters["expired"], counters["readers"]) == (1, {})


async def test_a_reader_that_closes_holds_nobody_up_at_once_and_its_unused_credit_is_counted(
    mesh: LocalMesh,
) -> None:
    async with joined(mesh) as (hub, edge):
        stream = hub.bridge.graph.stream(NUMBERS, capacity=8, overflow="block")
        await told(edge)
        edge.bridge.graph.publish_many(NUMBERS, [1, 2, 3])
        await until(lambda: hub.bridge.graph.latest(NUMBERS) is not None)
        stream.close()
        await until(lambda: out(edge)["credit"]["readers"] == {})
        assert out(edge)["credit"]["revoked"] > 0
        edge.bridge.graph.publish_many(NUMBERS, list(range(100)))
        await until(lambda: coming(hub)["delivered"] == 103)


async def drained(stream: EventStream[Any], count: int) -> list[Any]:
    """So many values, taken a few at a time while the loop goes on."""
    found: list[Any] = []
    async with asyncio.timeout(WAIT_S):
        while len(found) < count:
            found += taken(stream, min(3, count - len(found)))
            await asyncio.sleep(POLL_S)
    return found


async def test_a_restarted_reader_and_a_restarted_producer_begin_anew(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub:
        async with mesh.node("edge") as edge:
            await edge.bridge.share(NUMBERS).ready(WAIT_S)
            for retained in ([], [49]):
                async with mesh.node("operator") as reader:
                    await reader.bridge.read(NUMBERS).ready(WAIT_S)
                    stream = reader.bridge.graph.stream(NUMBERS, capacity=4, overflow="block")
                    await until(lambda: "operator" in out(edge)["credit"]["readers"])
                    edge.bridge.graph.publish_many(NUMBERS, list(range(50)))
                    assert await drained(stream, 50 + len(retained)) == [*retained, *range(50)]
                await until(lambda: out(edge)["credit"]["readers"] == {})
        bridge = hub.bridge.read(NUMBERS)
        stream = hub.bridge.graph.stream(NUMBERS, capacity=4, overflow="block")
        for _ in range(2):
            async with mesh.node("edge") as edge:
                await edge.bridge.share(NUMBERS).ready(WAIT_S)
                await bridge.ready(WAIT_S)
                await told(edge)
                edge.bridge.graph.publish_many(NUMBERS, list(range(50)))
                assert await drained(stream, 50) == list(range(50))


async def test_words_of_credit_that_are_lost_are_said_again(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    chance = random.Random(7)
    lost = 0
    async with joined(mesh) as (hub, edge):
        publish = parts_of(hub).connection.transport.publish

        async def lossy(subject: str, data: bytes, **more: Any) -> None:
            nonlocal lost
            if ".c.s-" in subject and chance.random() < 0.8:
                lost += 1
                return
            await publish(subject, data, **more)

        monkeypatch.setattr(parts_of(hub).connection.transport, "publish", lossy)
        stream = hub.bridge.graph.stream(NUMBERS, capacity=32, overflow="block")
        await told(edge)
        edge.bridge.graph.publish_many(NUMBERS, list(range(300)))
        assert await drained(stream, 300) == list(range(300))
        row = await accounts(hub)
    assert lost > 0
    assert (row.delivered, row.dropped, row.unexplained) == (300, {}, 0)


async def test_whoever_may_not_read_a_route_cannot_hold_it_up(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with joined(mesh) as (hub, edge):
        receiver = parts_of(edge).bridges.outgoing[NUMBERS.address]._credit
        assert receiver is not None
        send = parts_of(hub).bridges.incoming[NUMBERS.address]._send_credit
        me = parts_of(edge).me.identity.tag
        life = edge.bridge.graph.incarnation
        # Of another life of the producer: nothing changes, nothing is refused.
        await send(Credit(me, bytes(8), 0, 0))
        await send(Credit(me, life, 0, 7))
        await until(lambda: out(edge)["credit"]["readers"] == {"hub": 7})
        monkeypatch.setattr(receiver, "_may_read", lambda tag: False)
        await send(Credit(me, life, 0, 0))
        await until(lambda: parts_of(edge).diagnostics.refusals.rejected["grant"] == 1)
        assert out(edge)["credit"]["readers"] == {"hub": 7}


async def test_block_holds_the_publisher_up_and_reject_refuses_it(mesh: LocalMesh) -> None:
    async with joined(mesh, flow=FlowPolicy(overflow="block")) as (hub, edge):
        assert edge.bridge.graph.flow.describe(out_edge(edge)).flow.overflow == "block"
        stream = hub.bridge.graph.stream(NUMBERS, capacity=4096, overflow="block")
        await told(edge)
        more = TAP_EVENTS_MAX + 10_000
        publisher = threading.Thread(
            target=edge.bridge.graph.publish_many, args=(NUMBERS, list(range(more))), daemon=True
        )
        publisher.start()
        # The publisher may also block before the reader's credit is used, and then go on.
        await until(lambda: out(edge)["offered"] >= TAP_EVENTS_MAX + 4096)
        await until(lambda: edge.bridge.graph.flow.snapshot(NUMBERS).blocked_senders == 1)
        assert out(edge)["pending"] == TAP_EVENTS_MAX
        with pytest.raises(WouldBlock):
            edge.bridge.graph.try_publish(NUMBERS, 7)
        found: list[int] = []
        async with asyncio.timeout(WAIT_S):
            while len(found) < more:
                found += taken(stream, 4096)
                await asyncio.sleep(0)
        await asyncio.to_thread(publisher.join)
        assert found == list(range(more))
        row = await accounts(hub)
    assert (row.delivered, row.dropped, row.unexplained) == (more, {}, 0)


def out_edge(node: Node) -> int:
    """The number of a route's tap."""
    return next(info.edge for info in node.bridge.graph.flow.credit() if info.authority == "bridge")


async def test_without_block_the_oldest_go_counted_at_both_ends_before_any_frame_shows_the_gap(
    mesh: LocalMesh,
) -> None:
    async with joined(mesh) as (hub, edge):
        stream = hub.bridge.graph.stream(NUMBERS, capacity=8, overflow="block")
        await told(edge)
        edge.bridge.graph.publish_many(NUMBERS, [0] * 8)
        await until(lambda: out(edge)["delivered"] == 8)
        edge.bridge.graph.publish_many(NUMBERS, list(range(TAP_EVENTS_MAX + 500)))
        row = await accounts(hub)
        assert row.dropped == {"overflow_oldest": 500}
        assert (row.delivered, row.pending, row.unexplained) == (8, TAP_EVENTS_MAX, 0)
        assert taken(stream, 8) == [0] * 8
        found: list[int] = []
        async with asyncio.timeout(WAIT_S):
            while len(found) < 100:
                found += taken(stream, 8)
                await asyncio.sleep(0)
        assert found[:100] == list(range(500, 600))
        row = await accounts(hub)
        assert row.dropped == {"overflow_oldest": 500}
        assert row.unexplained == 0


async def test_an_isolated_share_waits_for_nobody_and_a_lossy_reader_holds_nobody_up(
    mesh: LocalMesh,
) -> None:
    async with joined(mesh, flow=FlowPolicy(backpressure="isolate")) as (hub, edge):
        _unread = hub.bridge.graph.stream(NUMBERS, capacity=4, overflow="block")
        edge.bridge.graph.publish_many(NUMBERS, list(range(100)))
        await until(lambda: out(edge)["delivered"] == 100)
        assert out(edge)["credit"] == {}
    async with joined(mesh) as (hub, edge):
        _unread = hub.bridge.graph.stream(NUMBERS, capacity=4)
        edge.bridge.graph.publish_many(NUMBERS, list(range(100)))
        await until(lambda: coming(hub)["delivered"] == 100)
        assert (coming(hub)["credit_words"], out(edge)["credit"]["readers"]) == (0, {})


async def test_bytes_are_credit_over_the_wire_too(mesh: LocalMesh) -> None:
    async with joined(mesh, FRAMES) as (hub, edge):
        box = hub.bridge.graph.mailbox("frames", capacity=64, max_bytes=100_000, schema=Schema.bytes())
        hub.bridge.graph.connect(FRAMES, box)
        await told(edge, FRAMES)
        sent = [bytes([number]) * 30_000 for number in range(20)]
        edge.bridge.graph.publish_many(FRAMES, sent)
        await until(lambda: edge.bridge.graph.flow.snapshot(FRAMES).largest_queue_depth > 10)
        consumer = box.consumer()
        found: list[bytes] = []
        inlet = parts_of(hub).bridges.incoming[FRAMES.address].inlet
        async with asyncio.timeout(WAIT_S):
            while len(found) < len(sent):
                # One frame may go beyond the window: it waits in the inlet.
                assert inlet.held <= 4
                delivery = consumer.receive_nowait()
                if delivery is None:
                    await asyncio.sleep(0)
                    continue
                found.append(delivery.value)
                delivery.ack()
        assert found == sent
        row = await accounts(hub, FRAMES)
    assert (row.delivered, row.dropped, row.unexplained) == (20, {}, 0)


async def test_what_waits_at_close_still_goes_out(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub:
        async with mesh.node("edge") as edge:
            await edge.bridge.share(NUMBERS).ready(WAIT_S)
            await hub.bridge.read(NUMBERS).ready(WAIT_S)
            stream = hub.bridge.graph.stream(NUMBERS, capacity=4, overflow="block")
            await told(edge)
            edge.bridge.graph.publish_many(NUMBERS, list(range(1000)))
        found: list[int] = []
        async with asyncio.timeout(WAIT_S):
            while len(found) < 1000:
                found += taken(stream, 100)
                await asyncio.sleep(0)
        assert found == list(range(1000))
        row = await accounts(hub)
    assert (row.offered, row.delivered, row.unexplained) == (1000, 1000, 0)


async def test_the_broker_cannot_move_credit_to_another_route(mesh: LocalMesh) -> None:
    async with joined(mesh) as (hub, edge):
        await edge.bridge.share(FRAMES).ready(WAIT_S)
        parts = parts_of(edge)
        seen = list[Message]()
        meant, other = (parts_of(edge).bridges.outgoing[r.address]._credit for r in (NUMBERS, FRAMES))
        assert meant is not None and other is not None
        await meant.close()
        await parts.connection.transport.subscribe(
            parts.connection.subjects.route_any_site("c", NUMBERS.addr), seen.append
        )
        send = parts_of(hub).bridges.incoming[NUMBERS.address]._send_credit
        await send(Credit(parts.me.identity.tag, edge.bridge.graph.incarnation, 0, 7))
        await until(lambda: seen)
        other._on_message(seen[0])
        meant._on_message(seen[0])
        assert (other.credit.received, meant.credit.received) == (0, 1)
        assert parts.diagnostics.refusals.rejected["route"] == 1
