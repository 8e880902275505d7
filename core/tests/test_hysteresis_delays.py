"""The delays of `hysteresis` are measured in event time, however often a sensor reports."""

from collections.abc import Iterator
from random import Random
from typing import Any

import pytest

import meshfold as mf
from core.tests.test_gaps import IN, OUT, START, Consumer, S, lost
from meshfold.core import ManualClock, event_time
from meshfold.core.errors import WiringError

LOW, HIGH = 2, 5


def alarms(pipe: mf.Pipeline[int, Any], high_s: int = 3, low_s: int = 0) -> mf.Pipeline[Any, Any]:
    """Return the second of each change, negated if the state has become false."""
    states = pipe.hysteresis(LOW, HIGH, high_for=f"{high_s}s", low_for=f"{low_s}s")
    return states.map((2 * mf.value - 1) * ((event_time - START) // S))


def changes(each_second: list[int], high_s: int, low_s: int) -> Iterator[int]:
    """The same for a signal that begins in second 1, by looking back from each second."""
    is_on = None
    for now in range(len(each_second)):
        states = [] if is_on is not None or (each_second[0] >= HIGH and not high_s) else [False]
        for state, delay_s in ((True, high_s), (False, low_s)):
            past = each_second[now - delay_s : now] if now >= delay_s > 0 else []
            if past and all(value >= HIGH if state else value <= LOW for value in past):
                states.append(state)
        states += [True] * (each_second[now] >= HIGH and not high_s)
        states += [False] * (each_second[now] <= LOW and not low_s)
        for state in states:
            if state != is_on:
                is_on = state
                yield now + 1 if state else -(now + 1)


@pytest.mark.seeds(range(12), new=100)
def test_a_sensor_that_reports_only_changes_has_the_alarms_of_a_polled_one(seed: int) -> None:
    dice = Random(seed)
    high_s, low_s = dice.choice(((3, 0), (0, 2), (2, 4), (1, 1)))
    signal = [value for _ in range(12) for value in [dice.choice((1, 2, 3, 5, 6))] * dice.randint(1, 5)]
    signal += signal[-1:] * 5
    readings = {
        "polled": [*enumerate(signal, 1)],
        "on change": [(at, now) for at, now in enumerate(signal, 1) if at == 1 or now != signal[at - 2]],
    }
    seen: dict[str | None, list[int]] = {key: [] for key in readings}
    with mf.Graph(clock=ManualClock(START + 100 * S)) as graph:
        graph.observe(OUT, lambda event: seen[event.key].append(event.value))
        alarms(graph.pipe(IN), high_s, low_s).into(OUT)
        for at, key, value in sorted((at, own, now) for own, rows in readings.items() for at, now in rows):
            graph.publish(IN, value, key=key, time=START + at * S)
        graph.finish()
    assert seen == {key: [*changes(signal, high_s, low_s)] for key in readings}


def test_a_timer_of_an_earlier_stage_does_not_overtake_a_delay_that_ends_with_it() -> None:
    clock = ManualClock(START)
    seen: list[bool] = []
    with mf.Graph(clock=clock) as graph:
        graph.pipe(IN).debounce("1s").hysteresis(LOW, HIGH, high_for="2s").observe(seen.append)
        graph.publish(IN, 9)
        clock.advance(1)
        graph.advance()
        clock.advance(0.5)
        graph.publish(IN, 0)
        clock.advance(5)
        graph.advance()
    assert seen == [False, True, False]


def test_the_clock_of_a_graph_ends_a_delay_without_another_event() -> None:
    clock = ManualClock(START + S)
    seen: list[int] = []
    with mf.Graph(clock=clock) as graph:
        alarms(graph.pipe(IN), 3, 1).observe(seen.append)
        for value, seconds, expected in ((6, 2, [-1]), (6, 1, [-1, 4]), (1, 9, [-1, 4, -5])):
            graph.publish(IN, value)
            clock.advance(seconds)
            graph.advance()
            assert seen == expected


def test_the_reported_clock_of_a_quiet_writer_ends_a_delay() -> None:
    consumer = Consumer(alarms)
    consumer.publish("a", 1, 6)
    consumer.clock("a", 3)
    assert consumer.results == [("a", -1)]
    consumer.clock("a", 5)
    assert consumer.results == [("a", -1), ("a", 4)]


def test_an_alarm_is_tainted_if_a_lost_event_may_have_cancelled_it() -> None:
    consumer = Consumer(alarms)
    consumer.publish("a", 1, 6)
    consumer.report("a", 2, lost(2, 2))
    for at, value in ((20, 1), (21, 6), (30, 1)):
        consumer.publish("a", at, value)
    assert consumer.results == [("a", -1), ("a", 4, "partial"), ("a", -20, "partial"), ("a", 24), ("a", -30)]


@pytest.mark.parametrize("delay", ["-1s", "soon"])
def test_a_delay_must_be_a_duration(delay: str) -> None:
    with mf.Graph() as graph, pytest.raises(WiringError, match="high_for"):
        graph.pipe(IN).hysteresis(LOW, HIGH, high_for=delay)
