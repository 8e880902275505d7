"""One producer's clock, keys or rate do not change the results of the other producers of an operator."""

from collections import Counter
from collections.abc import Callable, Iterator
from random import Random
from typing import Any

import pytest

import meshfold as mf
from meshfold.core import KeyState, ManualClock
from meshfold.core.sensors import ChangeFilter
from meshfold_native import Report, producer_faults, push_progress, set_storage_time

pytestmark = pytest.mark.slow_variants

S = 10**9
START = 1_800_000_000 * S
YEAR = 365 * 86_400 * S
IN, OTHER, OUT = (mf.route(f"fleet/test/{name}", int) for name in ("in", "other", "out"))


class Reader:
    """A graph with one operator, which gets the events of remote producers."""

    def __init__(self, build: Callable[[mf.Graph], mf.Pipeline[Any]]) -> None:
        self.clock = ManualClock(START)
        self.results: list[tuple[str | None, int, int]] = []
        self.faults: set[tuple[str, str]] = set()
        self._build = build
        self._producers: dict[str, mf.Graph] = {}
        self._open()

    def _open(self) -> None:
        self.graph = mf.Graph(name="reader", clock=self.clock)
        self.graph.observe(OUT, lambda event: self.results.append((event.key, event.time, event.value)))
        self.operator = self._build(self.graph).into(OUT)

    def restart(self) -> None:
        state = self.operator.checkpoint()
        self._open()
        self.operator.restore(state)

    def publish(self, name: str, time: int, key: str | None = None, route: mf.Route[int] = IN) -> None:
        if name not in self._producers:
            self._producers[name] = mf.Graph(name=name, clock=self.clock)
        producer = self._producers[name]
        with producer.links.tap(route) as tap:
            producer.publish(route, 1, time=time, key=key or name)
            batch = tap.drain()
        assert batch is not None
        inlet = self.graph.links.inlet(route)
        inlet.push(batch.meta, batch.payload, producer=batch.producer, incarnation=batch.incarnation)
        names = {graph.producer: name for name, graph in self._producers.items()}
        self.faults |= {(names[tag], kind) for tag, _, kind in producer_faults(self.graph, 0)}

    def wait(self, seconds: float) -> None:
        self.clock.advance(seconds)
        self.graph.advance()

    def results_of(self, key: str) -> list[tuple[int, int]]:
        return [(time, value) for own, time, value in self.results if own == key]


def counted(values: mf.Pipeline[Any], **options: Any) -> mf.Pipeline[Any]:
    return values.tumbling_window("10s", aggregate=mf.count(), idle="10s", **options)


def merged(graph: mf.Graph) -> mf.Pipeline[Any]:
    graph.connect(IN, OTHER)
    return counted(graph.pipe(OTHER))


