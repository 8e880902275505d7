"""Every stateful stage uses the key of an event, wherever that key came from."""

from collections.abc import Callable, Sequence
from random import Random
from typing import Any

import pytest

from meshfold.core import Graph, KeyState, ManualClock, Pipeline, Route, mean, route, sum_, value

Step = tuple[int, str, int]
Build = Callable[[Pipeline[int], Route[int]], Pipeline[Any]]

FIRST = route("plant/presses/first", int)
SECOND = route("plant/presses/second", int)
THIRD = route("plant/presses/third", int)
OUT = route("plant/presses/out", str)
KEYS = ("a", "b", "c")


def add(state: KeyState[int], number: int) -> list[int]:
    state.value += number
    state.set_timer(state.time + 3 * 10**9)
    return [state.value]


STAGES: dict[str, Build] = {
    "coalesce_latest": lambda first, _: first.coalesce_latest(4.5),
    "debounce": lambda first, _: first.debounce(2.5),
    "distinct": lambda first, _: first.map(value % 2).distinct(),
    "hysteresis": lambda first, _: first.map(value % 10).hysteresis(3, 6),
    "interval_join": lambda first, second: first.interval_join(second, "4s"),
    "join_latest": lambda first, second: first.join_latest(second),
    "lookup_join": lambda first, second: first.lookup_join(second),
    "lookup_join that waits": lambda first, second: first.lookup_join(second, missing="wait", wait=99),
    "map of an aggregate": lambda first, _: first.map(mean(2)),
    "process": lambda first, _: first.process(add, 0, on_timer=lambda state: [state.time]),
    "reduce": lambda first, second: first.reduce(sum_(), trigger=second),
    "sample": lambda first, _: first.sample(4.5),
    "sample by a trigger": lambda first, second: first.sample(trigger=second),
    "scan": lambda first, _: first.scan(lambda total, number: total + number, 0),
    "scan of an aggregate": lambda first, _: first.scan(sum_()),
    "silent_after": lambda first, _: first.silent_after(2.5),
    "switch": lambda first, second: first.map(value % 2).switch({0: second}),
    "switch with replay": lambda first, second: first.map(value % 2).switch({0: second}, replay_latest=True),
    "take": lambda first, _: first.take(2),
    "take_until": lambda first, second: first.take_until(second),
    "throttle": lambda first, _: first.throttle(4.5),
    "count window": lambda first, _: first.sliding_count_window(2),
    "count window with a trigger": lambda first, second: first.sliding_count_window(
        3, trigger=second, flush=True
    ),
    "time window": lambda first, _: first.tumbling_window("10s"),
    "calendar window": lambda first, _: first.calendar_window("1d"),
    "session window": lambda first, _: first.session_window("4s"),
}


