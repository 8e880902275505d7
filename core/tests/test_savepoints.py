"""A step that is rolled back leaves no trace: the graph then behaves like one that has never had
its events.
"""

import random
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest

from meshfold.core import Event, Graph, ManualClock, Pipeline, Retry, Schema, route, sum_
from meshfold_core.kernel.consumer_hooks import ConsumerHooks
from meshfold_core.operators.key_state import KeyState
from meshfold_core.operators.savepoints import Savepoints
from meshfold_native import published, push_events

NUMBERS = route("plant", "line", "numbers", schema=Schema.int())
RESULTS = route("plant", "line", "results", schema=Schema.str())
BAD = -1


def remind(state: KeyState[int], value: int) -> None:
    state.value += value
    state.set_timer(state.time + 3 * 10**9)


def ring(state: KeyState[int]) -> Iterator[int]:
    yield state.value


STAGES: dict[str, Callable[[Pipeline[int]], Pipeline[Any]]] = {
    "sum": lambda numbers: numbers.scan(sum_()),
    "few keys": lambda numbers: numbers.scan(sum_(), keys_max=3),
    "function": lambda numbers: numbers.scan(lambda total, value: total + value, 0),
    "timers": lambda numbers: numbers.process(remind, 0, on_timer=ring, expire="4s"),
    "timers of few keys": lambda numbers: numbers.process(remind, 0, on_timer=ring, keys_max=3),
    "count window": lambda numbers: numbers.sliding_count_window(3),
    "time window": lambda numbers: numbers.filter(bool).hopping_window("4s", "2s"),
    "session": lambda numbers: numbers.session_window("3s", aggregate=sum_()),
    "interval join": lambda numbers: numbers.interval_join(NUMBERS, "5s"),
    "latest": lambda numbers: numbers.join_latest(NUMBERS),
    "debounce": lambda numbers: numbers.debounce("4s"),
    "silence": lambda numbers: numbers.silent_after("4s"),
    "throttle": lambda numbers: numbers.throttle("4s"),
    "distinct": lambda numbers: numbers.distinct(),
    "dedupe": lambda numbers: numbers.dedupe(ids_max=4),
}


def check(value: int) -> None:
    if value == BAD:
        raise ValueError("bad")


class Stepped:
    def __init__(self, name: str, clock: ManualClock) -> None:
        self.graph = graph = Graph(clock=clock, seed=1)
        STAGES[name](graph.pipe(NUMBERS)).map(repr).into(RESULTS)
        graph.pipe(NUMBERS).observe(check)
        self.tap = graph.links.tap(RESULTS, capacity=10_000)
        self.savepoints = Savepoints(graph, ConsumerHooks(Retry()), (), ())

    def push(self, events: list[Event[int]]) -> tuple[int, int]:
        outcome = self.savepoints.attempt(partial(push_events, self.graph, NUMBERS, events))
        return len(outcome.failures), outcome.skipped

    def seen(self) -> list[object]:
        batches = [(batch.first_seq, batch.meta, batch.payload) for batch in iter(self.tap.drain, None)]
        newest = [(key, event.id) for key, event in self.graph.latest_by_key(RESULTS).items()]
        return [batches, newest, published(self.graph, RESULTS), self.graph.operators()[0].dropped]


@pytest.mark.parametrize("name", STAGES)
def test_a_graph_with_failed_steps_equals_one_without_them(name: str) -> None:
    chance = random.Random(name)
    clock = ManualClock(10**18)
    source = Graph(clock=clock, seed=2)
    tried = Stepped(name, clock)
    control = Stepped(name, clock)

    def events(*values: int, ahead_s: int = 0) -> list[Event[int]]:
        time = clock.now()[0] + ahead_s * 10**9
        return [source.publish(NUMBERS, value, key=chance.choice("abcde"), time=time) for value in values]

    for _ in range(100):
        clock.advance(chance.choice((0.5, 1, 3)))
        tried.savepoints.attempt(tried.graph.advance)
        control.savepoints.attempt(control.graph.advance)
        good = events(*(chance.randrange(4) for _ in range(chance.randrange(1, 5))))
        if chance.random() < 0.6:
            assert tried.push([*good, *events(7, 8, BAD, 9, ahead_s=chance.choice((0, 20)))]) == (1, 1)
            tried.savepoints.roll_back()
        assert tried.push(good) == control.push(good) == (0, 0)
        assert tried.seen() == control.seen()
    assert published(control.graph, RESULTS) > 10
