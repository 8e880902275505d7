"""Stages on event time behind a join or a window: they go on, whichever input causes the results."""

from collections.abc import Callable, Iterable
from typing import Any

import pytest

from meshfold.core import Graph, ManualClock, Operator, Pipeline, Route, Schema, count, route, value

LEFT = route("shop", "test", "left", schema=Schema.int())
RIGHT = route("shop", "test", "right", schema=Schema.int())
THIRD = route("shop", "test", "third", schema=Schema.int())
MARKS = route("shop", "test", "marks", schema=Schema.int())

#: A route, an event time and a key.
Input = tuple[Route[int], int, str]
Between = Callable[[Pipeline[Any]], Pipeline[Any]]


def publish(graph: Graph, inputs: Iterable[Input]) -> None:
    for source, time, key in inputs:
        graph.publish(source, time, time=time, key=key)


def counted(pipeline: Pipeline[Any], counts: list[int], **options: Any) -> Operator:
    """Count the values of all keys in windows of 100 ns."""
    windows = pipeline.key_by(lambda _: "all").tumbling_window("100ns", aggregate=count(), **options)
    return windows.observe(counts.append)


def pairs(numbers: Iterable[int], swapped: int = 2) -> list[Input]:
    """A pair for every 10 ns. The right side of one pair arrives first."""
    inputs: list[Input] = []
    for number in numbers:
        both: list[Input] = [(LEFT, 10 * number + 1, str(number)), (RIGHT, 10 * number + 2, str(number))]
        inputs += reversed(both) if number == swapped else both
    return inputs


@pytest.mark.parametrize(
    "between",
    [
        lambda joined: joined,
        lambda joined: joined.map(lambda pair: pair[0]).filter(value > 0),
        lambda joined: joined.lookup_join(THIRD, missing="none"),
        lambda joined: joined.lookup_join(THIRD, missing="wait", wait="100ns"),
    ],
    ids=["nothing", "functions", "lookup", "waiting lookup"],
)
def test_a_window_goes_on_after_a_pair_that_arrived_in_the_other_order(between: Between) -> None:
    graph = Graph()
    counts: list[int] = []
    graph.publish(THIRD, 0)
    operator = counted(between(graph.pipe(LEFT).interval_join(RIGHT, "5ns")), counts)
    publish(graph, pairs(range(51)))
    assert counts == [10] * 5
    assert operator.describe().dropped == {}


def test_a_lookup_with_a_long_wait_passes_on_the_progress_of_a_join_every_second() -> None:
    graph = Graph()
    counts: list[int] = []
    graph.publish(THIRD, 0)
    joined = graph.pipe(LEFT).interval_join(RIGHT, "5ns")
    operator = counted(joined.lookup_join(THIRD, missing="wait", wait=60.0), counts)
    one_second_later = 100_000_001
    publish(graph, pairs([*range(50), one_second_later]))
    assert counts == [10] * 5
    assert operator.describe().dropped == {}


@pytest.mark.parametrize(
    "event_time", [value[0] - 1000, lambda pair: pair[0] - 1000], ids=["expression", "function"]
)
def test_a_window_with_its_own_event_time_does_not_use_the_watermark_of_the_join(event_time: Any) -> None:
    graph = Graph()
    counts: list[int] = []
    counted(graph.pipe(LEFT).interval_join(RIGHT, "5ns"), counts, event_time=event_time)
    publish(graph, pairs(range(51)))
    assert counts == [10] * 5


def test_sessions_behind_an_interval_join_end() -> None:
    graph = Graph()
    counts: list[int] = []
    joined = graph.pipe(LEFT).interval_join(RIGHT, "5ns")
    joined.key_by(lambda _: "all").session_window("50ns", aggregate=count()).observe(counts.append)
    publish(graph, pairs([1, 2, 3, 20, 21, 40]))
    assert counts == [3, 2]


@pytest.mark.parametrize("ahead", [None, LEFT, RIGHT], ids=["in step", "left ahead", "right ahead"])
def test_windows_behind_an_interval_join_are_the_same_whichever_input_is_ahead(
    ahead: Route[int] | None,
) -> None:
    graph = Graph()
    counts: list[int] = []
    operator = counted(graph.pipe(LEFT).interval_join(RIGHT, "40ns"), counts)
    inputs: list[Input] = [(LEFT, 10 * number + 1, str(number)) for number in range(30)]
    inputs += [(RIGHT, 10 * number + (2 if number % 2 else 32), str(number)) for number in range(30)]
    publish(graph, sorted(inputs, key=lambda event: (event[0] != ahead, event[1])))
    publish(graph, [(LEFT, 1000, "left"), (RIGHT, 1000, "right")])
    assert counts == [9, 10, 10, 1]
    assert operator.describe().dropped == {}


@pytest.mark.parametrize("order", [1, -1])
def test_a_pair_has_the_later_of_its_times(order: int) -> None:
    graph = Graph()
    graph.pipe(LEFT).interval_join(RIGHT, "5ns", max).into(THIRD)
    publish(graph, [(LEFT, 1, "key"), (RIGHT, 4, "key")][::order])
    pair = graph.latest(THIRD)
    assert pair is not None
    assert pair.time == 4