def count_until_timer(state: KeyState[tuple[int, ...]], _: int) -> None:
    state.value += (state.time,)
    state.set_timer(-(-state.time // (10 * S)) * 10 * S)


def emit_count(state: KeyState[tuple[int, ...]]) -> Iterator[int]:
    yield sum(time <= state.time for time in state.value)
    state.value = tuple(time for time in state.value if time > state.time)


def extend_tour(state: KeyState[int], _: int) -> None:
    state.value += 1
    state.cancel_timer()
    state.set_timer(state.time + 5 * S)


def end_tour(state: KeyState[int]) -> Iterator[int]:
    yield state.value
    state.clear()


OPERATORS: dict[str, Callable[[mf.Graph], mf.Pipeline[Any]]] = {
    "window": lambda graph: counted(graph.pipe(IN)),
    "ahead_max": lambda graph: counted(graph.pipe(IN), ahead_max="5s"),
    "filter": lambda graph: counted(graph.pipe(IN).filter(mf.value > 0)),
    "two windows": lambda graph: counted(counted(graph.pipe(IN))),
    "session": lambda graph: graph.pipe(IN).session_window("1s", aggregate=mf.count(), idle="10s"),
    "process": lambda graph: graph.pipe(IN).process(count_until_timer, (), on_timer=emit_count, idle="10s"),
    "join": lambda graph: counted(graph.pipe(IN).interval_join(IN, "1s", idle="10s")),
    "merged": merged,
}
#: The offset from `START` that a clock shows after some nanoseconds, and the fault that is reported.
CLOCKS: dict[str, tuple[Callable[[int], int], str | None]] = {
    "stuck": (lambda elapsed: 0, None),
    "crawls": (lambda elapsed: elapsed // S, None),
    "slow": (lambda elapsed: elapsed * 3 // 4, None),
    "backwards": (lambda elapsed: -elapsed, None),
    "1970": (lambda elapsed: 2 * elapsed - START, None),
    "next year": (lambda elapsed: elapsed + YEAR, "ahead"),
    "jumps": (lambda elapsed: elapsed + YEAR * (70 * S < elapsed < 120 * S), "ahead"),
    "fast": (lambda elapsed: max(elapsed, 2 * elapsed - 10 * S), "ahead"),
    "gains 40 s": (lambda elapsed: elapsed + 40 * S * (elapsed > 20 * S), None),
    "extremes": (lambda elapsed: (2**63 - 1) * (-1) ** (elapsed // (2 * S)) - START, None),
}


def drive(operator: str, clock: Callable[[int], int] | None, *, restarts: bool) -> Reader:
    """The bad producer is the first to publish. The honest one is parked for 40 of the 200 seconds."""
    reader = Reader(OPERATORS[operator])
    for second in range(0, 200, 2):
        if clock is not None:
            reader.publish("bad", START + clock(second * S))
        if second >= 4 and not 60 <= second < 100:
            reader.publish("honest", START + second * S)
        reader.wait(2)
        if restarts and second % 8 == 6:
            reader.restart()
    return reader


@pytest.mark.parametrize("clock", CLOCKS)
@pytest.mark.parametrize("operator", OPERATORS)
def test_a_wrong_clock_changes_no_result_of_another_producer(operator: str, clock: str) -> None:
    offset, fault = CLOCKS[clock]
    expected = drive(operator, None, restarts=False).results_of("honest")
    for restarts in (False, True):
        reader = drive(operator, offset, restarts=restarts)
        results = reader.results_of("honest")
        assert results == expected[: len(results)]
        assert results[-1][0] >= START + 170 * S
        assert {name for name, _ in reader.faults} <= {"bad"}
        assert fault is None or ("bad", fault) in reader.faults


def test_a_producer_that_catches_up_is_waited_for() -> None:
    reader = Reader(OPERATORS["window"])
    for second in range(100):
        reader.publish("backlog", START + min(second, 5 * second - 300) * S)
        reader.publish("live", START + second * S)
        reader.wait(1)
    assert (reader.operator.counters.dropped, reader.faults) == ({}, set())


FLEET = mf.route("{vehicle}/test/in", int)
#: The name and the event time with which a malicious device publishes in each second.
HOLDS: dict[str, Callable[[int], tuple[str, int]]] = {
    "endless backlog": lambda second: ("bad", START - int(YEAR * 0.99**second)),
    "new producers": lambda second: (f"bad {second // 5}", START),
}


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("hold", HOLDS)
def test_a_device_holds_back_only_its_own_keys(hold: str, restarts: bool) -> None:
    reader = Reader(lambda graph: counted(graph.pipe(FLEET)))
    for second in range(400):
        reader.publish(*HOLDS[hold](second), route=FLEET.of("bad"))
        reader.publish("honest", START + second * S, route=FLEET.of("honest"))
        reader.wait(1)
        if restarts and second % 50 == 49:
            reader.restart()
    assert [value for _, value in reader.results_of("honest")][1:31] == [10] * 30


@pytest.mark.slow
def test_invented_producers_do_not_outvote_delayed_devices() -> None:
    reader = Reader(lambda graph: counted(graph.pipe(FLEET)))
    for second in range(400):
        for name in ("a", "b"):
            reader.publish(name, START + (second - 25) * S, route=FLEET.of(name))
        for number in range(3):
            reader.publish(f"bad {number}", START + second * S, route=FLEET.of("bad"))
        reader.wait(1)
    assert (reader.operator.counters.dropped, reader.faults) == ({}, set())


def test_a_recording_needs_no_present_times() -> None:
    reader = Reader(OPERATORS["window"])
    reader.publish("retired", START - YEAR)
    for second in range(61):
        reader.publish("a", START - YEAR + second * S)
        reader.wait(1)
    assert ([value for _, value in reader.results_of("a")], reader.faults) == ([10] * 6, set())


def test_the_timers_of_a_clock_with_an_offset_fire_between_its_events() -> None:
    reader = Reader(lambda graph: graph.pipe(IN).process(extend_tour, 0, on_timer=end_tour))
    for second in (0, 1, 10, 11, 12, 30):
        reader.publish("truck", START + (3600 + second) * S)
    assert [count for _, count in reader.results_of("truck")] == [2, 3]


def test_a_timer_fires_between_the_windows_that_a_returning_origin_releases() -> None:
    reader = Reader(lambda graph: counted(graph.pipe(IN)).process(extend_tour, 0, on_timer=end_tour))
    reader.publish("offline", START - 100 * S, key="hall")
    for second in (-100, -50, 0):
        reader.publish("active", START + second * S, key="hall")
    reader.publish("offline", START, key="hall")
    assert [count for _, count in reader.results_of("hall")] == [1, 1]


def test_a_report_of_a_wrong_clock_that_is_stored_after_an_outage_makes_no_event_late() -> None:
    reader = Reader(OPERATORS["window"])

    def report(stored_s: int, clock_s: int) -> None:
        set_storage_time(reader.graph, START + stored_s * S)
        producer = mf.Graph(name="truck").producer
        push_progress(
            reader.graph, IN, Report().clock(START + clock_s * S, 0).encode(), producer, IN.addr.tag
        )

    report(0, 3600)
    report(5000, 3660)
    reader.publish("truck", START + 100 * S)
    report(5001, 5001)
    assert reader.results_of("truck") == [(START + 110 * S - 1, 1)]


def test_a_producer_recovers_from_a_wrong_date() -> None:
    reader = Reader(OPERATORS["window"])
    for second in range(31):
        reader.publish("a", START + second * S + YEAR * (second == 5))
        reader.wait(1)
    assert ([value for _, value in reader.results_of("a")], reader.faults) == ([9, 10, 10], {("a", "ahead")})


@pytest.mark.parametrize("clock", ["stuck", "crawls", "backwards", "next year", "jumps"])
def test_a_wrong_clock_neither_holds_nor_drops_events_in_a_merge_by_time(clock: str) -> None:
    ordered = mf.route("fleet/test/ordered", int)
    reader = Reader(lambda graph: graph.pipe(ordered).map(mf.value))
    reader.graph.shapes.fan_in([IN, OTHER], ordered, order="timestamp", wait="3s")
    seconds = [*range(60), *range(100, 150)]
    for second in range(150):
        reader.publish("bad", START + CLOCKS[clock][0](second * S), route=OTHER)
        if second in seconds:
            reader.publish("honest", START + second * S)
        reader.wait(1)
    assert [(time - START) // S for time, _ in reader.results_of("honest")] == seconds


@pytest.mark.parametrize(
    "count", [(mf.count(),), (lambda count, _: count + 1, 0)], ids=["aggregate", "function"]
)
def test_a_producer_with_too_many_keys_evicts_only_its_own(count: tuple[Any, ...]) -> None:
    reader = Reader(lambda graph: graph.pipe(IN).scan(*count, keys_max=10))
    random = Random(1)
    counts = Counter[str]()
    for step in range(600):
        reader.publish("bad", START, f"bad {random.randrange(30)}")
        if step % 20 == 19:
            counts[key := f"honest {random.randrange(5)}"] += 1
            reader.publish("honest", START, key)
            assert reader.results[-1] == (key, START, counts[key])
        if step % 170 == 0:
            reader.restart()
    assert reader.faults == {("bad", "keys")}
    assert reader.operator.describe().stages[-1].gauges["keys"] == 10


KEYED: dict[str, Callable[[mf.Pipeline[Any, Any]], mf.Pipeline[Any, Any]]] = {
    "take": lambda pipe: pipe.take(1, keys_max=10),
    "filter": lambda pipe: pipe.filter(ChangeFilter(1), keys_max=10),
    "hysteresis": lambda pipe: pipe.hysteresis(0, 0, keys_max=10).map(int),
}


@pytest.mark.parametrize("stage", KEYED)
def test_invented_keys_do_not_make_a_stage_pass_a_value_of_another_producer_again(stage: str) -> None:
    reader = Reader(lambda graph: KEYED[stage](graph.pipe(IN)))
    for step in range(10):
        reader.publish("honest", START, "honest")
        for number in range(20):
            reader.publish("bad", START, f"bad {step} {number}")
    assert len(reader.results_of("honest")) == 1
    assert reader.faults == {("bad", "keys")}


BUFFERS: dict[str, Callable[[mf.Graph], mf.Pipeline[Any]]] = {
    "window": lambda graph: graph.pipe(IN).tumbling_window("10s", aggregate=len, items_max=10),
    "session": lambda graph: graph.pipe(IN).session_window("10s", aggregate=len, items_max=10),
    "join": lambda graph: graph.pipe(IN).interval_join(OTHER, "1s", min, items_max=10),
}


@pytest.mark.parametrize("operator", BUFFERS)
def test_a_producer_that_fills_a_buffer_leaves_the_others_their_share(operator: str) -> None:
    reader = Reader(BUFFERS[operator])
    for _ in range(4):
        for _ in range(20):
            reader.publish("bad", START)
        reader.publish("honest", START)
        reader.restart()
    reader.publish("honest", START, route=OTHER)
    reader.graph.finish()
    assert sum(value for _, value in reader.results_of("honest")) == 4
    assert reader.faults == {("bad", "items")}
