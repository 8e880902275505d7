"""What a gap does to the results of stages with a state, and to the roll-ups behind them."""

from random import Random

import pytest

import meshfold as mf
from core.tests.test_gaps import DAY, IN, START, TABLE, Build, Consumer, S, lost, ring, sums
from meshfold.core import KeyState, event_time
from meshfold_native import Gap, Report, accept_gaps

PAIR = mf.value[0] + 10 * mf.value[1]
STAGES: dict[str, Build] = {
    "hysteresis": lambda pipe: pipe.hysteresis(0, 3).map(int),
    "delayed hysteresis": lambda pipe: pipe.hysteresis(1, 2, high_for="2s", low_for="1s").map(int),
    "take": lambda pipe: pipe.take(4),
    "take_until": lambda pipe: pipe.take_until(TABLE),
    "join_latest": lambda pipe: pipe.join_latest(TABLE, combine=PAIR),
    "join without keys": lambda pipe: pipe.join_latest(TABLE, combine=PAIR, key_by=False),
    "foreign-key join": lambda pipe: pipe.join_latest(TABLE, combine=PAIR, key_by=(mf.key, mf.key)),
    "switch": lambda pipe: pipe.switch({0: TABLE, 1: TABLE}),
    "throttle": lambda pipe: pipe.throttle("3s"),
    "coalesce_latest": lambda pipe: pipe.coalesce_latest("3s"),
}


def results(build: Build, seed: int, lost_at: int | None) -> set[tuple[object, ...]]:
    """Return the results of drawn events. Their values include their times."""
    consumer = Consumer(lambda pipe: build(pipe).map(mf.value + 1000 * (event_time - START)))
    dice = Random(seed)
    for at in range(12):
        route, value = dice.choice((IN, IN, TABLE)), dice.randrange(4)
        if at == lost_at:
            consumer.report("a", at, lost(at, at), route)
        else:
            consumer.publish("a", at, value, r=route)
    consumer.graph.finish()
    return set(consumer.results)


@pytest.mark.slow
@pytest.mark.parametrize("rolls_up", [False, True], ids=["results", "roll-up"])
@pytest.mark.parametrize("stage", STAGES)
def test_a_result_is_that_of_the_complete_input_or_tainted(stage: str, rolls_up: bool) -> None:
    own = STAGES[stage]
    build: Build = (lambda pipe: own(pipe).tumbling_window("4s", aggregate=mf.count())) if rolls_up else own
    for seed in range(16):
        untainted = {row for row in results(build, seed, seed % 8) if "partial" not in row}
        assert untainted <= results(build, seed, None), seed


def test_a_hysteresis_is_complete_again_after_a_value_outside_its_limits() -> None:
    consumer = Consumer(STAGES["hysteresis"])
    consumer.publish("a", 0, 0)
    consumer.report("a", 1, lost(1, 1))
    for at, value in enumerate((2, 3, 0), 2):
        consumer.publish("a", at, value)
    assert consumer.results == [("a", 0), ("a", 1, "partial"), ("a", 0)]


@pytest.mark.parametrize(("cause", "of_other_key"), [("source", ()), ("lost", ("partial",))])
def test_a_join_is_tainted_for_the_keys_of_a_gap_until_their_next_value(
    cause: str, of_other_key: tuple[str, ...]
) -> None:
    consumer = Consumer(STAGES["join_latest"])
    for writer in "ab":
        consumer.publish(writer, 0, r=TABLE)
    consumer.report("a", 1, Report().gap(Gap(cause, START + S, START + S)), TABLE)
    for writer in "ab":
        consumer.publish(writer, 2)
    consumer.publish("a", 3, 2, r=TABLE)
    assert consumer.results == [("a", 11, "partial"), ("b", 11, *of_other_key), ("a", 21)]


def test_a_throttle_is_complete_again_after_a_pause() -> None:
    consumer = Consumer(STAGES["throttle"])
    consumer.report("a", 0, lost(0, 0))
    for at in (2, 4, 6, 9):
        consumer.publish("a", at, at)
    assert consumer.results == [("a", 2, "partial"), ("a", 6, "partial"), ("a", 9)]


