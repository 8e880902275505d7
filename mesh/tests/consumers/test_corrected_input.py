"""Which versions of an event handlers and sinks get, and what `status` says about those that they skip."""

import asyncio
import contextlib
import os
import re
import time
from pathlib import Path
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.versions import replace, withdraw
from meshfold.core.errors import Rejected, WiringError
from meshfold.testing import SimulatedMesh, SimulatedSink
from meshfold_mesh.durable.subscriptions import versions
from meshfold_native import batch_corrections

pytestmark = pytest.mark.slow

KWH = mf.route("meter/power/kwh", int, retention="30d")
HOUR = 3600 * 10**9
PLACES = [{}, {"failover": True}, {"partitions": 2}]


def handling(seen: list[Any], **options: Any) -> Any:
    async def office_app(node: mf.Node, stop: asyncio.Event) -> None:
        @node.on(KWH, **options)
        async def bill(event: mf.Event[int]) -> None:
            seen.append(event.value)

    return office_app


async def readings(mesh: SimulatedMesh, meter: mf.Node, *values: int) -> list[mf.Event[int]]:
    """Publish values with a key each, an hour apart."""
    start_ns = time.time_ns() - 24 * HOUR
    events = [
        await meter.publish(KWH, value, key=f"k{value}", time=start_ns + value * HOUR) for value in values
    ]
    await mesh.advance(5)
    return events


async def warnings(mesh: SimulatedMesh) -> list[str]:
    await mesh.advance(10)
    return [finding.line for finding in (await mesh.status()).findings if "corrections" in finding.text]


async def follow(mesh: SimulatedMesh, line: str) -> None:
    (command,) = re.findall("`meshfold (.*?)`", line)
    await mesh.command(f"{command} --yes")
    await mesh.advance(10)


@pytest.mark.parametrize("options", [*PLACES, {"partitions": 2, "key_by": lambda value: value % 2}])
async def test_a_handler_skips_corrections_until_the_rewind_that_status_names(
    simulated_mesh: SimulatedMesh, options: dict[str, Any]
) -> None:
    mesh = simulated_mesh
    seen: list[int] = []
    meter, _ = await mesh.start("meter", handling(seen, **options))
    _, second, third, _ = await readings(mesh, meter, 1, 2, 3, 4)
    replace(meter.bridge.graph, replace(meter.bridge.graph, second, 12), 22)
    withdraw(meter.bridge.graph, third)
    await mesh.advance(5)
    await mesh.restart("office")
    (line,) = await warnings(mesh)
    assert sorted(seen) == [1, 2, 3, 4]
    assert "the handler bill has outdated values, because it skips corrections: 3" in line
    assert not (await mesh.status()).problems
    seen.clear()
    await follow(mesh, line)
    assert sorted(seen) == [4, 22]
    assert not await warnings(mesh)
    replace(meter.bridge.graph, second, 32)
    assert await warnings(mesh)
    assert sorted(seen) == [4, 22]


@pytest.mark.parametrize("asks", [True, False])
async def test_the_warning_ends_when_a_handler_asks_or_declines(
    simulated_mesh: SimulatedMesh, asks: bool
) -> None:
    mesh = simulated_mesh
    seen: list[int | None] = []
    meter, _ = await mesh.start("meter", handling(seen))
    (first,) = await readings(mesh, meter, 1)
    second = replace(meter.bridge.graph, first, 2)
    assert await warnings(mesh)
    await mesh.restart("office", handling(seen, corrections=asks))
    withdraw(meter.bridge.graph, replace(meter.bridge.graph, second, 3))
    assert not await warnings(mesh)
    assert seen == ([1, 3, None] if asks else [1])


@pytest.mark.parametrize("options", [*PLACES, {"corrections": True}])
async def test_a_new_handler_gets_the_current_content(
    simulated_mesh: SimulatedMesh, options: dict[str, Any]
) -> None:
    mesh = simulated_mesh
    seen: list[int] = []
    meter = await mesh.start("meter")
    first, second, _ = await readings(mesh, meter, 1, 2, 3)
    replace(meter.bridge.graph, first, 11)
    withdraw(meter.bridge.graph, second)
    await mesh.advance(5)
    await mesh.start(handling(seen, **options))
    assert not await warnings(mesh)
    assert sorted(seen) == [3, 11]


