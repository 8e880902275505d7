"""Operators that reduce the rate of a route, restore its order, or repair its taints."""

import threading
from typing import Any

import pytest

from meshfold.core import Graph, ManualClock, Schema, Taint, WiringError, count, mean, route, sum_

IN = route("pace", "test", "in", schema=Schema.int())
OUT = route("pace", "test", "out", schema=Schema.int())
PULSE = route("pace", "test", "pulse", schema=Schema.bool())
LATE = route("pace", "test", "late", schema=Schema.int())
AUX = route("pace", "test", "aux", schema=Schema.int())


def timed() -> tuple[Graph, ManualClock]:
    clock = ManualClock(10**9)
    return Graph(clock=clock, seed=1), clock


def values(graph: Graph) -> list[int]:
    return [event.value for event in graph.replay(OUT).events]


@pytest.mark.covers("M20")
def test_debounce_gives_the_last_value_after_silence_and_counts_the_others() -> None:
    graph, clock = timed()
    installed = graph.pipe(IN).debounce(1.0).into(OUT)
    for item in (1, 2, 3):
        graph.publish(IN, item)
        clock.advance(0.5)
        graph.advance()
    assert values(graph) == []
    assert installed.counters.pending == 1
    clock.advance(0.5)
    graph.advance()
    assert values(graph) == [3]
    latest = graph.latest(OUT)
    assert latest is not None
    assert latest.taints == ["DELIVERY_SAMPLED"]
    counters = installed.counters
    assert (counters.delivered, counters.dropped, counters.unexplained) == (1, {"sampled": 2}, 0)


def test_what_was_due_before_an_event_comes_before_it_without_any_other_clock() -> None:
    graph, clock = timed()
    graph.pipe(IN).debounce(1.0).into(OUT)
    graph.publish(IN, 1)
    clock.advance(5.0)
    graph.publish(IN, 2)
    assert values(graph) == [1]


@pytest.mark.covers("M20")
def test_throttle_lets_the_first_pass_and_taints_the_next() -> None:
    graph, clock = timed()
    installed = graph.pipe(IN).throttle(1.0).into(OUT)
    for item in range(4):
        graph.publish(IN, item)
        clock.advance(0.4)
    assert values(graph) == [0, 3]
    assert [event.taints for event in graph.replay(OUT).events] == [[], ["DELIVERY_SAMPLED"]]
    assert installed.counters.dropped == {"sampled": 2}


@pytest.mark.covers("M20")
def test_sample_gives_the_newest_at_each_beat_or_pulse_and_nothing_twice() -> None:
    graph, clock = timed()
    graph.pipe(IN).sample(1.0).into(OUT)
    graph.publish(IN, 1)
    graph.publish(IN, 2)
    clock.advance(1.0)
    graph.advance()
    clock.advance(1.0)
    graph.advance()
    assert values(graph) == [2]
    pulsed: list[int] = []
    graph.pipe(IN).sample(trigger=PULSE).observe(pulsed.append)
    graph.publish(PULSE, True)
    graph.publish(IN, 3)
    graph.publish(IN, 4)
    graph.publish(PULSE, True)
    graph.publish(PULSE, True)
    assert pulsed == [4]
    with pytest.raises(WiringError, match="either an interval or a trigger"):
        graph.pipe(IN).sample()


@pytest.mark.parametrize("kind", ["debounce", "throttle", "sample", "coalesce_latest"])
@pytest.mark.parametrize("hours", [-1, 1, 24 * 365])
def test_setting_the_wall_clock_changes_no_duration(kind: str, hours: int) -> None:
    def results(step: int) -> list[int]:
        graph, clock = timed()
        getattr(graph.pipe(IN), kind)(1.0).into(OUT)
        graph.flow.retain(OUT, history=100)
        for item in range(30):
            if item == 7:
                clock.set_wall(clock.now()[0] + step * 3600 * 10**9)
            graph.publish(IN, item)
            clock.advance(0.3 if item % 5 else 1.2)
            graph.advance()
        return values(graph)

    assert len(results(0)) > 5
    assert results(hours) == results(0)


