"""With the overflow rules `block` and `reject`, no accepted event is lost,
whatever the operators and however slow the readers.
"""

import asyncio
import threading
import time
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshfold.core import Graph, Retry, Route, Schema, WiringError, route, sum_
from meshfold.core.errors import Deadlock, QueueFull, WouldBlock
from meshfold_core.flow.credit_cycles import credit_cycles
from meshfold_core.model.policy import FlowPolicy
from meshfold_core.model.registry import Overflow

FLOAT = Schema.float()
IN = route("press", "test", "in", schema=FLOAT)
MID = route("press", "test", "mid", schema=FLOAT)
OUT = route("press", "test", "out", schema=FLOAT)
ACK = route("press", "test", "ack", schema=FLOAT)
WAIT_S = 60


def until(condition: Callable[[], object]) -> None:
    end = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < end


def times(count: int) -> Callable[[float], list[float]]:
    return lambda value: [value * 1000 + i for i in range(count)]


def in_queue(graph: Graph, capacity: int, overflow: Any) -> Any:
    return graph.stream(OUT, capacity=capacity, overflow=overflow)


def in_mailbox(graph: Graph, capacity: int, overflow: Any) -> Any:
    box = graph.mailbox("out", capacity=capacity, overflow_policy=overflow, schema=FLOAT)
    graph.connect(OUT, box)
    consumer = box.consumer()

    class Reader:
        counters = property(lambda self: box.snapshot().counters)

        def blocking(self, timeout: float) -> Any:
            while (delivery := consumer.receive(timeout)) is not None:
                delivery.ack()
                yield delivery

    return Reader()


@pytest.mark.parametrize("reader", [in_queue, in_mailbox])
@pytest.mark.parametrize("overflow", ["block", "reject"])
def test_results_beyond_the_capacity_wait_and_hold_producers_up(reader: Any, overflow: Any) -> None:
    graph = Graph()
    out = reader(graph, 4, overflow)
    graph.pipe(IN).flat_map(times(50)).into(OUT)
    graph.publish(IN, 1.0)
    assert out.counters.pending == 50
    with pytest.raises(WouldBlock if overflow == "block" else QueueFull):
        graph.try_publish(IN, 2.0)
    assert graph.flow.room(IN) == 0
    assert [event.value for event in out.blocking(0)] == [1000.0 + i for i in range(50)]
    graph.try_publish(IN, 2.0)
    assert len(list(out.blocking(0))) == 50
    assert (out.counters.dropped, out.counters.unexplained) == ({}, 0)


@settings(max_examples=30, deadline=None)
@given(
    st.lists(st.integers(0, 9), min_size=1, max_size=4),
    st.integers(1, 5),
    st.lists(st.integers(1, 7), min_size=1, max_size=20),
)
def test_all_results_arrive_in_order_through_any_chain(chain: list[int], room: int, takes: list[int]) -> None:
    graph = Graph()
    stream = graph.stream(OUT, capacity=room, overflow="block")
    pipe: Any = graph.pipe(IN)
    for count in chain:
        pipe = pipe.flat_map(lambda values, count=count: [(*_tuple(values), i) for i in range(count)])
    expected: list[float] = []
    seen: list[float] = []
    numbers: dict[Any, float] = {}
    pipe.map(lambda values: numbers.setdefault(values, float(len(numbers)))).into(OUT)

    def publish() -> None:
        for number in range(len(takes)):
            graph.publish(IN, float(number))

    producer = threading.Thread(target=publish, daemon=True)
    producer.start()
    for take in takes:
        seen += [event.value for _, event in zip(range(take), stream.blocking(0), strict=False)]
    while producer.is_alive() or stream.counters.pending:
        seen += [event.value for event in stream.blocking(0.001)]
    producer.join(WAIT_S)
    expected = [float(number) for number in range(len(numbers))]
    assert seen == expected
    assert stream.counters.dropped == {}


def _tuple(values: Any) -> tuple[Any, ...]:
    return values if isinstance(values, tuple) else (values,)


def test_windows_that_close_together_all_arrive() -> None:
    graph = Graph()
    stream = graph.stream(OUT, capacity=2, overflow="block")
    graph.pipe(IN).tumbling_window("10ns", out_of_orderness="1us", aggregate=sum_()).into(OUT)
    for number in range(1, 9):
        graph.publish(IN, float(number), time=10 * number - 5)
    graph.publish(IN, 0.0, time=10_000)
    assert [event.value for event in stream.blocking(0)][:8] == [float(i) for i in range(1, 9)]


