"""Streams, pipelines and mailboxes behave like Python iterators, however a wait ends."""

import asyncio
import contextlib
import signal
import sys
import threading
from collections.abc import Callable
from typing import Any

import pytest

from meshfold.core import Graph, Schema, Stream, WiringError, route
from meshfold_core.flow.mailbox import Consumer
from meshfold_core.kernel.stream import EventStream

READING = route("kiln-7", "thermal", "temperature", schema=Schema.float())
WAIT_S = 60


def stream(graph: Graph) -> tuple[Any, Callable[[float], object]]:
    return graph.stream(READING), lambda value: graph.publish(READING, value)


def values(graph: Graph) -> tuple[Any, Callable[[float], object]]:
    return graph.pipe(READING).stream(), lambda value: graph.publish(READING, value)


def consumer(graph: Graph) -> tuple[Any, Callable[[float], object]]:
    box = graph.mailbox("work", schema=READING.schema)
    return box.consumer(), box.publish


every_source = pytest.mark.parametrize("source", [stream, values, consumer])
Source = Callable[[Graph], tuple[Any, Callable[[float], object]]]


def plain(item: Any) -> float:
    return float(getattr(item, "value", item))


@every_source
def test_a_loop_goes_on_where_the_one_before_was_left(source: Source) -> None:
    async def main() -> list[float]:
        items, publish = source(Graph())
        seen: list[float] = []
        for count in (1, 2, 4):
            for value in range(len(seen), count):
                publish(float(value))
            async for item in items:
                seen.append(plain(item))
                if len(seen) == count:
                    break
            # The loop has time to clean up behind the one that was left.
            await asyncio.sleep(0)
        return seen

    assert asyncio.run(asyncio.wait_for(main(), WAIT_S)) == [0.0, 1.0, 2.0, 3.0]


@every_source
def test_a_wait_that_runs_out_takes_nothing_and_ends_nothing(source: Source) -> None:
    async def main() -> list[float]:
        items, publish = source(Graph())
        events = aiter(items)
        seen: list[float] = []
        for value in (1.0, 2.0):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(events), 0.01)
            publish(value)
            seen.append(plain(await asyncio.wait_for(anext(events), WAIT_S)))
        return seen

    assert asyncio.run(main()) == [1.0, 2.0]


@every_source
def test_tasks_share_the_items_and_one_that_is_cancelled_holds_none(source: Source) -> None:
    async def main() -> list[float]:
        items, publish = source(Graph())
        seen: list[float] = []
        enough = asyncio.Event()

        async def read() -> None:
            async for item in items:
                seen.append(plain(item))
                if len(seen) == 4:
                    enough.set()

        tasks = [asyncio.create_task(read()) for _ in range(3)]
        await asyncio.sleep(0)
        tasks[0].cancel()
        for value in range(4):
            await asyncio.to_thread(publish, float(value))
        await asyncio.wait_for(enough.wait(), WAIT_S)
        for task in tasks:
            task.cancel()
        return sorted(seen)

    assert asyncio.run(main()) == [0.0, 1.0, 2.0, 3.0]


@pytest.mark.parametrize("source", [stream, values])
def test_closing_ends_every_loop(source: Source) -> None:
    async def main() -> None:
        items, _ = source(Graph())
        tasks = [asyncio.ensure_future(anext(items)) for _ in range(2)]
        await asyncio.sleep(0)
        items.close()
        results = await asyncio.wait_for(asyncio.gather(*tasks, return_exceptions=True), WAIT_S)
        assert [type(result) for result in results] == [StopAsyncIteration] * 2
        assert list(items.blocking()) == []

    asyncio.run(main())


def test_a_blocking_loop_that_ended_stays_ended() -> None:
    graph = Graph()
    events = graph.stream(READING).blocking(0)
    assert list(events) == []
    graph.publish(READING, 1.0)
    assert list(events) == []


def waits_in(thread: int, function: Any) -> bool:
    frame = sys._current_frames().get(thread)
    return frame is not None and frame.f_code is function.__code__


def interrupt_in(function: Any) -> threading.Thread:
    """Send SIGINT to this thread once it is inside `function`."""
    me = threading.get_ident()

    def send() -> None:
        while not waits_in(me, function):
            pass
        signal.pthread_kill(me, signal.SIGINT)

    thread = threading.Thread(target=send, daemon=True)
    thread.start()
    return thread


def test_an_interrupt_ends_a_wait_and_the_iterator_goes_on() -> None:
    graph = Graph()
    events = graph.stream(READING).blocking()
    thread = interrupt_in(EventStream.wait)
    with pytest.raises(KeyboardInterrupt):
        next(events)
    thread.join(WAIT_S)
    graph.publish(READING, 1.0)
    assert next(events).value == 1.0


