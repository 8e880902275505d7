"""`keys_max` bounds the state of `scan` and `process` with a function, and of stages that select values."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from meshfold.core import Event, Graph, Pipeline, route
from meshfold.core.errors import WiringError
from meshfold.core.sensors import ChangeFilter
from meshfold_core.operators.key_state import KeyState

NUMBERS = route("plant/line/numbers", int)
TRIGGER = route("plant/line/trigger", int)
RESULTS = route("plant/line/results", int)


def remind(state: KeyState[int], value: int) -> None:
    state.value += value
    state.set_timer(state.time + 100)


def ring(state: KeyState[int]) -> Iterator[int]:
    yield state.value
    state.clear()


def test_an_evicted_key_starts_again_and_is_tainted() -> None:
    graph, seen = Graph(), list[Event[int]]()
    graph.observe(RESULTS, seen.append)
    operator = graph.pipe(NUMBERS).scan(lambda total, value: total + value, 0, keys_max=2).into(RESULTS)
    graph.publish_many(NUMBERS, [1] * 6, keys=list("abacba"))
    assert [event.value for event in seen] == [1, 1, 2, 1, 1, 1]
    assert ["DELIVERY_DROPPED" in event.taints for event in seen] == [False] * 4 + [True] * 2
    assert operator.describe().stages[-1].gauges == {"keys": 2, "evicted": 3}


def test_the_timers_of_an_evicted_key_do_not_fire_and_a_cleared_key_takes_no_room() -> None:
    graph, seen = Graph(), list[Event[int]]()
    graph.observe(RESULTS, seen.append)
    operator = graph.pipe(NUMBERS).process(remind, 0, on_timer=ring, keys_max=2).into(RESULTS)
    graph.publish_many(NUMBERS, [1, 2, 3, 4, 5], keys=list("abcde"), times=[1, 2, 3, 500, 501])
    graph.finish()
    assert [(event.key, event.value) for event in seen] == [("b", 2), ("c", 3), ("d", 4), ("e", 5)]
    assert operator.describe().stages[-1].gauges["evicted"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("has_timers", [False, True])
def test_invented_keys_do_not_grow_the_checkpoint(has_timers: bool) -> None:
    graph = Graph()
    numbers = graph.pipe(NUMBERS)
    if has_timers:
        operator = numbers.process(remind, 0, on_timer=ring, keys_max=10).into(RESULTS)
    else:
        operator = numbers.scan(max, 0, keys_max=10).into(RESULTS)
    sizes = []
    for first in (10_000, 20_000):
        graph.publish_many(NUMBERS, [1] * 3000, keys=[str(first + n) for n in range(3000)], times=[1] * 3000)
        sizes.append(sum(map(len, operator.checkpoint())))
    assert sizes[1] < 1.1 * sizes[0] < 5000


SELECTING: dict[str, Callable[[Pipeline[int, Any]], Pipeline[Any, Any]]] = {
    "take": lambda numbers: numbers.take(1, keys_max=2),
    "filter": lambda numbers: numbers.filter(ChangeFilter(1), keys_max=2),
    "hysteresis": lambda numbers: numbers.hysteresis(0, 0, keys_max=2).map(int),
    "sample": lambda numbers: numbers.sample(trigger=TRIGGER, keys_max=2),
    "reduce": lambda numbers: numbers.reduce(max, 0, trigger=TRIGGER, keys_max=2),
}


@pytest.mark.parametrize("stage", SELECTING)
def test_a_selecting_stage_stays_bounded_and_taints_a_key_that_returns(stage: str) -> None:
    graph, seen = Graph(), list[Event[int]]()
    graph.observe(RESULTS, seen.append)
    operator = SELECTING[stage](graph.pipe(NUMBERS)).into(RESULTS)
    graph.publish_many(NUMBERS, [1] * 4, keys=list("abca"))
    graph.publish(TRIGGER, 1)
    assert [(event.key, "STATE_PARTIAL" in event.taints) for event in seen[-2:]] == [
        ("c", False),
        ("a", True),
    ]
    graph.publish_many(NUMBERS, [1] * 3000, keys=[str(number) for number in range(3000)])
    assert sum(map(len, operator.checkpoint())) < 2000


def test_sample_counts_the_value_of_an_evicted_key() -> None:
    graph = Graph()
    operator = SELECTING["sample"](graph.pipe(NUMBERS)).into(RESULTS)
    graph.publish_many(NUMBERS, [1] * 5, keys=list("abcde"))
    assert (operator.counters.dropped, operator.counters.unexplained) == ({"overflow_oldest": 3}, 0)


def test_a_stage_without_keys_rejects_keys_max() -> None:
    numbers = Graph().pipe(NUMBERS)
    with pytest.raises(WiringError, match="remove keys_max="):
        numbers.filter(bool, keys_max=2)
    with pytest.raises(WiringError, match="remove keys_max="):
        numbers.sample(1, keys_max=2)