def test_a_mailbox_keeps_what_the_route_behind_it_has_no_room_for() -> None:
    graph = Graph()
    stream = graph.stream(OUT, capacity=2, overflow="block")
    box = graph.mailbox("work", capacity=8, schema=FLOAT)
    box.connect(OUT)
    values = [float(i) for i in range(40)]
    producer = threading.Thread(target=lambda: [box.publish(value) for value in values], daemon=True)
    producer.start()
    until(lambda: box.snapshot().blocked)
    assert (stream.counters.pending, box.snapshot().depth) == (2, 8)
    events = stream.blocking(WAIT_S)
    assert [next(events).value for _ in values] == values
    producer.join(WAIT_S)
    assert stream.counters.dropped == {}


def test_results_that_begin_a_turn_of_their_own_wait_without_a_number() -> None:
    graph = Graph()
    stream = graph.stream(OUT, capacity=1, overflow="block")
    box = graph.mailbox("dead_letters", retry=Retry(0, backoff=0), schema=FLOAT, dead_letter_route=OUT)
    consumer = box.consumer()
    for value in range(5):
        box.publish(float(value))
        delivery = consumer.receive_nowait()
        assert delivery is not None
        delivery.nack()
    assert (graph.flow.published(OUT), stream.counters.pending) == (1, 1)
    assert [event.value for event in stream.blocking(0)] == [0.0, 1.0, 2.0, 3.0, 4.0]
    assert [event.seq for event in graph.replay(OUT).events] == [1, 2, 3, 4, 5]


def test_a_connection_that_isolates_loses_at_itself_and_holds_nobody_up() -> None:
    graph = Graph()
    stream = graph.stream(OUT, capacity=2, overflow="block")
    graph.connect(IN, OUT, flow=FlowPolicy(backpressure="isolate"))
    for value in range(5):
        graph.publish(IN, float(value))
    graph.publish_many(IN, [5.0, 6.0])
    assert [event.value for event in stream.blocking(0)] == [0.0, 1.0]
    (edge,) = [row for row in graph.flow.edges() if row.kind == "connect"]
    assert (edge.counters.delivered, edge.counters.dropped) == (2, {"overflow_newest": 5})


@pytest.mark.slow
def test_threads_that_wait_for_each_other_are_told() -> None:
    graph = Graph()
    boxes = [graph.mailbox(name, capacity=4, schema=FLOAT) for name in ("left", "right")]
    told: list[Deadlock] = []

    def work(side: int) -> None:
        consumer = boxes[side].consumer()
        try:
            while not told:
                if (delivery := consumer.receive(0.1)) is not None:
                    boxes[1 - side].publish(delivery.value)
                    boxes[1 - side].publish(delivery.value)
                    delivery.ack()
        except Deadlock as error:
            told.append(error)
        except WiringError:
            pass  # the graph was closed while it waited

    threads = [threading.Thread(target=work, args=(side,), daemon=True) for side in (0, 1)]
    for thread in threads:
        thread.start()
    boxes[0].publish(1.0)
    until(lambda: told)
    assert "left" in str(told[0]) and "right" in str(told[0])
    (loop,) = credit_cycles(graph)
    assert set(loop) == {box.ingress.text for box in boxes}
    graph.close()
    for thread in threads:
        thread.join(WAIT_S)


@pytest.mark.slow
def test_a_circle_of_queued_observers_is_told_and_one_whose_thread_ended_counts_for_nobody() -> None:
    graph = Graph()
    routes = (IN, MID, OUT)

    def double(source: int) -> Callable[[Any], None]:
        def publish(event: Any) -> None:
            for _ in range(2):
                graph.publish(routes[(source + 1) % 3], event.value)

        return publish

    for place, r in enumerate(routes):
        graph.observe(r, double(place), capacity=4, overflow="block")
    # A reader that is gone: what it left is read by nobody.
    box = graph.mailbox("in", capacity=4, delivery_mode="mpmc_unique", schema=FLOAT)
    gone = threading.Thread(target=lambda: box.consumer().receive_nowait())
    gone.start()
    gone.join(WAIT_S)
    consumer = box.consumer()
    graph.publish(IN, 1.0)
    until(lambda: graph.failures()[0])
    assert "Deadlock" in graph.failures()[1][0][1]
    assert credit_cycles(graph)
    with pytest.raises(Deadlock):
        while True:
            box.publish(1.0)
            box.publish(2.0)
            assert consumer.receive_nowait() is not None
    graph.close()