def test_an_interrupt_ends_the_wait_for_an_entry() -> None:
    box = Graph().mailbox("work", schema=READING.schema)
    consumer = box.consumer()
    thread = interrupt_in(Consumer.receive)
    with pytest.raises(KeyboardInterrupt):
        consumer.receive()
    thread.join(WAIT_S)
    box.publish(1.0)
    assert plain(consumer.receive()) == 1.0


def test_a_consumer_takes_what_came_between_its_look_and_its_wait() -> None:
    box = Graph().mailbox("work", capacity=4, schema=READING.schema)
    consumer = box.consumer()
    producer = threading.Thread(target=lambda: [box.publish(float(i)) for i in range(5000)], daemon=True)
    producer.start()
    for number in range(5000):
        # Without end: a wake-up that was missed would hold this up for ever.
        delivery = consumer.receive()
        assert delivery is not None and delivery.value == float(number)
        delivery.ack()
    producer.join(WAIT_S)


def test_a_consumer_wakes_when_the_entry_before_its_own_is_given_up() -> None:
    options: dict[str, Any] = {"delivery_mode": "mpmc_unique", "ordering_policy": "keyed_fifo"}
    box = Graph().mailbox("work", schema=READING.schema, **options)
    first = box.consumer()
    second = box.consumer()
    for value in (1.0, 2.0):
        box.publish(value, key="a")
    held = first.receive_nowait()
    assert held is not None and second.receive_nowait() is None
    found: list[float] = []
    thread = threading.Thread(target=lambda: found.append(plain(second.receive())), daemon=True)
    thread.start()
    while not waits_in(thread.ident or 0, Consumer.receive):
        pass
    held.nack(retryable=False)
    thread.join(WAIT_S)
    assert found == [2.0]


@every_source
def test_each_is_closed_at_the_end_of_an_async_with(source: Source) -> None:
    async def main() -> None:
        for closing in (lambda items: items, contextlib.aclosing):
            items, publish = source(Graph())
            async with closing(items) as same:
                assert same is items
                publish(1.0)
                assert plain(await anext(aiter(items))) == 1.0
            with pytest.raises(StopAsyncIteration):
                await asyncio.wait_for(anext(aiter(items)), WAIT_S)
            await items.aclose()
        items, _ = source(Graph())
        with pytest.raises(ZeroDivisionError):
            async with items:
                raise ZeroDivisionError
        with pytest.raises(StopAsyncIteration):
            await asyncio.wait_for(anext(aiter(items)), WAIT_S)

    asyncio.run(main())


def test_a_consumer_that_is_closed_ends_its_loops_and_takes_nothing_more() -> None:
    async def main() -> None:
        box = Graph().mailbox("work", schema=READING.schema)
        items = box.consumer()
        waiting = asyncio.ensure_future(anext(items))
        await asyncio.sleep(0)
        items.close()
        items.close()
        with pytest.raises(StopAsyncIteration):
            await asyncio.wait_for(waiting, WAIT_S)
        box.publish(1.0)
        with pytest.raises(WiringError, match="consumer was closed"):
            items.receive()
        found = box.consumer().receive_nowait()
        assert found is not None and found.value == 1.0

    asyncio.run(main())


def test_routes_and_pipelines_have_one_kind_of_stream_that_for_can_read() -> None:
    numbers = route("desk", "count", "numbers", schema=Schema.int())
    with Graph() as graph:
        events = graph.stream(numbers, capacity=1, overflow="drop_oldest")
        values = graph.pipe(numbers).stream(capacity=1)
        graph.publish_many(numbers, [1, 2])
        streams: list[Stream[Any]] = [events, values]
        assert [stream.dropped for stream in streams] == [1, 1]
        assert (next(iter(events)).value, next(iter(values))) == (2, 2)


async def test_for_is_refused_in_an_event_loop() -> None:
    with Graph() as graph, pytest.raises(WiringError, match="async for"):
        iter(graph.stream(route("desk", "count", "numbers", schema=Schema.int())))


def test_a_pipeline_without_an_end_is_named_in_the_log(caplog: pytest.LogCaptureFixture) -> None:
    with Graph() as graph:
        for name in ("ended", "forgotten"):
            pipeline = graph.pipe(route("desk", "count", name, schema=Schema.int())).map(abs).filter(bool)
            if name == "ended":
                pipeline.install()
            del pipeline
    assert [message.split()[3] for message in caplog.messages if "desk/" in message] == [
        "desk/count/forgotten"
    ]
