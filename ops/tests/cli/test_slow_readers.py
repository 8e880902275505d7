"""The commands show readers that are too slow: how far one is behind in the store,
and what one drops inside its node.
"""

import asyncio
import json
from typing import Any

import pytest

from mesh.tests.support.failover import LEASE_S, collect, worker
from mesh.tests.support.lying import command
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.reporting import found_at
from mesh.tests.support.storing import COUNTS, disable_clock_reports, eventually, store
from mesh.tests.support.waiting import WAIT_S, until
from meshfold.core import Schema, route, sum_
from meshfold_mesh.durable.batch_sealer import BatchSealer
from meshfold_mesh.durable.client.entry_reader import EntryReader
from meshfold_mesh.durable.writing.sender import OutboxSender
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.problem import ProblemKind
from meshfold_security.stamps import Stamp, first_stamp

LEVEL = route("edge", "tank", "level", schema=Schema.int())
pytestmark = pytest.mark.slow


def backdate_frames(monkeypatch: pytest.MonkeyPatch) -> None:
    """Seal events and progress reports as if they had waited in the outbox for 30 s."""
    seal = BatchSealer.seal

    def seal_earlier(log: BatchSealer, to: Any, batch: Any, stamp: int, *rest: Any, **options: Any) -> Any:
        return seal(log, to, batch, Stamp(stamp - first_stamp(30_000)), *rest, **options)

    monkeypatch.setattr(BatchSealer, "seal", seal_earlier)