async def test_a_restart_within_the_backlog_sends_no_second_version(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    seen: list[int] = []

    async def stuck_app(node: mf.Node, stop: asyncio.Event) -> None:
        @node.on(KWH)
        async def bill(value: int) -> None:
            if value != 1:
                await asyncio.Future()
            seen.append(value)

    meter = await mesh.start("meter")
    first, second = await readings(mesh, meter, 1, 2)
    replace(meter.bridge.graph, second, 12)
    await mesh.advance(5)
    await mesh.start(("office", stuck_app))
    await mesh.advance(5)
    mesh.kill("office")
    replace(meter.bridge.graph, first, 11)
    await mesh.advance(5)
    await mesh.start(handling(seen))
    assert await warnings(mesh)
    assert seen == [1, 12]


@pytest.mark.parametrize("restarts", [False, True])
async def test_no_version_follows_a_newer_one(simulated_mesh: SimulatedMesh, restarts: bool) -> None:
    mesh = simulated_mesh
    seen: list[int] = []
    meter, _ = await mesh.start("meter", handling(seen, corrections=True))
    (first,) = await readings(mesh, meter, 1)
    meter.bridge.graph.publish(KWH, 3, time=first.time, key=first.key, _replaces=(first.id, 2**62))
    await mesh.advance(5)
    if restarts:
        await mesh.restart("office")
    assert replace(meter.bridge.graph, first, 2).version < 2**62
    await readings(mesh, meter, 4)
    assert seen == [1, 3, 4]


async def test_a_correction_ends_the_dead_letter_of_its_first_version(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    handlers: list[Any] = []

    async def office_app(node: mf.Node, stop: asyncio.Event) -> None:
        @node.on(KWH, corrections=True)
        async def bill(event: mf.Event[int]) -> None:
            if event.value < 10:
                raise Rejected("it is too low")

        handlers.append(bill)

    meter, _ = await mesh.start("meter", office_app)
    first, _ = await readings(mesh, meter, 1, 2)
    assert handlers[0].counters["dead_letters"] == 2
    replace(meter.bridge.graph, first, 11)
    await mesh.advance(5)
    assert (handlers[0].counters["dead_letters"], handlers[0].counters["handled"]) == (1, 1)


async def test_a_sink_gets_corrections_if_it_applies_them_or_asks(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    table, topic, asking = (SimulatedSink() for _ in range(3))

    async def office_app(node: mf.Node, stop: asyncio.Event) -> None:
        node.sink("table", table.connector(), of=KWH)
        node.sink("topic", topic.connector(applies_corrections=False), of=KWH)
        node.sink("asking", asking.connector(applies_corrections=False), of=KWH, corrections=True)

    meter, _ = await mesh.start("meter", office_app)
    first, second, _ = await readings(mesh, meter, 1, 2, 3)
    replace(meter.bridge.graph, first, 11)
    withdraw(meter.bridge.graph, second)
    await mesh.advance(1)
    await readings(mesh, meter, 4)
    mesh.kill("office")
    await mesh.start("office")
    (line,) = await warnings(mesh)
    assert "the sink topic" in line
    assert (table.values, topic.values, asking.values) == ([11, 3, 4], [1, 2, 3, 4], [1, 2, 3, 11, None, 4])
    await follow(mesh, line)
    await mesh.command("consumer rewind table --yes")
    assert not await warnings(mesh)
    assert (table.values, topic.values[4:]) == ([11, 3, 4], [3, 11, None, 4])


async def test_a_handler_that_could_not_apply_corrections_cannot_ask(simulated_mesh: SimulatedMesh) -> None:
    def of_values(value: int) -> None: ...

    def of_events(event: mf.Event[int]) -> None: ...

    node = await simulated_mesh.start("meter")
    with pytest.raises(WiringError, match="takes values"):
        node.on(KWH, corrections=True)(of_values)
    with pytest.raises(WiringError, match="another partition"):
        node.on(KWH, corrections=True, partitions=2, key_by=str)(of_events)
    with pytest.raises(WiringError, match="does not store"):
        node.on(mf.route("meter/power/live", int), corrections=True)(of_events)
    with pytest.raises(WiringError, match="True or False"):
        node.on(KWH, corrections="yes")(of_events)


async def test_a_new_handler_reads_only_the_blocks_with_corrections_in_advance(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = simulated_mesh
    scans = mf.route("meter/power/scans", bytes, retention="30d")
    meter, office = await mesh.start("meter", "office")
    events = [await meter.publish(scans, os.urandom(50_000), until="broker") for _ in range(10)]
    replace(meter.bridge.graph, events[0], b"new")
    events += [await meter.publish(scans, os.urandom(50_000), until="broker") for _ in range(70)]
    scanned: list[bytes] = []
    monkeypatch.setattr(
        versions, "batch_corrections", lambda meta: scanned.append(meta) or batch_corrections(meta)
    )
    seen: list[bytes] = []
    office.on(scans, name="archive")(seen.append)
    await mesh.until(lambda: len(seen) == len(events))
    assert b"new" in seen and events[0].value not in seen
    assert len(scanned) < len(events) / 2


@pytest.mark.parametrize("asks", [None, False, True])
async def test_a_queue_starts_with_the_current_jobs_and_gets_later_corrections_on_request(
    simulated_mesh: SimulatedMesh, asks: bool | None
) -> None:
    mesh = simulated_mesh
    done = mf.route("office/bill/done", str, retention="30d")
    seen: list[int | None] = []

    def working(**options: Any) -> Any:
        async def office_app(node: mf.Node, stop: asyncio.Event) -> None:
            async for job in node.queue("bill", KWH, results=done, **options).consumer():
                seen.append(job.value)
                await job.ack(str(job.value))

        return office_app

    meter = await mesh.start("meter")
    first, second, third = await readings(mesh, meter, 1, 2, 3)
    replace(meter.bridge.graph, first, 11)
    withdraw(meter.bridge.graph, second)
    await mesh.advance(5)
    await mesh.start(working(corrections=asks))
    assert not await warnings(mesh)
    mesh.kill("office")
    office = await mesh.start(working())
    await mesh.advance(20)
    withdraw(meter.bridge.graph, replace(meter.bridge.graph, third, 13))
    lines = await warnings(mesh)
    assert seen == [3, 11, *[13, None] * bool(asks)]
    assert ["the queue bill" in line and "rewind" not in line for line in lines] == [True] * (asks is None)
    results = await office.history(done)
    assert sorted(event.value for event in results if not event.is_correction) == sorted(map(str, seen))


@pytest.mark.parametrize("route", [KWH, mf.route("{site}/power/kwh", int, retention="30d")])
async def test_streams_start_with_the_current_content_and_get_later_corrections_on_request(
    simulated_mesh: SimulatedMesh, route: mf.Route[int]
) -> None:
    mesh = simulated_mesh
    meter, office = await mesh.start("meter", "office")
    first, second, third = await readings(mesh, meter, 1, 2, 3)
    replace(meter.bridge.graph, first, 11)
    withdraw(meter.bridge.graph, second)
    await mesh.advance(5)
    streams = [
        office.stream(route, since=since, corrections=asks)
        for since in ("first", "now")
        for asks in (False, True)
    ]
    doubled = office.pipe(route).map(lambda value: 2 * value).stream(since="first")
    await mesh.advance(5)
    withdraw(meter.bridge.graph, replace(meter.bridge.graph, third, 13))
    await readings(mesh, meter, 4)
    assert [[event.value for event in stream.blocking(timeout=0)] for stream in streams] == [
        [3, 11, 4],
        [3, 11, 13, None, 4],
        [4],
        [13, None, 4],
    ]
    assert list(doubled.blocking(timeout=0)) == [6, 22, 8]


async def test_a_replayed_window_waits_for_the_replacement_of_its_event(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    meter, office = await mesh.start("meter", "office")
    first, *_ = [
        await meter.publish(KWH, hour, time=time.time_ns() - (9 - hour) * HOUR) for hour in (1, 3, 5)
    ]
    await mesh.advance(5)
    replace(meter.bridge.graph, first, 11)
    await mesh.advance(5)
    sums = office.pipe(KWH).tumbling_window("1h", aggregate=mf.sum_()).stream(since="first")
    await mesh.advance(5)
    assert list(sums.blocking(timeout=0))[:2] == [11, 3]


async def test_a_cursor_within_the_backlog_loses_no_corrected_event(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    meter, office = await mesh.start("meter", "office")
    first, second = await readings(mesh, meter, 1, 2)
    replace(meter.bridge.graph, first, 11)
    await mesh.advance(5)

    async def read(cursor: str | None, *, until_end: bool, corrections: bool = False) -> list[Any]:
        batches = []
        stream = office.stream(KWH, since="first", batches=True, cursor=cursor, corrections=corrections)
        async with contextlib.aclosing(stream):
            async for batch in stream:
                batches.append(batch)
                if batch.caught_up or not until_end:
                    return batches
        raise AssertionError

    (start,) = await read(None, until_end=False)
    withdraw(meter.bridge.graph, second)
    await mesh.advance(5)
    batches = await read(start.cursor, until_end=True)
    assert [event.value for batch in batches for event in batch.events] == [2, 11]
    assert sum(batch.skipped_corrections for batch in batches) == 1
    batches = await read(start.cursor, until_end=True, corrections=True)
    assert [event.value for batch in batches for event in batch.events] == [2, 11, None]


async def test_a_gateways_sink_applies_corrections_only_if_its_connector_does(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    mesh = simulated_mesh
    nats = 'use = "nats"\nof = "kwh"\nconfig = { url = "nats://plant.invalid", subject = "kwh" }'
    (file := tmp_path / "office.toml").write_text(
        'format = "meshfold-network/1"\nname = "office"\n'
        f'routes.kwh = {{ address = "{KWH.text}", schema = "int" }}\n'
        f"[sinks.topic]\n{nats}\n[sinks.asking]\n{nats}\ncorrections = true\n"
        '[sinks.table]\nuse = "postgres"\nof = "kwh"\n'
        'config = { url = "postgresql://plant@db.invalid/plant", table = "kwh" }\n'
    )
    meter, _ = await mesh.start("meter", file)
    (first,) = await readings(mesh, meter, 1)
    replace(meter.bridge.graph, first, 11)
    (line,) = await warnings(mesh)
    assert "the sink topic" in line
    sinks = map(mesh.gateway("office").sink, ("topic", "asking", "table"))
    assert [sink.values for sink in sinks] == [[1], [1, 11], [11]]
