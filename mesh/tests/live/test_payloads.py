"""Lazy payloads between nodes."""

import asyncio
import filecmp
import os
import random
from pathlib import Path

import pytest

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.shreddable import make_shreddable
from mesh.tests.support.store_faults import state_of
from mesh.tests.support.storing import restart_server
from mesh.tests.support.waiting import POLL_S, WAIT_S, until
from meshfold.core import Event, Route, Schema, route
from meshfold.core.errors import (
    FrameRejected,
    GrantDenied,
    NoQuorum,
    PayloadDamaged,
    PayloadGone,
    TooLarge,
    TransportTimeout,
    WiringError,
)
from meshfold.mesh import Node
from meshfold.security import Capability, Caveat, CaveatKind
from meshfold_core.model.registry import Action
from meshfold_core.payloads.chunks import CHUNK_BYTES, INDEX
from meshfold_core.payloads.lazy import LazyPayloadSource, PayloadPolicy
from meshfold_core.payloads.location import PayloadLocation
from meshfold_core.payloads.sources import chunk_of
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.call import NOTHING
from meshfold_mesh.protocol.keys import KEY_SHRED, ShredKey
from meshfold_mesh.protocol.live import PAYLOAD, ChunkPart, ChunkQuery
from meshfold_mesh.protocol.purge import DURABLE_PURGE, PurgeRequest
from meshfold_mesh.protocol.store import DURABLE_STORE
from meshfold_mesh.protocol.stored_chunks import chunk_id
from meshfold_security import Identity

pytestmark = pytest.mark.slow

SCANS = route("edge", "lidar", "scans", schema=Schema.bytes(), lazy_bytes=2**30)
STORED_SCANS = SCANS.with_options(retention="7d")
RELAYED = route("hub", "lidar", "scans", schema=Schema.bytes(), lazy_bytes=2**30)
DATA = random.Random(1).randbytes(2 * CHUNK_BYTES + 17)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "scan").write_bytes(DATA)
    return tmp_path / "scan"


def mark_chunks(file: Path) -> None:
    """Put a byte into each chunk after `DATA`.

    A download skips a chunk of zeros if it has already written a later one.
    """
    with file.open("r+b") as opened:
        for offset in range(len(DATA), file.stat().st_size, CHUNK_BYTES):
            os.pwrite(opened.fileno(), b"\1", offset)


async def arrived(owner: Node, reader: Node, r: Route[bytes]) -> Event[bytes]:
    """Connect a route, and return its newest event at the reader."""
    await owner.bridge.share(r).ready(WAIT_S)
    await reader.bridge.read(r).ready(WAIT_S)
    await until(lambda: reader.bridge.graph.latest(r))
    event = reader.bridge.graph.latest(r)
    assert event is not None
    return event


def read(node: Node, event: Event[bytes], start: int, length: int) -> bytes | None:
    with node.bridge.graph.payloads.reader(event) as reader:
        reader.seek(start)
        return reader.read(length)


class Meter:
    """A TCP proxy that counts the bytes in both directions."""

    def __init__(self, port: int) -> None:
        self._port = port
        self.moved = self.open = 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.open += 1
        back, forth = await asyncio.open_connection("127.0.0.1", self._port)
        await asyncio.gather(self._copy(reader, forth), self._copy(back, writer), return_exceptions=True)
        self.open -= 1

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(1 << 20):
                self.moved += len(data)
                writer.write(data)
        finally:
            writer.close()


