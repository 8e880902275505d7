"""A position selects the same events in every method, command, HTTP operation and gateway file."""

import asyncio
import contextlib
import csv
import itertools
from collections.abc import AsyncGenerator, Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import httpx
import pytest

import meshfold as mf
from connectors.tests.support.api_client import ApiClient, values_of
from connectors.tests.support.running_gateway import running
from mesh.tests.support.lying import command
from meshfold.actors import Effects
from meshfold.connectors import HttpApi, Setup
from meshfold.core.errors import WiringError
from meshfold_connectors.conformance.harness import WAIT_S, Harness, until
from meshfold_connectors.gateway.plan import GatewayEnvironment, Plan

pytestmark = pytest.mark.slow

DAYS = mf.route("meter/line/days", int, retention="1d")
PATH = f"routes/{DAYS.text}"
#: Each value is the day of its event time, so 2 is a late upload. Later events have the value `NEW`.
STORED = [1, 4, 2, 8]
NEW = 9
THIRD = datetime(2020, 3, 3, tzinfo=UTC)
#: The kind, the position, and the values that it selects. `now` is last, because it needs new events.
POSITIONS: list[tuple[str, Any, list[int]]] = [
    ("first", "first", STORED),
    ("last", "last", [8]),
    ("seq", "seq:3", [2, 8]),
    ("time", "2020-03-03T00:00:00Z", [4, 8]),
    ("time", THIRD, [4, 8]),
    ("time", int(THIRD.timestamp()) * 10**9, [4, 8]),
    ("time", 3, STORED),
    ("invalid", "3", []),
    ("now", "now", [NEW]),
]
GATEWAY = """
format = "meshfold-network/1"
name = "{name}"
since = "{since}"
connections = [{{ source = "days", sink = "copies" }}]
routes.days = {{ address = "meter/line/days", schema = "int" }}
routes.copies = {{ address = "gateway/line/{name}", schema = "int" }}
"""

Values = AsyncGenerator[int]


class QueueSink:
    reaches = ()

    def __init__(self) -> None:
        self.values = asyncio.Queue[int]()

    async def open(self, setup: Setup) -> None:
        pass

    async def write(self, events: Sequence[mf.Event[Any]], offset: bytes) -> None:
        for event in events:
            self.values.put_nowait(event.value)

    async def close(self) -> None:
        pass


def checked(response: httpx.Response) -> Any:
    if response.status_code == 400:
        raise WiringError(response.text)
    return response.raise_for_status().json()


@dataclass
class Readers:
    """Each public method yields the values from a position on, or raises `WiringError`."""

    bench: Harness
    node: mf.Node
    client: ApiClient
    folder: Path
    names = (f"reader-{number}" for number in itertools.count())

    async def stream(self, since: Any) -> Values:
        with self.node.stream(DAYS, since=since, capacity=1 if since == "first" else 1024) as events:
            async for event in events:
                yield event.value

    async def batches(self, since: Any) -> Values:
        """Resume from the cursor of the starting point, which must preserve the position."""
        async with contextlib.aclosing(self.node.stream(DAYS, since=since, batches=True)) as batches:
            cursor = (await anext(batches)).cursor
        resumed = self.node.stream(DAYS, since=since, batches=True, cursor=cursor)
        async with contextlib.aclosing(resumed) as batches:
            async for batch in batches:
                for event in batch.events:
                    yield event.value

    async def pipe_stream(self, since: Any) -> Values:
        with self.node.pipe(DAYS).stream(since=since) as values:
            async for value in values:
                yield value

    async def read(self, since: Any) -> Values:
        async with self.bench.mesh.node("viewer") as node:
            with node.bridge.graph.stream(DAYS) as events:
                node.bridge.read(DAYS, since=since)
                async for event in events:
                    yield event.value

    async def on(self, since: Any) -> Values:
        values = asyncio.Queue[int]()

        async def put(value: int) -> None:
            values.put_nowait(value)

        with contextlib.closing(self.node.on(DAYS, name=next(self.names), since=since)(put)):
            while True:
                yield await values.get()

    async def into(self, since: Any) -> Values:
        copies = mf.route(f"office/line/{next(self.names)}", int, retention="1d")
        with (
            contextlib.closing(self.node.pipe(DAYS).into(copies, since=since)),
            self.node.stream(copies, since="first") as events,
        ):
            async for event in events:
                yield event.value

    async def sink(self, since: Any) -> Values:
        sink = QueueSink()
        with contextlib.closing(self.node.sink(next(self.names), sink, of=DAYS, since=since)):
            while True:
                yield await sink.values.get()

    async def queue(self, since: Any) -> Values:
        with contextlib.closing(self.node.queue(next(self.names), DAYS, since=since)) as queue:
            await queue.ready(WAIT_S)
            while True:
                for job in await queue.fetch(wait=1, lease=WAIT_S):
                    yield job.event.value

    async def history(self, since: Any) -> Values:
        for event in (await self.node.history(DAYS, since=since)).in_storage_order:
            yield event.value

    async def pages(self, since: Any) -> Values:
        cursor = None
        while True:
            page = await self.node.history(DAYS, since=since, limit=1, cursor=cursor)
            yield page.values[0]
            cursor = page.cursor

    async def export(self, since: Any) -> Values:
        await self.node.export(DAYS, self.folder / "days.csv", since=since)
        for value in self._exported():
            yield value

    async def export_command(self, since: str) -> Values:
        await self._command("route", "export", DAYS.text, str(self.folder / "days.csv"), "--since", since)
        for value in self._exported():
            yield value

    async def seek_command(self, since: str) -> Values:
        name = next(self.names)
        sink = QueueSink()
        with contextlib.closing(self.node.sink(name, sink, of=DAYS)) as consumer:
            await consumer.ready(WAIT_S)
            assert [await sink.values.get() for _ in STORED] == STORED
            action, option = ("seek", "--to") if since == "now" else ("rewind", "--since")
            await self._command("consumer", action, name, option, since, "--yes")
            while True:
                yield await sink.values.get()

    async def http_events(self, since: str) -> Values:
        for value in values_of(checked(await self.client.get(f"{PATH}/events", params={"since": since}))):
            yield value

    async def http_follow(self, since: str) -> Values:
        async with self.client.stream("GET", f"{PATH}/follow", params={"since": since}) as response:
            if response.is_error:
                await response.aread()
                checked(response)
        async with self.client.follow(DAYS.text, since=since) as messages:
            async for message in messages:
                for value in values_of(message):
                    yield value

    async def http_fetch(self, since: str) -> Values:
        path = f"{PATH}/consumers/{next(self.names)}/fetch"
        while True:
            response = await self.client.post(path, json={"since": since, "wait": 1, "lease": WAIT_S})
            # The new consumer may not run yet.
            if response.status_code != 503:
                for delivery in checked(response)["deliveries"]:
                    yield delivery["event"]["value"]

    async def gateway_file(self, since: str) -> Values:
        name = next(self.names)
        file = self.folder / "gateway.toml"
        file.write_text(GATEWAY.format(name=name, since=since))
        for error in Plan(file, file.read_bytes(), GatewayEnvironment(Effects())).errors:
            raise WiringError(str(error))
        copies = mf.route(f"gateway/line/{name}", int, retention="7d")
        async with running(self.bench, file):
            with self.node.stream(copies, since="first") as events:
                async for event in events:
                    yield event.value

    def _exported(self) -> list[int]:
        return [
            int(row["value"]) for row in csv.DictReader((self.folder / "days.csv").read_text().splitlines())
        ]

    async def _command(self, *words: str) -> None:
        done = await command(self.bench.mesh, *words)
        if done.code:
            raise WiringError(done.out + done.error)


