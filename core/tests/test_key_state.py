"""Each stage keeps its state for each key, and users can keep their own, with timers and an expiry."""

from collections.abc import Callable, Iterator
from typing import Any

import pydantic
import pytest

from meshfold.core import Graph, KeyState, ManualClock, Pipeline, Schema, Taint, count, route, sum_, value
from meshfold.core.sensors import ChangeFilter

IN = route("keys", "test", "in", schema=Schema.int())
OTHER = route("keys", "test", "other", schema=Schema.int())
OUT = route("keys", "test", "out", schema=Schema.int())

STAGES: dict[str, Callable[[Pipeline[int]], Pipeline[Any]]] = {
    "throttle": lambda pipe: pipe.throttle("3s"),
    "debounce": lambda pipe: pipe.debounce("3s"),
    "sample": lambda pipe: pipe.sample("4s"),
    "coalesce": lambda pipe: pipe.coalesce_latest("4s"),
    "silent_after": lambda pipe: pipe.silent_after("3s"),
    "take": lambda pipe: pipe.take(2),
    "scan": lambda pipe: pipe.scan(lambda total, number: total + number, 0),
    "scan with a result": lambda pipe: pipe.scan(
        lambda last, number: (number, number - last), 0, with_result=True
    ),
    "scan that expires": lambda pipe: pipe.scan(lambda total, number: total + number, 0, expire="3s"),
    "reduce": lambda pipe: pipe.reduce(max, 0, trigger=OTHER),
    "change filter": lambda pipe: pipe.filter(ChangeFilter(3)),
}
KEYS = "abaabcbbbbacccab"


@pytest.mark.parametrize("stage", STAGES)
def test_a_key_has_the_results_that_it_would_have_alone(stage: str) -> None:
    def results(keys: str) -> list[tuple[str | None, int]]:
        clock = ManualClock(10**18)
        rows: list[tuple[str | None, int]] = []
        with Graph(clock=clock) as graph:
            STAGES[stage](graph.pipe(IN).key_by(lambda number: KEYS[number])).into(OUT)
            graph.observe(OUT, lambda event: rows.append((event.key, event.value)))
            for number, key in enumerate(KEYS):
                if key in keys:
                    graph.publish(IN, number)
                clock.advance(1)
            graph.publish(OTHER, 0)
            clock.advance(9)
            graph.advance()
            assert graph.failures()[0] == 0
        return sorted(rows)

    alone = [row for key in "abc" for row in results(key)]
    assert results("abc") == alone
    assert {key for key, _ in alone} == set("abc")


def test_silence_is_reported_once_with_its_time_and_then_needs_no_state() -> None:
    clock = ManualClock(10**18)
    with Graph(clock=clock) as graph:
        operator = graph.pipe(IN).silent_after("30s").into(OUT)
        graph.publish_many(IN, [1, 2], keys=["a", "a"])
        for _ in range(3):
            clock.advance(45)
            graph.advance()
        [report] = graph.replay(OUT).events
        assert (report.key, report.value, report.time, report.taints) == ("a", 2, 10**18 + 30 * 10**9, [])
        assert operator.describe().stages[0].gauges == {"held": 0}
        assert (operator.counters.delivered, operator.counters.pending) == (2, 0)


@pytest.mark.slow
def test_no_key_is_evicted_by_default() -> None:
    keys = [str(number) for number in range(70_000)]
    with Graph() as graph:
        graph.pipe(IN).lookup_join(OTHER, value[1], key_by=True).scan(sum_()).into(OUT)
        for source in (OTHER, IN):
            graph.publish_many(source, [1] * len(keys), keys=keys)
        graph.publish(IN, 1, key="0")
        assert graph.flow.published(OUT) == len(keys) + 1
        assert graph.latest_by_key(OUT)["0"].value == 2


def test_behind_key_by_a_join_uses_the_key_or_else_the_value_without_one() -> None:
    looked_up: list[tuple[int, int]] = []
    latest: list[tuple[int, int]] = []
    with Graph() as graph:
        graph.pipe(IN).key_by(value).lookup_join(OTHER).observe(looked_up.append)
        graph.pipe(IN).key_by(value).join_latest(OTHER).observe(latest.append)
        graph.publish(OTHER, 0)
        graph.publish(OTHER, 10, key="1")
        graph.publish_many(IN, [1, 2])
        graph.publish(OTHER, 5)
    assert looked_up == [(1, 10), (2, 0)]
    assert latest == [(1, 10), (2, 0), (2, 5)]


def add(state: KeyState[int], number: int) -> None:
    state.value += number
    state.set_timer(state.time + 10)
    if number < 0:
        raise ValueError("negative")


def report(state: KeyState[int]) -> Iterator[int]:
    yield state.value
    state.clear()


def test_a_timer_gives_the_key_time_parent_and_taints_of_its_own_key() -> None:
    with Graph() as graph:
        operator = graph.pipe(IN).process(add, 0, on_timer=report).into(OUT)
        graph.publish(IN, 1, time=1, key="b", taints=[Taint.TIME_ESTIMATED])
        first = graph.publish(IN, 5, time=1, key="a")
        second = graph.publish(IN, 2, time=2, key="b")
        graph.publish(IN, 9, time=50, key="c")
        rows = [
            (event.key, event.time, event.value, event.parents, event.taints)
            for event in graph.replay(OUT).events
        ]
        assert rows == [("a", 11, 5, [first.id], []), ("b", 11, 3, [second.id], ["TIME_ESTIMATED"])]
        assert operator.describe().stages[-1].gauges == {"keys": 1, "evicted": 0}