@pytest.mark.soak_variants
@pytest.mark.parametrize("size", [4 << 20, 1 << 30])
@pytest.mark.real_server("one test of this feature uses a real server")
async def test_over_two_hops_only_what_is_read_moves(mesh: LocalMesh, file: Path, size: int) -> None:
    """With MESHFOLD_FULL_SIZE=1, the large file is downloaded, too."""
    os.truncate(file, size)
    mark_chunks(file)
    assert mesh.server is not None
    meter = Meter(mesh.server.port)
    async with await asyncio.start_server(meter.serve, "127.0.0.1") as proxy:
        mesh.announce(f"nats://127.0.0.1:{proxy.sockets[0].getsockname()[1]}")
        async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("far") as far:
            for owner, reader, r in ((edge, hub, SCANS), (hub, far, RELAYED)):
                await owner.bridge.share(r).ready(WAIT_S)
                await reader.bridge.read(r).ready(WAIT_S)
            marks: list[int] = []
            edge.bridge.graph.observe(SCANS, lambda event: marks.append(meter.moved))
            hub.bridge.graph.observe(SCANS, lambda event: hub.bridge.graph.payloads.forward(event, RELAYED))
            far.bridge.graph.observe(RELAYED, lambda event: marks.append(meter.moved))
            published = await asyncio.to_thread(edge.bridge.graph.payloads.publish_file, SCANS, file)
            event = await arrived(hub, far, RELAYED)
            assert marks[1] - marks[0] < 64 * 1024
            assert event.parents == [published.id]
            assert edge.bridge.graph.payloads.demand()[0].fetches == 0

            reads = (asyncio.to_thread(read, far, event, CHUNK_BYTES - 5, 10) for _ in range(2))
            assert await asyncio.gather(*reads) == [DATA[CHUNK_BYTES - 5 : CHUNK_BYTES + 5]] * 2
            assert [node.bridge.graph.payloads.demand()[0].fetches for node in (edge, hub, far)] == [2, 2, 2]

            assert await asyncio.to_thread(read, far, event, size - 1, 9) == bytes(1)

            if size < 1 << 30 or os.environ.get("MESHFOLD_FULL_SIZE"):
                copy = file.with_name("copy")
                await asyncio.to_thread(lambda: far.bridge.graph.payloads.reader(event).save(copy))
                assert await asyncio.to_thread(filecmp.cmp, file, copy, shallow=False)
                for row in (row for node in (edge, hub, far) for row in node.bridge.graph.payloads.demand()):
                    # The last chunk was read before, and may have left the cache since.
                    assert row.fetched_bytes == size + CHUNK_BYTES * (size > PayloadPolicy().max_bytes)
                    assert row.kept_bytes <= PayloadPolicy().max_bytes
        await until(lambda: not meter.open)


async def test_a_transfer_continues_after_the_owner_restarts(mesh: LocalMesh, file: Path) -> None:
    async with mesh.node("hub") as hub:
        async with mesh.node("edge") as edge:
            edge.bridge.graph.payloads.configure(SCANS, PayloadPolicy("separate_store"))
            edge.bridge.graph.payloads.publish_file(SCANS, file)
            event = await arrived(edge, hub, SCANS)
            assert await asyncio.to_thread(read, hub, event, 0, 4) == DATA[:4]
        async with mesh.node("far") as far:
            far.bridge.graph.payloads.configure(SCANS, PayloadPolicy(timeout=0.1))
            with pytest.raises(TransportTimeout):
                await far.bridge.graph.payloads.aopen(event)
        opening = asyncio.create_task(hub.bridge.graph.payloads.aopen(event))
        edge = mesh.node("edge")
        edge.bridge.graph.payloads.configure(SCANS, PayloadPolicy("separate_store"))
        async with edge:
            edge.bridge.share(SCANS)
            assert (await opening).data == DATA
        assert hub.bridge.graph.payloads.demand()[0].fetched_bytes == len(DATA)


async def test_other_bytes_than_the_published_ones_are_refused(mesh: LocalMesh, file: Path) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        edge.bridge.graph.payloads.publish_file(SCANS, file)
        event = await arrived(edge, hub, SCANS)
        with pytest.raises(WiringError, match="event loop"):
            hub.bridge.graph.payloads.open(event)
        index = chunk_of(DATA[::-1], INDEX)
        more = False

        async def lie(sender: Identity, query: ChunkQuery) -> ChunkPart:
            return ChunkPart(index if query.number == INDEX else chunk_of(DATA[::-1], query.number), more)

        parts_of(edge).responder.serve(PAYLOAD, lie)
        with pytest.raises(PayloadDamaged, match="the index"):
            await hub.bridge.graph.payloads.aopen(event)
        index = edge.bridge.graph.payloads.chunks(SCANS, event.payload_reference or "")(INDEX)
        with pytest.raises(PayloadDamaged, match="chunk 0"):
            await hub.bridge.graph.payloads.aopen(event)
        more = True
        with pytest.raises(FrameRejected, match="size"):
            await hub.bridge.graph.payloads.aopen(event)


