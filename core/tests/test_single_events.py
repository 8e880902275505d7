"""A single event is processed before `publish` returns, also if callbacks fail or use the graph."""

import threading
from typing import Any

import pytest

from core.tests.plans import ASIDE, IN, MID, OTHER, OUT
from meshfold.core import Event, Graph, mean, value


def test_an_observer_sees_what_is_published_from_then_on_and_the_latest_before() -> None:
    graph = Graph()
    graph.pipe(IN).map(value + 1).into(OUT)
    for number in range(20):
        graph.publish(IN, float(number))
    seen: list[float] = []
    graph.observe(OUT, lambda event: seen.append(event.value))
    assert seen == [20.0]
    graph.publish(IN, 20.0)
    assert seen == [20.0, 21.0]


def test_failures_are_counted_at_once() -> None:
    graph = Graph()
    graph.pipe(IN).map(1 / value).into(OUT)
    for number in (1.0, 0.0, 2.0, 0.0):
        graph.publish(IN, number)
    count, texts = graph.failures()
    assert (count, len(texts)) == (2, 2)
    assert graph.flow.published(OUT) == 2


def test_numbers_go_on_over_routes_and_threads() -> None:
    graph = Graph()
    graph.pipe(IN).map(value + 1).into(OUT)
    graph.pipe(OTHER).map(mean(3)).into(MID)
    graph.pipe(OUT, replay_latest=True).join_latest(MID, combine=value[0] + value[1]).into(ASIDE)
    begin = threading.Barrier(3)
    each = 2_000
    numbers: dict[str, list[int]] = {}

    def publish(name: str, r: Any) -> None:
        begin.wait()
        numbers[name] = [graph.publish(r, float(i)).seq for i in range(each)]

    def look() -> None:
        begin.wait()
        last = 0
        while last < 2 * each:
            seen = graph.flow.published(OUT) + graph.flow.published(MID)
            assert seen >= last
            last = seen

    threads = [
        threading.Thread(target=publish, args=("in", IN)),
        threading.Thread(target=publish, args=("other", OTHER)),
        threading.Thread(target=look),
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert not any(thread.is_alive() for thread in threads)
    assert numbers["in"] == numbers["other"] == list(range(1, each + 1))
    assert graph.flow.published(ASIDE) >= each
    assert [edge.counters.pending for edge in graph.flow.edges()] == [0] * len(graph.flow.edges())


def test_a_function_is_called_with_each_event_at_once_and_finds_it_in_its_turn() -> None:
    graph = Graph()
    seen: list[tuple[float, int, int]] = []

    def look(x: float) -> float:
        at = graph.flow.published(IN), graph.flow.published(OUT)
        seen.append((x, *at))
        return x + 1

    def glance(x: float) -> float:
        seen.append((x, 0, 0))
        # Only the third looks.
        return look(x) if x == 2 else x + 1

    made = graph.pipe(IN).map(glance).into(OUT)
    for number in range(5):
        graph.publish(IN, float(number))
        assert seen[-1][0] == number
    assert seen == [(0, 0, 0), (1, 0, 0), (2, 0, 0), (2, 3, 2), (3, 0, 0), (4, 0, 0)]
    made.close()
    seen.clear()
    graph.pipe(IN).map(look).into(OUT)
    for number in range(3):
        graph.publish(IN, float(number))
    assert seen == [(0, 6, 5), (1, 7, 6), (2, 8, 7)]
    assert [event.value for event in graph.replay(OUT).events] == [1, 2, 3, 4, 5, 1, 2, 3]


def test_what_a_function_publishes_comes_behind_its_event() -> None:
    graph = Graph()

    def answer(x: float) -> float:
        if x % 3 == 1:
            graph.publish(OTHER, x)
            graph.publish(IN, 100 + x + 1)
        return x

    graph.pipe(IN).map(answer).into(OUT)
    graph.flow.retain(OUT, history=100)
    order = [graph.publish(IN, float(number)).id for number in range(7)]
    assert [event.value for event in graph.replay(OUT).events] == [0, 1, 102, 2, 3, 4, 105, 5, 6]
    assert graph.flow.published(OTHER) == 2
    assert [event.parents[0] for event in graph.replay(OUT).events if event.value < 100] == order


def test_a_function_that_raises_fails_at_once_and_costs_its_event_alone() -> None:
    graph = Graph()

    def doubtful(x: float) -> float:
        if x == 3:
            raise ValueError("three")
        if x == 5:
            raise KeyboardInterrupt
        return x

    graph.pipe(IN).map(doubtful).into(OUT)
    for number in range(5):
        graph.publish(IN, float(number))
    with pytest.raises(KeyboardInterrupt):
        graph.publish(IN, 5.0)
    graph.publish(IN, 6.0)
    assert [event.value for event in graph.replay(OUT).events] == [0, 1, 2, 4, 6]
    assert graph.failures() == (1, [("pipe runs/test/in -> runs/test/out", "ValueError: three")])
    assert graph.flow.published(IN) == 7
    assert [edge.counters.delivered for edge in graph.flow.edges()] == [7]


def test_another_thread_that_publishes_while_a_function_runs_waits_for_its_turn() -> None:
    graph = Graph()
    inside = threading.Event()
    go_on = threading.Event()

    def slow(x: float) -> float:
        if x == 2:
            inside.set()
            assert go_on.wait(60)
        return x

    graph.pipe(IN).map(slow).into(OUT)

    def other() -> None:
        assert inside.wait(60)
        graph.publish(IN, 10.0)
        graph.publish(OTHER, 11.0)
        assert [event.value for event in graph.replay(OUT).events] == [0, 1]
        go_on.set()

    thread = threading.Thread(target=other)
    thread.start()
    for number in range(4):
        graph.publish(IN, float(number))
    thread.join(60)
    assert [event.value for event in graph.replay(OUT).events] == [0, 1, 2, 10, 3]
    assert [event.seq for event in graph.replay(IN).events] == [1, 2, 3, 4, 5]
    assert graph.flow.published(OTHER) == 1


def test_an_observer_is_called_with_each_event_at_once_and_finds_it_in_its_turn() -> None:
    graph = Graph()
    seen: list[tuple[float, int, int]] = []

    def glance(event: Event[float]) -> None:
        # Only now and then somebody looks, or publishes.
        looks = event.value % 5 == 3
        seen.append((event.value, event.seq, graph.flow.published(IN) if looks else event.seq))
        if event.value % 7 == 4:
            graph.publish(OTHER, event.value)
            graph.publish(IN, 100.0)

    edge = graph.observe(IN, glance)
    for number in range(20):
        assert graph.publish(IN, float(number)).seq == len(seen) - (number % 7 == 4)
        assert float(number) in (seen[-1][0], seen[-2][0] if len(seen) > 1 else None)
    assert [value for value, *_ in seen] == [
        *(0, 1, 2, 3, 4, 100, 5, 6, 7, 8, 9, 10, 11, 100, 12, 13, 14, 15, 16, 17, 18, 100, 19)
    ]
    assert [row[1:] for row in seen] == [(number, number) for number in range(1, 24)]
    assert [event.value for event in graph.replay(OTHER).events] == [4, 11, 18]
    assert [at.counters.delivered for at in graph.flow.edges()] == [23]
    edge.close()
    graph.publish(IN, 1.0)
    assert len(seen) == 23


def test_an_observer_that_raises_costs_itself_alone_and_ctrl_c_comes_out() -> None:
    graph = Graph()
    seen: list[float] = []

    def doubtful(event: Event[float]) -> None:
        if event.value == 3:
            raise ValueError("three")
        if event.value == 5:
            raise KeyboardInterrupt

    graph.observe(IN, doubtful)
    graph.observe(IN, lambda event: seen.append(event.value))
    for number in range(5):
        graph.publish(IN, float(number))
    with pytest.raises(KeyboardInterrupt):
        graph.publish(IN, 5.0)
    graph.publish(IN, 6.0)
    assert seen == [0, 1, 2, 3, 4, 5, 6]
    assert [text for _, text in graph.failures()[1]] == ["ValueError: three"]
    assert [edge.counters.delivered for edge in graph.flow.edges()] == [7, 7]
    assert [event.value for event in graph.replay(IN).events] == seen