async def test_a_slow_reader_of_the_store_is_shown_as_behind_until_it_has_caught_up(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.protocol.flow_totals.LAG_S_MIN", 0.1)
    monkeypatch.setattr("meshfold_mesh.protocol.findings.BACKLOG_S_MAX", 0.1)
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        shared = await edge.bridge.share(COUNTS).ready(WAIT_S)
        for number in range(10):
            await store(edge, shared, [number])
        stream = hub.bridge.graph.stream(COUNTS, capacity=2, overflow="block")
        reader = await hub.bridge.read(COUNTS, since="first").ready(WAIT_S)
        await until(
            lambda: reader.counters["held"] and parts_of(hub).bridges.readers()[0].flow("hub")[0].lag_s
        )
        for words in (("route", "top"), ("status", "--flow"), ("route", "show", COUNTS.text)):
            assert " s behind" in (await command(mesh, *words)).out, words
        assert f"hub reads {COUNTS.text} " in await found_at(hub, ProblemKind.BACKLOG)
        assert [(await anext(stream)).value for _ in range(10)] == list(range(10))
        await eventually(lambda: not parts_of(hub).bridges.readers()[0].flow("hub")[0].lag_s)


async def test_a_reader_is_behind_while_it_gets_the_backlog_of_a_producer(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    ages: list[float] = []
    monkeypatch.setattr("meshfold_mesh.durable.client.entry_reader.RECENT_MS", WAIT_S * 1000)
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        shared = await edge.bridge.share(COUNTS).ready(WAIT_S)
        await hub.bridge.read(COUNTS, since="first").ready(WAIT_S)
        hub.bridge.graph.observe(
            COUNTS, lambda _: ages.append(parts_of(hub).bridges.readers()[0].flow("hub")[0].lag_s)
        )
        backdate_frames(monkeypatch)
        await store(edge, shared, [1])
        await until(lambda: ages)
    assert ages[0] >= 29


async def test_a_backlog_is_shown_in_its_outbox_and_then_at_each_frame_of_its_entry(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    ages: list[float] = []
    reconnected = asyncio.Event()
    send = OutboxSender._send

    async def send_later(sender: OutboxSender) -> None:
        await reconnected.wait()
        await send(sender)

    disable_clock_reports(monkeypatch)
    monkeypatch.setattr(OutboxSender, "_send", send_later)
    monkeypatch.setattr("meshfold_mesh.durable.disk.outbox.BACKLOG_MS", 0)
    monkeypatch.setattr("meshfold_mesh.durable.client.entry_reader.RECENT_MS", -1)
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        shared = await edge.bridge.share(COUNTS).ready(WAIT_S)
        await hub.bridge.read(COUNTS, since="first").ready(WAIT_S)
        hub.bridge.graph.observe(
            COUNTS, lambda _: ages.append(parts_of(hub).bridges.readers()[0].flow("hub")[0].lag_s)
        )
        backdate_frames(monkeypatch)
        for number in range(3):
            edge.bridge.graph.publish(COUNTS, number)
            await shared.reached("local", WAIT_S)
        line = f"3 batches of {COUNTS.text} are still waiting in the outbox of edge"
        for words in (
            ("route", "top"),
            ("status", "--flow"),
            ("route", "show", COUNTS.text),
            ("status", "--checks"),
        ):
            assert line in (await command(mesh, *words)).out, words
        reconnected.set()
        await until(lambda: len(ages) == 3 and not shared.counters["unsent"])
        assert min(ages[:2]) >= 29 and not await found_at(edge, ProblemKind.BACKLOG)


async def test_a_reader_does_not_call_itself_up_to_date_while_the_store_is_silent(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    silent = asyncio.Event()
    on_message = EntryReader._on_message
    monkeypatch.setattr(EntryReader, "_on_message", lambda *args: silent.is_set() or on_message(*args))
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        await edge.bridge.share(COUNTS).ready(WAIT_S)
        await hub.bridge.read(COUNTS, since="first").ready(WAIT_S)
        reader = parts_of(hub).bridges.readers()[0]
        silent.set()
        await eventually(lambda: reader.flow("hub")[0].lag_unknown)
        assert "reads the store an unknown time behind" in (await command(mesh, "status", "--flow")).out
        silent.clear()
        await eventually(lambda: not reader.flow("hub")[0].lag_unknown)


async def test_events_that_a_stream_drops_are_shown_as_lost_at_its_node(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        stream = hub.bridge.graph.stream(LEVEL, capacity=3)
        await edge.bridge.share(LEVEL).ready(WAIT_S)
        await hub.bridge.read(LEVEL).ready(WAIT_S)
        edge.bridge.graph.publish_many(LEVEL, range(10))
        await until(lambda: stream.counters.offered == 10)
        audit = (await command(mesh, "status", "--flow")).out
        assert (
            "offered 10 = delivered 0 + dropped 7 (overflow_oldest 7) + pending 3  at a local stream" in audit
        )
        assert "overflow_oldest (stream) 7" in (await command(mesh, "route", "top")).out
        assert "3 waiting, 7 lost" in (await command(mesh, "route", "show", LEVEL.text)).out


async def test_late_events_that_a_task_drops_are_shown_as_lost_in_that_task(mesh: LocalMesh) -> None:
    level = LEVEL.with_options(retention="7d")
    sums = route("line", "out", "sums", schema=Schema.float(), retention="7d")
    async with mesh.node("hub"), mesh.node("edge") as edge, worker(mesh, "a") as a:
        edge.bridge.share(level)
        pipeline = a.pipeline("sums", failover=True, lease=LEASE_S, closed_after="0s")(
            lambda graph: graph.pipe(level).tumbling_window("10ns", aggregate=sum_()).into(sums)
        )
        await pipeline.ready(WAIT_S)
        results = collect(edge, sums)
        for time in (1, 25, 2, 45):
            edge.bridge.graph.publish(LEVEL, 1, time=time)
        await until(lambda: len(results) == 2)
        audit = (await command(mesh, "status", "--flow")).out
        assert "dropped 1 (late 1) + pending 0  at a local window  in task sums/main" in audit
        assert "late (window) 1" in (await command(mesh, "route", "top")).out
        assert "0 waiting, 1 lost" in (await command(mesh, "route", "show", LEVEL.text)).out


async def test_the_queue_of_a_stream_is_a_backlog_and_skipped_events_are_not_lost(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        stream = hub.bridge.graph.stream(LEVEL)
        hub.bridge.graph.pipe(LEVEL).distinct().into(route("hub", "tank", "changes", schema=Schema.int()))
        await edge.bridge.share(LEVEL).ready(WAIT_S)
        await hub.bridge.read(LEVEL).ready(WAIT_S)
        edge.bridge.graph.publish_many(LEVEL, [1] * 500)
        await until(lambda: stream.counters.offered == 500)
        assert "500 waiting, 0 lost" in (await command(mesh, "route", "show", LEVEL.text)).out
        assert json.loads((await command(mesh, "route", "top", "--json")).out)["routes"][0]["lag"] == 500
        await eventually(lambda: parts_of(hub).bridges.readers()[0].flow("hub")[0].rate_hz < 500)
        assert f"500 events of {LEVEL.text} are waiting in a stream of hub" in await found_at(
            hub, ProblemKind.BACKLOG
        )