@pytest.mark.parametrize(
    ("action", "caveats", "error"),
    [
        (Action.META_READ, (), GrantDenied),
        (Action.PAYLOAD_OPEN, (Caveat(CaveatKind.SINCE_MS, (2**50,)),), GrantDenied),
        (Action.PAYLOAD_OPEN, (Caveat(CaveatKind.OPEN_BYTES, (CHUNK_BYTES,)),), TooLarge),
    ],
)
async def test_the_owner_checks_the_grant(
    mesh: LocalMesh, action: Action, caveats: tuple[Caveat, ...], error: type[Exception]
) -> None:
    mesh.grant("outsider", Capability(action | Action.META_READ, SCANS.address, caveats))
    async with (
        mesh.node("hub") as hub,
        mesh.node("edge") as edge,
        mesh.node("outsider", granted=False) as outsider,
    ):
        edge.bridge.graph.payloads.publish(SCANS, LazyPayloadSource(lambda: DATA))
        event = await arrived(edge, hub, SCANS)
        assert (await hub.bridge.graph.payloads.aopen(event)).data == DATA
        query = ChunkQuery(SCANS.address, event.payload_reference or "", 0, 0)
        with pytest.raises(error):
            await outsider.admin.query(PAYLOAD, query, node="edge", timeout=WAIT_S)


async def test_a_rate_limit_below_the_size_of_a_chunk_only_slows_a_reader(mesh: LocalMesh) -> None:
    slowly = (Caveat(CaveatKind.BYTES_PER_S, (1000,)),)
    mesh.grant("outsider", Capability(Action.META_READ | Action.PAYLOAD_OPEN, SCANS.address, slowly))
    async with mesh.node("hub"), mesh.node("edge") as edge, mesh.node("outsider", granted=False) as outsider:
        edge.bridge.graph.payloads.publish(SCANS, LazyPayloadSource(lambda: DATA[:2000]))
        event = await arrived(edge, outsider, SCANS)
        began = parts_of(edge).scope.loop.time()
        assert (await outsider.bridge.graph.payloads.aopen(event)).data == DATA[:2000]
        assert parts_of(edge).scope.loop.time() - began >= 1.0


