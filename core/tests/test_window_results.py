"""What windows on event time keep and emit, when they close, and what type checkers know of their results."""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, assert_type

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from core.tests.window_kinds import windowed
from meshfold.core import (
    Graph,
    ManualClock,
    Pipeline,
    Schema,
    WindowResult,
    WiringError,
    count,
    ema,
    field,
    first,
    last,
    max_,
    max_by,
    mean,
    min_by,
    quantile,
    route,
    std,
    sum_,
    top,
    value,
)

SECOND = 10**9


@dataclass
class Bid:
    name: str
    price: int


IN = route("results", "test", "in", schema=Schema.float())
OTHER = route("results", "test", "other", schema=Schema.float())
OUT = route("results", "test", "out", schema=Schema.float())
BIDS = route("results", "test", "bids", schema=Schema.of(Bid))


@pytest.mark.slow
def test_the_mean_of_an_hour_for_20_sensors_has_a_small_state_and_ranges_as_parents() -> None:
    keys = [f"press-{number}" for number in range(20)] * 200
    sizes: list[int] = []
    with Graph() as graph:
        operator = graph.pipe(IN).tumbling_window("1h", aggregate=mean()).into(OUT)
        for second in range(0, 3600, 180):
            times = [second * SECOND + 1 + place // 20 * SECOND // 200 for place in range(len(keys))]
            graph.publish_many(IN, [float(second)] * len(keys), times=times, keys=keys)
            sizes.append(sum(map(len, operator.checkpoint())))
        assert max(sizes) < min(sizes) + 500 < 10_000
        graph.finish()
        result = graph.latest_by_key(OUT)["press-0"]
        assert (result.value, result.taints) == (1710.0, [])
        assert [parents[-3:] for parents in result.parent_ranges] == [(1, 20 * len(keys) - 19, 20)]


@given(keys=st.lists(st.sampled_from("abc"), min_size=1, max_size=60))
def test_the_parents_of_a_window_are_exactly_the_events_of_its_key(keys: list[str]) -> None:
    with Graph() as graph:
        graph.pipe(IN).tumbling_window("1h", aggregate=mean()).into(OUT)
        events = [graph.publish(IN, 1.0, key=key, time=SECOND) for key in keys]
        graph.finish()
        for key in dict.fromkeys(keys):
            assert graph.latest_by_key(OUT)[key].parents == [event.id for event in events if event.key == key]


def test_too_many_irregular_parents_become_one_tainted_range() -> None:
    keys = [key for gap in range(200) for key in ("a", *"b" * gap)]
    with Graph() as graph:
        graph.pipe(IN).tumbling_window("1h", aggregate=mean()).into(OUT)
        graph.publish_many(IN, [1.0] * len(keys), times=[SECOND] * len(keys), keys=keys)
        graph.finish()
        result = graph.latest_by_key(OUT)["a"]
        assert result.taints == ["LINEAGE_TRUNCATED"]
        assert [parents[-3:] for parents in result.parent_ranges] == [(1, len(keys) - 199, 1)]


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(
    rows=st.lists(
        st.tuples(st.integers(-30, 60), st.sampled_from([1.0, 2.0, 2.5, -7.0, math.nan])), max_size=25
    ),
    extent=st.sampled_from([{"width": "20ns", "slide": "7ns"}, {"width": "9ns"}, {"gap": "6ns"}]),
)
def test_running_results_are_those_of_the_values_in_the_order_of_their_times(
    rows: list[tuple[int, float]], extent: dict[str, Any]
) -> None:
    aggregates = (
        count(),
        sum_(),
        std(),
        max_(),
        first(),
        last(),
        ema(0.5),
        quantile(0.3),
        min_by(abs(value)),
    )
    running: list[Any] = []
    windows: list[Any] = []
    with Graph() as graph:
        windowed(graph.pipe(IN), aggregate=aggregates, out_of_orderness="1us", **extent).observe(
            running.append
        )
        windowed(graph.pipe(IN), out_of_orderness="1us", **extent).observe(windows.append)
        for time, number in rows:
            graph.publish(IN, number, time=time)
        graph.finish()
        for results, numbers in zip(running, windows, strict=True):
            plain: list[Any] = []
            with (
                graph.pipe(OTHER)
                .sliding_count_window(len(numbers), aggregate=aggregates)
                .observe(plain.append)
            ):
                graph.publish_many(OTHER, numbers)
            assert results == pytest.approx(plain[-1], nan_ok=True)


def test_records_are_ranked_and_the_earlier_of_two_equal_ones_is_first() -> None:
    price = field("price")
    aggregates = {
        "best": max_by(price),
        "least": min_by(price),
        "two": top(2, by=price),
        "tied": top(2, by=price, ties=True),
    }
    results: list[dict[str, Any]] = []
    bids = [Bid("late", 5), Bid("early", 5), Bid("low", 1), Bid("high", 9)]
    with Graph() as graph:
        graph.pipe(BIDS).tumbling_window("1s", aggregate=aggregates).observe(results.append)
        graph.publish_many(BIDS, bids, times=[4, 2, 3, 5])
        graph.finish()
    late, early, low, high = bids
    assert results == [{"best": high, "least": low, "two": (high, early), "tied": (high, early, late)}]


@pytest.mark.parametrize(
    ("extent", "bounds"),
    [
        ({"width": "10ns"}, [(0, 10, 1), (10, 20, 2)]),
        ({"gap": "5ns"}, [(3, 8, 1), (10, 17, 2)]),
        ({"every": "1d"}, [(0, 86_400 * SECOND, 3)]),
    ],
)
@pytest.mark.parametrize("aggregate", [count(), len])
def test_a_result_has_the_bounds_of_its_window(
    extent: dict[str, Any], bounds: list[Any], aggregate: Any
) -> None:
    results: list[Any] = []
    with Graph() as graph:
        windowed(graph.pipe(IN), aggregate=aggregate, bounds=True, **extent).observe(results.append)
        graph.publish_many(IN, [1.0] * 3, times=[3, 10, 12], keys=["a"] * 3)
        graph.finish()
    assert results == [WindowResult(start, end, "a", number) for start, end, number in bounds]


def test_finish_goes_through_all_operators_in_order_and_event_time_starts_again() -> None:
    totals: list[float] = []
    with Graph(clock=ManualClock()) as graph:
        graph.pipe(OUT).tumbling_window("1h", aggregate=sum_()).observe(totals.append)
        graph.pipe(IN).debounce("1s").tumbling_window("1s", aggregate=sum_()).into(OUT)
        for _ in range(2):
            graph.publish_many(IN, [1.0, 2.0, 4.0], times=[1, 2, 5 * SECOND], keys=["a", "a", "a"])
            graph.finish()
            graph.finish()
    assert totals == [4.0, 4.0]


@pytest.mark.parametrize("at_once", [False, True])
def test_a_window_closes_by_events_that_do_not_reach_it(at_once: bool) -> None:
    counts: list[int] = []
    numbers = [9.0] + [0.0] * 99
    with Graph() as graph:
        tens = graph.pipe(IN).filter(lambda number: number > 0).tumbling_window("10ns", aggregate=count())
        tens.filter(value > 0).tumbling_window("50ns", aggregate=count()).observe(counts.append)
        if at_once:
            graph.publish_many(IN, numbers, times=range(1, 101))
        else:
            for time, number in enumerate(numbers, 1):
                graph.publish(IN, number, time=time)
    assert counts == [1]


def test_a_dropped_event_from_the_future_closes_nothing_with_ahead_max() -> None:
    counts: list[int] = []
    with Graph() as graph:
        graph.pipe(IN).filter(value > 0).tumbling_window("10ns", ahead_max="1us", aggregate=count()).observe(
            counts.append
        )
        graph.publish_many(IN, [1.0, 1.0, 0.0, 1.0, 1.0], times=[1, 2, 10**15, 3, 11])
    assert counts == [3]


def test_a_silent_input_of_a_join_is_waited_for() -> None:
    clock = ManualClock()
    counts: list[int] = []
    with Graph(clock=clock) as graph:
        pairs = graph.pipe(IN).interval_join(OTHER, "1ns", unsafe_cross=True)
        pairs.tumbling_window("10ns", aggregate=count()).observe(counts.append)
        for source in (IN, OTHER):
            graph.publish(source, 1.0, time=1)
        clock.advance(86_400)
        graph.publish_many(IN, [1.0] * 3, times=[5, 50, 60])
        graph.publish(OTHER, 1.0, time=5)
        for hour in range(1, 6):
            clock.advance(3600)
            graph.publish(IN, 1.0, time=100 * hour)
        assert counts == []
        graph.publish_many(OTHER, [1.0] * 2, times=[6, 10])
    assert counts == [3]


@pytest.mark.slow
def test_a_window_waits_for_the_slowest_of_many_sources() -> None:
    fleet = route("{truck}", "test", "speed", schema=Schema.float())
    trucks = [fleet.of(f"truck-{number}") for number in range(1100)]
    counts: list[int] = []
    with Graph() as graph:
        graph.pipe(fleet).key_by(value).tumbling_window("10ns", aggregate=count()).observe(counts.append)
        for time, senders in (
            (1, trucks),
            (15, trucks[1:]),
            (25, trucks[1:]),
            (2, trucks[:1]),
            (11, trucks[:1]),
        ):
            assert counts == []
            for truck in senders:
                graph.publish(truck, 1.0, time=time)
    assert counts == [1101]


def test_a_full_join_gives_up_its_oldest_values_if_one_side_never_sends() -> None:
    clock = ManualClock()
    with Graph(clock=clock) as graph:
        operator = graph.pipe(IN).interval_join(OTHER, "1s", unsafe_cross=True, items_max=5).install()
        for _ in range(20):
            clock.advance(30)
            graph.publish(IN, 1.0)
        assert operator.describe().stages[0].gauges["left"] <= 5
        assert operator.describe().dropped == {}


@pytest.mark.parametrize("order", [1, -1])
def test_an_interval_can_reach_one_way_and_pairs_each_result_of_one_event(order: int) -> None:
    pairs: list[tuple[float, float]] = []
    with Graph() as graph:
        both = graph.pipe(IN).flat_map(lambda number: (number, -number))
        both.interval_join(OTHER, before="1ns", after="3ns", unsafe_cross=True).observe(pairs.append)
        for source, times in [(IN, [10]), (OTHER, [8, 9, 13, 14])][::order]:
            graph.publish_many(source, [float(time) for time in times], times=times)
    assert sorted(pairs) == [(-10, 9), (-10, 13), (10, 9), (10, 13)]


def test_what_makes_no_sense_is_refused() -> None:
    pipe: Any = Graph().pipe(IN)
    mistakes: tuple[Callable[[], Any], ...] = (
        lambda: pipe.sliding_count_window(2, aggregate=(count(), len)),
        lambda: pipe.sliding_count_window(2, aggregate=()),
        lambda: pipe.sliding_count_window(2, aggregate=top(0)),
        lambda: pipe.scan(max_by(value)),
        lambda: pipe.scan(count(), with_result=True),
        lambda: pipe.interval_join(OTHER),
        lambda: pipe.interval_join(OTHER, "1s", after="1s"),
    )
    for wrong in mistakes:
        with pytest.raises(WiringError):
            wrong().install()


def check_types(bids: Pipeline[Bid]) -> None:
    """Not called: the type checkers read it."""
    assert_type(bids.map(lambda bid: bid.name), Pipeline[str])
    assert_type(bids.map(mean(3, of=field("price"))), Pipeline[float])
    assert_type(bids.scan(lambda total, bid: total + bid.price, 0), Pipeline[int])
    assert_type(bids.sliding_count_window(3), Pipeline[tuple[Bid, ...]])
    assert_type(bids.tumbling_window("1s", aggregate=count()), Pipeline[int])
    assert_type(bids.tumbling_window("1s", aggregate=lambda window: window[0].name), Pipeline[str])
    assert_type(bids.tumbling_window("1s", aggregate=(count(), mean())), Pipeline[tuple[int, float]])
    assert_type(bids.session_window("1s", aggregate=top(3)), Pipeline[tuple[Bid, ...]])
    assert_type(bids.session_window("1s", aggregate=max_by(value), bounds=True), Pipeline[WindowResult[Bid]])
    assert_type(bids.join_latest(IN), Pipeline[tuple[Bid, float]])
    assert_type(bids.lookup_join(IN, missing="none"), Pipeline[tuple[Bid, float | None]])
    assert_type(bids.lookup_join(IN, lambda bid, rate: bid.price * rate), Pipeline[float])
    assert_type(bids.interval_join(IN, after="1s", combine=lambda bid, _: bid.name), Pipeline[str])
