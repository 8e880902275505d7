"""Joins: results have both sides as parents, never mix old and new values,
and match a reference implementation.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import meshfold as mf
from meshfold.core import (
    Event,
    Graph,
    ManualClock,
    Schema,
    Taint,
    WiringError,
    expression,
    field,
    route,
    struct,
    value,
)
from meshfold_core.shapes.join_plan import JoinInput

LEFT = route("join", "test", "left", schema=Schema.int())
RIGHT = route("join", "test", "right", schema=Schema.int())
OUT = route("join", "test", "out", schema=Schema.int())
LATE_LEFT = route("join", "test", "late-left", schema=Schema.int())
LATE_RIGHT = route("join", "test", "late-right", schema=Schema.int())


@pytest.mark.covers("M56")
def test_join_latest_gives_a_result_on_either_side_once_both_are_known() -> None:
    graph = Graph()
    graph.publish(LEFT, 1)
    seen: list[Any] = []
    graph.pipe(LEFT, replay_latest=True).join_latest(RIGHT, combine=lambda a, b: (a, b)).observe(seen.append)
    assert seen == []
    graph.publish(RIGHT, 10)
    graph.publish(LEFT, 2)
    assert seen == [(1, 10), (2, 10)]
    tuples: list[Any] = []
    graph.pipe(LEFT, replay_latest=True).join_latest(RIGHT).observe(tuples.append)
    assert tuples == [(2, 10)]


@pytest.mark.covers("M56")
def test_results_have_both_sides_as_parents_and_the_taints_of_both() -> None:
    graph = Graph()
    graph.pipe(LEFT, replay_latest=True).join_latest(RIGHT, combine=value[0] + value[1]).into(OUT)
    left = graph.publish(LEFT, 1, taints=[Taint.TIME_ESTIMATED])
    right = graph.publish(RIGHT, 2, taints=[Taint.ORDER_POSSIBLY_OUT_OF_ORDER])
    made = graph.latest(OUT)
    assert made is not None
    assert made.value == 3
    assert set(made.parents) == {left.id, right.id}
    assert set(made.taints) == {"TIME_ESTIMATED", "ORDER_POSSIBLY_OUT_OF_ORDER"}
    assert (made.trace, made.causality) == (right.trace, right.id)


def test_two_sides_that_come_of_one_event_are_never_joined_half_changed() -> None:
    graph = Graph()
    source = route("join", "test", "source", schema=Schema.int())
    graph.pipe(source).map(value * 10).into(LEFT)
    graph.pipe(source).map(lambda item: item * 100).into(RIGHT)
    seen: list[Any] = []
    graph.pipe(LEFT, replay_latest=True).join_latest(RIGHT).observe(seen.append)
    graph.publish_many(source, [1, 2, 3])
    assert seen == [(10, 100), (20, 200), (30, 300)]


def test_join_latest_by_key_and_of_three() -> None:
    graph = Graph()
    rows = route("join", "test", "rows", schema=Schema.of(dict[str, int], name="rows"))
    seen: list[Any] = []
    keyed = graph.pipe(rows, replay_latest=True).join_latest(LEFT, key_by=(field("who"), value % 2))
    keyed.map(value[0]["x"] + value[1]).observe(seen.append)
    graph.publish(rows, {"who": 1, "x": 5})
    graph.publish(LEFT, 2)
    graph.publish(LEFT, 3)
    assert seen == [8]
    three: list[Any] = []
    graph.pipe(LEFT, replay_latest=True).join_latest(RIGHT, OUT).observe(three.append)
    graph.publish(RIGHT, 1)
    graph.publish(OUT, 2)
    assert three == [(3, 1, 2)]
    with pytest.raises(WiringError, match="2 to 8"):
        graph.pipe(LEFT, replay_latest=True).join_latest().observe(print)


@pytest.mark.covers("M57")
def test_lookup_join_gives_results_for_the_left_only_and_counts_what_it_drops() -> None:
    graph = Graph()
    installed = graph.pipe(LEFT).lookup_join(RIGHT, combine=lambda a, b: a + b).into(OUT)
    graph.publish(LEFT, 1)
    graph.publish(RIGHT, 10)
    graph.publish(RIGHT, 20)
    graph.publish(LEFT, 2)
    made = graph.latest(OUT)
    assert made is not None
    assert (made.value, made.taints) == (22, [])
    assert graph.flow.published(OUT) == 1
    counters = installed.counters
    assert (counters.dropped, counters.unexplained) == ({"expired": 1}, 0)


@pytest.mark.covers("M57")
def test_a_left_value_waits_for_its_right_side_or_expires() -> None:
    clock = ManualClock(0)
    graph = Graph(clock=clock, seed=1)
    seen: list[Any] = []
    installed = graph.pipe(LEFT).lookup_join(RIGHT, missing="wait", wait=1.0).observe(seen.append)
    graph.publish(LEFT, 1)
    assert installed.counters.pending == 1
    clock.advance(0.5)
    graph.publish(LEFT, 2)
    clock.advance(0.6)
    graph.advance()
    assert not installed.counters.dropped, "only its own input ends the wait"
    graph.publish(LEFT, 3)
    assert installed.counters.dropped == {"expired": 1}
    graph.publish(RIGHT, 10)
    assert seen == [(2, 10), (3, 10)]
    assert (installed.counters.pending, installed.counters.unexplained) == (0, 0)
    none: list[Any] = []
    other = route("join", "test", "never", schema=Schema.int())
    graph.pipe(LEFT).lookup_join(other, missing="none", versioned=False).into(
        route("join", "test", "pairs", schema=Schema.of(tuple[int, int | None], name="pairs"))
    )
    graph.pipe(LEFT).lookup_join(other, missing="none").observe(none.append)
    graph.publish(LEFT, 3)
    assert none == [(3, None)]
    with pytest.raises(WiringError, match="wait"):
        graph.pipe(LEFT).lookup_join(RIGHT, missing="wait").observe(print)


Row = tuple[str, int, str]


def pairs(rows: list[Row], within: int) -> list[tuple[int, int]]:
    """All pairs of equal key that are near in time, as (place left, place right)."""
    found = []
    for i, (side_a, time_a, key_a) in enumerate(rows):
        for j, (side_b, time_b, key_b) in enumerate(rows):
            near = abs(time_a - time_b) <= within
            if (side_a, side_b) == ("left", "right") and key_a == key_b and near:
                found.append((i, j))
    return sorted(found)


rows_strategy = st.lists(
    st.tuples(st.sampled_from(["left", "right"]), st.integers(0, 50), st.sampled_from("ab")), max_size=40
)


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(rows_strategy, st.integers(0, 10))
@pytest.mark.covers("M58")
def test_interval_join_finds_each_pair_once_in_any_order(rows: list[Row], within: int) -> None:
    graph = Graph()
    seen: list[Any] = []
    installed = (
        graph.pipe(LEFT).interval_join(RIGHT, f"{within}ns", out_of_orderness="1us").observe(seen.append)
    )
    for place, (side, time, key) in enumerate(rows):
        graph.publish(LEFT if side == "left" else RIGHT, place, time=time, key=key)
    assert sorted(seen) == pairs(rows, within)
    assert installed.counters.unexplained == 0


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(rows_strategy, st.integers(0, 10), st.integers(0, 10), st.integers(0, 10))
@pytest.mark.covers("M58")
def test_with_a_watermark_only_late_rows_are_missing_and_they_are_told(
    rows: list[Row], within: int, out_of_orderness: int, grace: int
) -> None:
    graph = Graph()
    seen: list[Any] = []
    late: list[int] = []
    join = graph.pipe(LEFT).interval_join(
        RIGHT,
        f"{within}ns",
        out_of_orderness=f"{out_of_orderness}ns",
        grace=f"{grace}ns",
        late=(LATE_LEFT, LATE_RIGHT),
    )
    installed = join.observe(seen.append)
    for r in (LATE_LEFT, LATE_RIGHT):
        graph.observe(r, lambda event: late.append(event.value))
    newest: dict[str, int] = {}
    expected_late = []
    for place, (side, time, key) in enumerate(rows):
        # Nothing comes at or before the watermark:
        # it is just before the last that the out_of_orderness allows.
        mark = newest[side] - out_of_orderness - 1 if side in newest else None
        # While something that it could meet may come in time, a row counts.
        if mark is not None and time + within <= mark - grace:
            expected_late.append(place)
        else:
            newest[side] = max(newest.get(side, time), time)
        graph.publish(LEFT if side == "left" else RIGHT, place, time=time, key=key)
    assert late == expected_late
    on_time = [row for place, row in enumerate(rows) if place not in expected_late]
    places = [place for place in range(len(rows)) if place not in expected_late]
    assert sorted(seen) == sorted((places[i], places[j]) for i, j in pairs(on_time, within))
    assert installed.counters.dropped.get("late", 0) == len(late)


@pytest.mark.covers("M58")
def test_state_is_forgotten_behind_the_watermark() -> None:
    graph = Graph()
    installed = graph.pipe(LEFT).interval_join(RIGHT, "5ns").observe(print)
    for time in range(100, 200):
        graph.publish(RIGHT, time, time=time, key="k")
        graph.publish(LEFT, time, time=time, key="k")
    gauges = installed.describe().stages[0].gauges
    assert 2 <= gauges["left"] + gauges["right"] <= 24


@pytest.mark.covers("M58")
@pytest.mark.parametrize(("unsafe_cross", "expected"), [(False, [(1, 3)]), (True, [(1, 2), (1, 3)])])
def test_a_row_without_a_key_meets_those_with_one_only_in_a_cross_join(
    unsafe_cross: bool, expected: list[tuple[int, int]]
) -> None:
    graph = Graph()
    seen: list[Any] = []
    graph.pipe(LEFT).interval_join(RIGHT, "5ns", unsafe_cross=unsafe_cross).observe(seen.append)
    graph.publish(LEFT, 1, time=1)
    graph.publish(RIGHT, 2, time=2, key="k")
    graph.publish(RIGHT, 3, time=3)
    assert seen == expected


@pytest.mark.parametrize("part", ["key", "device"])
@pytest.mark.parametrize("has_part", [(True, False), (False, True), (True, True), (False, False)])
def test_an_interval_join_fails_once_if_only_one_input_has_keys_or_devices(
    part: str, has_part: tuple[bool, bool]
) -> None:
    graph = Graph()
    seen: list[Event[int]] = []
    graph.pipe(LEFT).interval_join(RIGHT, "5ns", value[0], missing="none").into(OUT)
    graph.observe(OUT, seen.append)
    is_mismatched = has_part[0] != has_part[1]
    for time in (0, 100):
        for r, offset, is_set in zip((LEFT, RIGHT), (1, 50), has_part, strict=True):
            options: dict[str, Any] = {part: "a"} if is_set else {}
            graph.publish(r, 1, time=time + offset, **options)
        count, failures = graph.failures()
        assert count == is_mismatched
        assert all("cannot pair its inputs" in str(error) for _, error in failures)
    graph.finish()
    assert ["STATE_PARTIAL" in event.taints for event in seen] == [is_mismatched] * 2


def planned(left: JoinInput, right: JoinInput, within: str | None = None) -> Callable[[Graph], object]:
    return lambda graph: graph.shapes.plan_join("plan", left, right, within=within).install(SUM, OUT)


SUM = value[0] + value[1]
BY_KEY = (mf.key, mf.key)
JOINS: dict[str, Callable[[Graph], object]] = {
    "interval": lambda graph: graph.pipe(LEFT).interval_join(RIGHT, "5ns", SUM).into(OUT),
    "left": lambda graph: (
        graph.pipe(LEFT)
        .interval_join(RIGHT, "5ns", expression("value[0] + coalesce(value[1], 0)"), missing="none")
        .into(OUT)
    ),
    "interval by key": lambda graph: (
        graph.pipe(LEFT).interval_join(RIGHT, "5ns", SUM, key_by=BY_KEY).into(OUT)
    ),
    "latest": lambda graph: graph.pipe(LEFT).join_latest(RIGHT, combine=SUM).into(OUT),
    "latest by key": lambda graph: graph.pipe(LEFT).join_latest(RIGHT, combine=SUM, key_by=BY_KEY).into(OUT),
    "lookup": lambda graph: graph.pipe(LEFT).lookup_join(RIGHT, SUM).into(OUT),
    "lookup by key": lambda graph: graph.pipe(LEFT).lookup_join(RIGHT, SUM, key_by=BY_KEY).into(OUT),
    "planned interval": planned(JoinInput(LEFT), JoinInput(RIGHT), "5ns"),
    "planned latest": planned(JoinInput(LEFT), JoinInput(RIGHT, bounded=True)),
    "planned lookup": planned(JoinInput(LEFT), JoinInput(RIGHT, materialized=True)),
    "planned mirror": planned(JoinInput(LEFT, mf.key), JoinInput(RIGHT, mf.key, bounded=True, mirrored=True)),
}


@pytest.mark.parametrize("join", JOINS)
def test_streams_without_keys_are_joined(join: str) -> None:
    graph = Graph()
    seen: list[Event[int]] = []
    graph.observe(OUT, seen.append)
    JOINS[join](graph)
    graph.publish(RIGHT, 10, time=1)
    graph.publish(LEFT, 1, time=2)
    graph.publish(LEFT, 2, time=3)
    graph.finish()
    assert [(event.value, event.key) for event in seen] == [(11, None), (12, None)]
    assert graph.failures()[0] == 0


def test_no_row_refers_to_one_without_a_key_in_a_foreign_key_join() -> None:
    graph = Graph()
    installed = graph.pipe(LEFT).join_latest(RIGHT, key_by=(value, mf.key)).install()
    graph.publish(RIGHT, 1)
    graph.publish(LEFT, 1)
    assert (installed.describe().emitted, installed.describe().failed) == (0, 0)


@pytest.mark.parametrize("kind", ["join_latest", "lookup_join", "interval_join"])
def test_a_join_restored_from_a_checkpoint_knows_what_it_knew(kind: str) -> None:
    graph = Graph()
    seen: list[Any] = []
    plan = {
        "join_latest": graph.pipe(LEFT).join_latest(RIGHT),
        "lookup_join": graph.pipe(LEFT).lookup_join(RIGHT),
        "interval_join": graph.pipe(LEFT).interval_join(RIGHT, "100ns"),
    }[kind]
    first = plan.observe(seen.append)
    graph.flow.retain(RIGHT, history=0)
    graph.publish(RIGHT, 5, time=1, key="k")
    state = first.checkpoint()
    first.close()
    second = plan.observe(seen.append)
    second.restore(state)
    graph.publish(LEFT, 1, time=1, key="k")
    assert seen == [(1, 5)]


@pytest.mark.covers("M60")
def test_a_scan_with_a_result_keeps_a_state_and_the_taints_that_went_into_it() -> None:
    graph = Graph()
    installed = (
        graph.pipe(LEFT)
        .scan(lambda state, item: (state + item, state * 100 + item), 0, with_result=True)
        .into(OUT)
    )
    graph.flow.retain(OUT, history=9)
    graph.publish(LEFT, 1, taints=[Taint.TIME_UNKNOWN])
    graph.publish(LEFT, 2)
    assert [event.value for event in graph.replay(OUT).events] == [1, 102]
    assert [event.taints for event in graph.replay(OUT).events] == [["TIME_UNKNOWN"], ["TIME_UNKNOWN"]]
    state = installed.checkpoint()
    installed.close()
    again = (
        graph.pipe(LEFT)
        .scan(lambda state, item: (state + item, state * 100 + item), 0, with_result=True)
        .into(OUT)
    )
    again.restore(state)
    graph.publish(LEFT, 4)
    last = graph.latest(OUT)
    assert last is not None
    assert (last.value, last.taints) == (304, ["TIME_UNKNOWN"])


@pytest.mark.covers("M61")
def test_materialize_copies_into_a_state_route_and_stops_when_closed() -> None:
    graph = Graph()
    state = route("join", "test", "state", plane="state", variant="state", schema=Schema.int())
    graph.publish(LEFT, 1)
    installed = graph.pipe(LEFT, replay_latest=True).materialize(state)
    latest = graph.latest(state)
    assert latest is not None
    assert latest.value == 1
    installed.close()
    graph.publish(LEFT, 2)
    assert graph.flow.published(state) == 1
    with pytest.raises(WiringError, match="not a state route"):
        graph.pipe(LEFT, replay_latest=True).materialize(OUT)


@pytest.mark.covers("M61")
def test_nobody_else_writes_a_state_that_is_materialized() -> None:
    graph = Graph()
    state = route("join", "test", "state", plane="state", variant="state", schema=Schema.int())
    graph.publish(state, 7)
    installed = graph.pipe(LEFT, replay_latest=True).materialize(state)
    graph.publish(LEFT, 1)
    with pytest.raises(WiringError, match="only the owner"):
        graph.publish(state, 2)
    assert [event.value for event in graph.replay(state).events] == [7, 1]
    again = Graph.load(graph.manifest())
    with pytest.raises(WiringError, match="only the owner"):
        again.publish(state, 2)
    installed.close()
    installed.close()
    assert graph.publish(state, 3).seq == 3


@pytest.mark.covers("HS6")
def test_a_second_owner_of_a_route_is_refused() -> None:
    graph = Graph()
    state = route("join", "test", "state", plane="state", variant="state", schema=Schema.int())
    first = graph.pipe(LEFT, replay_latest=True).materialize(state)
    with pytest.raises(WiringError, match="already writes that route"):
        graph.pipe(RIGHT, replay_latest=True).materialize(state)
    graph.publish(LEFT, 1)
    graph.publish(RIGHT, 2)
    assert [event.value for event in graph.replay(state).events] == [1]
    first.close()
    graph.pipe(RIGHT, replay_latest=True).materialize(state)
    assert [event.value for event in graph.replay(state).events] == [1, 2]


@pytest.mark.covers("M50")
def test_filter_replays_the_latest_and_keeps_envelope_and_lineage() -> None:
    graph = Graph()
    kept: list[Event[int]] = []
    first = graph.publish(LEFT, 7, key="k", epoch=3, taints=[Taint.TIME_ESTIMATED], labels=["plant"])
    graph.pipe(LEFT, replay_latest=True).filter(lambda item: item > 5).into(OUT)
    graph.observe(OUT, kept.append)
    graph.publish(LEFT, 3)
    graph.publish(LEFT, 9)
    assert [event.value for event in kept] == [7, 9]
    event = kept[0]
    assert (event.key, event.epoch, event.taints, event.labels) == ("k", 3, ["TIME_ESTIMATED"], ["plant"])
    assert event.parents == [first.id]
    assert event.trace == first.trace


def test_an_interval_join_by_the_key_alone_ignores_devices() -> None:
    graph = Graph()
    orders, items = route("shop/web/orders", str), route("{store}/web/items", str)
    pairs: list[tuple[str, str]] = []
    graph.pipe(orders).interval_join(items, "3s", key_by=(mf.key, mf.key)).observe(pairs.append)
    graph.publish(orders, "order", key="1")
    graph.publish(items.of("north"), "item", key="1")
    assert pairs == [("order", "item")]


def test_a_struct_fills_the_record_type_of_the_route() -> None:
    @dataclass
    class Margin:
        celsius: float
        margin: float

    graph = Graph()
    readings, limits = route("kiln/a/celsius", float), route("kiln/a/limit", float)
    margins = route("kiln/a/margin", Margin)
    margin = struct(celsius=value[0], margin=value[1] - value[0])
    graph.pipe(readings).lookup_join(limits, margin).into(margins)
    graph.publish(limits, 900.0)
    graph.publish(readings, 850.0)
    assert [event.value for event in filter(None, [graph.latest(margins)])] == [Margin(850.0, 50.0)]
    with pytest.raises(WiringError, match="also needs the field 'margin'"):
        graph.pipe(readings).map(struct(celsius=value)).into(margins)