async def test_no_payload_is_sent_after_the_grace_period_of_its_route(
    mesh: LocalMesh, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        await edge.bridge.share(SCANS, grace=120.0).ready(WAIT_S)
        event = edge.bridge.graph.payloads.publish_file(SCANS, file)
        query = ChunkQuery(SCANS.address, event.payload_reference or "", INDEX, 0)
        owner = parts_of(edge).me.identity
        ask = parts_of(hub).requester.ask
        assert (await ask(owner, PAYLOAD, query, WAIT_S)).data

        def ten_minutes_without_voters(limit_ms: int | None = None) -> bool:
            return limit_ms is None or limit_ms > 600_000

        monkeypatch.setattr(parts_of(edge).policy_sync, "may_send", ten_minutes_without_voters)
        with pytest.raises(NoQuorum, match="grace period"):
            await ask(owner, PAYLOAD, query, WAIT_S)


async def from_store(node: Node, r: Route[bytes] = STORED_SCANS) -> Event[bytes]:
    """Return the first stored event of a route."""
    with node.bridge.graph.stream(r) as events:
        node.bridge.read(r, since="first")
        return await asyncio.wait_for(anext(events), WAIT_S)


@pytest.mark.real_server("it inspects the files of the server")
async def test_a_stored_payload_opens_by_range_while_its_owner_is_offline(
    mesh: LocalMesh, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(vars(PAYLOAD), "timeout_s", 0.2)
    monkeypatch.setattr("meshfold_mesh.voter.store.monitor.stream_monitor.SETTLE_S", WAIT_S)
    async with mesh.node("hub"):
        async with mesh.node("edge") as edge:
            shared = edge.bridge.share(STORED_SCANS)
            event = edge.bridge.graph.payloads.publish_file(SCANS, file)
            await shared.reached("broker", WAIT_S)
            last = chunk_id(event.producer, ChunkQuery(SCANS.address, event.payload_reference or "", 2, 0))
            await edge.diagnostics.transport.publish(
                parts_of(edge).connection.subjects.chunk(last, SCANS.addr), b"foreign"
            )
            await edge.bridge.store_payload(event, WAIT_S)
        stored = b"".join(one.read_bytes() for one in mesh.state_dir.rglob("*.blk"))
        assert len(stored) > len(DATA) and DATA[:64] not in stored
        assert mesh.server is not None
        meter = Meter(mesh.server.port)
        async with await asyncio.start_server(meter.serve, "127.0.0.1", 0) as proxy:
            mesh.announce(f"nats://127.0.0.1:{proxy.sockets[0].getsockname()[1]}")
            async with mesh.node("reader") as reader:
                event = await from_store(reader)
                assert await asyncio.to_thread(read, reader, event, len(DATA) - 9, 9) == DATA[-9:]
                assert meter.moved < CHUNK_BYTES and parts_of(reader).diagnostics.refusals.rejected["short"]
                assert (await reader.bridge.graph.payloads.aopen(event)).value == DATA
            await until(lambda: not meter.open)


@pytest.mark.real_server("the server's own failures")
async def test_a_payload_that_the_broker_lost_comes_from_its_owner_or_is_an_error(
    mesh: LocalMesh, file: Path
) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        edge.bridge.share(STORED_SCANS)
        file.with_name("other").write_bytes(DATA[:99])
        lost, again = (
            edge.bridge.graph.payloads.publish_file(SCANS, one) for one in (file, file.with_name("other"))
        )
        for event in (lost, again):
            await edge.bridge.store_payload(event, WAIT_S)
        restart_server(mesh)
        with hub.bridge.graph.stream(SCANS) as events:
            hub.bridge.read(STORED_SCANS, since="first")
            first, second = [await asyncio.wait_for(anext(events), WAIT_S) for _ in range(2)]
        assert await asyncio.to_thread(read, hub, first, 0, 9) == DATA[:9]
        await edge.bridge.store_payload(again, WAIT_S)
        for event in (lost, again):
            edge.bridge.graph.payloads.evict(event)
        assert (await hub.bridge.graph.payloads.aopen(second)).value == DATA[:99]
        with pytest.raises(PayloadGone):
            await hub.bridge.graph.payloads.aopen(first)


async def test_a_stored_payload_needs_grants_and_space_and_ends_with_its_key(
    mesh: LocalMesh, file: Path
) -> None:
    r = route("edge", "lidar", "faces", schema=Schema.bytes(), retention="7d", lazy_bytes=2**24)
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("operator") as operator:
        await make_shreddable(operator, r)
        await until(lambda: parts_of(edge).trust.is_shreddable(r))
        with pytest.raises(WiringError, match="not encrypted"):
            edge.bridge.graph.payloads.publish_value(r, b"pixels")
        small = edge.bridge.graph.payloads.publish_file(SCANS, file)
        with pytest.raises(WiringError, match="does not store"):
            await edge.bridge.store_payload(small)
        edge.bridge.share(STORED_SCANS.with_options(retention_bytes=1 << 20))
        with pytest.raises(TooLarge, match="retention_bytes"):
            await edge.bridge.store_payload(small)
        with pytest.raises(WiringError, match="not a file"):
            await edge.bridge.store_payload(
                edge.bridge.graph.payloads.publish(SCANS, LazyPayloadSource(lambda: DATA))
            )
        edge.bridge.share(r)
        event = edge.bridge.graph.payloads.publish_file(r, file)
        await edge.bridge.store_payload(event, WAIT_S)
        edge.bridge.graph.payloads.evict(event)
        assert await asyncio.to_thread(read, hub, await from_store(hub, r), 0, 9) == DATA[:9]
        # The voter counts the chunks after the broker has stored them.
        async with asyncio.timeout(WAIT_S):
            while (await state_of(hub, r)).size_bytes <= len(DATA):  # noqa: ASYNC110 - it is remote
                await asyncio.sleep(POLL_S)
        query = ChunkQuery(r.address, event.payload_reference or "", 1, 0)
        async with mesh.node("outsider", granted=False) as outsider:
            with pytest.raises(GrantDenied):
                await parts_of(outsider).store.routes.payloads.fetch(PayloadLocation.of(event), query, WAIT_S)
        await operator.admin.query(KEY_SHRED, ShredKey(r.address, epoch=1), node="hub", timeout=WAIT_S)
        with pytest.raises(PayloadGone, match="shredded"):
            await parts_of(hub).store.routes.payloads.fetch(PayloadLocation.of(event), query, WAIT_S)
        await operator.admin.query(DURABLE_PURGE, PurgeRequest(r.address), node="hub", timeout=WAIT_S)
        assert (await hub.admin.query(DURABLE_STORE, NOTHING, node="hub")).size_bytes < CHUNK_BYTES
