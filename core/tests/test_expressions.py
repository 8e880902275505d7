"""Expressions and aggregates give the same results as Python.

What they cannot compute is a counted failure.
"""

import math
import operator
import statistics
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshfold.core import (
    Aggregate,
    Expr,
    Graph,
    Schema,
    WiringError,
    count,
    ema,
    event_time,
    field,
    greatest,
    key,
    least,
    max_,
    mean,
    min_,
    quantile,
    route,
    std,
    sum_,
    value,
)


@dataclass
class Reading:
    """A JSON value."""

    temp: float
    unit: str
    ok: bool = True
    tags: tuple[str, ...] = ()
    inner: dict[str, int] | None = None


ANYTHING = route("expr", "test", "anything", schema=Schema.json(cast("Any", Any)))
READINGS = route("expr", "test", "readings", schema=Schema.of(Reading))
NUMBERS = route("expr", "test", "numbers", schema=Schema.float())
INTS = route("expr", "test", "ints", schema=Schema.int())
TEXTS = route("expr", "test", "texts", schema=Schema.str())


def run(
    source: Any, given_values: list[Any], expr: Expr | Aggregate[Any], **envelope: Any
) -> tuple[list[Any], int]:
    graph = Graph()
    seen: list[Any] = []
    installed = graph.pipe(source).map(expr).observe(seen.append)
    for item in given_values:
        graph.publish(source, item, **envelope)
    return seen, installed.describe().failed


def test_fields_of_json_values_are_read_without_decoding_the_rest() -> None:
    readings = [Reading(31.5, "C", inner={"a": 7}, tags=("x", "y")), Reading(20.0, "F", ok=False)]
    assert run(READINGS, readings, field("temp") > 30)[0] == [True, False]
    assert run(READINGS, readings, field("unit"))[0] == ["C", "F"]
    assert run(READINGS, readings, field("inner", "a")) == ([7], 1)
    assert run(READINGS, readings, field("tags", 1)) == (["y"], 1)
    assert run(READINGS, readings, field("inner")["a"] == 7) == ([True, False], 0)
    assert run(READINGS, readings, (field("temp") > 30) & field("ok"))[0] == [True, False]
    assert run(READINGS, readings, (field("unit") == "F") | (field("temp") > 30))[0] == [True, True]
    assert run(READINGS, readings, ~(field("unit") == "F"))[0] == [True, False]


def test_a_filter_by_an_expression_keeps_the_value_as_it_was() -> None:
    graph = Graph()
    hot = route("expr", "test", "hot", schema=Schema.of(Reading))
    graph.pipe(READINGS).filter(field("temp") > 30).into(hot)
    graph.publish(READINGS, Reading(31.0, "C", tags=("a",)))
    graph.publish(READINGS, Reading(29.0, "C"))
    latest = graph.latest(hot)
    assert latest is not None
    assert latest.value == Reading(31.0, "C", tags=("a",))
    assert graph.flow.published(hot) == 1


def test_the_envelope_is_there_for_expressions() -> None:
    assert run(NUMBERS, [1.0], key, key="k")[0] == ["k"]
    assert run(NUMBERS, [1.0], event_time + 1, time=41)[0] == [42]
    assert run(TEXTS, ["a"], value + "b")[0] == ["ab"]