def test_a_function_that_raises_changes_nothing_and_the_timers_of_others_fire() -> None:
    results: list[int] = []
    with Graph() as graph:
        graph.pipe(IN).process(add, 0, on_timer=report).observe(results.append)
        graph.publish_many(IN, [1, 2, -5, -5], times=[1, 5, 12, 13], keys=["a", "b", "b", "c"])
        assert results == [1]
        graph.finish()
        assert results == [1, 2]
        assert [text for _, text in graph.failures()[1]] == ["ValueError: negative"] * 2


def test_a_timer_that_sets_itself_again_ends_with_the_input_and_cannot_stand_still() -> None:
    def again(state: KeyState[int]) -> Iterator[int]:
        state.set_timer(state.time + state.value)
        yield state.time

    times: list[int] = []
    with Graph() as graph:
        graph.pipe(IN).process(add, 0, on_timer=again).observe(times.append)
        graph.publish_many(IN, [20, 0], times=[0, 60], keys=["a", "b"])
        graph.finish()
        assert times == [10, 30, 50, 70]
        assert "a timer cannot be set for 70" in graph.failures()[1][0][1]


@pytest.mark.slow
def test_states_expire_in_event_time() -> None:
    totals: list[int] = []
    with Graph() as graph:
        operator = (
            graph.pipe(IN).scan(lambda total, number: total + number, 0, expire="10ns").observe(totals.append)
        )
        graph.publish_many(IN, [1] * 3, times=[0, 10, 21])
        assert totals == [1, 2, 1]
        times = range(100, 9000)
        graph.publish_many(IN, [1] * len(times), times=times, keys=[str(time) for time in times])
        assert operator.describe().stages[-1].gauges == {"keys": 11, "evicted": 0}
        # The origins of the last 4096 keys are remembered.
        assert sum(map(len, operator.checkpoint())) < 100_000


def test_timers_and_the_windows_behind_them_follow_events_that_a_filter_drops() -> None:
    counts: list[int] = []
    with Graph() as graph:
        reports = graph.pipe(IN).filter(value > 0).process(add, 0, on_timer=report)
        reports.tumbling_window("1s", aggregate=count()).observe(counts.append)
        graph.publish_many(IN, [1, 0], times=[5, 2 * 10**9])
    assert counts == [1]


def collect(state: dict[str, list[int]], number: int) -> dict[str, list[int]]:
    state["numbers"].append(number)
    if number < 0:
        raise ValueError("negative")
    return state


@pytest.mark.parametrize("expire", [None, "1h"])
def test_a_change_in_place_does_not_outlive_an_exception(expire: str | None) -> None:
    results: list[dict[str, list[int]]] = []
    initial: dict[str, list[int]] = {"numbers": []}
    with Graph() as graph:
        graph.pipe(IN).scan(collect, initial, expire=expire).observe(results.append)
        graph.publish_many(IN, [1, -1, 2], times=[1, 2, 3])
    assert results == [{"numbers": [1]}, {"numbers": [1, 2]}]


@pytest.mark.parametrize("is_restored", [False, True])
def test_a_timer_that_raises_is_tried_again_after_growing_pauses(is_restored: bool) -> None:
    broken = {"a"}
    results: list[int] = []

    def fragile(state: KeyState[int]) -> list[int]:
        state.value += 100
        if state.key in broken:
            raise ValueError("broken")
        return [state.value] if state.key == "a" else []

    with Graph() as graph:
        operator = graph.pipe(IN).process(add, 0, on_timer=fragile).observe(results.append)
        graph.publish_many(IN, [1, 2], times=[0, 1], keys=["a", "a"])
        graph.publish_many(IN, [0] * 40, times=[second * 10**9 for second in range(1, 41)], keys=["b"] * 40)
        failures = [text for _, text in graph.failures()[1]]
        assert failures == ['ValueError: broken (in the timer of key "a" for time 10)'] * 6
        broken.clear()
        if is_restored:
            operator.restore(operator.checkpoint())
        graph.publish(IN, 0, time=70 * 10**9, key="b")
    assert results == [103, 203]


class Account(pydantic.BaseModel, extra="allow"):
    total: int = 0
    unset: int = 0
    _visits: int = pydantic.PrivateAttr(0)

    def visit(self, number: int) -> Account:
        self.total += number
        self._visits += 1
        return self


def test_a_saved_model_keeps_its_private_attributes_extra_fields_and_what_was_set() -> None:
    accounts: list[Account] = []
    initial = Account.model_validate({"note": "extra"})
    with Graph() as graph:
        operator = graph.pipe(IN).scan(Account.visit, initial).observe(accounts.append)
        graph.publish(IN, 1)
        operator.restore(operator.checkpoint())
        graph.publish(IN, 2)
    assert accounts[-1] == initial.visit(1).visit(2)
    assert accounts[-1].model_dump(exclude_unset=True) == {"total": 3, "note": "extra"}