def test_a_producer_whose_reader_only_works_is_not_called_stuck() -> None:
    graph = Graph()
    stream = graph.stream(IN, capacity=1, overflow="block")
    graph.publish(IN, 0.0)
    # This thread has read the stream, and another one goes on with that later.
    assert len(list(stream.blocking(0))) == 1
    go_on = threading.Event()
    seen: list[float] = []

    def read() -> None:
        events = stream.blocking(WAIT_S)
        seen.append(next(events).value)
        go_on.wait(WAIT_S)
        seen.extend(next(events).value for _ in range(3))

    reader = threading.Thread(target=read, daemon=True)
    reader.start()
    until(lambda: not graph.publish(IN, 1.0) or seen)
    threading.Timer(1.5, go_on.set).start()
    for value in (2.0, 3.0):
        graph.publish(IN, value)
    graph.publish(IN, 4.0)
    reader.join(WAIT_S)
    assert len(seen) == 4


@pytest.mark.parametrize("rule", [*Overflow])
def test_every_queue_takes_the_same_names(rule: Overflow) -> None:
    Graph().stream(IN, overflow=rule)
    Graph().observe(IN, print, capacity=1, overflow=str(rule))  # type: ignore[arg-type]
    Graph().links.tap(IN, flow=FlowPolicy(overflow=rule))
    Graph().mailbox("m", overflow_policy=rule, schema=FLOAT)
    if rule != Overflow.BLOCK:
        Graph().capacitor(IN, OUT, immediate=True, overflow=rule)


@pytest.mark.slow
@pytest.mark.parametrize("chatty", [False, True])
def test_tasks_that_wait_for_each_other_are_told(chatty: bool) -> None:
    async def main() -> list[Deadlock]:
        graph = Graph()
        told = list[Deadlock]()
        streams = [graph.stream(r, capacity=4, overflow="block") for r in (IN, OUT)]

        async def work(side: int) -> None:
            try:
                async for event in streams[side]:
                    for _ in range(2):
                        await graph.apublish((OUT, IN)[side], event.value)
            except Deadlock as error:
                told.append(error)

        async def chat() -> None:
            # Turns of other routes wake those who wait.
            while not told:
                await graph.apublish(MID, 1.0)
                await asyncio.sleep(0)

        tasks = [asyncio.create_task(work(side)) for side in (0, 1)]
        if chatty:
            tasks.append(asyncio.create_task(chat()))
        await graph.apublish(IN, 1.0)
        await asyncio.to_thread(until, lambda: told)
        assert credit_cycles(graph)
        graph.close()
        await asyncio.gather(*tasks, return_exceptions=True)
        return told

    (error, *_) = asyncio.run(main())
    assert IN.text in str(error) and OUT.text in str(error)


@pytest.mark.slow
def test_async_observers_that_wait_for_each_other_are_told() -> None:
    async def main() -> None:
        graph = Graph()

        def double(r: Route[float]) -> Callable[[Any], Any]:
            async def publish(event: Any) -> None:
                for _ in range(2):
                    await graph.apublish(r, event.value)

            return publish

        graph.observe(IN, double(OUT), capacity=4, overflow="block")
        graph.observe(OUT, double(IN), capacity=4, overflow="block")
        await graph.apublish(IN, 1.0)
        await asyncio.to_thread(until, lambda: graph.failures()[0])
        assert "Deadlock" in graph.failures()[1][0][1]
        graph.close()

    asyncio.run(main())


def test_a_task_whose_reader_only_works_is_not_called_stuck() -> None:
    async def main() -> list[float]:
        graph = Graph()
        seen = list[float]()
        stream = graph.stream(IN, capacity=1, overflow="block")
        go_on = asyncio.Event()

        async def read() -> None:
            async for event in stream:
                seen.append(event.value)
                await go_on.wait()
                if len(seen) == 5:
                    break

        reader = asyncio.create_task(read())
        asyncio.get_running_loop().call_later(1.5, go_on.set)
        for value in range(5):
            await graph.apublish(IN, float(value))
        await asyncio.wait_for(reader, WAIT_S)
        return seen

    assert asyncio.run(main()) == [0.0, 1.0, 2.0, 3.0, 4.0]


def test_a_task_waits_no_longer_than_the_mailbox_lets_it() -> None:
    async def main() -> None:
        graph = Graph()
        box = graph.mailbox("m", capacity=1, block_timeout=0.05, schema=FLOAT)
        await graph.apublish(box.ingress, 1.0)
        with pytest.raises(QueueFull):
            await asyncio.wait_for(graph.apublish(box.ingress, 2.0), WAIT_S)

    asyncio.run(main())