@pytest.mark.parametrize(
    ("source", "item", "expr", "why"),
    [
        (INTS, 2**62, value * 4, "beyond 64 bits"),
        (INTS, 1, value // 0, "division by zero"),
        (NUMBERS, 1.0, value / 0, "division by zero"),
        (ANYTHING, 1.0, value < "a", "do not support the operation"),
        (
            route("any", "json", "value", schema=Schema.json(dict[str, Any])),
            {"a": 1},
            field("a").length(),
            "no length",
        ),
        (READINGS, Reading(1.0, "C"), field("inner", "nothing"), "missing"),
        (ANYTHING, 1.0, ~value, "not a bool"),
        (ANYTHING, "a", mean(3), "not a number"),
    ],
)
def test_what_cannot_be_computed_is_a_counted_failure_with_a_reason(
    source: Any, item: Any, expr: Expr | Aggregate[Any], why: str
) -> None:
    graph = Graph()
    installed = graph.pipe(source).map(expr).observe(lambda _: pytest.fail("a result"))
    graph.publish(source, item)
    assert installed.describe().failed == 1
    assert why in graph.failures()[1][0][1]


def test_expressions_that_make_no_sense_are_refused_where_they_are_written() -> None:
    with pytest.raises(WiringError, match="no truth value"):
        bool(field("a") > 1)
    with pytest.raises(WiringError, match="cannot contain a list"):
        field("a") == [1]  # noqa: B015 - the comparison itself is refused
    with pytest.raises(WiringError, match="needs a path"):
        field()
    with pytest.raises(WiringError, match="only fields"):
        (field("a") + 1)["b"]
    deep: Expr = value
    for _ in range(65):
        deep = deep + 1
    with pytest.raises(WiringError, match="nested too deeply"):
        Graph().pipe(NUMBERS).map(deep).observe(print)


OPERATIONS: dict[str, Any] = {
    "+": operator.add,
    "-": operator.sub,
    "*": operator.mul,
    "/": operator.truediv,
    "//": operator.floordiv,
    "%": operator.mod,
    "**": lambda a, b: power(a, b),
    "<": operator.lt,
    "<=": operator.le,
    "==": operator.eq,
    "!=": operator.ne,
    ">": operator.gt,
    ">=": operator.ge,
}


#: Numbers at which arithmetic goes wrong where it is not Python's.
EDGES: tuple[int | float | bool, ...] = (
    *(0, 1, -1, 2, -2, 3, 7, -7, 2**53, 2**53 + 1, -(2**53) - 1, 2**62, 2**63 - 1, -(2**63)),
    *(
        0.0,
        -0.0,
        0.1,
        0.2,
        0.5,
        0.6,
        1.0,
        -1.0,
        3.0,
        -7.5,
        1e-300,
        5e-324,
        1e200,
        -1e308,
        float(2**53),
        float(2**63),
    ),
    *(math.inf, -math.inf, math.nan, True, False),
)
ROUTES: dict[type, Any] = {
    int: INTS,
    float: NUMBERS,
    bool: route("expr", "test", "bools", schema=Schema.bool()),
}


def as_python(made: Any) -> tuple[list[str], int]:
    """What a function gives, as text, which tells -0.0 from 0.0 and an int from a float;
    and whether it fails.
    """
    try:
        found = made()
    except ArithmeticError, TypeError:
        return [], 1
    # An int beyond 64 bits and a complex number are failures of the event.
    fits = not isinstance(found, complex) and not (isinstance(found, int) and not -(2**63) <= found < 2**63)
    return ([repr(found)], 0) if fits else ([], 1)


def power(a: Any, b: Any) -> Any:
    """`a ** b`, without computing ints of more digits than there is memory."""
    if not isinstance(a, Expr | float) and not isinstance(b, Expr | float) and abs(a) > 1 and b > 100:
        raise OverflowError
    return a**b


def check(name: str, values: list[Any], b: Any) -> None:
    """Compare an operation of each value and `b`, in both orders. The values have the same type."""
    op = OPERATIONS[name]
    source = ROUTES[type(values[0])]
    orders: list[Callable[[Any], Any]] = [lambda a: op(a, b), lambda a: op(b, a)]
    for compute in orders:
        if not isinstance(expr := compute(value), Expr):
            continue
        graph = Graph()
        seen: list[Any] = []
        installed = graph.pipe(source).map(expr).observe(seen.append)
        failed = 0
        for a in values:
            wanted, fails = as_python(partial(compute, a))
            graph.publish(source, a)
            # Several events are computed as columns.
            graph.publish_many(source, [a, a])
            failed += 3 * fails
            assert ([repr(one) for one in seen], installed.describe().failed) == (3 * wanted, failed), (
                expr,
                a,
            )
            seen.clear()


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(OPERATIONS))
def test_arithmetic_is_that_of_python_at_the_edges(name: str) -> None:
    for kind in ROUTES:
        for b in EDGES:
            check(name, [a for a in EDGES if type(a) is kind], b)


NUMBER = st.one_of(st.integers(-(2**63), 2**63 - 1), st.integers(-20, 20), st.floats(), st.floats(-10, 10))


@pytest.mark.slow
@settings(max_examples=500, deadline=None)
@given(st.sampled_from(sorted(OPERATIONS)), NUMBER, NUMBER)
def test_arithmetic_is_that_of_python(name: str, a: float, b: float) -> None:
    check(name, [a], b)


def test_a_text_times_a_number_is_that_of_python() -> None:
    for times in (0, -1, 3, True):
        for expr in (value * times, times * value):
            assert run(TEXTS, ["ab", ""], expr) == (["ab" * times, ""], 0)
    assert run(TEXTS, ["ab"], value * 2**60) == ([], 1)
    assert run(TEXTS, ["ab"], value * 2.0) == ([], 1)


def test_numpy_scalars_are_numbers_in_expressions_and_settings() -> None:
    one: Any = np.int64(1)
    two: Any = np.float32(2)
    for expr in (value * two, two * value, value + one, two - value + one):
        assert isinstance(expr, Expr)
        assert run(NUMBERS, [1.0], expr) == ([2.0], 0)
    assert run(NUMBERS, [1.0, 3.0], mean(one + one)) == ([1.0, 2.0], 0)


