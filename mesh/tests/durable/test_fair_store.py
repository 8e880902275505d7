"""No node can use up the space or the consumers that others need, or remove what they have stored."""

import hashlib
import os
from collections.abc import Coroutine
from dataclasses import replace
from typing import Any

import pytest
from msgspec import json

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.owning import let_all_own
from mesh.tests.support.store_faults import MIB, confirmed, disk_of
from mesh.tests.support.storing import BLOBS, COUNTS, collect, store, values
from meshfold.core import Route, Schema, route
from meshfold.core.errors import GrantDenied, StoreUnavailable, WiringError, WouldBlock
from meshfold.mesh import Node, Publisher
from meshfold.testing import SimulatedMesh
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.durable.entry import LABEL_HEADER, EntryLabel
from meshfold_mesh.durable.options import ShareOptions
from meshfold_mesh.protocol import limits
from meshfold_mesh.protocol.store import (
    DURABLE_FOLLOW,
    DURABLE_RETENTION,
    DURABLE_SET_QUOTA,
    SIZE_BYTES_MAX,
    FollowRoutes,
    Retention,
    SetQuota,
    SetRetention,
    StoreUsage,
    StreamOffset,
    WantedRetention,
)
from meshfold_mesh.voter.store.catalog.counted_messages import SPANS_MAX
from meshfold_mesh.voter.store.catalog.usage import RouteUsage
from meshfold_mesh.voter.store.readers import consumer_quotas

pytestmark = pytest.mark.slow


OFFICE = route("office", "line", "blobs", schema=Schema.bytes(), retention="7d")


def inside[T](node: Node, call: Coroutine[Any, Any, T]) -> Reply[T]:
    """Run a call of one of its parts in the event loop of a node."""
    return Reply(call, parts_of(node).scope.loop)


async def usage_of(mesh: SimulatedMesh) -> StoreUsage:
    return json.decode((await mesh.command("store usage --json")).out, type=StoreUsage)


async def stored(mesh: SimulatedMesh, node: Node, r: Route[Any]) -> list[Any]:
    """Read a route from its first event."""
    events = collect(node, r)
    bridge = await node.bridge.read(r, since="first").ready()
    await mesh.until(lambda: bridge.counters["caught_up"])
    await bridge.close()
    return values(events)


