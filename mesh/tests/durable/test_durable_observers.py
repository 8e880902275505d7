"""Observers and streams behind a reader of the store: they get every event."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable

import pytest

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.storing import COUNTS, LATEST_COUNTS, eventually, store, values
from mesh.tests.support.waiting import WAIT_S
from meshfold.core import Event, Schema, route, value
from meshfold.mesh import Bridge, Node
from meshfold_mesh.durable.subscriptions import graph_reader
from meshfold_mesh.node.local_mesh import LocalMesh

pytestmark = pytest.mark.slow

DERIVED = route("reader", "line", "derived", schema=Schema.int())
LIVE = route("reader", "line", "live", schema=Schema.int())


@pytest.fixture
async def edge(mesh: LocalMesh) -> AsyncIterator[Node]:
    """The producer, in a mesh with a voter."""
    async with mesh.node("hub"), mesh.node("edge") as node:
        yield node


async def stored(edge: Node, numbers: range) -> Bridge:
    shared = edge.bridge.share(COUNTS)
    await store(edge, shared, numbers)
    return shared


def problems(node: Node) -> str:
    return "\n".join(parts_of(node).diagnostics.problems.lines())


def attach(node: Node, how: str, handle: Callable[[int], None]) -> None:
    """Attach an observer that passes each value of `COUNTS` to a function."""

    async def handle_async(event: Event[int]) -> None:
        handle(event.value)

    def handle_batch(events: list[Event[int]]) -> None:
        for event in events:
            handle(event.value)

    graph = node.bridge.graph
    if how == "batch":
        graph.observe(COUNTS, handle_batch, batch=True)
    elif how == "derived":
        graph.pipe(COUNTS).map(value + 0).into(DERIVED)
        graph.observe(DERIVED, handle_async)
    else:
        graph.observe(COUNTS, handle_async)


@pytest.mark.real_server("one test of this feature uses a real server")
async def test_queues_with_default_options_get_all_of_a_backlog(mesh: LocalMesh, edge: Node) -> None:
    await stored(edge, range(3000))
    async with mesh.node("reader") as reader, asyncio.timeout(WAIT_S):
        seen: dict[str, list[int]] = {"async": [], "batch": [], "derived": []}
        for how, numbers in seen.items():
            attach(reader, how, numbers.append)
        events = reader.bridge.graph.stream(DERIVED)
        results = reader.bridge.graph.pipe(COUNTS).flat_map(lambda number: [number, number]).stream()
        reader.bridge.read(COUNTS)
        for number in range(3000):
            assert (await anext(events)).value == number
            assert [await anext(results), await anext(results)] == [number, number]
        await eventually(lambda: all(numbers == list(range(3000)) for numbers in seen.values()))


async def test_a_reader_waits_for_a_full_stream_and_says_so(
    mesh: LocalMesh, edge: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(graph_reader, "STALLED_S", 0.2)
    for first in (0, 10, 20):
        await stored(edge, range(first, first + 10))
    async with mesh.node("reader") as reader, asyncio.timeout(WAIT_S):
        stream = reader.bridge.graph.stream(COUNTS, capacity=4)
        bridge = reader.bridge.read(COUNTS, since="first")
        await eventually(lambda: "read that stream" in problems(reader))
        assert bridge.counters["delivered"] < 4 + 10
        assert [(await anext(stream)).value for _ in range(30)] == list(range(30))
        await eventually(lambda: not problems(reader))


async def test_other_publishers_neither_wait_for_a_queue_nor_displace_stored_events(
    mesh: LocalMesh, edge: Node
) -> None:
    await stored(edge, range(1))
    async with mesh.node("reader") as reader:
        graph = reader.bridge.graph
        graph.pipe(COUNTS).flat_map(lambda _: range(10)).into(DERIVED)
        graph.pipe(LIVE).into(DERIVED)
        events = graph.stream(DERIVED, capacity=2)
        results = graph.pipe(DERIVED).stream(capacity=2)
        reader.bridge.read(COUNTS, since="first")
        await eventually(lambda: events.counters.pending == 10)
        for number in range(100, 110):
            graph.try_publish(LIVE, number)
        assert values(events.blocking(0)) == list(results.blocking(0)) == [*range(10), 108, 109]


async def test_a_queue_whose_rule_drops_events_does_not_hold_the_reader_up(
    mesh: LocalMesh, edge: Node
) -> None:
    await stored(edge, range(10))
    await stored(edge, range(10, 20))
    async with mesh.node("reader") as reader:
        stream = reader.bridge.graph.stream(COUNTS, capacity=2, overflow="drop_oldest")
        bridge = reader.bridge.read(COUNTS, since="first")
        await eventually(lambda: bridge.counters["delivered"] == 20)
        assert values(stream.blocking(0)) == [18, 19]


async def test_a_stream_gets_all_latest_values_whatever_its_capacity(mesh: LocalMesh, edge: Node) -> None:
    shared = edge.bridge.share(LATEST_COUNTS)
    edge.bridge.graph.publish_many(COUNTS, list(range(10)), keys=list("abcdefghij"))
    await shared.reached("broker", WAIT_S)
    async with mesh.node("reader") as reader:
        stream = reader.bridge.graph.stream(COUNTS, capacity=2)
        await reader.bridge.read(COUNTS, latest=True).ready(WAIT_S)
        assert sorted(values(stream.blocking(0))) == list(range(10))


async def test_stored_events_are_kept_while_another_thread_runs_the_turn(mesh: LocalMesh, edge: Node) -> None:
    entered = threading.Event()
    may_return = threading.Event()

    def hold(_: Event[int]) -> None:
        entered.set()
        may_return.wait()

    await stored(edge, range(1))
    async with mesh.node("reader") as reader:
        graph = reader.bridge.graph
        results = graph.pipe(COUNTS).flat_map(lambda _: range(10)).stream(capacity=2)
        graph.observe(LIVE, hold)
        publishing = asyncio.create_task(asyncio.to_thread(graph.publish, LIVE, 0))
        try:
            await eventually(entered.is_set)
            bridge = reader.bridge.read(COUNTS)
            await eventually(lambda: bridge.counters["frames"])
        finally:
            may_return.set()
        await publishing
        assert list(results.blocking(0)) == list(range(10))
