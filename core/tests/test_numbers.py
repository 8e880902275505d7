"""Aggregates match exact references: fractions, Python's ints and the module `statistics`."""

import math
import statistics
from collections import deque
from collections.abc import Callable
from fractions import Fraction
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshfold.core import (
    Aggregate,
    Event,
    Graph,
    Schema,
    WiringError,
    count,
    ema,
    field,
    first,
    last,
    max_,
    mean,
    min_,
    quantile,
    route,
    std,
    sum_,
)

FLOATS = route("num", "test", "floats", schema=Schema.float())
OUT = route("num", "test", "out", schema=Schema.float())
INTS = route("num", "test", "ints", schema=Schema.int())
ROWS = route("num", "test", "rows", schema=Schema.of(dict[str, float | int], name="rows"))
#: A time of today in ns, which no float holds.
TODAY = 1_700_000_000_123_456_789

KINDS: dict[str, Any] = {
    "sum": sum_,
    "mean": mean,
    "min": min_,
    "max": max_,
    "std": std,
    "count": count,
    "first": first,
    "last": last,
    "quantile": lambda size=None, **rest: quantile(0.25, size, **rest),
}


def exact(what: str, given_values: list[Any]) -> Any:
    """The aggregate by the rule: NaN is left out, infinities are numbers, ints stay ints."""
    if what == "count":
        return len(given_values)
    values = [value for value in given_values if value == value]  # noqa: PLR0124 - all but NaN
    if not values:
        return 0 if what == "sum" else math.nan
    if what in ("sum", "mean", "std") and any(math.isinf(value) for value in values):
        return math.nan if what == "std" else sum(value for value in values if math.isinf(value))
    match what:
        case "sum":
            return (
                sum(values) if all(isinstance(v, int) for v in values) else float(sum(map(Fraction, values)))
            )
        case "mean":
            return float(sum(map(Fraction, values)) / len(values))
        case "std":
            return statistics.pstdev(map(Fraction, values))
        case "min":
            return min(values)
        case "max":
            return max(values)
        case "first":
            return values[0]
        case "last":
            return values[-1]
        case _:
            return quarter(values)


def quarter(values: list[Any]) -> Any:
    """The value at a quarter of the way."""
    ordered = sorted(values)
    place = 0.25 * (len(ordered) - 1)
    low = math.floor(place)
    if place == low or ordered[low] == ordered[low + 1]:
        return ordered[low]
    part = place - low
    if math.isinf(ordered[low]) or math.isinf(ordered[low + 1]):
        return ordered[low] * (1 - part) + ordered[low + 1] * part
    return ordered[low] + (ordered[low + 1] - ordered[low]) * part


def same(found: Any, wanted: Any) -> bool:
    """Equal ints, or floats that are near; NaN is NaN."""
    if isinstance(wanted, int):
        return type(found) is int and found == wanted
    if math.isnan(wanted) or math.isinf(wanted):
        return found == wanted or (math.isnan(found) and math.isnan(wanted))
    return math.isclose(found, wanted, rel_tol=1e-12, abs_tol=1e-300)


WILD = st.one_of(
    st.floats(-100, 100),
    st.sampled_from(
        [math.nan, math.inf, -math.inf, 0.0, -0.0, 1e17, -1e17, 3.4e38, 1e100, 954_000_000.0, 0.1]
    ),
)
#: More digits than a float has, and 25 of them have a sum of 64 bits.
LONG = st.one_of(st.integers(-(2**58), 2**58), st.integers(-5, 5), st.integers(2**58, 2**58 + 1000))


