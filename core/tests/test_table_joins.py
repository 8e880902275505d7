"""Lookups by time and foreign-key joins agree with plain Python, also across restarts."""

from collections.abc import Callable
from random import Random
from typing import Any

import pytest

import meshfold as mf
from meshfold_core.operators.operator import Operator
from meshfold_native import set_storage_time

DAY = 86_400 * 10**9
START = 1_800_000_000 * 10**9
EVENTS, TABLE = (mf.route(f"plant/test/{name}", int) for name in ("events", "table"))


class Join:
    """A graph with one join, whose results are noted with their keys."""

    def __init__(
        self, build: Callable[[mf.Pipeline[int]], mf.Pipeline[Any]], *, is_durable: bool = True
    ) -> None:
        self.results: list[tuple[str | None, Any]] = []
        self._build = build
        self._is_durable = is_durable
        self._open()

    def _open(self) -> None:
        pairs = mf.route("plant/test/pairs", tuple[int, int | None])
        self.graph = mf.Graph()
        self.graph.observe(pairs, lambda event: self.results.append((event.key, event.value)))
        self.operator = self._build(self.graph.pipe(EVENTS)).into(pairs)
        if self._is_durable:
            set_storage_time(self.graph, START)

    def restart(self) -> None:
        state = self.operator.checkpoint()
        self._open()
        self.operator.restore(state)

    def look_up(self, time: int) -> int | None:
        """Return the value that an event at this time is joined with, or None if it is dropped."""
        self.results.clear()
        self.graph.publish(EVENTS, 0, time=time)
        return self.results[0][1][1] if self.results else None

    @property
    def late(self) -> int:
        return self.graph.operators()[0].dropped.get("late", 0)


@pytest.mark.seeds(range(20))
def test_a_lookup_finds_the_version_of_its_time_among_those_before_it(seed: int) -> None:
    dice = Random(seed)
    join = Join(lambda events: events.lookup_join(TABLE, missing="none"))
    versions: list[tuple[str | None, int, int]] = []
    expected: list[tuple[str | None, Any]] = []
    for number in range(100):
        key, time = dice.choice(("a", "b", None)), dice.randrange(30)
        if dice.random() < 0.1:
            join.restart()
        if dice.random() < 0.4:
            join.graph.publish(TABLE, number, key=key, time=time)
            versions.append((key, time, number))
        else:
            join.graph.publish(EVENTS, number, key=key, time=time)
            valid = [
                (own == key, since, value)
                for own, since, value in versions
                if own in (key, None) and since <= time
            ]
            expected.append((key, (number, max(valid)[2] if valid else None)))
    assert join.results == expected


@pytest.mark.parametrize(("is_durable", "versioned"), [(False, True), (True, False)])
def test_a_table_without_versions_has_the_value_that_arrived_last(is_durable: bool, versioned: bool) -> None:
    join = Join(lambda events: events.lookup_join(TABLE, versioned=versioned), is_durable=is_durable)
    join.graph.publish_many(TABLE, [1, 2], times=[20, 10])
    assert [join.look_up(time) for time in (5, 25)] == [2, 2]


def test_an_event_whose_version_is_gone_is_late_and_gets_no_other() -> None:
    join = Join(lambda events: events.lookup_join(TABLE, missing="none", versions_max=2))
    join.graph.publish_many(TABLE, [1, 2, 3, 4], times=[10, 20, 30, 40])
    assert [join.look_up(time) for time in (15, 25, 35, 45)] == [None, 2, 3, 4]
    assert join.late == 1


def test_a_version_is_kept_however_long_ago_it_stopped_applying() -> None:
    join = Join(lambda events: events.lookup_join(TABLE))
    join.graph.publish_many(TABLE, [1, 99, 2], times=[START, START + 400 * DAY, START + DAY])
    for day in (7, 9, 20):
        set_storage_time(join.graph, START + day * DAY)
        join.graph.publish_many(TABLE, [day, day], keys=["other"] * 2, times=[day, day + 1])
        assert join.look_up(START) == 1
        assert join.look_up(START + day * DAY) == 2


