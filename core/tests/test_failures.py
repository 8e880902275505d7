"""A graph counts and lists the failures of its observers and operators."""

import threading

from core.tests.waiting import until
from meshfold.core import Event, Graph, Schema, route

IN = route("line-4", "press", "force", schema=Schema.float())
OUT = route("line-4", "press", "scaled", schema=Schema.float())
WAIT_S = 60.0


def broken(event: Event[float]) -> None:
    raise ValueError(f"no {event.value}")


def test_failures_of_observers_and_operators_are_listed_by_name() -> None:
    graph = Graph()
    graph.observe(IN, broken)
    graph.pipe(IN).map(lambda item: 1 / item).into(OUT, name="scale")
    graph.publish(IN, 0.0)
    count, failures = graph.failures()
    assert count == 2
    assert "ValueError: no 0.0" in dict(failures)["broken"]
    assert "division" in dict(failures)["scale"]


def test_the_failure_of_a_queued_observer_is_listed_by_name() -> None:
    graph = Graph()
    with graph.observe(IN, broken, capacity=4):
        graph.publish(IN, 1.0)
        until(lambda: graph.failures()[0])
    assert graph.failures() == (1, [("broken", "ValueError: no 1.0")])


def test_a_queued_observer_goes_on_after_an_error_whose_text_is_not_unicode() -> None:
    graph = Graph()
    there = threading.Event()

    def read(event: Event[float]) -> None:
        if event.value == 1.0:
            raise ValueError("caf\udce9.csv")
        there.set()

    with graph.observe(IN, read, capacity=4):
        graph.publish(IN, 1.0)
        graph.publish(IN, 2.0)
        assert there.wait(WAIT_S)
