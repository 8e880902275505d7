"""The device and the key of an event are two things, and state is kept for each pair."""

from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshfold.core import Event, Graph, KeyState, Pipeline, device, expression, key, route, sum_, value
from meshfold.core.errors import WiringError

TAGS = route("{site}/line/tags", float)
LIMITS = route("office/line/limits", float)
RESULTS = route("office/line/results", float)
#: The separator of the two parts is among the characters.
TEXTS = st.text("a/\x1f", max_size=3)
READINGS = st.lists(st.tuples(st.sampled_from(["a", "b"]), st.none() | TEXTS, st.integers(0, 9)), max_size=12)
Row = tuple[str | None, str | None, float]


def _rows(graph: Graph, pipe: Pipeline[Any]) -> list[Row]:
    rows: list[Row] = []
    pipe.into(RESULTS)
    graph.observe(RESULTS, lambda event: rows.append((event.device, event.key, event.value)))
    return rows


def _total(state: KeyState[float], number: float) -> Iterator[float]:
    state.value += number
    yield state.value


TOTALS: dict[str, Callable[[Pipeline[float]], Pipeline[Any]]] = {
    "aggregate": lambda pipe: pipe.scan(sum_()),
    "function": lambda pipe: pipe.scan(lambda total, number: total + number, 0.0),
    "process": lambda pipe: pipe.process(_total, 0.0),
    "window": lambda pipe: pipe.sliding_count_window(100, aggregate=sum_()),
}


@pytest.mark.slow
@pytest.mark.parametrize("stage", TOTALS)
@given(readings=READINGS)
def test_state_is_kept_for_each_device_and_key(stage: str, readings: list[Any]) -> None:
    totals: dict[object, float] = defaultdict(float)
    expected: list[Row] = []
    with Graph() as graph:
        rows = _rows(graph, TOTALS[stage](graph.pipe(TAGS)))
        for site, tag, number in readings:
            graph.publish(TAGS.of(site), float(number), key=tag)
            totals[site, tag] += number
            expected.append((site, tag, totals[site, tag]))
    assert rows == expected


@given(text=TEXTS)
def test_no_key_can_pose_as_a_device(text: str) -> None:
    with Graph() as graph:
        rows = _rows(graph, graph.pipe(LIMITS).key_by(lambda _: text))
        event = graph.publish(LIMITS, 1.0, key=text)
        graph.publish_many(LIMITS, [2.0], keys=[text])
        assert (event.device, event.key, event.full_key) == (None, text, text)
        assert list(graph.latest_by_key(LIMITS)) == [text]
    assert rows == [(None, text, 1.0), (None, text, 2.0)]


def test_the_device_that_a_producer_states_follows_its_own_name() -> None:
    seen: list[Event[float]] = []
    with Graph() as graph:
        graph.observe(TAGS, seen.append)
        for stated in ("south", "north", "north/press", "northern"):
            graph.publish(TAGS.of("north"), 1.0, device=stated, key="load")
    assert [event.device for event in seen] == ["north/south", "north", "north/press", "north/northern"]
    assert {event.key for event in seen} == {"load"}


@pytest.mark.parametrize("name", ["", "a\x1fb"])
def test_an_invalid_device_is_rejected(name: str) -> None:
    with Graph() as graph, pytest.raises(WiringError, match="a device cannot"):
        graph.publish(LIMITS, 1.0, device=name)


REGROUPINGS: list[tuple[Callable[[Pipeline[float]], Pipeline[float]], list[Row]]] = [
    (lambda pipe: pipe.filter(key == "load"), [("a", "load", 1), ("b", "load", 4)]),
    (lambda pipe: pipe.filter(expression("event_device == 'a'")), [("a", "load", 1), ("a", "heat", 2)]),
    (lambda pipe: pipe.key_by(key), [(None, "load", 1), (None, "heat", 2), (None, "load", 5)]),
    (lambda pipe: pipe.key_by(device), [(None, "a", 1), (None, "a", 3), (None, "b", 4)]),
    (lambda pipe: pipe.key_by(lambda _: "all"), [(None, "all", 1), (None, "all", 3), (None, "all", 7)]),
    (
        lambda pipe: pipe.key_by(lambda _: "all", per_device=True),
        [("a", "all", 1), ("a", "all", 3), ("b", "all", 4)],
    ),
    (
        lambda pipe: pipe.key_by(value > 0, per_device=True),
        [("a", "true", 1), ("a", "true", 3), ("b", "true", 4)],
    ),
]