def test_by_default_empty_windows_are_missing_only_before_the_first_event_of_a_key() -> None:
    consumer = Consumer(lambda pipe: sums(pipe.tumbling_window("1s", aggregate=mf.count(), empty=True)))
    consumer.publish("a", 0, key="old")
    consumer.report("a", 1, lost(1, 1))
    consumer.publish("a", 15, key="new")
    consumer.clock("a", 31)
    assert consumer.results[1:] == [("new", 1, "partial"), ("old", 0), ("new", 0), ("old", 0)]


def test_a_state_that_has_expired_during_a_gap_taints_the_backlog() -> None:
    consumer = Consumer(lambda pipe: pipe.distinct(expire="3s"))
    for at in (0, 3):
        consumer.publish("a", at)
    consumer.clock("other", 12 * DAY)
    consumer.publish("a", 12 * DAY, time=5, bounded=True)
    assert consumer.results == [("a", 1), ("a", 1, "partial")]


def test_a_late_event_taints_an_expiring_state_for_as_long_as_that_lives() -> None:
    consumer = Consumer(lambda pipe: pipe.take(100, expire="3s"))
    for at in (0, 3, 6):
        consumer.publish("a", at)
    consumer.report("a", 6, Report().gap(Gap("late", START + S, START + S)))
    for at in (9, 20, 21):
        consumer.publish("a", at)
    assert consumer.results[3:] == [("a", 1, "partial"), ("a", 1), ("a", 1)]


def test_a_new_state_is_not_tainted_by_a_late_event_of_an_expired_one() -> None:
    consumer = Consumer(lambda pipe: pipe.take(100, expire="3s"))
    consumer.publish("a", 0)
    consumer.report("a", 6, Report().gap(Gap("late", START + S, START + S)))
    for at in (20, 21):
        consumer.publish("a", at)
    assert consumer.results == [("a", 1)] * 3


def test_a_missing_event_would_have_extended_the_empty_windows_of_its_key() -> None:
    consumer = Consumer(
        lambda pipe: sums(pipe.tumbling_window("1s", aggregate=mf.count(), empty=True, expire="12s"))
    )
    consumer.publish("a", 0)
    consumer.report("a", 5, lost(5, 5))
    consumer.publish("a", 20)
    consumer.clock("a", 31)
    assert consumer.results == [("a", 1, "partial"), ("a", 0, "partial"), ("a", 1)]


def test_a_missing_event_may_have_set_a_timer_for_any_time_until_its_gap_is_accepted() -> None:
    def remind(state: KeyState[int], delay_s: int) -> None:
        state.value = 1
        state.set_timer(state.time + delay_s * S)

    consumer = Consumer(lambda pipe: sums(pipe.process(remind, 0, on_timer=ring)))
    consumer.report("a", 0, lost(0, 0))
    for at in (1, DAY, 2 * DAY):
        for writer in "ab":
            consumer.publish(writer, at)
            consumer.clock(writer, at + 20)
        if at == DAY:
            accept_gaps(consumer.graph, START + at * S)
    assert consumer.results[2:] == [("a", 1, "partial"), ("b", 1), ("a", 1), ("b", 1)]


@pytest.mark.parametrize("is_gap_first", [True, False])
def test_a_timer_is_tainted_for_the_gap_of_any_writer_of_its_key(is_gap_first: bool) -> None:
    def add(state: KeyState[int], value: int) -> None:
        if not state.value:
            state.set_timer(state.time + 10 * S)
        state.value += value

    consumer = Consumer(lambda pipe: pipe.process(add, 0, on_timer=ring))
    consumer.publish("a", 0, key="shared")
    if is_gap_first:
        consumer.report("a", 5, lost(1, 2))
    consumer.publish("b", 5, key="shared")
    if not is_gap_first:
        consumer.report("a", 5, lost(1, 2))
    for writer in "ab":
        consumer.clock(writer, 20)
    assert consumer.results == [("shared", 2, "partial")]
