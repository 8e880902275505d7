"""Event objects that a program keeps never change, although the engine reuses unreferenced ones."""

import gc
import sys
import threading
from typing import Any

import pytest

from meshfold.core import Event, Graph, Route, Schema, route

IN: Route[float] = route("objects", "test", "in", schema=Schema.float())
OUT: Route[float] = route("objects", "test", "out", schema=Schema.float())
TEXT: Route[str] = route("objects", "test", "text", schema=Schema.str())

READERS: dict[str, Any] = {
    "nobody": lambda graph: None,
    "an observer": lambda graph: graph.observe(IN, lambda event: None),
    "a function": lambda graph: graph.pipe(IN).map(lambda x: x + 1).into(OUT),
    "a queue": lambda graph: graph.stream(IN, capacity=10_000),
}


def told(event: Event[Any]) -> tuple[Any, ...]:
    return event.seq, event.value, event.route.text, event.id


@pytest.mark.parametrize("reader", READERS)
def test_an_event_that_is_kept_stays_as_it_was(reader: str) -> None:
    graph = Graph()
    _attached = READERS[reader](graph)
    kept: list[tuple[Event[Any], tuple[Any, ...]]] = []
    for number in range(300):
        event: Event[Any] = graph.publish(IN, float(number))
        if number % 3 == 0:
            kept.append((event, told(event)))
        del event
        if number % 7 == 0:
            assert graph.publish(TEXT, str(number)).value == str(number)
    assert [told(event) for event, _ in kept] == [then for _, then in kept]
    assert [event.value for event, _ in kept] == [float(number) for number in range(0, 300, 3)]


def test_an_observer_that_keeps_events_and_publishes_has_each_as_it_was() -> None:
    graph = Graph()
    seen: list[Event[float]] = []

    def keep(event: Event[float]) -> None:
        if event.value % 2:
            graph.publish(OUT, event.value + 0.5)
        if event.value % 3 == 0:
            seen.append(event)
        assert event.route is IN

    graph.observe(IN, keep)
    for number in range(100):
        assert graph.publish(IN, float(number)).value == number
    assert [event.value for event in seen] == [float(number) for number in range(0, 100, 3)]
    assert graph.failures() == (0, [])


def test_the_collector_finds_the_last_event_and_keeps_it_as_it_was() -> None:
    graph = Graph()
    for number in range(5):
        graph.publish(IN, float(number))
    found = [at for at in gc.get_objects() if isinstance(at, Event) and at.route is IN and at.value == 4.0]
    for number in range(5, 10):
        graph.publish(IN, float(number))
    assert [event.value for event in found] == [4.0] * len(found)


def test_threads_that_publish_have_their_own_events() -> None:
    graph = Graph()
    wrong: list[tuple[float, float]] = []

    def publish(first: int) -> None:
        for number in range(first, first + 5_000):
            event = graph.publish(IN, float(number))
            if event.value != number:
                wrong.append((number, event.value))

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        threads = [threading.Thread(target=publish, args=(first,)) for first in (0, 10_000, 20_000)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(60)
    finally:
        sys.setswitchinterval(interval)
    assert wrong == []
    assert graph.flow.published(IN) == 15_000


@pytest.mark.slow
def test_calls_leave_no_reference_behind() -> None:
    """Whether a function returns or raises, with one argument and with the two sides of a join."""
    graph = Graph()
    mark = object()

    def one(x: float) -> float:
        if x % 2:
            raise ValueError(mark)
        return x

    def two(left: float, right: float) -> float:
        return one(left + right)

    graph.publish(OUT, 1.0)
    graph.pipe(IN).map(one).observe(one)
    graph.pipe(IN).lookup_join(OUT, two).observe(one)
    graph.observe(IN, lambda event: one(event.value))
    before = None
    for _ in range(3):
        for number in range(200):
            graph.publish(IN, float(number))
        graph.publish_many(IN, [float(number) for number in range(200)])
        gc.collect()
        counts = [sys.getrefcount(at) for at in (mark, one, two, None.__class__, IN)]
        assert before is None or counts == before
        before = counts
    assert graph.failures()[0] == 3 * 400 * 3 // 2