def results(source: Any, items: list[Any], build: Any, *, at_once: bool) -> list[Any]:
    graph = Graph()
    seen: list[Any] = []
    build(graph.pipe(source)).observe(seen.append)
    if at_once:
        graph.publish_many(source, items)
    else:
        for item in items:
            graph.publish(source, item)
    assert graph.failures() == (0, [])
    return seen


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(
    st.sampled_from(sorted(KINDS)),
    st.integers(1, 6),
    st.one_of(st.lists(WILD, min_size=1, max_size=25), st.lists(LONG, min_size=1, max_size=25)),
    st.booleans(),
)
def test_an_aggregate_depends_on_the_values_in_its_window_alone(
    what: str, size: int, items: list[Any], at_once: bool
) -> None:
    source: Any = INTS if isinstance(items[0], int) else FLOATS
    kind = KINDS[what]
    rolling = results(source, items, lambda pipe: pipe.map(kind(size)), at_once=at_once)
    windows = results(
        source, items, lambda pipe: pipe.sliding_count_window(size, aggregate=kind()), at_once=at_once
    )
    window: deque[Any] = deque(maxlen=size)
    for item, found, again in zip(items, rolling, windows, strict=True):
        window.append(item)
        wanted = exact(what, list(window))
        assert same(found, wanted), (list(window), found, wanted)
        assert same(again, wanted), (list(window), again, wanted)
    if what != "quantile":
        running = results(source, items, lambda pipe: pipe.scan(kind()), at_once=at_once)
        for end, found in enumerate(running, 1):
            assert same(found, exact(what, items[:end])), items[:end]


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(
    st.sampled_from(sorted(KINDS)),
    st.integers(1, 5),
    st.lists(st.one_of(LONG, st.floats(-1e6, 1e6)), min_size=1, max_size=20),
)
def test_ints_among_floats_stay_exact(what: str, size: int, items: list[Any]) -> None:
    of = KINDS[what](size) if what == "count" else KINDS[what](size, of=field("x"))
    found = results(ROWS, [{"x": item} for item in items], lambda pipe: pipe.map(of), at_once=False)
    for end, one in enumerate(found, 1):
        wanted = exact(what, items[max(0, end - size) : end])
        assert one == wanted or math.isclose(one, wanted, rel_tol=1e-9), items[max(0, end - size) : end]


@pytest.mark.parametrize("kind", [max_, min_, first, last, sum_])
def test_ints_beyond_53_bits_reach_an_int_route(kind: Any) -> None:
    graph = Graph()
    sink = route("num", "test", "result", schema=Schema.int())
    graph.pipe(INTS).map(kind(2)).into(sink)
    graph.publish(INTS, TODAY)
    latest = graph.latest(sink)
    assert latest is not None
    assert latest.value == TODAY


@pytest.mark.parametrize("at_once", [False, True])
def test_a_sum_beyond_64_bits_is_a_failure_until_it_fits_again(at_once: bool) -> None:
    graph = Graph()
    seen: list[Any] = []
    graph.pipe(INTS).map(sum_(2)).observe(seen.append)
    values = [2**62, 2**62, -(2**62), 5]
    if at_once:
        graph.publish_many(INTS, values)
    else:
        for value in values:
            graph.publish(INTS, value)
    assert seen == [2**62, 0, 5 - 2**62]
    assert "beyond 64 bits" in graph.failures()[1][0][1]


@pytest.mark.parametrize("at_once", [False, True])
def test_a_running_sum_goes_on_where_glitches_of_two_sizes_took_each_other_away(at_once: bool) -> None:
    items = [1e300, 1e17, -1e300, -1e17, 1.0, 1.0, 1.0]
    for kind, wanted in ((sum_, 3.0), (mean, 3.0 / 7)):
        assert results(FLOATS, items, lambda p, kind=kind: p.scan(kind()), at_once=at_once)[-1] == wanted


def test_a_sum_is_nan_only_for_opposite_infinities() -> None:
    seen = results(FLOATS, [math.nan, math.inf, -math.inf], lambda pipe: pipe.scan(sum_()), at_once=True)
    assert repr(seen) == "[0, inf, nan]"


def test_an_average_leaves_nan_out_and_begins_anew_behind_an_infinity() -> None:
    seen = results(
        FLOATS, [math.nan, 1.0, math.nan, 3.0, math.inf, 5.0, 7.0], lambda p: p.map(ema(0.5)), at_once=False
    )
    assert math.isnan(seen[0])
    assert seen[1:] == [1.0, 1.0, 2.0, math.inf, 5.0, 6.0]


