"""Observers and streams behind a reader of the store: they get every event, and the position waits for them."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest
from meshfold.core import Event, Schema, route, value
from meshfold.core.errors import TransportTimeout
from meshfold.core.model.registry import Contract
from meshfold.mesh import Bridge, Node
from meshfold.mesh.node.local import LocalMesh
from meshfold.mesh.store import committer, history, outgoing, stalls
from node_parts import parts_of
from storing import COUNTS, collect, eventually, read_all, store, values
from waiting import WAIT_S

DERIVED = route("reader", "line", "derived", schema=Schema.int())
LIVE = route("reader", "line", "live", schema=Schema.int())
CONTRACTS = ("at_least_once", "effectively_once")


@pytest.fixture
async def edge(mesh: LocalMesh) -> AsyncIterator[Node]:
    """The producer, in a mesh with a voter."""
    async with mesh.node("hub"), mesh.node("edge") as node:
        yield node


async def stored(edge: Node, numbers: range) -> Bridge:
    shared = edge.share(COUNTS, contract="at_least_once")
    await store(edge, shared, numbers)
    return shared


def problems(node: Node) -> str:
    return "\n".join(parts_of(node).records.problems.lines())


def attach(node: Node, how: str, handle: Callable[[int], None]) -> None:
    """Attach an observer that passes each value of `COUNTS` to a function."""

    async def handle_async(event: Event[int]) -> None:
        handle(event.value)

    def handle_batch(events: list[Event[int]]) -> None:
        for event in events:
            handle(event.value)

    graph = node.graph
    if how == "plain":
        graph.observe(COUNTS, lambda event: handle(event.value))
    elif how == "batch":
        graph.observe(COUNTS, handle_batch, batch=True)
    elif how == "pipeline":
        graph.pipe(COUNTS).map(value + 0).observe(handle)
    elif how == "derived":
        graph.pipe(COUNTS).map(value + 0).into(DERIVED)
        graph.observe(DERIVED, handle_async)
    else:
        graph.observe(COUNTS, handle_async)


@pytest.mark.parametrize("contract", CONTRACTS)
async def test_queues_with_default_options_get_all_of_a_backlog(
    mesh: LocalMesh, edge: Node, contract: Contract
) -> None:
    await stored(edge, range(3000))
    async with mesh.node("reader") as reader, asyncio.timeout(WAIT_S):
        seen: dict[str, list[int]] = {"async": [], "batch": [], "derived": []}
        for how, numbers in seen.items():
            attach(reader, how, numbers.append)
        events = reader.graph.stream(DERIVED)
        results = reader.graph.pipe(COUNTS).flat_map(lambda number: [number, number]).stream()
        reader.read(COUNTS, contract=contract, name="billing")
        for number in range(3000):
            assert (await anext(events)).value == number
            assert [await anext(results), await anext(results)] == [number, number]
        await eventually(lambda: all(numbers == list(range(3000)) for numbers in seen.values()))


async def test_a_reader_waits_for_a_full_stream_and_says_so(
    mesh: LocalMesh, edge: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stalls, "STALLED_S", 0.2)
    for first in (0, 10, 20):
        await stored(edge, range(first, first + 10))
    async with mesh.node("reader") as reader, asyncio.timeout(WAIT_S):
        stream = reader.graph.stream(COUNTS, capacity=4)
        bridge = reader.read(COUNTS, since="first")
        await eventually(lambda: "read that stream" in problems(reader))
        assert bridge.counters["delivered"] < 4 + 10
        assert [(await anext(stream)).value for _ in range(30)] == list(range(30))
        await eventually(lambda: not problems(reader))


async def test_other_publishers_neither_wait_for_a_queue_nor_displace_stored_events(
    mesh: LocalMesh, edge: Node
) -> None:
    await stored(edge, range(1))
    async with mesh.node("reader") as reader:
        graph = reader.graph
        graph.pipe(COUNTS).flat_map(lambda _: range(10)).into(DERIVED)
        graph.pipe(LIVE).into(DERIVED)
        events = graph.stream(DERIVED, capacity=2)
        results = graph.pipe(DERIVED).stream(capacity=2)
        reader.read(COUNTS, since="first")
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
        stream = reader.graph.stream(COUNTS, capacity=2, overflow="drop_oldest")
        bridge = reader.read(COUNTS, since="first")
        await eventually(lambda: bridge.counters["delivered"] == 20)
        assert values(stream.blocking(0)) == [18, 19]


async def test_a_stream_gets_all_latest_values_whatever_its_capacity(mesh: LocalMesh, edge: Node) -> None:
    shared = edge.share(COUNTS, contract="latest")
    edge.graph.publish_many(COUNTS, list(range(10)), keys=list("abcdefghij"))
    await shared.reached("durable", WAIT_S)
    async with mesh.node("reader") as reader:
        stream = reader.graph.stream(COUNTS, capacity=2)
        await reader.read(COUNTS, contract="latest").ready(WAIT_S)
        assert sorted(values(stream.blocking(0))) == list(range(10))


@pytest.mark.parametrize(
    ("how", "contract"),
    [
        *((how, "at_least_once") for how in ("plain", "async", "batch", "pipeline", "derived")),
        *((how, "effectively_once") for how in ("plain", "async")),
    ],
)
async def test_an_event_whose_observer_raised_comes_again_in_the_next_run(
    mesh: LocalMesh, edge: Node, how: str, contract: Contract
) -> None:
    def insert(number: int) -> None:
        if number == 7:
            raise ConnectionError("the database is down")

    async with mesh.node("reader") as reader:
        attach(reader, how, insert)
        reader.read(COUNTS, contract=contract, name="billing")
        shared = await stored(edge, range(5))
        await shared.reached("stored", WAIT_S)
        await stored(edge, range(5, 10))
        await eventually(lambda: "ConnectionError: the database is down" in problems(reader))
        assert "restart the node" in problems(reader)
    again = values(await read_all(mesh, contract=contract, name="billing"))
    assert again in [list(range(first, 10)) for first in (5, 6, 7)]


async def test_an_event_whose_observer_returned_a_coroutine_comes_again_in_the_next_run(
    mesh: LocalMesh, edge: Node
) -> None:
    await stored(edge, range(3))
    async with mesh.node("reader") as reader:
        reader.graph.observe(COUNTS, lambda event: asyncio.sleep(event.value))
        reader.read(COUNTS, name="billing")
        await eventually(lambda: "returned a coroutine" in problems(reader))
    assert values(await read_all(mesh, name="billing")) == [0, 1, 2]


async def test_later_events_are_delivered_after_an_observer_raised_and_a_new_bridge_repeats_them(
    mesh: LocalMesh, edge: Node
) -> None:
    seen: list[int] = []

    def insert(number: int) -> None:
        seen.append(number)
        if seen == [0]:
            raise ConnectionError

    async with mesh.node("reader") as reader:
        attach(reader, "async", insert)
        bridge = reader.read(COUNTS, name="billing")
        await stored(edge, range(1))
        await eventually(lambda: problems(reader))
        shared = await stored(edge, range(1, 3))
        await eventually(lambda: seen == [0, 1, 2])
        await bridge.close()
        reader.read(COUNTS, name="billing")
        await shared.reached("stored", WAIT_S)
        assert seen == [0, 1, 2, 0, 1, 2]
        assert not problems(reader)


@pytest.mark.parametrize("contract", CONTRACTS)
async def test_a_reader_that_began_at_the_last_event_gets_it_again_if_its_observer_raised(
    mesh: LocalMesh, edge: Node, contract: Contract
) -> None:
    options: dict[str, Any] = {"contract": contract, "name": "billing", "since": "last"}
    await stored(edge, range(3))
    async with mesh.node("reader") as reader:
        reader.graph.observe(COUNTS, lambda _: 1 / 0)
        reader.read(COUNTS, **options)
        await eventually(lambda: "ZeroDivisionError" in problems(reader))
    await stored(edge, range(3, 5))
    assert values(await read_all(mesh, **options)) == [2, 3, 4]


async def test_a_total_counts_each_event_once_although_an_observer_raised(
    mesh: LocalMesh, edge: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outgoing, "CLOSE_S", 0.1)

    def install(node: Node) -> list[Event[int]]:
        node.share(DERIVED, contract="effectively_once")
        node.graph.pipe(COUNTS).scan(lambda total, number: total + number, 0).into(DERIVED)
        return collect(node, DERIVED)

    async with mesh.node("reader") as reader:
        install(reader)
        reader.graph.observe(COUNTS, lambda event: 1 / (event.value - 4))
        reader.read(COUNTS, contract="effectively_once", name="totals")
        shared = await stored(edge, range(1, 4))
        await shared.reached("stored", WAIT_S)
        await stored(edge, range(4, 6))
        await eventually(lambda: "effectively_once has stopped" in problems(reader))
    async with mesh.node("reader") as reader:
        totals = install(reader)
        reader.read(COUNTS, contract="effectively_once", name="totals")
        await eventually(lambda: values(totals) == [10, 15])
        await reader.share(DERIVED, contract="effectively_once").reached("durable", WAIT_S)
    assert values(await read_all(mesh, DERIVED, "audit")) == [1, 3, 6, 10, 15]


@pytest.mark.parametrize("contract", CONTRACTS)
async def test_the_position_waits_until_an_async_observer_has_returned(
    mesh: LocalMesh, edge: Node, contract: Contract, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stalls, "STALLED_S", 0.3)
    database = asyncio.Event()

    async def insert(_: Event[int]) -> None:
        await database.wait()

    async with mesh.node("reader") as reader:
        reader.graph.observe(COUNTS, insert)
        reader.read(COUNTS, contract=contract, name="billing")
        shared = await stored(edge, range(3))
        await eventually(lambda: "insert has not returned" in problems(reader))
        with pytest.raises(TransportTimeout):
            await shared.reached("stored", 0.1)
        database.set()
        await shared.reached("stored", WAIT_S)
        await eventually(lambda: not problems(reader))


@pytest.mark.parametrize("contract", CONTRACTS)
async def test_events_come_again_if_their_node_closes_before_the_observer_has_returned(
    mesh: LocalMesh, edge: Node, contract: Contract, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "CLOSE_S", 0.01)
    database = threading.Event()
    await stored(edge, range(3))
    try:
        async with mesh.node("reader") as reader:
            reader.graph.observe(COUNTS, lambda _: database.wait(), batch=True)
            bridge = reader.read(COUNTS, contract=contract, name="billing")
            await eventually(lambda: bridge.counters["delivered"] == 3)
    finally:
        database.set()
    assert values(await read_all(mesh, contract=contract, name="billing")) == [0, 1, 2]


async def test_events_come_again_if_their_stream_was_closed_before_it_handed_them_out(
    mesh: LocalMesh, edge: Node
) -> None:
    await stored(edge, range(3))
    async with mesh.node("reader") as reader:
        with reader.graph.stream(COUNTS) as stream:
            reader.read(COUNTS, name="billing")
            await eventually(lambda: stream.counters.pending == 3)
        await eventually(lambda: "was closed" in problems(reader))
    assert values(await read_all(mesh, name="billing")) == [0, 1, 2]


async def test_stored_events_are_kept_while_another_thread_runs_the_turn(mesh: LocalMesh, edge: Node) -> None:
    entered = threading.Event()
    may_return = threading.Event()

    def hold(_: Event[int]) -> None:
        entered.set()
        may_return.wait()

    await stored(edge, range(1))
    async with mesh.node("reader") as reader:
        graph = reader.graph
        results = graph.pipe(COUNTS).flat_map(lambda _: range(10)).stream(capacity=2)
        graph.observe(LIVE, hold)
        publishing = asyncio.create_task(asyncio.to_thread(graph.publish, LIVE, 0))
        try:
            await eventually(entered.is_set)
            bridge = reader.read(COUNTS, name="billing")
            await eventually(lambda: bridge.counters["frames"])
        finally:
            may_return.set()
        await publishing
        assert list(results.blocking(0)) == list(range(10))


async def test_a_bridge_that_closes_while_another_thread_runs_the_turn_continues_after_it(
    mesh: LocalMesh, edge: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "CLOSE_S", WAIT_S)
    entered = threading.Event()
    may_return = threading.Event()

    def hold(_: Event[int]) -> None:
        entered.set()
        may_return.wait()

    shared = await edge.share(COUNTS, contract="at_least_once").ready(WAIT_S)
    async with mesh.node("reader") as reader:
        seen: list[int] = []
        attach(reader, "plain", seen.append)
        reader.graph.observe(LIVE, hold)
        bridge = await reader.read(COUNTS, contract="effectively_once", name="billing").ready(WAIT_S)
        publishing = asyncio.create_task(asyncio.to_thread(reader.graph.publish, LIVE, 0))
        try:
            await eventually(entered.is_set)
            await store(edge, shared, range(3))
            await eventually(lambda: bridge.counters["frames"])
            closing = bridge.close()
            await eventually(lambda: bridge.state == "closed")
        finally:
            may_return.set()
        await publishing
        await closing
        assert problems(reader) == ""
        reader.read(COUNTS, contract="effectively_once", name="billing")
        await store(edge, shared, range(3, 6))
        await eventually(lambda: 5 in seen)
        assert seen == list(range(6))


async def test_a_bridge_that_opens_again_repeats_nothing_while_another_reader_holds_up_the_cut(
    mesh: LocalMesh, edge: Node
) -> None:
    other = route("edge", "line", "other", schema=Schema.int())
    may_return = asyncio.Event()
    entered = asyncio.Event()

    async def hold(_: Event[int]) -> None:
        entered.set()
        await may_return.wait()

    shared = edge.share(COUNTS, contract="at_least_once")
    await edge.share(other, contract="at_least_once").ready(WAIT_S)
    async with mesh.node("reader") as reader, asyncio.timeout(WAIT_S):
        seen: list[int] = []
        attach(reader, "plain", seen.append)
        reader.graph.observe(other, hold)
        await reader.read(other, contract="effectively_once", name="slow").ready(WAIT_S)
        bridge = await reader.read(COUNTS, contract="effectively_once", name="billing").ready(WAIT_S)
        edge.graph.publish(other, 0)
        await entered.wait()
        await store(edge, shared, range(3))
        await eventually(lambda: len(seen) == 3)
        await bridge.close()
        reader.read(COUNTS, contract="effectively_once", name="billing")
        await eventually(lambda: len(parts_of(reader).store.routes.committer.inputs) == 2)
        may_return.set()
        await store(edge, shared, range(3, 6))
        await eventually(lambda: 5 in seen)
        assert seen == list(range(6))


class Timed:
    """Holds the values of `COUNTS` in an operator until `fire` makes it emit outside of any delivery, as a timer does."""

    def __init__(self, node: Node, observer: Callable[[Event[int]], object]) -> None:
        self._node = node
        node.graph.pipe(COUNTS).sample(trigger=LIVE).into(DERIVED)
        node.graph.observe(DERIVED, observer)
        self.bridge = node.read(COUNTS, contract="effectively_once", name="billing")

    def fire(self) -> None:
        self._node.graph.publish(LIVE, 0)


async def results_of_the_next_run(mesh: LocalMesh) -> list[int]:
    async with mesh.node("reader") as reader:
        results: list[Event[int]] = []
        timed = Timed(reader, results.append)
        await timed.bridge.ready(WAIT_S)
        await eventually(lambda: timed.bridge.counters["caught_up"])
        timed.fire()
    return values(results)


@pytest.mark.parametrize("how", ["plain", "async"])
@pytest.mark.simulated
async def test_a_result_of_a_timer_comes_again_if_its_observer_raised(
    mesh: LocalMesh, edge: Node, how: str
) -> None:
    def insert(_: Event[int]) -> None:
        raise ConnectionError("the database is down")

    async def insert_async(event: Event[int]) -> None:
        insert(event)

    def start(node: Node, observer: Callable[[Event[int]], object]) -> None:
        node.graph.pipe(COUNTS).debounce(0.2).into(DERIVED)
        node.graph.observe(DERIVED, observer)
        node.read(COUNTS, contract="effectively_once", name="billing")

    await stored(edge, range(7, 8))
    async with mesh.node("reader") as reader:
        start(reader, insert if how == "plain" else insert_async)
        await eventually(lambda: "ConnectionError: the database is down" in problems(reader))
        assert "effectively_once has stopped" in problems(reader)
    async with mesh.node("reader") as reader:
        results: list[Event[int]] = []
        start(reader, results.append)
        await eventually(lambda: values(results) == [7])


@pytest.mark.parametrize("finishes", [False, True])
async def test_no_cut_passes_a_later_result_until_its_observer_has_returned(
    mesh: LocalMesh, edge: Node, monkeypatch: pytest.MonkeyPatch, finishes: bool
) -> None:
    monkeypatch.setattr(stalls, "STALLED_S", 0.1)
    monkeypatch.setattr(committer, "LOOK_S", 0.05)
    monkeypatch.setattr(committer, "CLOSE_S", WAIT_S if finishes else 0.01)
    database = asyncio.Event()

    async def insert(_: Event[int]) -> None:
        await database.wait()

    async with mesh.node("reader") as reader:
        timed = Timed(reader, insert)
        shared = await stored(edge, range(7, 8))
        await shared.reached("stored", WAIT_S)
        timed.fire()
        await eventually(lambda: "insert has not returned" in problems(reader))
        await timed.bridge.close()
        if finishes:
            database.set()
    database.set()
    assert await results_of_the_next_run(mesh) == ([] if finishes else [7])


async def test_no_cut_passes_a_result_that_failed_after_its_reader_was_closed(
    mesh: LocalMesh, edge: Node
) -> None:
    async def insert(_: Event[int]) -> None:
        raise ConnectionError

    other = route("edge", "line", "other", schema=Schema.int())
    await edge.share(other, contract="at_least_once").ready(WAIT_S)
    async with mesh.node("reader") as reader:
        timed = Timed(reader, insert)
        await reader.read(other, contract="effectively_once", name="other").ready(WAIT_S)
        shared = await stored(edge, range(7, 8))
        await shared.reached("stored", WAIT_S)
        await timed.bridge.close()
        timed.fire()
        edge.graph.publish(other, 0)
        await eventually(lambda: "ConnectionError" in problems(reader))
    assert await results_of_the_next_run(mesh) == [7]


async def test_cuts_go_on_although_the_queue_of_an_observer_is_never_empty(
    mesh: LocalMesh, edge: Node
) -> None:
    echo = route("reader", "line", "echo", schema=Schema.int())
    feeding = True
    async with mesh.node("reader") as reader:
        graph = reader.graph

        async def feed_itself(event: Event[int]) -> None:
            if feeding and event.value < 0:
                graph.publish(LIVE, -1)

        output = reader.share(DERIVED, contract="effectively_once")
        graph.pipe(COUNTS).scan(lambda total, number: total + number, 0).into(DERIVED)
        graph.pipe(COUNTS).into(echo)
        graph.pipe(LIVE).into(echo)
        graph.observe(echo, feed_itself)
        graph.publish(LIVE, -1)
        reader.read(COUNTS, contract="effectively_once", name="totals")
        for number in (1, 2, 3):
            shared = await stored(edge, range(number, number + 1))
            await shared.reached("stored", WAIT_S)
        await output.reached("durable", WAIT_S)
        feeding = False
    assert values(await read_all(mesh, DERIVED, "audit")) == [1, 3, 6]


async def test_the_problem_of_an_at_least_once_reader_does_not_promise_the_results_of_a_join(
    mesh: LocalMesh, edge: Node
) -> None:
    async with mesh.node("reader") as reader:
        reader.graph.pipe(COUNTS).join_latest(LIVE).observe(lambda _: 1 / 0)
        reader.graph.publish(LIVE, 0)
        reader.read(COUNTS, name="billing")
        await stored(edge, range(1))
        await eventually(lambda: "ZeroDivisionError" in problems(reader))
        assert "joins and windows, come again only with effectively_once" in problems(reader)