STREAM = ("first", "last", "now", "seq", "time")
CONSUMER = ("first", "last", "seq", "time")
FOLLOWER = ("first", "now", "time")
QUERY = ("first", "time")
Reader = Callable[[Readers, Any], Values]
#: The kinds of position that each reader accepts.
METHODS: dict[Reader, tuple[str, ...]] = {
    Readers.stream: STREAM,
    Readers.pipe_stream: STREAM,
    Readers.read: STREAM,
    Readers.batches: FOLLOWER,
    Readers.on: CONSUMER,
    Readers.into: CONSUMER,
    Readers.sink: CONSUMER,
    Readers.queue: CONSUMER,
    Readers.history: QUERY,
    Readers.pages: QUERY,
    Readers.export: QUERY,
}
TAKE_TEXT: dict[Reader, tuple[str, ...]] = {
    Readers.export_command: QUERY,
    Readers.seek_command: FOLLOWER,
    Readers.http_events: QUERY,
    Readers.http_follow: FOLLOWER,
    Readers.http_fetch: CONSUMER,
    Readers.gateway_file: CONSUMER,
}


async def selected(values: Values) -> list[int] | str:
    """Return the values up to the last stored one or the first new one, or "rejected"."""
    found: list[int] = []
    try:
        async with contextlib.aclosing(values), asyncio.timeout(WAIT_S):
            async for value in values:
                found.append(value)
                if value in (STORED[-1], NEW):
                    break
    except WiringError as error:
        return "rejected" if "position" in str(error) else str(error)
    return found


async def publish_until_done(meter: mf.Node, reading: asyncio.Task[Any]) -> None:
    async def is_done() -> bool:
        await meter.publish(DAYS, NEW, until="broker")
        return reading.done()

    await until(is_done)


async def test_all_readers_begin_at_the_same_event_or_reject_the_position(
    bench: Harness, tmp_path: Path
) -> None:
    async with contextlib.AsyncExitStack() as stack:
        enter = stack.enter_async_context
        meter, node, operator = [
            await enter(bench.mesh.node(name)) for name in ("meter", "office", "operator")
        ]
        url = await enter(HttpApi("127.0.0.1:0").serving(node))
        client = await enter(ApiClient(url, await operator.tokens.create("client")))
        readers = Readers(bench, node, client, tmp_path)
        for day in STORED:
            await meter.publish(DAYS, day, time=THIRD.replace(day=day), until="broker")
        for kind, position, values in POSITIONS:
            for reader, kinds in (METHODS | TAKE_TEXT if isinstance(position, str) else METHODS).items():
                expected = values if kind in kinds else "rejected"
                reading = asyncio.create_task(selected(reader(readers, position)))
                if kind == "now":
                    await publish_until_done(meter, reading)
                assert await reading == expected, (reader, position)
