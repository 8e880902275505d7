"""Durable routes while nothing fails: real server, real files."""

import asyncio
import os
import threading
from datetime import UTC, datetime
from typing import Any

import pytest

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.storing import (
    BLOBS,
    COUNTS,
    LATEST_COUNTS,
    LIVE_COUNTS,
    collect,
    consume_all,
    eventually,
    grant,
    read_all,
    store,
    values,
)
from mesh.tests.support.waiting import WAIT_S
from meshfold.core import Schema, route
from meshfold.core.errors import Fenced, SchemaMismatch, TransportTimeout, WiringError
from meshfold.security import Capability
from meshfold_core.model.registry import Action
from meshfold_mesh.durable import ProducerId, ReaderOffset, Retention, Sections
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.acknowledgements import DURABLE_ACKNOWLEDGE, AcknowledgeRequest
from meshfold_mesh.protocol.flow_totals import ACCOUNTING
from meshfold_mesh.protocol.route_rows import ROWS, RowsQuery
from meshfold_mesh.rules.links import CARRYING


@pytest.mark.slow
@pytest.mark.real_server("one test of this feature uses a real server")
async def test_a_consumer_resumes_while_the_producer_is_away(mesh: LocalMesh) -> None:
    async with mesh.node("hub"):
        for numbers in (range(100), range(100, 200)):
            async with mesh.node("edge") as edge:
                await store(edge, edge.bridge.share(COUNTS), numbers)
            events = await consume_all(mesh, name="billing")
            assert values(events) == list(numbers)
            assert not any("DELIVERY_DUPLICATED" in event.taints for event in events)
        assert values(await consume_all(mesh, name="audit")) == list(range(200))