def results(build: Build, origin: str, steps: Sequence[Step], keys: Sequence[str]) -> list[tuple[Any, str]]:
    """Publish the steps of some keys, one step each second. The hundreds of a value identify its key."""

    def input_route(port: int, key: str) -> Route[int]:
        own = (FIRST, SECOND)[port]
        if origin == "placeholder":
            return route(f"{key}/presses/{own.addr.stream}", int)
        return own.at_site(key) if origin == "site" else own

    found: list[tuple[Any, str]] = []
    clock = ManualClock(10**18)
    with Graph(clock=clock) as graph:
        graph.observe(OUT, lambda event: found.append((event.device or event.key, event.value)))
        first = graph.pipe(input_route(0, "{site}"))
        if origin == "key_by":
            first = first.key_by(lambda number: KEYS[number // 100])
        build(first, input_route(1, "{site}")).map(repr).into(OUT)
        for port, key, number in steps:
            if key in keys:
                is_published = origin == "published" or (origin == "key_by" and port == 1)
                graph.publish(input_route(port, key), number, key=key if is_published else None)
            clock.advance(1)
            graph.advance()
        graph.finish()
    return found


@pytest.mark.slow
@pytest.mark.parametrize("origin", ["published", "key_by", "placeholder", "site"])
@pytest.mark.parametrize("stage", STAGES)
def test_the_results_of_a_key_do_not_depend_on_other_keys(stage: str, origin: str) -> None:
    dice = Random(1)
    owners = [dice.randrange(len(KEYS)) for _ in range(60)]
    steps = [(0, key, 100 * owner) for owner, key in enumerate(KEYS)]
    steps += [(dice.choice((0, 0, 1)), KEYS[owner], 100 * owner + dice.randrange(100)) for owner in owners]
    together = results(STAGES[stage], origin, steps, KEYS)
    alone = [result for key in KEYS for result in results(STAGES[stage], origin, steps, [key])]
    assert {key for key, _ in alone} == set(KEYS)
    assert sorted(together) == sorted(alone)


def observed(graph: Graph, pipe: Pipeline[Any]) -> list[tuple[str | None, str]]:
    found: list[tuple[str | None, str]] = []
    pipe.map(repr).into(OUT)
    graph.observe(OUT, lambda event: found.append((event.key, event.value)))
    return found


@pytest.mark.parametrize(
    ("stage", "expected"),
    [
        ("lookup_join", [("a", "(4, 9)")]),
        ("join_latest", [("a", "(0, 9)"), ("b", "(2, 9)"), ("a", "(4, 9)")]),
        ("sample by a trigger", [("a", "0"), ("b", "2")]),
        ("count window with a trigger", [("a", "(0,)"), ("b", "(2,)")]),
        ("switch", [("a", "9"), ("b", "9")]),
        ("take_until", [("a", "0"), ("b", "2")]),
    ],
)
def test_an_event_of_a_second_input_without_a_key_applies_to_all_keys(stage: str, expected: Any) -> None:
    with Graph() as graph:
        found = observed(graph, STAGES[stage](graph.pipe(FIRST), SECOND))
        graph.publish_many(FIRST, [0, 2], keys=["a", "b"])
        graph.publish(SECOND, 9)
        graph.publish(FIRST, 4, key="a")
    assert found == expected


@pytest.mark.parametrize(
    ("stage", "expected"),
    [
        ("join_latest", [("a", "(0, 7)"), ("b", "(1, 8)"), ("a", "(2, 7)")]),
        ("switch", [("a", "7")]),
    ],
)
def test_a_first_input_without_a_key_applies_to_the_keys_that_have_no_value(
    stage: str, expected: Any
) -> None:
    with Graph() as graph:
        found = observed(graph, STAGES[stage](graph.pipe(FIRST), SECOND))
        graph.publish(FIRST, 0)
        graph.publish(FIRST, 1, key="b")
        graph.publish_many(SECOND, [7, 8], keys=["a", "b"])
        graph.publish(FIRST, 2)
    assert found == expected


@pytest.mark.parametrize("stage", ["lookup_join", "join_latest"])
def test_new_keys_do_not_evict_the_value_that_applies_to_all(stage: str) -> None:
    with Graph() as graph:
        found = observed(graph, getattr(graph.pipe(FIRST), stage)(SECOND, keys_max=3))
        graph.publish(SECOND, 9)
        graph.publish_many(SECOND, [1] * 5, keys=list("abcde"))
        graph.publish(FIRST, 0, key="z")
    assert found == [("z", "(0, 9)")]


def test_one_cause_that_changes_two_keys_of_a_join_gives_a_result_for_each() -> None:
    with Graph() as graph:
        graph.pipe(THIRD).key_by(lambda _: "a").into(FIRST)
        graph.pipe(THIRD).key_by(lambda _: "b").into(SECOND)
        found = observed(graph, graph.pipe(FIRST).join_latest(SECOND))
        graph.publish(FIRST, 1, key="b")
        graph.publish(SECOND, 2, key="a")
        graph.publish(THIRD, 5)
    assert sorted(found) == [("a", "(5, 2)"), ("b", "(1, 5)")]


def test_a_join_can_ignore_keys() -> None:
    with Graph() as graph:
        found = observed(graph, graph.pipe(FIRST).lookup_join(SECOND, key_by=False))
        graph.publish(SECOND, 9, key="limit")
        graph.publish(FIRST, 1, key="load")
    assert found == [("load", "(1, 9)")]