def test_a_setting_that_is_no_number_is_refused_with_the_operator_named() -> None:
    pipe = Graph().pipe(NUMBERS)
    with pytest.raises(WiringError, match=r"pipe expr/test/numbers: .*float"):
        pipe.hysteresis(-math.inf, 1.0).observe(print)
    with pytest.raises(WiringError, match="64 bits; use a float"):
        pipe.map(value < 2**64)


@pytest.mark.slow
@settings(max_examples=200, deadline=None)
@given(NUMBER.filter(math.isfinite), NUMBER.filter(math.isfinite))
def test_the_smaller_and_the_greater_of_two_are_one_of_them(a: float, b: float) -> None:
    source = ROUTES[type(a)]
    assert list(map(repr, run(source, [a], least(value, b))[0])) == [repr(min(a, b))]
    assert list(map(repr, run(source, [a], greatest(value, b))[0])) == [repr(max(a, b))]


def dumb(aggregate: Aggregate[Any], items: list[float]) -> float | int:
    """The aggregate over a list, as one would write it down."""
    match aggregate.what:
        case "mean":
            return statistics.fmean(items)
        case "sum":
            return math.fsum(items)
        case "min":
            return min(items)
        case "max":
            return max(items)
        case "count":
            return len(items)
        case "std":
            return statistics.pstdev(items)
        case _:
            assert aggregate.q is not None
            ordered = sorted(items)
            place = aggregate.q * (len(items) - 1)
            low = math.floor(place)
            high = min(low + 1, len(items) - 1)
            return ordered[low] + (ordered[high] - ordered[low]) * (place - low)


@settings(max_examples=60, deadline=None)
@given(
    st.integers(1, 9),
    st.lists(st.floats(-1e6, 1e6), min_size=1, max_size=60),
    st.sampled_from(["mean", "sum", "min", "max", "count", "std", "quantile"]),
)
@pytest.mark.covers("M21")
def test_rolling_aggregates_agree_with_adding_up_anew(size: int, items: list[float], what: str) -> None:
    made = {
        "mean": mean(size),
        "sum": sum_(size),
        "min": min_(size),
        "max": max_(size),
        "count": count(size),
        "std": std(size),
        "quantile": quantile(0.3, size),
    }[what]
    seen, failed = run(NUMBERS, items, made)
    window: deque[float] = deque(maxlen=size)
    assert failed == 0
    for item, found in zip(items, seen, strict=True):
        window.append(item)
        assert found == pytest.approx(dumb(made, list(window)), rel=1e-6, abs=1e-3)


def test_aggregates_over_all_and_by_key() -> None:
    graph = Graph()
    seen: list[Any] = []
    graph.pipe(NUMBERS).scan(sum_()).observe(seen.append)
    for item, name in ((1.0, "a"), (10.0, "b"), (2.0, "a")):
        graph.publish(NUMBERS, item, key=name)
    assert seen == [1.0, 10.0, 3.0]
    assert run(NUMBERS, [1.0, 2.0], ema(0.5))[0] == [1.0, 1.5]


def test_an_infinity_counts_while_it_is_in_the_window_and_nan_is_left_out() -> None:
    seen, _ = run(NUMBERS, [1.0, math.inf, 2.0, 3.0, math.nan, 4.0, 5.0], sum_(2))
    assert seen == [1.0, math.inf, math.inf, 5.0, 3.0, 4.0, 9.0]


def test_a_rolling_result_has_its_window_as_parents_and_keeps_a_taint_while_it_holds_the_event() -> None:
    graph = Graph()
    means = route("expr", "test", "means", schema=Schema.float())
    graph.flow.retain(means, history=10)
    graph.pipe(NUMBERS).map(mean(2)).into(means)
    events = [graph.publish(NUMBERS, float(i), taints=["TIME_REPAIRED"] if i == 1 else []) for i in range(4)]
    found = [graph.lineage(event.id) for event in graph.replay(means).events]
    taints = [event.taints for event in graph.replay(means).events]
    assert taints == [[], ["TIME_REPAIRED"], ["TIME_REPAIRED"], []]
    parents = [(line.parents[0].first, line.parents[0].last) for line in found if line is not None]
    assert parents == [(1, 1), (1, 2), (2, 3), (3, 4)]
    assert len({event.trace for event in events}) == 4


def test_the_least_int_has_no_counterpart_and_says_so() -> None:
    least_int = -(1 << 63)
    for build in (abs, operator.neg, lambda v: 0 - v, lambda v: v * -1, lambda v: v // -1):
        graph = Graph()
        seen = list[Any]()
        graph.pipe(INTS).map(build(value)).observe(seen.append)
        graph.publish(INTS, least_int)
        graph.publish_many(INTS, [least_int, least_int + 1])
        assert seen == [build(least_int + 1)]
        count, failures = graph.failures()
        assert count == 2 and "64 bits" in failures[0][1]