def test_runs_of_events_give_the_same_windows_behind_an_interval_join() -> None:
    graph = Graph()
    counts: list[int] = []
    counted(graph.pipe(LEFT).interval_join(RIGHT, "5ns"), counts)
    times = list(range(1, 511, 10))
    for source in (RIGHT, LEFT):
        graph.publish_many(source, times, times=times, keys=[str(time) for time in times])
    assert counts == [10] * 5


def test_the_watermark_route_of_a_join_closes_the_windows_behind_it() -> None:
    graph = Graph()
    counts: list[int] = []
    counted(graph.pipe(LEFT).interval_join(RIGHT, "5ns", watermark=MARKS), counts)
    publish(graph, pairs(range(20)))
    assert counts == []
    graph.publish(MARKS, 100)
    assert counts == [10]


def test_a_window_with_idle_has_first_results_when_the_watermark_of_the_join_stands_still() -> None:
    clock = ManualClock()
    graph = Graph(clock=clock)
    counts: list[int] = []
    joined = graph.pipe(LEFT).interval_join(RIGHT, "1us", unsafe_cross=True)
    joined.tumbling_window("100ns", aggregate=count(), idle=1.0).results("first").observe(counts.append)
    publish(graph, [(RIGHT, 1, ""), (LEFT, 2, ""), (LEFT, 150, "")])
    assert counts == []
    clock.advance(2.0)
    graph.advance()
    assert counts == [1, 1]


def test_a_join_behind_a_join_forgets_old_pairs_and_passes_its_watermark_on() -> None:
    graph = Graph()
    counts: list[int] = []
    operator = counted(graph.pipe(LEFT).interval_join(RIGHT, "5ns").interval_join(THIRD, "5ns"), counts)
    for number in range(51):
        publish(graph, [*pairs([number]), (THIRD, 10 * number + 3, str(number))])
    assert counts == [10] * 5
    assert operator.describe().stages[1].gauges["left"] <= 2


def test_a_window_behind_a_join_goes_on_from_a_checkpoint() -> None:
    counts: list[int] = []
    first = Graph()
    before = counted(first.pipe(LEFT).interval_join(RIGHT, "5ns"), counts)
    publish(first, pairs(range(25)))
    second = Graph()
    counted(second.pipe(LEFT).interval_join(RIGHT, "5ns"), counts).restore(before.checkpoint())
    publish(second, pairs(range(25, 51)))
    assert counts == [10] * 5


@pytest.mark.parametrize(("often", "rare"), [(LEFT, RIGHT), (RIGHT, LEFT)], ids=["rare right", "rare left"])
def test_a_window_behind_join_latest_does_not_wait_for_a_route_that_rarely_changes(
    often: Route[int], rare: Route[int]
) -> None:
    graph = Graph()
    counts: list[int] = []
    operator = counted(graph.pipe(LEFT).join_latest(RIGHT), counts)
    publish(graph, [(rare, 1, ""), (often, 1, ""), (rare, 2, "")])
    publish(graph, [(often, time, "") for time in range(11, 511, 10)])
    assert counts[1:] == [10] * 4
    assert operator.describe().dropped == {}


def test_the_routes_of_join_latest_are_one_origin_in_a_graph() -> None:
    graph = Graph()
    counts: list[int] = []
    operator = counted(graph.pipe(LEFT).join_latest(RIGHT), counts, out_of_orderness="50ns")
    for time in range(1, 511, 10):
        publish(graph, [(LEFT, time + 50, ""), (RIGHT, time, "")])
    assert counts[1:] == [20] * 4
    assert operator.describe().dropped == {}


def test_a_route_that_was_left_behind_stays_so_after_a_checkpoint() -> None:
    counts: list[int] = []
    first = Graph(name="shop")
    before = counted(first.pipe(LEFT).join_latest(RIGHT), counts)
    publish(first, [(LEFT, 1, ""), (RIGHT, 2, ""), (LEFT, 110, ""), (LEFT, 120, "")])
    second = Graph(name="shop")
    counted(second.pipe(LEFT).join_latest(RIGHT), counts).restore(before.checkpoint())
    publish(second, [(LEFT, 210, "")])
    assert counts == [1, 2]


def test_a_window_behind_a_switch_does_not_wait_for_the_route_that_was_selected_before() -> None:
    graph = Graph()
    counts: list[int] = []
    counted(graph.pipe(THIRD).switch({0: LEFT, 1: RIGHT}), counts)
    for case, source, times in ((0, LEFT, range(1, 100, 10)), (1, RIGHT, range(101, 511, 10))):
        graph.publish(THIRD, case)
        publish(graph, [(source, time, "") for time in times])
    assert counts == [10] * 5


def test_a_window_behind_a_window_does_not_wait_for_the_cause_of_one_result() -> None:
    graph = Graph()
    counts: list[int] = []
    counted(graph.pipe(LEFT).join_latest(RIGHT).tumbling_window("10ns", aggregate=count()), counts)
    publish(graph, [(LEFT, 1, ""), (RIGHT, 2, "")])
    publish(graph, [(LEFT, time, "") for time in range(11, 531, 10)])
    assert counts == [10] * 5
