"""Null in aggregates, keys and results, and what the declared types rule out.

`testing/tests/nulls` compares drawn filters, windows and joins with a database.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, TypedDict

import pytest

import meshfold as mf
from core.tests.window_kinds import windowed
from meshfold.core import ema, expression, first, increase, last, struct, time_weighted_mean
from meshfold.core.errors import WiringError
from meshfold.core.sensors import ChangeFilter, ThresholdFilter

S = 10**9
Build = Callable[[mf.Pipeline[Any, Any]], mf.Pipeline[Any, Any]]


@dataclass
class Machine:
    state: str = "idle"
    is_running: bool = False
    load: float | None = None


@dataclass
class Summary:
    n: int
    mean: float | None


@dataclass
class StrictSummary:
    n: int
    mean: float


class Sparse(TypedDict, total=False):
    load: float


LOAD, STATE = mf.field("load"), mf.field("state")
SUMMARY = {"n": mf.count(), "mean": mf.mean()}


def results(kind: Any, values: list[Any], build: Build, into: Any = None, *, step_s: int = 1) -> list[Any]:
    """Return the results, which must be the same for single events with restarts and for a batch."""
    source = mf.route("site/line/in", kind)
    sink = mf.route("site/line/out", into or float)
    times = [at * step_s * S for at in range(len(values))]

    def install(graph: mf.Graph, seen: list[Any]) -> Any:
        if into is None:
            return build(graph.pipe(source)).observe(seen.append)
        return build(graph.pipe(source)).into(sink)

    batched: list[Any] = []
    with mf.Graph() as graph:
        graph.observe(sink, lambda event: batched.append(event.value))
        install(graph, batched)
        graph.publish_many(source, values, times=times)
        graph.finish()
        assert graph.failures() == (0, [])
    single: list[Any] = []
    with mf.Graph() as graph:
        graph.observe(sink, lambda event: single.append(event.value))
        operator = install(graph, single)
        for value, time in zip(values, times, strict=True):
            graph.publish(source, value, time=time)
            state = operator.checkpoint()
            operator.close()
            operator = install(graph, single)
            operator.restore(state)
        graph.finish()
    assert repr(single) == repr(batched)
    return ["NaN" if isinstance(own, float) and math.isnan(own) else own for own in batched]


def test_first_and_last_take_any_type_and_the_mean_of_a_bool_is_a_duty_cycle() -> None:
    running = mf.field("is_running")
    machines = [Machine("cutting", True), Machine("jammed", False)]
    aggregates = (
        last(of=STATE),
        last(of=running),
        first(),
        time_weighted_mean(of=running),
        mf.sum_(of=running),
    )
    (found,) = results(
        Machine, machines, lambda pipe: pipe.tumbling_window("1m", aggregate=aggregates), step_s=45
    )
    assert found == ("jammed", False, machines[0], 0.75, 1)
    assert found[1] is False


@pytest.mark.parametrize(("kind", "place"), [(first, 0), (last, -1)])
def test_first_and_last_of_mixed_types_skip_null(kind: Any, place: int) -> None:
    values = [None, 1, "a", 2.5, None, None, None, 3, [4], None, 5, 6, 7]

    def end_of(window: list[Any]) -> Any:
        return ([own for own in window if own is not None] or [None])[place]

    expected = [end_of(values[max(0, end - 3) : end]) for end in range(1, len(values) + 3)]
    hopping: dict[str, Any] = {"width": "3s", "slide": "1s"}
    for extent, count in ((hopping, len(expected)), ({"size": 3}, len(values))):
        found = results(Any, values, partial(windowed, aggregate=kind(), **extent))
        assert found == expected[:count]


@pytest.mark.parametrize("size", [None, 1, 2, 4])
@pytest.mark.parametrize(("kind", "place"), [(first, 0), (last, -1)])
def test_a_rolling_first_or_last_takes_any_type(kind: Any, place: int, size: int | None) -> None:
    mixed = [None, 1, None, 2.5, "a", None, False, 3, {"b": 1}, None, None, None, None, 4, ""]
    machines = [Machine("cutting"), Machine("jammed"), Machine()]
    cases: list[tuple[Any, list[Any]]] = [(Any, mixed), (Any, mixed[5:]), (Machine, machines)]
    for declared, values in cases:
        spans = (values[: end + 1][-(size or 0) :] for end in range(len(values)))
        expected = [([own for own in span if own is not None] or [None])[place] for span in spans]
        assert repr(results(declared, values, lambda pipe: pipe.map(kind(size)))) == repr(expected)


def test_a_scan_keeps_the_last_state() -> None:
    states = [None, "cutting", None, "jammed"]
    found = results(str | None, states, lambda pipe: pipe.scan(last()), str | None)
    assert found == [None, "cutting", "cutting", "jammed"]


@pytest.mark.parametrize(
    ("aggregate", "expected"),
    [
        (mf.mean(2), [None, 1.0, 1.0, None, 3.0]),
        (mf.sum_(2), [0, 1.0, 1.0, 0, 3.0]),
        (mf.count(2), [1, 2, 2, 2, 2]),
        (mf.count(2, of=mf.value), [0, 1, 1, 0, 1]),
        (last(), [None, 1.0, 1.0, 1.0, 3.0]),
        (ema(0.5), [None, 1.0, 1.0, 1.0, 2.0]),
    ],
)
def test_a_rolling_aggregate_leaves_null_out(aggregate: Any, expected: list[Any]) -> None:
    values = [None, 1.0, None, None, 3.0]
    assert results(float | None, values, lambda pipe: pipe.map(aggregate)) == expected
    floats = [math.nan if own is None else own for own in values]
    assert results(float, floats, lambda pipe: pipe.map(aggregate), float | None) == expected
    with_nan = ["NaN" if own is None else own for own in expected]
    assert results(float, floats, lambda pipe: pipe.map(aggregate)) == with_nan
    assert results(float | None, values, lambda pipe: pipe.map(aggregate), float) == with_nan


def test_meters_continue_from_the_last_number() -> None:
    meters = (increase(), time_weighted_mean())
    values = [None, None, 2.0, None, None, 4.0]
    found = results(float | None, values, lambda pipe: pipe.tumbling_window("2s", aggregate=meters))
    assert found == [(None, None), (0.0, 2.0), (2.0, 3.0)]


def test_an_empty_window_has_a_null_mean_in_a_record() -> None:
    def build(pipe: mf.Pipeline[Any, Any]) -> mf.Pipeline[Any, Any]:
        return pipe.tumbling_window("5s", aggregate=SUMMARY, empty=True, expire="5s")

    found = results(float, [2.0, 3.0], build, Summary, step_s=10)
    assert found == [Summary(1, 2.0), Summary(0, None), Summary(1, 3.0)]
    with pytest.raises(WiringError, match="mean of the result can be null"):
        results(float, [2.0], build, StrictSummary)


def test_a_declared_field_that_is_absent_is_null() -> None:
    assert results(Sparse, [{}, {"load": 1.0}], lambda pipe: pipe.map(LOAD)) == [None, 1.0]
    assert results(Machine, [Machine()], lambda pipe: pipe.map(LOAD * 2), float) == ["NaN"]


@pytest.mark.parametrize("key", [LOAD, lambda machine: machine.load], ids=["expression", "function"])
def test_events_with_a_null_key_form_one_group(key: Any) -> None:
    machines = [Machine(), Machine(load=1.0), Machine()]
    assert results(Machine, machines, lambda pipe: pipe.key_by(key).scan(mf.count())) == [1, 1, 2]


def test_a_row_that_refers_to_null_has_no_partner() -> None:
    rows, table = (mf.route(f"site/line/{name}", Machine) for name in ("rows", "table"))
    seen: list[Any] = []
    with mf.Graph() as graph:
        graph.pipe(rows).join_latest(table, combine=mf.field(1, "state"), key_by=(LOAD, LOAD)).observe(
            seen.append
        )
        graph.publish_many(table, [Machine("of null"), Machine("old", load=1.0)])
        graph.publish_many(rows, [Machine(load=1.0), Machine()], keys=["a", "a"])
        graph.publish(table, Machine("new", load=1.0))
        assert (seen, graph.failures()) == (["old"], (0, []))


@pytest.mark.parametrize(("kind", "missing"), [(float | None, None), (float, math.nan)])
def test_a_missing_value_changes_no_state_and_cancels_no_delay(kind: Any, missing: float | None) -> None:
    values = [missing, 9.0, missing, missing, 9.0, 0.0]
    assert results(kind, values, lambda pipe: pipe.hysteresis(1, 5)) == [True, False]
    assert results(kind, values, lambda pipe: pipe.hysteresis(1, 5, high_for="4s")) == [False, True, False]
    assert results(kind, values[:2], lambda pipe: pipe.filter(ChangeFilter())) == [9.0]
    assert results(kind, values[:2], lambda pipe: pipe.filter(ThresholdFilter(5))) == [9.0]


IMPOSSIBLE: dict[str, tuple[Build, Any]] = {
    "mean needs a number": (lambda pipe: pipe.sliding_count_window(3, aggregate=mf.mean(of=STATE)), None),
    "value is declared as a record": (lambda pipe: pipe.scan(mf.sum_()), None),
    "hysteresis needs a number": (lambda pipe: pipe.hysteresis(0, 1, of=STATE, high_for="1s"), None),
    "filter needs a bool": (lambda pipe: pipe.filter(LOAD), None),
    "a number and a string": (lambda pipe: pipe.filter(STATE > 3), None),
    "is a string, but a number": (lambda pipe: pipe.sliding_count_window(3, aggregate=last(of=STATE)), float),
    "the result can be null": (lambda pipe: pipe.map(LOAD > 3), bool),
    "mean of the result can be null": (
        lambda pipe: pipe.map(LOAD).sliding_count_window(3, aggregate=SUMMARY),
        StrictSummary,
    ),
    "field mean .* can be null": (lambda pipe: pipe.map(struct(n=1, mean=LOAD / 2)), StrictSummary),
}


@pytest.mark.parametrize("why", IMPOSSIBLE)
def test_what_the_types_rule_out_is_rejected_at_installation(why: str) -> None:
    with pytest.raises(WiringError, match=why):
        results(Machine, [], *IMPOSSIBLE[why])


WITHOUT_NULLS: list[Build] = [
    lambda pipe: pipe.filter(LOAD > 0).map(LOAD),
    lambda pipe: pipe.filter(lambda machine: machine.load is not None).map(LOAD),
    lambda pipe: pipe.map(expression("coalesce(load, 2.0)")),
]


@pytest.mark.parametrize("build", WITHOUT_NULLS, ids=["filter", "function", "coalesce"])
def test_a_field_need_not_be_optional_once_its_nulls_are_removed(build: Build) -> None:
    machines = [Machine(), Machine(load=2.0)]
    summaries = results(
        Machine, machines, lambda pipe: build(pipe).tumbling_window("1m", aggregate=SUMMARY), StrictSummary
    )
    assert [summary.mean for summary in summaries] == [2.0]