ON_EVENT_TIME: dict[str, Any] = {
    "windows": lambda graph: graph.pipe(IN).tumbling_window("1s", aggregate=count()).into(OUT),
    "windows that slide": lambda graph: (
        graph.pipe(IN).hopping_window("2s", "1s", out_of_orderness="1s", aggregate=count()).into(OUT)
    ),
    "sessions": lambda graph: graph.pipe(IN).session_window("1s", aggregate=count()).into(OUT),
    "interval join": lambda graph: (
        graph.pipe(IN).interval_join(IN, "500ms", lambda a, b: a + b, unsafe_cross=True).into(OUT)
    ),
    "fan in": lambda graph: graph.shapes.fan_in([IN, AUX], OUT, order="timestamp", wait=1.0),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", ON_EVENT_TIME)
@pytest.mark.parametrize("at_once", [False, True])
def test_event_time_begins_anew_when_the_clock_that_dates_events_is_set_back(
    name: str, at_once: bool
) -> None:
    def results(step: int) -> tuple[list[int], int]:
        graph, clock = timed()
        clock.set_wall(10**18)
        installed = ON_EVENT_TIME[name](graph)
        out: list[int] = []
        graph.observe(OUT, lambda event: out.append(event.value))
        for item in range(40):
            if item == 20:
                clock.set_wall(clock.now()[0] - step * 3600 * 10**9)
            if at_once:
                graph.publish_many(IN, [item] * 20)
            else:
                graph.publish(IN, item)
            clock.advance(0.3 if item % 5 else 1.2)
            graph.advance()
        return out, sum(installed.counters.dropped.values())

    usual, lost = results(0)
    assert (len(usual) > 5, lost) == (True, 0)
    for hours in (1, 24 * 365):
        out, lost = results(hours)
        # The window in which it was set ends early, and another one begins.
        assert abs(len(out) - len(usual)) <= len(usual) // 10 + 2
        assert lost == 0


@pytest.mark.parametrize("name", ON_EVENT_TIME)
def test_event_time_begins_anew_when_the_clock_was_set_back_between_two_lives(name: str) -> None:
    state: Any = None
    for hours in (1, 0):
        graph, clock = timed()
        clock.set_wall(10**18 + hours * 3600 * 10**9)
        operator = ON_EVENT_TIME[name](graph)
        if state is not None:
            operator.restore(state)
        for item in range(20):
            graph.publish(IN, item)
            clock.advance(1.5)
            graph.advance()
        assert graph.flow.published(OUT) > 15
        assert operator.counters.dropped == {}
        state = operator.checkpoint()


def test_times_that_are_not_those_of_this_clock_do_not_begin_anew_with_it() -> None:
    graph, clock = timed()
    clock.set_wall(10**18)
    operator = graph.pipe(IN).tumbling_window("1s", aggregate=count()).into(OUT)
    graph.flow.retain(OUT, history=100)
    # Another clock was right all along.
    for second in range(10):
        if second == 5:
            clock.set_wall(10**18 - 3600 * 10**9)
        graph.publish(IN, second, time=10**18 - (3600 - second) * 10**9)
    assert values(graph) == [1] * 9
    # A recording that comes late is late.
    graph.publish(IN, 0, time=10**9)
    assert operator.counters.dropped == {"late": 1}


@pytest.mark.parametrize("kind", ["debounce", "throttle", "sample", "coalesce_latest"])
def test_a_state_of_a_machine_whose_clock_was_ahead_holds_nothing_up(kind: str) -> None:
    graph = Graph(clock=ManualClock(10**18))
    before = getattr(graph.pipe(IN), kind)(1.0).into(OUT)
    graph.publish(IN, 1)
    # It starts again without a battery for its clock: in 1970.
    later, clock = timed()
    getattr(later.pipe(IN), kind)(1.0).into(OUT).restore(before.checkpoint())
    clock.advance(1.1)
    later.advance()
    later.publish(IN, 2)
    clock.advance(1.1)
    later.advance()
    assert values(later)[-1] == 2


@pytest.mark.covers("M41")
def test_coalesce_gives_the_newest_of_each_window_and_counts_the_rest() -> None:
    graph, clock = timed()
    installed = graph.pipe(IN).coalesce_latest(0.01).into(OUT)
    for item in range(10):
        graph.publish(IN, item)
    clock.advance(0.01)
    graph.advance()
    assert values(graph) == [9]
    latest = graph.latest(OUT)
    assert latest is not None
    assert latest.taints == ["DELIVERY_COALESCED"]
    assert installed.counters.dropped == {"coalesced": 9}


def test_a_graph_on_the_system_clock_tells_its_operators_the_time_by_itself() -> None:
    graph = Graph()
    done = threading.Event()
    graph.pipe(IN).debounce(0.02).observe(lambda _: done.set())
    graph.publish(IN, 1)
    assert done.wait(30)


def test_reduce_gives_the_state_when_asked_and_only_if_it_changed() -> None:
    graph = Graph()
    seen: list[int] = []
    graph.pipe(IN).reduce(lambda state, item: state + item, 0, trigger=PULSE).observe(seen.append)
    native: list[float] = []
    graph.pipe(IN).reduce(sum_(), trigger=PULSE).observe(native.append)
    graph.publish(PULSE, True)
    graph.publish_many(IN, [1, 2, 3])
    graph.publish(PULSE, True)
    graph.publish(PULSE, True)
    assert seen == native == [6]


@pytest.mark.covers("M20")
def test_scan_hysteresis_and_flat_map() -> None:
    graph = Graph()
    scanned: list[Any] = []
    none: list[int] = []
    graph.pipe(IN).scan(lambda state, item: [*state, item], none).observe(scanned.append)
    switched: list[bool] = []
    graph.pipe(IN).hysteresis(2, 4).observe(switched.append)
    spread: list[Any] = []
    graph.pipe(IN).flat_map(range).distinct().map(mean(2)).observe(spread.append)
    graph.publish_many(IN, [3, 4, 3, 2])
    assert scanned[-1] == [3, 4, 3, 2]
    assert switched == [False, True, False]
    assert spread == [0.0, 0.5, 1.5, 1.0, 0.5, 1.5, 2.5, 1.5, 0.5, 1.5, 1.0, 0.5]


@pytest.mark.covers("M95")
def test_a_repair_clears_what_it_proves_and_leaves_a_note_with_each_event() -> None:
    graph = Graph()
    time: dict[str, Any] = {"cleared": [Taint.TIME_UNKNOWN], "added": [Taint.TIME_REPAIRED], "by": "ntp-7"}
    graph.pipe(IN).repair("time", proof="offset 3 ms", **time).into(OUT)
    graph.publish(IN, 1, taints=[Taint.TIME_UNKNOWN, Taint.ORDER_POSSIBLY_OUT_OF_ORDER])
    graph.publish(IN, 2)
    first, second = graph.replay(OUT).events
    assert first.taints == ["TIME_REPAIRED", "ORDER_POSSIBLY_OUT_OF_ORDER"]
    assert first.guards == ["repaired TIME_UNKNOWN by ntp-7: offset 3 ms"]
    assert (second.taints, second.guards) == ([], [])


@pytest.mark.parametrize(
    ("domain", "cleared", "added", "proof", "why"),
    [
        ("time", [Taint.TIME_UNKNOWN], [Taint.TIME_REPAIRED], " ", "needs a proof"),
        ("determinism", [Taint.DET_NONREPLAYABLE], [], "p", "never be removed"),
        ("trust", [Taint.TRUST_TAMPER_SUSPECT], [], "p", "never be removed"),
        ("time", [Taint.ORDER_POSSIBLY_OUT_OF_ORDER], [], "p", "add taints of time"),
        ("time", [Taint.TIME_UNKNOWN], [], "p", "adds TIME_REPAIRED"),
        ("trust", [Taint.TRUST_UNVERIFIED], [], "p", "cannot be repaired"),
        ("banana", [Taint.TIME_UNKNOWN], [], "p", "unknown domain"),
        ("time", ["BANANA"], [], "p", "unknown taint"),
    ],
)
@pytest.mark.covers("M95")
def test_a_repair_that_is_not_licensed_is_refused_before_anything_is_emitted(
    domain: str, cleared: list[str], added: list[str], proof: str, why: str
) -> None:
    graph = Graph()
    graph.publish(IN, 1, taints=[Taint.TIME_UNKNOWN])
    with pytest.raises(WiringError, match=why):
        graph.pipe(IN).repair(domain, cleared=cleared, added=added, proof=proof, by="me").into(OUT)
    assert graph.flow.published(OUT) == 0
    assert graph.operators() == []


def test_a_gap_holds_what_follows_it_as_long_as_it_was_told_and_no_other_producer_up() -> None:
    clock = ManualClock(10**18)

    def begin() -> tuple[Graph, Any, Any]:
        graph = Graph(clock=clock)
        return graph, graph.pipe(IN).resequence(wait=2.0).observe(out.append), graph.links.inlet(IN)

    def push(*numbers: int) -> None:
        for number in numbers:
            lot = lots[number]
            inlet.push(
                bytes(lot.meta), bytes(lot.payload), producer=lot.producer, incarnation=lot.incarnation
            )

    lots: dict[int, Any] = {}
    for name, first in (("left", 0), ("right", 100)):
        producer = Graph(name=name, clock=clock)
        tap = producer.links.tap(IN)
        for number in range(first, first + 10):
            producer.publish(IN, number)
            lots[number] = tap.drain()
    out: list[int] = []
    graph, operator, inlet = begin()
    push(0, 100, 2, 3, 5)  # 1 and 4 are missing
    clock.advance(1.0)
    push(102, 7)  # 101 and 6 are, too
    graph.advance()
    assert out == [0, 100]
    state = operator.checkpoint()
    clock.advance(1.0)
    graph.advance()
    assert out == [0, 100, 2, 3, 5]
    clock.advance(1.0)
    graph.advance()
    assert out[5:] == [102, 7]
    # Another process waits for the rest of the time.
    out.clear()
    graph, operator, inlet = begin()
    operator.restore(state)
    graph.advance()
    assert sorted(out) == [2, 3, 5, 7, 102]
    push(8, 103)
    assert out[5:] == [8, 103]


@pytest.mark.slow
def test_what_waits_in_great_numbers_is_not_looked_through_for_each_event() -> None:
    # Quadratic work would take minutes.
    count = 60_000
    out = list[int]()
    graph, clock = timed()
    operator = graph.shapes.quorum([IN, AUX], OUT, threshold=2, timeout=9.0, by="key")
    graph.pipe(OUT).observe(out.append)
    for number in range(count):
        graph.publish(IN, number, key=str(number))
    graph.publish(AUX, -1, key="7")
    assert out == [-1]
    clock.advance(9.0)
    graph.advance()
    assert operator.counters.dropped == {"expired": count - 1}
