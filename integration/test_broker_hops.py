"""Spans from the reports of a real cluster of two NATS servers, and from reports that lie."""

import asyncio
import json
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from integration.machines import RUN_S, Server
from meshfold.core import Graph, Schema, SpanRecord, Tracing, route
from meshfold_core.ports.transport import Message
from meshfold_mesh.telemetry.broker_hops import SERVERS_MAX, BrokerHops
from meshfold_mesh.transport.nats import NatsTransport

READINGS = route("edge", "thermal", "raw", schema=Schema.float())
CLUSTER = 'server_name: {}\ncluster {{\nname: test\nlisten: "127.0.0.1:-1"\nroutes: {}\n}}\n'


class Sender:
    """Has one sampled event ready to be sent."""

    async def start(self, transport: NatsTransport, graph: Graph) -> None:
        self.transport, tracing = transport, Tracing(graph)
        self.spans: asyncio.Queue[SpanRecord] = asyncio.Queue()
        self.hops = BrokerHops(tracing, self.spans.put_nowait)
        await self.hops.start(transport, "inbox")
        tracing.start()
        tap = graph.links.tap(READINGS)
        graph.publish(READINGS, 1.0)
        batch = tap.drain(1, 1024)
        self.headers = self.hops.headers(batch)
        tracing.bridged(batch)
        self.send = tracing.take()[-1]

    async def take(self, count: int) -> list[SpanRecord]:
        async with asyncio.timeout(RUN_S):
            return [await self.spans.get() for _ in range(count)]


@pytest.fixture
async def sender(tmp_path: Path) -> AsyncIterator[Sender]:
    """A sender at the server `near`. A reader at the server `far` subscribes to `frames`."""
    async with AsyncExitStack() as stack:
        routes = []
        transports = []
        for name in ("near", "far"):
            server = Server(tmp_path / name, CLUSTER.format(name, json.dumps(routes)))
            stack.callback(server.kill)
            routes = server.ports["cluster"]
            transports.append(NatsTransport(server.url, name=name, inbox_prefix=name))
            await transports[-1].connect()
            stack.push_async_callback(transports[-1].close)
        near, far = transports
        made = Sender()
        await made.start(near, stack.enter_context(Graph()))
        await connected(near, far, "frames")
        await connected(far, near, "back")
        yield made


async def connected(source: NatsTransport, target: NatsTransport, subject: str) -> None:
    arrived: list[Message] = []
    await target.subscribe(subject, arrived.append)
    async with asyncio.timeout(RUN_S):
        while not arrived:
            await source.publish(subject, b"")
            await source.barrier(RUN_S)


async def test_each_server_on_the_way_is_a_child_of_the_one_before(sender: Sender) -> None:
    await sender.transport.publish("frames", b"sealed", headers=sender.headers)
    spans = {span.operator: span for span in await sender.take(2)}
    assert spans["near"].parent == sender.send.span
    assert spans["far"].parent == spans["near"].span
    assert {span.trace for span in spans.values()} == {sender.send.trace}


async def test_false_reports_are_bounded_and_wrong_clocks_corrected(sender: Sender) -> None:
    def report(hop: int) -> bytes:
        events = [{"ts": f"{9999 if hop % 2 else 1970}-01-01T00:00:00Z"}]
        request = {"header": {"Nats-Trace-Hop": [str(hop)]}}
        return json.dumps({"server": {"name": "x" * 9999}, "request": request, "events": events}).encode()

    for data in (b"", b"{}", b'{"a":' + b"[" * 99_999, report(0), *map(report, range(SERVERS_MAX + 5))):
        await sender.transport.publish(sender.headers["Nats-Trace-Dest"], data)
    for span in await sender.take(SERVERS_MAX):
        assert sender.send.start - 10**9 < span.start <= span.end <= time.time_ns()
        assert len(span.operator) < 200
    async with asyncio.timeout(RUN_S):
        while sender.hops.ignored < 9:
            await sender.transport.barrier(RUN_S)
    assert sender.spans.empty()