@pytest.mark.soak("ten million values")
def test_sums_and_deviations_of_ten_million_values_are_exact_to_a_billionth() -> None:
    many = 10_000_000
    steps = np.random.default_rng(7).integers(-(2**18), 2**18, many)
    values = 1e9 + steps / 1024
    total = int(steps.sum())
    squares = int((steps * steps).sum())
    wanted: dict[str, Any] = {
        "sum": Fraction(total, 1024) + many * 10**9,
        "mean": Fraction(total, 1024 * many) + 10**9,
        "std": math.sqrt(Fraction(squares, many) - Fraction(total, many) ** 2) / 1024,
    }
    for size in (None, many // 3):
        graph = Graph()
        sinks = {}
        for what in wanted:
            sinks[what] = route("num", "test", f"{what} of many", schema=Schema.float())
            made: Aggregate[Any] = KINDS[what](size)
            graph.pipe(FLOATS).map(made).into(sinks[what])
        for begin in range(0, many, 1_000_000):
            graph.publish_many(FLOATS, values[begin : begin + 1_000_000])
        if size is not None:
            part = steps[-size:]
            total = int(part.sum())
            squares = int((part * part).sum())
            wanted["sum"] = Fraction(total, 1024) + size * 10**9
            wanted["mean"] = Fraction(total, 1024 * size) + 10**9
            wanted["std"] = math.sqrt(Fraction(squares, size) - Fraction(total, size) ** 2) / 1024
        for what, sink in sinks.items():
            latest = graph.latest(sink)
            assert latest is not None
            assert abs(Fraction(latest.value) / Fraction(wanted[what]) - 1) < Fraction(1, 10**12)


@pytest.mark.parametrize("size", [None, 3])
@pytest.mark.parametrize("unit", [1e308, 1.7e308, 1e200, 1e150, 1.0, 1e-150, 1e-200, 5e-320])
def test_no_sum_or_square_on_the_way_leaves_the_range_of_floats(unit: float, size: int | None) -> None:
    for signs in ([1, 1, 1], [1, -1, 1], [1, 1, -1], [1, 0, -1], [0, 1, 1], [-1, -1, 1]):
        numbers = [sign * unit for sign in signs]
        for kind, reference in ((mean, statistics.mean), (std, statistics.pstdev)):
            graph = Graph()
            seen = list[float]()
            graph.pipe(FLOATS).map(kind(size)).observe(seen.append)
            graph.pipe(FLOATS).sliding_count_window(3, full_only=True, aggregate=kind()).observe(seen.append)
            for number in numbers:
                graph.publish(FLOATS, number)
            expected = float(reference([Fraction(number) for number in numbers]))
            assert seen[-2:] == pytest.approx([expected] * 2, rel=1e-12, abs=1e-323)
        many: list[float] = []
        graph = Graph()
        graph.pipe(FLOATS).map(sum_(3)).observe(many.append)
        graph.publish_many(FLOATS, [1.0, *numbers])
        assert many[-1] == float(sum(map(Fraction, numbers)) / 4) * 4


def test_an_average_between_numbers_far_apart_is_between_them() -> None:
    graph = Graph()
    seen = list[float]()
    graph.pipe(FLOATS).map(ema(0.5)).observe(seen.append)
    graph.publish_many(FLOATS, [1.5e308, -1.5e308, -1.5e308])
    assert seen == pytest.approx([1.5e308, 0.0, -0.75e308])


def test_running_aggregates_hold_a_bounded_number_of_keys() -> None:
    builds: tuple[Callable[[Any], Any], ...] = (
        lambda pipe: pipe.map(mean(2), keys_max=2),
        lambda pipe: pipe.scan(sum_(), keys_max=2),
        lambda pipe: pipe.reduce(sum_(), trigger=ROWS, keys_max=2),
    )
    for build in builds:
        graph = Graph()
        seen = list[Event[float]]()
        graph.observe(OUT, seen.append)
        operator = build(graph.pipe(FLOATS)).into(OUT)
        for number, name in enumerate("abacba"):
            graph.publish(FLOATS, float(number), key=name)
            graph.publish(ROWS, {})
        assert operator.describe().stages[0].gauges == {"keys": 2, "evicted": 3}
        marked = [(event.key, "DELIVERY_DROPPED" in event.taints) for event in seen]
        assert marked == [("a", False), ("b", False), ("a", False), ("c", False), ("b", True), ("a", True)]
        assert [event.value for event in seen][-2:] == [4.0, 5.0]
    refused: tuple[Callable[[Any], Any], ...] = (
        lambda pipe: pipe.map(abs, keys_max=2),
        lambda pipe: pipe.scan(max, 0.0, keys_max=0),
        lambda pipe: pipe.map(mean(2), keys_max=0),
    )
    for wrong in refused:
        with pytest.raises(WiringError, match="keys_max"):
            wrong(Graph().pipe(FLOATS))