async def fill_quota(node: Node, shared: Publisher, size_bytes: int = MIB // 2) -> list[bytes]:
    """Publish until an event has to wait, and return all of them."""
    blobs: list[bytes] = []
    with pytest.raises(StoreUnavailable, match="quota"):
        while len(blobs) < 200:
            blobs.append(os.urandom(size_bytes))
            await store(node, shared, blobs[-1:])
    return blobs


async def test_a_later_share_lengthens_a_retention_and_only_a_command_shortens_it(
    simulated_mesh: SimulatedMesh, caplog: pytest.LogCaptureFixture
) -> None:
    mesh = simulated_mesh
    await let_all_own(mesh, "edge")
    edge, script = await mesh.start("edge", "script")
    log = parts_of(edge).store.routes.log

    async def retention() -> Retention:
        state = await inside(edge, log.state(COUNTS))
        assert state is not None
        return state.retention

    await store(
        edge, edge.bridge.share(COUNTS.with_options(retention="forever", retention_bytes=MIB)), range(5)
    )
    await store(script, script.bridge.share(COUNTS.with_options(retention="2s", retention_events=1)), [5])
    assert "edge/line/counts is retained for ever, and not for 2 s" in caplog.text
    with pytest.raises(WiringError, match="only by its retention"):
        await inside(script, parts_of(script).store.routes.log.declarations.trim(COUNTS, 2))
    with pytest.raises(GrantDenied):
        await script.admin.query(DURABLE_RETENTION, SetRetention(COUNTS.address, WantedRetention(1)))
    await mesh.advance(15)
    assert await retention() == Retention(None, SIZE_BYTES_MAX)
    assert await stored(mesh, await mesh.start("before"), COUNTS) == [*range(6)]

    assert "--yes" in (await mesh.command("route retention edge/line/counts --for 2s", check=False)).err
    await mesh.command("route retention edge/line/counts --for 2s --yes")
    await inside(edge, log.declare(COUNTS, "at_least_once", Retention()))
    await mesh.advance(10)
    assert await retention() == Retention(2, SIZE_BYTES_MAX)
    assert await stored(mesh, await mesh.start("after"), COUNTS) == []

    await mesh.command("route retention edge/line/counts --unpin")
    await inside(edge, log.declare(COUNTS, "at_least_once", Retention(60)))
    assert await retention() == Retention(60, SIZE_BYTES_MAX)
    await edge.bridge.share(BLOBS.with_options(retention=None, latest=True)).ready()
    assert (
        "holds state"
        in (await mesh.command("route retention edge/line/blobs --for 2s --yes", check=False)).err
    )


def test_a_lower_size_limit_removes_nothing_that_is_within_it() -> None:
    usage = RouteUsage("")
    small = Retention(size_bytes=MIB)
    for seq in range(1, 13):
        usage.messages.add(StreamOffset(seq, seq), MIB, 1, Retention())
    usage.messages.mark_coarse()
    usage.expire(small, 0)
    assert usage.messages.events == 4
    usage.messages.add(StreamOffset(13, 13), MIB // 2, 1, small)
    assert not usage.expire(small, 0)
    for seq in (14, 15):
        usage.messages.add(StreamOffset(seq, seq), MIB // 2, 1, small)
    usage.expire(small, 0)
    assert usage.messages.events == 2


def test_a_route_without_a_size_limit_keeps_all_and_a_later_limit_takes_effect_at_once() -> None:
    usage = RouteUsage("")
    retention = ShareOptions.of(BLOBS.with_options(retention="forever")).retention
    for seq in range(1, 5001):
        usage.messages.add(StreamOffset(seq, seq), 8 * MIB, 1, retention)
        assert not usage.expire(retention, seq)
    assert usage.messages.events == usage.messages.entries == 5000
    assert len(usage.messages.spans) <= SPANS_MAX
    usage.messages.mark_coarse()
    usage.expire(Retention(None, 1000 * 8 * MIB), 5000)
    assert 1000 <= usage.messages.events <= 1200


async def test_a_producer_without_a_size_limit_lifts_that_of_its_earlier_declaration(
    simulated_mesh: SimulatedMesh,
) -> None:
    edge = await simulated_mesh.start("edge")
    await edge.publish(COUNTS.with_options(retention_bytes=256 * MIB), 1, until="broker")
    edge = await simulated_mesh.restart("edge")
    await edge.publish(COUNTS, 2, until="broker")
    state = await inside(edge, parts_of(edge).store.routes.log.state(COUNTS))
    assert state is not None and state.retention.size_bytes == SIZE_BYTES_MAX
    assert (await edge.history(COUNTS)).values == [1, 2]


async def test_a_quota_is_announced_and_then_stops_only_the_largest_route(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    edge = await mesh.start("edge")
    await mesh.command("store quota edge 2MiB")
    large = edge.bridge.share(BLOBS)
    await store(edge, large, [os.urandom(MIB // 5) for _ in range(8)])
    await mesh.advance(15)
    status = await mesh.status()
    assert not status.problems
    assert "of its quota of 2.0 MiB. When that is full, the events of edge/line/blobs" in str(status.warnings)
    await fill_quota(edge, large, 4000)
    alarms = edge.bridge.share(route("edge/line/alarms", bytes, retention="7d"))
    for _ in range(10):
        await store(edge, alarms, [os.urandom(4000)])
        await mesh.advance(2)
    assert large.counters["unsent"] and not alarms.counters["unsent"]
    await mesh.command("store quota edge 8MiB")
    await mesh.advance(20)
    status = await mesh.status()
    assert not (large.counters["unsent"] or status.problems or status.warnings)


async def test_at_its_quota_the_events_of_a_node_wait_and_others_go_on(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    disk = disk_of(mesh)
    disk.capacity_bytes = 24 * MIB
    edge, office = await mesh.start("edge", "office")
    shared = edge.bridge.share(BLOBS.with_options(retention="forever", retention_bytes=2**40))
    blobs = await fill_quota(edge, shared, MIB)
    blobs.append(b"last")
    edge.bridge.graph.publish(BLOBS, blobs[-1])
    await mesh.advance(10)
    assert 8 * MIB < disk.size_bytes < 11 * MIB
    assert not disk.reserved_bytes
    assert "the store is full for edge" in (await mesh.command("status", check=False)).out

    other = office.bridge.share(OFFICE)
    await store(office, other, [os.urandom(2 * MIB)])
    await confirmed(other)
    with pytest.raises(GrantDenied):
        await edge.admin.query(DURABLE_SET_QUOTA, SetQuota("edge", 15 * MIB))
    assert "are left" in (await mesh.command("store quota edge 1GiB", check=False)).err
    await mesh.command("store quota edge 15MiB")
    await mesh.until(lambda: not shared.counters["unconfirmed"])
    assert await stored(mesh, office, BLOBS) == blobs
    usage = await usage_of(mesh)
    assert usage.used_bytes == disk.size_bytes
    assert [(row.node, row.fixed) for row in usage.nodes] == [("edge", True), ("office", False)]
    assert usage.nodes[1].limit_bytes == (usage.pool_bytes - 15 * MIB) // 2
    await mesh.advance(5)
    assert not (await mesh.status()).problems


@pytest.mark.usefixtures("fast_rate")
async def test_a_node_that_ignores_its_quota_loses_only_what_was_not_confirmed(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    disk = disk_of(mesh)
    disk.capacity_bytes = 32 * MIB
    edge, office = await mesh.start("edge", "office")
    shared = edge.bridge.share(COUNTS)
    await store(edge, shared, [1])
    await confirmed(shared)
    quota_bytes = (await usage_of(mesh)).nodes[0].limit_bytes
    log = parts_of(edge).store.routes.log
    declared = await inside(edge, log.declare(BLOBS, "at_least_once", Retention()))
    subject = parts_of(edge).connection.subjects.entries(BLOBS.address)
    for _ in range(80):
        await inside(edge, log.jetstream.store(subject, bytes(MIB // 2), 1, declared, 5))
        await mesh.advance(0.2)
    await mesh.advance(10)
    assert quota_bytes < disk.size_bytes <= quota_bytes + 6 * MIB
    await store(office, office.bridge.share(OFFICE), [os.urandom(2 * MIB)])

    # The next leader counts the whole stream again, under a quota that allows nothing.
    await mesh.command("store quota edge 0B")
    await mesh.advance(10)
    before = (await usage_of(mesh)).used_bytes
    (stream,) = disk.streams.values()
    stream.remove(next(seq for seq, record in stream.records.items() if record.subject == subject.encode()))
    await mesh.restart("hub")
    await mesh.advance(20)
    assert (await inside(office, office.admin.store())).losses == 1
    assert before - MIB < (await usage_of(mesh)).used_bytes == disk.size_bytes
    assert await stored(mesh, office, COUNTS) == [1]


async def test_padding_repeated_headers_and_long_subjects_are_charged(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    edge = await mesh.start("edge")
    parts = parts_of(edge)
    declared = await inside(edge, parts.store.routes.log.declare(COUNTS, "at_least_once", Retention()))
    entries = parts.connection.subjects.entries(COUNTS.address)
    chunks = parts.connection.subjects.chunk(bytes(60), COUNTS.addr)
    (stream,) = disk_of(mesh).streams.values()
    await inside(edge, parts.store.routes.log.jetstream.store(chunks, b"", 0, declared, 5))
    for number, padding in enumerate(("{label}" + " " * 200, "{label}\r\nMf-Label: {label}")):
        label = EntryLabel(parts.me.identity.tag, 1, number + 1, 1, hashlib.sha256().digest())
        text = padding.format(label=label.encode(declared.ticket, entries, 0))
        block = f"NATS/1.0\r\n{LABEL_HEADER}: {text}\r\n\r\n".encode()
        last = stream.records[stream.last_seq]
        stream.append(last._replace(seq=last.seq + 1, subject=entries.encode(), headers=block), None)
    await mesh.restart("broker")
    await mesh.advance(10)
    assert stream.counts(entries.encode()) == {entries.encode(): 2}
    assert (await usage_of(mesh)).used_bytes == stream.size_bytes


@pytest.mark.usefixtures("fast_rate")
async def test_purge_and_retention_work_after_a_restart_on_a_fuller_disk(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    disk = disk_of(mesh)
    edge, office = await mesh.start("edge", "office")
    shared = edge.bridge.share(BLOBS)
    await store(edge, shared, [os.urandom(6 * MIB)])
    await confirmed(shared)
    other = office.bridge.share(OFFICE.with_options(retention="30s"))
    await store(office, other, [os.urandom(MIB)])
    await confirmed(other)
    await mesh.stop("edge")
    disk.capacity_bytes = 4 * MIB
    await mesh.restart("broker")
    await mesh.advance(40)
    assert disk.size_bytes < 7 * MIB
    with pytest.raises(StoreUnavailable, match="store is full"):
        await store(office, other, [b"waits"])
    await mesh.command("route purge edge/line/blobs --yes")
    await mesh.until(lambda: not other.counters["unconfirmed"])
    assert [row.node for row in (await usage_of(mesh)).nodes] == ["office"]
    assert await stored(mesh, await mesh.start("reader"), OFFICE) == [b"waits"]


async def open_consumer(node: Node) -> Any:
    """Get a consumer, and return the subscription that keeps it."""
    parts = parts_of(node)
    token = os.urandom(16).hex()
    inbox = f"{parts.connection.subjects.inbox(parts.me.identity.tag)}.{token}"
    subscription = await inside(node, node.diagnostics.transport.subscribe(inbox, lambda message: None))
    await node.admin.query(DURABLE_FOLLOW, FollowRoutes([COUNTS.address], token, StreamOffset(), 0))
    return subscription


async def test_a_member_with_its_replicas_gets_half_of_the_consumers_that_others_leave(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(consumer_quotas, "READERS", replace(limits.READERS, total=21))
    mesh = simulated_mesh
    await mesh.restart("hub")
    edge, _, office = await mesh.start("edge", "guest", "office")
    await mesh.stop("guest")
    mesh.add_replicas("guest", "first", "second")
    guest, replica = await mesh.start("first", "second")
    await store(edge, edge.bridge.share(COUNTS), [1])
    held = [await open_consumer(node) for node in (guest, replica) * 5]
    with pytest.raises(WouldBlock, match="guest has exceeded its budget of 10 readers"):
        await open_consumer(guest)
    assert await stored(mesh, office, COUNTS) == [1]
    await inside(guest, held[0].close())
    await mesh.advance(10)
    await open_consumer(guest)