@pytest.mark.seeds(range(20))
def test_a_changed_row_reaches_exactly_the_rows_that_refer_to_it(seed: int) -> None:
    dice = Random(seed)
    join = Join(lambda rows: rows.join_latest(TABLE, key_by=(mf.value % 3, mf.value % 3)))
    machines: dict[str, int] = {}
    recipes: dict[int, int] = {}
    for _ in range(100):
        number = dice.randrange(1000)
        if dice.random() < 0.1:
            join.restart()
        if dice.random() < 0.5:
            changed = [dice.choice("abcde")]
            machines[changed[0]] = number
            join.graph.publish(EVENTS, number, key=changed[0])
        else:
            changed = sorted(name for name, own in machines.items() if own % 3 == number % 3)
            recipes[number % 3] = number
            join.graph.publish(TABLE, number)
        rows = ((name, machines[name]) for name in changed)
        assert join.results == [(name, (own, recipes[own % 3])) for name, own in rows if own % 3 in recipes]
        join.results.clear()


@pytest.mark.seeds(range(10))
def test_a_lookup_by_an_expression_keeps_the_device_and_key_for_later_stages(seed: int) -> None:
    dice = Random(seed)
    sums = mf.route("plant/test/sums", int)
    found: list[mf.Event[int]] = []

    def start() -> tuple[mf.Graph, Operator]:
        graph = mf.Graph()
        graph.observe(sums, found.append)
        by = (mf.value, mf.key)
        prices = graph.pipe(EVENTS).lookup_join(TABLE, mf.value[1], missing="wait", wait="1s", key_by=by)
        return graph, prices.tumbling_window("10ns", aggregate=mf.sum_()).into(sums)

    graph, operator = start()
    rows = dict(zip(dice.sample(range(60), 4), range(4), strict=True))
    expected: dict[tuple[str | None, str | None, int], int] = {}
    for time in range(60):
        if dice.random() < 0.1:
            state = operator.checkpoint()
            graph, operator = start()
            operator.restore(state)
        if time in rows:
            graph.publish(TABLE, 10 ** rows[time], key=str(rows[time]), time=0)
        device, key, product = dice.choice("ab"), dice.choice("xy"), dice.randrange(4)
        graph.publish(EVENTS, product, device=device, key=key, time=time)
        expected[device, key, time // 10] = expected.get((device, key, time // 10), 0) + 10**product
    graph.finish()
    assert {(event.device, event.key, event.time // 10): event.value for event in found} == expected
    assert not any("STATE_PARTIAL" in event.taints for event in found)


def test_a_late_row_of_a_lookup_by_an_expression_taints_the_device_that_has_used_it() -> None:
    graph = mf.Graph()
    set_storage_time(graph, START)
    sums = mf.route("plant/test/sums", int)
    found: list[mf.Event[int]] = []
    graph.observe(sums, found.append)
    prices = graph.pipe(EVENTS).lookup_join(TABLE, mf.value[1], key_by=(mf.value, mf.key))
    prices.tumbling_window("10ns", aggregate=mf.sum_()).into(sums)
    graph.publish_many(TABLE, [10, 20], keys=["1", "2"], times=[0, 0])
    graph.publish(EVENTS, 1, device="a", key="x", time=5)
    graph.publish(EVENTS, 2, device="b", key="x", time=5)
    graph.publish(TABLE, 11, key="1", time=3)
    graph.finish()
    assert {event.device: "STATE_PARTIAL" in event.taints for event in found} == {"a": True, "b": False}


def test_a_chain_of_left_lookups_passes_on_a_missing_row() -> None:
    graph = mf.Graph()
    found: list[object] = []
    first = graph.pipe(EVENTS).lookup_join(TABLE, missing="none", key_by=(mf.value, mf.key))
    first.lookup_join(TABLE, missing="none", key_by=(mf.value[1], mf.key)).observe(found.append)
    graph.publish_many(TABLE, [2, 3], keys=["1", "2"])
    graph.publish_many(EVENTS, [1, 9])
    assert found == [((1, 2), 3), ((9, None), None)]
