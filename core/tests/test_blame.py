"""A failure is charged to an input event, which makes it a dead letter, only if it is that event's own."""

from collections.abc import Callable
from typing import Any

import pytest

from meshfold.core import Graph, KeyState, Pipeline, Retry, Schema, route, sum_, value
from meshfold_core.kernel.consumer_hooks import ConsumerHooks
from meshfold_core.operators.savepoints import Savepoints
from meshfold_native import push_events

IN = route("blame", "test", "in", schema=Schema.int())
SUMS = route("blame", "test", "sums", schema=Schema.int())
OUT = route("blame", "test", "out", schema=Schema.int())


def broken(_: object) -> Any:
    raise ValueError("broken")


def wait(state: KeyState[int], number: int) -> None:
    state.set_timer(state.time + 10)


def sums(graph: Graph) -> Pipeline[Any]:
    return graph.pipe(IN).tumbling_window("1us", aggregate=sum_())


def sums_on_a_route(graph: Graph) -> Pipeline[Any]:
    sums(graph).into(SUMS)
    return graph.pipe(SUMS)


def charged(build: Callable[[Graph], Pipeline[Any]], *, at_once: bool) -> tuple[list[bool], list[str]]:
    """Deliver an event and later ones, as a consumer does.
    Return which failures of the later step are charged, and the messages of a graph without steps.
    """
    with Graph() as producer, Graph() as graph, Graph() as plain:
        build(graph).into(OUT)
        build(plain).into(OUT)
        first = producer.publish(IN, 1, time=1, key="a")
        later = [producer.publish(IN, 2, time=5000, key="b") for _ in range(64 if at_once else 1)]
        savepoints = Savepoints(graph, ConsumerHooks(Retry(0)), (), ())
        savepoints.attempt(lambda: push_events(graph, IN, [first]))
        savepoints.keep()
        failures = savepoints.attempt(lambda: push_events(graph, IN, later)).failures
        push_events(plain, IN, [first])
        push_events(plain, IN, later)
        return [failure.is_blamed for failure in failures], [text for _, text in plain.failures()[1]]


#: Pipelines that fail for the first event when the second arrives, and how the message ends.
EARLIER: dict[str, tuple[Callable[[Graph], Pipeline[Any]], str]] = {
    "timer": (lambda graph: graph.pipe(IN).process(wait, 0, on_timer=broken), 'key "a" for time 11)'),
    "behind a timer": (
        lambda graph: graph.pipe(IN).process(wait, 0, on_timer=lambda _: [1]).map(broken),
        'key "a" at time 11 is lost)',
    ),
    "aggregate": (
        lambda graph: graph.pipe(IN).tumbling_window("1us", aggregate=broken),
        'key "a" at time 999 is lost)',
    ),
    "session": (lambda graph: graph.pipe(IN).session_window("1us").map(broken), "is lost)"),
    "expression": (lambda graph: sums(graph).map(value // 0), ""),
    "schema": (lambda graph: sums(graph).map(str), "is lost)"),
    "another pipeline": (lambda graph: sums_on_a_route(graph).map(broken), "broken"),
}


@pytest.mark.parametrize("at_once", [False, True])
@pytest.mark.parametrize("name", EARLIER)
def test_an_event_that_only_moves_the_time_is_not_charged(name: str, at_once: bool) -> None:
    build, ending = EARLIER[name]
    blamed, (failure,) = charged(build, at_once=at_once)
    assert blamed == [False]
    assert failure.endswith(ending)


@pytest.mark.parametrize("at_once", [False, True])
def test_an_event_is_charged_with_its_own_failure(at_once: bool) -> None:
    def in_process(graph: Graph) -> Pipeline[Any]:
        return graph.pipe(IN).process(lambda _, number: broken(number), 0)

    def before_a_window(graph: Graph) -> Pipeline[Any]:
        return graph.pipe(IN).map(broken).tumbling_window("1us", aggregate=sum_())

    for build in (in_process, before_a_window):
        assert charged(build, at_once=at_once)[0] == [True]
