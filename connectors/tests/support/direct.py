"""Uses a connector without a node."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable, Iterable
from typing import Any

from meshfold.connectors import Reading, Setup, Sink, Source
from meshfold.core import Event, Graph, Route
from meshfold_connectors.conformance.harness import NUMBERS, WAIT_S
from meshfold_connectors.route_entry import RouteEntry


@contextlib.asynccontextmanager
async def opened(
    connector: Source | Sink,
    route: Route[Any] = NUMBERS,
    offset: bytes | None = None,
    *,
    is_probe: bool = False,
    saved: list[bytes | None] | None = None,
    client: str = "meshfold-tested",
) -> AsyncGenerator[Any]:
    """Yield what `open` returns. The offsets that it saves are added to `saved`."""

    async def save(offset: bytes) -> None:
        if saved is not None:
            saved.append(offset)

    try:
        yield await connector.open(Setup("tested", client, route, offset, is_probe, save_offset=save))
    finally:
        await connector.close()


async def read_until(source: Source, is_enough: Callable[[list[Reading]], object]) -> list[Reading]:
    items: list[Reading] = []
    async with asyncio.timeout(WAIT_S):
        while not is_enough(items):
            items += (await source.read()).items
            await source.ack()
    return items


def events_of(route: Route[Any], *values: Any, key: str | None = "a") -> list[Event[Any]]:
    graph = Graph()
    return [graph.publish(route, value, key=key) for value in values]


def outcomes(readings: Iterable[Reading]) -> dict[str | None, Any]:
    """Return the value of each key, or its quality and the reason."""
    return {
        item.key: item.value if item.quality == "good" else f"{item.quality}: {item.reason}"
        for item in readings
    }


def declared(schema: Any, **options: Any) -> Route[Any]:
    """Return a route with a schema in the notation of gateway files."""
    return RouteEntry(address="gateway/line/values", schema=schema, **options).route()


#: With these fields, a message of a few bytes gives a reading of 1 MB.
EXPANDING = {"value": "'x' * 1000000", "key": "message"}


async def check_expanding_backlog(source: Source, count: int) -> None:
    """Check that the numbers below `count` arrive in order, and that no read has too many."""
    keys: list[str | None] = []
    while len(keys) < count:
        batch = [item.key for item in await read_until(source, len)]
        assert len(batch) < 20
        keys += batch
    assert keys == [str(number) for number in range(count)]


TRACE_ID = "4bf92f3577b34da6a3ce929d0e0e4736"
TRACEPARENT = f"00-{TRACE_ID}-00f067aa0ba902b7-01"


async def check_trace_round_trip(sink: Sink, source: Source) -> None:
    """Check that a source reads the trace context that a sink has written for a sampled event."""
    traced = Graph().publish(NUMBERS, 1.0, key="a", traceparent=TRACEPARENT, tracestate="vendor=1")
    async with opened(sink):
        await sink.write([traced, *events_of(NUMBERS, 2.0)], b"")
    async with opened(source):
        readings = await read_until(source, lambda items: len(items) == 2)
    contexts = [(reading.traceparent, reading.tracestate) for reading in readings]
    assert contexts == [(traced.traceparent, "vendor=1"), (None, None)]