@pytest.mark.slow
async def test_catching_up_under_live_events_neither_loses_nor_repeats(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("reader") as reader:
        shared = edge.bridge.share(COUNTS)
        await store(edge, shared, range(5000))
        with pytest.raises(TransportTimeout, match="no consumer"):
            await shared.reached("processed", 0.05)
        stream = reader.bridge.graph.stream(COUNTS, capacity=64, overflow="block")
        live = collect(hub)
        reader.bridge.read(COUNTS)
        await hub.bridge.read(LIVE_COUNTS).ready(WAIT_S)
        for number in range(5100):
            assert (await anext(stream)).value == number
            if number < 5000 and not number % 50:
                edge.bridge.graph.publish(COUNTS, 5000 + number // 50)
        await eventually(lambda: values(live[-1:]) == [5099])
        flow = await reader.admin.query(ROWS, RowsQuery(ACCOUNTING), node="reader")
        assert [(row.offered, row.delivered, row.unexplained) for row in flow.flow] == [(5100, 5100, 0)]


@pytest.mark.slow
@pytest.mark.real_server("it needs a clock that advances while code runs")
async def test_since_names_the_first_event(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), mesh.node("edge") as edge:
        shared = edge.bridge.share(COUNTS)
        await store(edge, shared, (1, 2, 3))
        between = datetime.now(UTC)
        await store(edge, shared, (4, 5, 6))
        assert values(await read_all(mesh, since="last")) == [6]
        assert values(await read_all(mesh, since="seq:3")) == [3, 4, 5, 6]
        assert values(await read_all(mesh, since=between)) == [4, 5, 6]


@pytest.mark.slow
@pytest.mark.real_server("it inspects the files of the server")
async def test_large_events_are_stored_sealed_and_metadata_readers_get_no_payload(mesh: LocalMesh) -> None:
    blobs = [b"top secret", os.urandom(3_000_000), b"last"]
    async with mesh.node("hub"), mesh.node("edge") as edge, mesh.node("operator") as operator:
        await store(edge, edge.bridge.share(BLOBS), blobs)
        assert values(await read_all(mesh, BLOBS)) == blobs
        mesh.node("outsider", granted=False)
        await grant(mesh, operator, "outsider", Action.META_READ, BLOBS)
        events = await read_all(mesh, BLOBS, "outsider")
        assert [(event.seq, event.payload) for event in events] == [(1, None), (2, None), (3, None)]
    assert not any(b"top secret" in one.read_bytes() for one in mesh.state_dir.rglob("*") if one.is_file())


@pytest.mark.slow
async def test_a_pipeline_continues_with_the_state_of_its_operators(mesh: LocalMesh) -> None:
    sums = route("adder", "line", "sums", schema=Schema.int(), retention="7d")
    async with mesh.node("hub"), mesh.node("edge") as edge:
        shared = edge.bridge.share(COUNTS)
        for numbers in ((1, 2), (3, 4)):
            async with mesh.node("adder") as adder:
                adder.pipe(COUNTS).scan(lambda total, value: total + value, 0).into(sums)
                await store(edge, shared, numbers)
                await shared.reached("processed", WAIT_S)
        assert values(await read_all(mesh, sums)) == [1, 3, 6, 10]


@pytest.mark.slow
async def test_latest_has_the_values_of_all_runs_while_the_owner_is_away(mesh: LocalMesh) -> None:
    async with mesh.node("hub"):
        for run, keys in enumerate(("abc", "bd")):
            async with mesh.node("edge") as edge:
                shared = edge.bridge.share(LATEST_COUNTS)
                for key in keys:
                    await store(edge, shared, (-1, run), key)
        events = await read_all(mesh, latest=True)
        assert sorted((event.key or "", event.value) for event in events) == [
            ("a", 0),
            ("b", 1),
            ("c", 0),
            ("d", 1),
        ]
        with pytest.raises(WiringError, match="only its latest values"):
            await read_all(mesh)


@pytest.mark.slow
async def test_the_highest_token_wins_and_not_the_last_arrival(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as old, mesh.node("operator") as operator:
        await grant(mesh, operator, "spare", Action.OWN)
        seen = collect(hub)
        reader = hub.bridge.read(COUNTS, latest=True)
        await reader.ready(WAIT_S)
        async with old.election("line").lead() as lease:
            stale = old.bridge.share(LATEST_COUNTS, token=lease.token)
        await store(old, stale, [1], "a")
        await store(old, stale, [1], "b")
        async with mesh.node("spare") as new:
            async with new.election("line").lead() as lease:
                fresh = new.bridge.share(LATEST_COUNTS, token=lease.token)
            await store(new, fresh, [2], "a")
            with pytest.raises(Fenced):
                await store(old, stale, [3], "a")
            with old.bridge.graph.links.tap(COUNTS) as tap:
                for token in (lease.token.number - 1, 2**40):
                    old.bridge.graph.publish(COUNTS, 4, key="a")
                    batch = tap.drain()
                    assert batch is not None
                    await parts_of(old).store.routes.log.append(COUNTS, batch, token=token)
            await store(new, fresh, [5], "c")
        await eventually(lambda: 5 in values(seen))
        assert values(seen) == [1, 1, 2, 5]
        assert {event.key: event.value for event in await read_all(mesh, latest=True)} == {
            "a": 2,
            "b": 1,
            "c": 5,
        }


async def test_a_log_reader_merges_routes_drops_duplicates_and_resumes(mesh: LocalMesh) -> None:
    producer_id = ProducerId.named("job", bytes(8))
    async with mesh.node("hub"), mesh.node("edge") as edge:
        log = parts_of(edge).store.routes.log
        offset = ReaderOffset()
        await log.declare(COUNTS, "effectively_once", Retention())
        await log.declare(BLOBS, "latest", Retention())
        rounds: tuple[list[tuple[Any, int]], ...] = (
            [(COUNTS, 1), (BLOBS, 1), (COUNTS, 1), (COUNTS, 2)],
            [(BLOBS, 1), (BLOBS, 5), (BLOBS, 3)],
        )
        found: list[tuple[str, int, int, int, bool]] = []
        for batches in rounds:
            numbers = [
                await log.append(r, Sections(first, 2, b"m", b"p"), producer_id=producer_id)
                for r, first in batches
            ]
            async with log.follow([COUNTS, BLOBS], ReaderOffset.decode(offset.encode())) as log_reader:
                found += [
                    (b.route.addr.stream, b.first_seq, b.seen, b.findings.missed, b.findings.late)
                    async for b in log_reader.backlog()
                ]
            offset = log_reader.offset
            assert await log.declarations.trim(BLOBS, numbers[-1])
        assert found == [
            ("counts", 1, 0, 0, False),
            ("blobs", 1, 0, 0, False),
            ("counts", 2, 1, 0, False),
            ("blobs", 5, 0, 2, False),
            ("blobs", 3, 0, 0, True),
        ]
        async with log.follow([BLOBS]) as log_reader:
            assert [(batch.producer, batch.first_seq) async for batch in log_reader.backlog()] == [
                (producer_id.producer(edge.bridge.graph.producer), 3)
            ]


@pytest.mark.slow
async def test_a_history_may_have_more_incarnations_than_the_engine_tracks(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), mesh.node("edge") as edge:
        log = parts_of(edge).store.routes.log
        tap = edge.bridge.graph.links.tap(COUNTS)
        await log.declare(COUNTS, "at_least_once", Retention())
        for number in range(300):
            edge.bridge.graph.publish(COUNTS, number)
            batch = tap.drain()
            assert batch is not None
            await log.append(COUNTS, batch, producer_id=ProducerId.named("", number.to_bytes(8)))
        assert values(await read_all(mesh)) == list(range(300))
        with pytest.raises(SchemaMismatch):
            await read_all(mesh, route("edge", "line", "counts", schema=Schema.str(), retention="7d"))


@pytest.mark.real_server("it inspects the files of the server")
async def test_options_that_do_not_fit_are_refused(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), mesh.node("edge") as edge:
        cases: list[tuple[Any, Any, dict[str, Any], str]] = [
            (edge.bridge.share, LIVE_COUNTS, {"outbox_bytes": 2**20}, "retention="),
            (edge.bridge.share, COUNTS, {"outbox_bytes": 5}, "at least"),
            (edge.bridge.share, LATEST_COUNTS, {"outbox_bytes": 2**20}, "retention_bytes="),
            (edge.bridge.read, LIVE_COUNTS, {"since": "first"}, "retention="),
            (edge.bridge.read, LIVE_COUNTS, {"latest": True}, "retention="),
            (edge.on, LIVE_COUNTS, {"since": "last"}, "retention="),
            (edge.bridge.read, LATEST_COUNTS, {"since": "last"}, "latest values"),
            *(
                (edge.bridge.read, COUNTS, {"since": since}, "not a valid position")
                for since in ("yesterday", "seq:0", "3", True, datetime.now(UTC).replace(tzinfo=None))
            ),
        ]
        for call, r, options, message in cases:
            with pytest.raises(WiringError, match=message):
                call(r, **options)
        with pytest.raises(WiringError, match="does not store"):
            edge.bridge.share(LIVE_COUNTS).reached("broker")
        assert not list(mesh.state_dir.rglob("durable.db")) and not list(mesh.state_dir.rglob("MF_*"))


async def test_only_a_link_that_carries_the_route_can_report_events_as_replicated(mesh: LocalMesh) -> None:
    mesh.grant("link-blind", Capability(Action.META_READ, ">"))
    mesh.grant("link-oslo", Capability(Action.REPLAY_READ, COUNTS.address), CARRYING)
    async with (
        mesh.node("hub") as hub,
        mesh.node("edge") as edge,
        mesh.node("link-blind") as blind,
        mesh.node("link-oslo") as link,
    ):
        shared = edge.bridge.share(COUNTS)
        producer = parts_of(edge).me.identity
        await store(edge, shared, [1])
        query = AcknowledgeRequest(COUNTS.address, edge.bridge.graph.incarnation, 1, "replicated")
        for reader in (blind, hub):
            await parts_of(reader).requester.ask(producer, DURABLE_ACKNOWLEDGE, query, WAIT_S)
        with pytest.raises(TransportTimeout):
            await shared.reached("replicated", 0.05)
        await parts_of(link).requester.ask(producer, DURABLE_ACKNOWLEDGE, query, WAIT_S)
        await shared.reached("replicated", WAIT_S)


async def test_no_level_is_reached_before_the_disk_and_each_call_has_its_own_timeout(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    own = route("hub", "line", "own", schema=Schema.int(), retention="7d")
    disk = threading.Event()
    async with mesh.node("hub") as hub:
        shared = await hub.bridge.share(own).ready(WAIT_S)
        monkeypatch.setattr(
            "meshfold_mesh.durable.disk.write_ahead_log.WriteAheadLog.append", lambda *_: False
        )
        monkeypatch.setattr(
            "meshfold_mesh.durable.disk.write_ahead_log.WriteAheadLog.is_fresh",
            property(lambda _: not disk.wait(WAIT_S)),
        )
        declared = shared.counters["entries"]
        hub.bridge.graph.publish(own, 1)
        patient = shared.reached("broker", WAIT_S)
        await eventually(lambda: shared.counters["entries"] > declared)
        for reply in (shared.reached("broker", 0.02), shared.reached("local", 0.01)):
            with pytest.raises(TransportTimeout, match="wait for the disk"):
                await reply
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(shared.reached("broker", None), 0.01)
        disk.set()
        await patient
