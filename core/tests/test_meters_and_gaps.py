"""What windows, joins and user state do about events that are missing or out of order.

The differential test compares them with a batch computation.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any

import pytest

import meshfold as mf
from meshfold.core import increase, time_weighted_mean
from meshfold.core.errors import WiringError

S = 10**9
IN, OTHER = (mf.route(f"plant/test/{name}", float) for name in ("in", "other"))
Build = Callable[[mf.Pipeline[float]], mf.Pipeline[Any]]


def results_of(build: Build, readings: Sequence[tuple[int, float]]) -> list[Any]:
    results: list[Any] = []
    with mf.Graph() as graph:
        build(graph.pipe(IN)).observe(results.append)
        for second, value in readings:
            graph.publish(IN, value, key="press", time=second * S)
        graph.finish()
    return results


def test_a_known_key_has_empty_windows_until_it_expires() -> None:
    def counts(values: mf.Pipeline[float]) -> mf.Pipeline[int]:
        return values.tumbling_window("1m", aggregate=mf.count(), empty=True, expire="3m")

    assert results_of(counts, [(10, 1), (70, 1), (250, 1), (3000, 1)]) == [1, 1, 0, 0, 1, 0, 0, 0, 1]


def test_an_empty_window_has_neutral_results_and_the_last_value_of_a_meter() -> None:
    aggregates = (mf.count(), mf.sum_(), increase(), time_weighted_mean(), mf.mean())
    _, empty, _ = results_of(
        lambda values: values.tumbling_window("1m", aggregate=aggregates, empty=True), [(0, 4), (130, 6)]
    )
    assert empty[:4] == (0, 0, 0, 4) and math.isnan(empty[4])


def test_the_increases_of_windows_add_up_across_gaps_resets_and_missing_values() -> None:
    readings = [(0, 100), (50, 103), (70, math.nan), (130, 110), (140, 2), (4000, 5)]
    assert results_of(lambda values: values.tumbling_window("1m", aggregate=increase()), readings) == [
        3,
        0,
        9,
        3,
    ]


#: The readings in each window, and the results. A string is a tainted one.
COUNTERS: dict[str, tuple[list[list[float]], list[float | str]]] = {
    "false zero": ([[40000, 40001, 0, 40002, 40003]], [3]),
    "false zeros across windows": ([[40000, 40001, 0], [0], [40002, 40003]], [1, 0, 2]),
    "false low reading": ([[40000, 40001, 17, 0, 40002, 30000, 40003]], [3]),
    "false negative reading": ([[40000, 40001, -1, 40002]], [2]),
    "low reading at the end": ([[40000, 40001, 17], [40002, 40003]], ["18", "2"]),
    "false high reading": ([[5000, 5010, 65535, 5030, 5040], [99999, 5050]], ["40", "10"]),
    "dip": ([[40000, 40001, 40000.96, 40002, 40003]], [3]),
    "dip across windows": ([[40000, 40001, 40000.5], [40001, 40000.5, 40002]], [1, 1]),
    "set back": ([[40000, 40001, 38000, 38001], [38002]], ["2", 1]),
    "reset": ([[40000, 40001, 0, 1, 2]], [3]),
    "reset across windows": ([[40000, 40001, 0], [1, 2]], [1, 2]),
    "reset between readings": ([[40000, 40004, 2, 6]], [10]),
    "daily resets": ([[0, 4, 8], [0, 4, 8, 12], [0, 4, 8, 12]], [8, 12, 12]),
    "false zero after a reset": ([[40000, 0, 100, 101, 0, 102]], [102]),
    "return after counting": ([[40000, 0, 1, 2, 40003]], ["3"]),
    "replaced meter": ([[40000, 40001, 25000, 25001]], ["2"]),
    "int16": ([[32000, 32500, -32536, -32036]], [1500]),
    "int16 across windows": ([[32000, 32500], [-32536], [-32036]], [500, 500, 500]),
    "int32": ([[2**31 - 10, -(2**31) + 10]], [20]),
    "uint16": ([[65000, 65500, 464, 964]], [1500]),
    "five digits": ([[99990, 99995, 0, 5]], [15]),
    "scaled int16": ([[3200.5, 3250.5, -3253.5, -3203.5]], ["100"]),
}


@pytest.mark.parametrize("name", COUNTERS)
def test_the_increase_of_a_counter_that_steps_back_is_right_or_tainted(name: str) -> None:
    windows, expected = COUNTERS[name]
    results: list[float | str] = []

    def record(event: mf.Event[float]) -> None:
        results.append(f"{event.value:g}" if "STATE_PARTIAL" in event.taints else event.value)

    state = None
    for minute, readings in enumerate(windows):
        with mf.Graph() as graph:
            graph.observe(OTHER, record)
            operator = graph.pipe(IN).tumbling_window("1m", aggregate=increase()).into(OTHER)
            if state is not None:
                operator.restore(state)
            for second, reading in enumerate(readings, 60 * minute):
                graph.publish(IN, float(reading), time=second * S)
            state = operator.checkpoint()
            if minute == len(windows) - 1:
                graph.finish()
    assert results == expected


def test_hopping_windows_remember_the_level_before_a_false_zero() -> None:
    readings = list(zip(range(0, 180, 30), (500, 501, 0, 0, 504, 505), strict=True))
    results = results_of(lambda values: values.hopping_window("1m", "30s", aggregate=increase()), readings)
    assert results == [0, 1, 1, 0, 3, 4, 1]


def test_a_swapped_pair_reaches_a_scan_in_order_and_a_later_straggler_is_late() -> None:
    def used(state: tuple[float, float], reading: float) -> tuple[float, float]:
        last, total = state
        return reading, total + (reading - last if reading >= last else reading)

    readings = [(0, 1000), (2, 1003), (1, 1002), (9, 1005), (3, 1004)]
    states = results_of(lambda values: values.scan(used, (1000.0, 0.0), out_of_orderness="2s"), readings)
    assert states == [(1000, 0), (1002, 2), (1003, 3), (1005, 5)]


def test_a_value_without_a_match_counts_in_the_window_of_its_own_time() -> None:
    counts: list[int] = []
    with mf.Graph() as graph:
        joined = graph.pipe(IN).interval_join(OTHER, "20s", missing="none")
        joined.tumbling_window("1m", aggregate=mf.count()).observe(counts.append)
        for second in (10, 50, 65, 75, 85, 300):
            graph.publish(IN, 1.0, key="a", time=second * S)
            graph.publish(OTHER, 1.0, key="b", time=second * S)
        assert counts == [2, 3]


def test_a_window_waits_for_the_values_without_a_match_while_the_other_input_is_silent() -> None:
    counts: list[int] = []
    with mf.Graph() as graph:
        joined = graph.pipe(IN).interval_join(OTHER, "1s", missing="none")
        joined.tumbling_window("1m", aggregate=mf.count()).observe(counts.append)
        graph.publish(OTHER, 1.0, key="b", time=30 * S)
        for second in (10, 20, 50, 70, 200):
            graph.publish(IN, 1.0, key="a", time=second * S)
        graph.publish(OTHER, 1.0, key="b", time=200 * S)
        assert counts == [3, 1]


def test_a_value_without_a_match_is_emitted_when_its_interval_has_passed() -> None:
    pairs: list[tuple[float, float | None]] = []
    with mf.Graph() as graph:
        graph.pipe(IN).interval_join(OTHER, after="1m", missing="none").observe(pairs.append)
        graph.publish_many(IN, [1.0, 2.0, 3.0], keys=["done", "stuck", "open"], times=[0, S, 70 * S])
        graph.publish(OTHER, 7.0, key="done", time=60 * S)
        assert pairs == [(1, 7)]
        graph.publish(OTHER, 8.0, key="done", time=62 * S)
        assert pairs == [(1, 7), (2, None)]
        graph.publish(OTHER, 9.0, key="stuck", time=30 * S)
        assert graph.operators()[0].dropped["late"] == 1 and len(pairs) == 2


@pytest.mark.parametrize(
    ("build", "reason"),
    [
        (lambda values: values.sliding_count_window(3, aggregate=increase()), "window of event time"),
        (lambda values: values.scan(time_weighted_mean()), "needs a window"),
        (lambda values: values.hopping_window("1s", "2s", aggregate=increase()), "without gaps"),
        (lambda values: values.tumbling_window("1s", empty=True, expire="30d"), "at most 100000"),
    ],
)
def test_a_combination_without_a_meaning_is_rejected(build: Build, reason: str) -> None:
    with pytest.raises(WiringError, match=reason):
        results_of(build, [])