@pytest.mark.parametrize("is_bulk", [False, True])
@pytest.mark.parametrize(("regroup", "expected"), REGROUPINGS)
def test_one_call_selects_or_regroups(regroup: Any, expected: list[Row], is_bulk: bool) -> None:
    with Graph() as graph:
        rows = _rows(graph, regroup(graph.pipe(TAGS)).scan(sum_()))
        if is_bulk:
            graph.publish_many(TAGS.of("a"), [1.0, 2.0], keys=["load", "heat"])
        else:
            graph.publish(TAGS.of("a"), 1.0, key="load")
            graph.publish(TAGS.of("a"), 2.0, key="heat")
        graph.publish(TAGS.of("b"), 4.0, key="load")
    assert rows == expected


def test_functions_get_both_parts() -> None:
    def parts(state: KeyState[None], _: float) -> list[object]:
        return [(state.device, state.key)]

    with Graph() as graph:
        windows = graph.pipe(TAGS).tumbling_window("1s", aggregate=sum_(), bounds=True)
        with graph.pipe(TAGS).process(parts, None).stream() as processed, windows.stream() as results:
            graph.publish(TAGS.of("a"), 1.0, key="load")
            graph.finish()
            assert list(processed.blocking(timeout=0)) == [("a", "load")]
            assert [(result.device, result.key) for result in results.blocking(timeout=0)] == [("a", "load")]
        assert list(graph.latest_by_key(TAGS)) == [("a", "load")]


STEPS = st.lists(
    st.tuples(st.sampled_from(["a", "b"]), st.sampled_from(["x", "y", None]), st.just(False))
    | st.tuples(st.sampled_from(["a", "b", None]), st.sampled_from(["x", "y", None]), st.just(True)),
    max_size=12,
)


def _applying(table: dict[object, float], site: str | None, tag: str | None) -> object:
    covering = ((site, tag), (site, None), (None, tag), (None, None))
    return next((pair for pair in covering if pair in table), None)


@pytest.mark.slow
@pytest.mark.parametrize("join", ["lookup_join", "join_latest"])
@given(steps=STEPS)
def test_a_value_of_a_table_applies_to_the_parts_that_it_lacks(join: str, steps: list[Any]) -> None:
    table: dict[object, float] = {}
    readings: dict[object, float] = {}
    with Graph() as graph:
        rows = _rows(graph, getattr(graph.pipe(TAGS), join)(LIMITS, combine=lambda _, limit: limit))
        for number, (site, tag, is_limit) in enumerate(steps):
            rows.clear()
            if is_limit:
                graph.publish(LIMITS, float(number), device=site, key=tag)
                table[site, tag] = number
            else:
                graph.publish(TAGS.of(site), 0.0, key=tag)
                readings[site, tag] = number
            changed: list[Any] = [] if is_limit else [(site, tag)]
            if join == "join_latest":
                side = table if is_limit else readings
                known: list[Any] = [*(readings | table)]
                changed = [
                    pair
                    for pair in known
                    if _applying(side, *pair) == (site, tag) and _applying(readings, *pair)
                ]
            limits = {pair: table.get(_applying(table, *pair)) for pair in changed}
            assert len(rows) == len(set(rows))
            assert set(rows) == {(*pair, limit) for pair, limit in limits.items() if limit is not None}


TRIGGERS: list[tuple[dict[str, Any], set[tuple[str, str]]]] = [
    ({"device": "a", "key": "x"}, {("a", "x")}),
    ({"device": "a"}, {("a", "x"), ("a", "y")}),
    ({"key": "x"}, {("a", "x"), ("b", "x")}),
    ({}, {("a", "x"), ("a", "y"), ("b", "x")}),
]


@pytest.mark.parametrize("stage", ["sample", "window", "take_until", "switch"])
@pytest.mark.parametrize(("envelope", "affected"), TRIGGERS)
def test_a_trigger_applies_to_the_parts_that_it_lacks(
    stage: str, envelope: dict[str, Any], affected: set[tuple[str, str]]
) -> None:
    everything = TRIGGERS[-1][1]
    with Graph() as graph:
        pipe = graph.pipe(TAGS)
        stages: dict[str, Callable[[], Pipeline[Any]]] = {
            "sample": lambda: pipe.sample(trigger=LIMITS),
            "window": lambda: pipe.sliding_count_window(5, trigger=LIMITS, aggregate=sum_()),
            "take_until": lambda: pipe.take_until(LIMITS),
            "switch": lambda: graph.pipe(LIMITS).switch({1.0: TAGS}),
        }
        rows = _rows(graph, stages[stage]())
        comes_first = stage in ("take_until", "switch")
        if comes_first:
            graph.publish(LIMITS, 1.0, **envelope)
        for site, tag in sorted(everything):
            graph.publish(TAGS.of(site), 1.0, key=tag)
        if not comes_first:
            graph.publish(LIMITS, 1.0, **envelope)
    assert {row[:2] for row in rows} == (everything - affected if stage == "take_until" else affected)
