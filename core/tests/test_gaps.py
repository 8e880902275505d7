"""What writers state about their origins: clocks, backlogs and gaps."""

from collections.abc import Callable, Iterator
from random import Random
from typing import Any

import pytest

import meshfold as mf
from meshfold.core import KeyState, ManualClock, increase, time_weighted_mean
from meshfold.core.sensors import ChangeFilter, ThresholdFilter
from meshfold_native import (
    STORE_PRODUCER,
    Gap,
    Report,
    accept_gaps,
    batch_events,
    push_events,
    push_progress,
    set_batch_origins,
    set_storage_time,
    shed_state,
    take_gaps,
    waiting_origins,
)

S = 10**9
DAY = 86_400
START = 20_000 * DAY * S
UNBOUNDED = 2**63 - 1
IN, TABLE, OUT = (mf.route(f"gaps/test/{name}", int) for name in ("in", "table", "out"))
Build = Callable[[mf.Pipeline[int, Any]], mf.Pipeline[Any, Any]]


class Consumer:
    """A graph with durable inputs that restarts from a checkpoint after each. Times are in seconds."""

    def __init__(self, build: Build) -> None:
        #: the key, the value and the taints for state
        self.results: list[tuple[Any, ...]] = []
        self.causes: list[str] = []
        self._build = build
        self._writers: dict[str, mf.Graph] = {}
        self._open()

    def _open(self) -> None:
        self.graph = mf.Graph(name="reader", clock=ManualClock(START))
        self.graph.observe(OUT, self._record)
        self.operator = self._build(self.graph.pipe(IN)).into(OUT)

    def _record(self, event: mf.Event[int]) -> None:
        marks = (taint.removeprefix("STATE_").lower() for taint in event.taints if taint.startswith("STATE_"))
        self.results.append((event.key, event.value, *marks))

    def _restart(self) -> None:
        self.causes += [gap.cause for *_, gap in take_gaps(self.graph) if not gap.is_filled]
        state = self.operator.checkpoint()
        self._open()
        self.operator.restore(state)

    def _writer(self, name: str) -> mf.Graph:
        return self._writers.setdefault(name, mf.Graph(name=name))

    def publish(
        self,
        writer: str,
        at: int,
        value: int = 1,
        *,
        key: str | None = None,
        time: int | None = None,
        r: mf.Route[int] = IN,
        bounded: bool = False,
    ) -> None:
        graph = self._writer(writer)
        with graph.links.tap(r) as tap:
            graph.publish(r, value, key=key or writer, time=START + (at if time is None else time) * S)
            batch = tap.drain()
        assert batch is not None
        meta = (
            batch.meta
            if time is None
            else set_batch_origins(batch.meta, "key", published_ns=START + at * S, bounded=bounded)
        )
        set_storage_time(self.graph, START + at * S)
        push_events(
            self.graph, r, batch_events(r, meta, batch.payload, batch.producer, batch.incarnation, (), None)
        )
        self._restart()

    def report(self, writer: str, at: int, report: Report, r: mf.Route[int] = IN) -> None:
        set_storage_time(self.graph, START + at * S)
        push_progress(self.graph, r, report.encode(), self._writer(writer).producer, r.addr.tag)
        self._restart()

    def unread(self, at: int, since: int | None) -> None:
        """State from which time on a replay has yet to read the events of several writers."""
        report = Report().unread(None if since is None else START + since * S, since is not None)
        set_storage_time(self.graph, START + at * S)
        push_progress(self.graph, IN, report.encode(), STORE_PRODUCER, IN.addr.tag)
        self._restart()

    def clock(self, writer: str, at: int, max_age: int | None = 0) -> None:
        self.report(writer, at, Report().clock(START + at * S, max_age))

    @property
    def state_bytes(self) -> int:
        return sum(map(len, self.operator.checkpoint()))


def sums(pipe: mf.Pipeline[Any, Any], width: str = "10s") -> mf.Pipeline[Any, Any]:
    return pipe.tumbling_window(width, aggregate=mf.sum_()).map(int)


def totals(pipe: mf.Pipeline[int, Any], width: str = "1d") -> mf.Pipeline[Any, Any]:
    return sums(pipe.key_by(lambda _: "all"), width)


def lost(since: int, until: int, **options: Any) -> Report:
    return Report().gap(Gap("lost", START + since * S, START + until * S, **options))


def set_timer(state: KeyState[int], value: int) -> None:
    state.value = value
    state.set_timer(state.time + 10 * S)


def ring(state: KeyState[int]) -> Iterator[int]:
    yield state.value
    state.clear()


TIMERS: dict[str, Build] = {
    "debounce": lambda pipe: pipe.debounce("10s"),
    "session": lambda pipe: pipe.session_window("10s", aggregate=max),
    "process": lambda pipe: pipe.process(set_timer, 0, on_timer=ring),
    "sorted process": lambda pipe: pipe.process(set_timer, 0, on_timer=ring, out_of_orderness="1s"),
}


@pytest.mark.parametrize("stage", TIMERS)
def test_a_timer_fires_early_after_the_publication_and_makes_nothing_late(stage: str) -> None:
    consumer = Consumer(TIMERS[stage])
    consumer.publish("a", 1000, 1, time=0)
    consumer.clock("a", 1009, None)
    consumer.clock("other", 1012, None)
    assert consumer.results == []
    consumer.clock("a", 1012, None)
    assert consumer.results == [("a", 1, "early")]
    consumer.publish("a", 2000, 2, time=5)
    consumer.publish("a", 2000, 3, time=50)
    consumer.publish("a", 2000, 4, time=100)
    assert consumer.results[1:] == [("a", 2, "early"), ("a", 3)]
    assert consumer.causes == []


def test_an_early_timer_does_not_overtake_a_value_that_waits_to_be_sorted() -> None:
    consumer = Consumer(lambda pipe: pipe.process(set_timer, 0, on_timer=ring, out_of_orderness="8s"))
    consumer.publish("a", 0, 1, time=0)
    consumer.publish("a", 5, 2, time=5)
    for at in (12, 20):
        consumer.clock("a", at, None)
    assert consumer.results == [("a", 2, "early")]


def test_a_state_does_not_expire_while_an_earlier_window_waits_for_a_new_writer() -> None:
    consumer = Consumer(lambda pipe: sums(pipe, "2s").scan(mf.sum_(), expire="3s").map(int))
    for writer, at in (("a", 1), ("a", 2), ("b", 3)):
        consumer.publish(writer, at, key="shared")
    for writer in "ab":
        consumer.clock(writer, 20)
    assert consumer.results == [("shared", 1), ("shared", 3)]


def test_a_value_of_an_unknown_writer_is_late_only_if_a_timer_has_fired_without_it() -> None:
    consumer = Consumer(TIMERS["process"])
    consumer.publish("a", 0, 1, key="shared")
    consumer.clock("a", 20)
    consumer.publish("b", 30, 2, key="shared", time=15)
    assert consumer.causes == []
    consumer.publish("c", 30, 3, key="shared", time=5)
    for writer in "abc":
        consumer.clock(writer, 60)
    assert consumer.results == [("shared", 1), ("shared", 3, "partial")]
    assert consumer.causes == ["late"]


PERIODS: dict[str, Build] = {
    "process": TIMERS["process"],
    "debounce": TIMERS["debounce"],
    "sample": lambda pipe: pipe.sample("10s"),
    "coalesce_latest": lambda pipe: pipe.coalesce_latest("10s"),
    "throttle": lambda pipe: pipe.throttle("10s"),
}


@pytest.mark.parametrize("stage", PERIODS)
def test_a_value_of_an_unknown_writer_is_late_behind_key_by(stage: str) -> None:
    consumer = Consumer(lambda pipe: PERIODS[stage](pipe.key_by(lambda _: "all")))
    consumer.publish("a", 0, 1)
    consumer.clock("a", 20)
    consumer.publish("b", 30, 2, time=5, bounded=True)
    for writer in "ab":
        consumer.clock(writer, 60)
    assert (consumer.results, consumer.causes) == ([("all", 1), ("all", 2, "partial")], ["late"])


@pytest.mark.parametrize("stage", PERIODS)
def test_a_value_is_late_if_its_clock_was_set_back_before_a_timer_that_has_fired(stage: str) -> None:
    consumer = Consumer(PERIODS[stage])
    consumer.publish("a", 0, 1)
    consumer.clock("a", 20)
    consumer.report("a", 21, Report().gap(Gap("clock_step", START + S, START + 21 * S)))
    consumer.publish("a", 5, 2)
    consumer.clock("a", 60)
    assert [result[:3] for result in consumer.results] == [("a", 1), ("a", 2, "partial")]
    assert consumer.causes == ["clock_step", "late"]


@pytest.mark.parametrize("stage", ["coalesce_latest", "throttle"])
def test_periods_are_shifted_if_one_has_ended_without_a_writer_that_returns(stage: str) -> None:
    consumer = Consumer(PERIODS[stage])
    consumer.publish("away", 0, 1)
    consumer.clock("running", 9 * DAY)
    for time in (5, 12, 16, 40):
        consumer.publish("away", 10 * DAY, time, time=time, bounded=True)
    consumer.clock("away", 10 * DAY)
    assert [result[2:] for result in consumer.results[1:]] == [("partial",), ("partial",), ()]


def increases(pipe: mf.Pipeline[Any, Any], **options: Any) -> mf.Pipeline[Any, Any]:
    return pipe.tumbling_window("10s", aggregate=increase(), **options).map(int)


def test_a_meter_is_tainted_if_its_last_value_has_expired_without_a_writer_that_returns() -> None:
    consumer = Consumer(lambda pipe: increases(pipe, expire="30s"))
    consumer.publish("away", 0, 1)
    consumer.clock("running", 9 * DAY)
    for time in (15, 45, 55):
        consumer.publish("away", 10 * DAY, time, time=time, bounded=True)
    consumer.clock("away", 10 * DAY)
    assert consumer.results[1:] == [("away", 0, "partial"), ("away", 30, "partial"), ("away", 10)]


def test_a_meter_inherits_the_taint_of_the_value_before_its_window() -> None:
    consumer = Consumer(lambda pipe: increases(increases(pipe)))
    consumer.publish("a", 0, 1)
    consumer.report("a", 2, lost(1, 1))
    for at, value in ((15, 2), (25, 4), (35, 7)):
        consumer.publish("a", at, value)
    consumer.clock("a", 60)
    assert consumer.results[2:] == [("a", 1, "partial"), ("a", 1)]


@pytest.mark.parametrize(
    "stage",
    [
        pytest.param(
            lambda pipe: pipe.lookup_join(TABLE, mf.value[0], missing="wait", wait="1m"), id="lookup"
        ),
        pytest.param(lambda pipe: pipe.debounce("1s"), id="debounce"),
    ],
)
def test_a_window_behind_another_stage_waits_for_the_writers_that_a_replay_has_yet_to_read(
    stage: Build,
) -> None:
    consumer = Consumer(lambda pipe: sums(stage(pipe)))
    consumer.publish("office", 0, key="shared", r=TABLE)
    consumer.unread(0, since=0)
    consumer.publish("a", 1, key="shared")
    consumer.clock("a", 20)
    consumer.publish("b", 30, key="shared", time=5, bounded=True)
    for writer in "ab":
        consumer.clock(writer, 60)
    assert consumer.results == []
    consumer.unread(60, since=None)
    assert (consumer.results, consumer.causes) == ([("shared", 2)], [])


@pytest.mark.parametrize("stage", TIMERS)
def test_a_declared_age_makes_a_timer_exact_and_an_unbounded_one_lets_it_wait(stage: str) -> None:
    consumer = Consumer(TIMERS[stage])
    consumer.publish("declared", 20, time=0, bounded=True)
    consumer.publish("unbounded", 20, time=0)
    consumer.clock("declared", 39, 30 * S)
    assert consumer.results == []
    consumer.clock("declared", 42, 30 * S)
    consumer.clock("unbounded", DAY, UNBOUNDED)
    assert consumer.results == [("declared", 1)]


@pytest.mark.slow
def test_keys_that_come_and_go_cost_nothing_with_a_declared_age() -> None:
    consumer = Consumer(lambda pipe: totals(pipe, "10s"))
    sizes = []
    for at in range(200):
        consumer.publish("shop", at, key=f"order-{at}", time=at - at % 3, bounded=True)
        consumer.clock("shop", at, 3 * S)
        sizes.append(consumer.state_bytes)
    assert max(sizes[100:]) < 1.1 * max(sizes[:30])
    assert (len(consumer.results), consumer.causes) == (19, [])


def test_an_idle_key_is_named_with_its_age_and_ends_without_a_gap() -> None:
    consumer = Consumer(totals)
    consumer.publish("a", 7, key="idle", time=0)
    for day in range(1, 10):
        consumer.publish("a", day * DAY, key="busy", time=day * DAY)
        consumer.clock("a", day * DAY, None)
        if day == 2:
            ((*_, age, _),) = waiting_origins(consumer.graph, START + day * DAY * S)
            assert (age, consumer.results) == (7 * S, [])
    assert (consumer.results, consumer.causes) == ([("all", 1)] * 9, [])


#: Ways to a total for 40 days. The first begins at `START`.
LONG_TOTALS: dict[str, Build] = {
    "direct": lambda pipe: totals(pipe, "40d"),
    "roll-up": lambda pipe: totals(sums(pipe, "40d"), "40d"),
}


@pytest.mark.parametrize("stages", LONG_TOTALS)
@pytest.mark.parametrize("meanwhile", ["nothing", "running", "stopped"])
def test_a_total_waits_for_a_meter_that_uploads_its_backlog_seconds_later(
    stages: str, meanwhile: str
) -> None:
    consumer = Consumer(LONG_TOTALS[stages])
    for meter in "ab":
        consumer.publish(meter, 41 * DAY if meanwhile == "nothing" else 0, time=0)
        if meanwhile == "stopped":
            consumer.report(meter, 1, Report().stopped())
    for day in range(1, 41 if meanwhile == "running" else 0):
        for meter in "ab":
            consumer.clock(meter, day * DAY, None)
    for at, meter in enumerate("ab", 41 * DAY):
        for day in range(1, 41):
            consumer.publish(meter, at, time=day * DAY)
    assert (consumer.results, consumer.causes) == ([("all", 80)], [])


def test_an_origin_that_stays_far_behind_holds_totals_back_for_eight_days_and_then_taints_them() -> None:
    consumer = Consumer(totals)
    for day in range(11):
        consumer.publish("right", day * DAY, time=day * DAY)
        consumer.publish("wrong", day * DAY, time=(day - 1000) * DAY)
        assert bool(consumer.results) == (day >= 8)
    assert consumer.results[-10:] == [("all", 1, "partial")] * 10
    assert "behind" in consumer.causes


def test_wrong_dates_do_not_extend_the_wait_for_an_origin_that_stays_far_behind() -> None:
    consumer = Consumer(totals)
    for day in range(9):
        consumer.publish("right", day * DAY, time=day * DAY)
        consumer.publish("wrong", day * DAY, time=(day - 1000) * DAY)
        consumer.publish("wrong", day * DAY, time=day * DAY + 3600)
    assert "behind" in consumer.causes


@pytest.mark.parametrize(("width", "is_replay"), [("1d", True), ("20d", False)])
def test_a_clock_that_is_ahead_is_not_far_behind_after_a_long_pause(width: str, is_replay: bool) -> None:
    consumer = Consumer(lambda pipe: totals(pipe, width))
    if is_replay:
        consumer.report("ahead", 0, Report().stored(START + 12 * DAY * S))
    consumer.publish("ahead", 0, time=0)
    for day in range(30):
        consumer.publish("right", day * DAY, time=day * DAY)
        if day in (0, 12):
            consumer.publish("ahead", day * DAY, time=day * DAY + 3600)
        consumer.clock("ahead", day * DAY, None)
    assert (consumer.results[0], consumer.causes) == (("all", 3 if is_replay else 23), [])


@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        pytest.param(Report(), [("all", 2, "partial"), ("all", 1, "partial")], id="given up"),
        pytest.param(Report().waits(30 * DAY * S), [], id="within offline_max"),
        pytest.param(Report().stopped(), [("all", 2), ("all", 1)], id="stopped"),
        pytest.param(Report().stored(START + 20 * DAY * S), [], id="ahead in the store"),
        pytest.param(Report().retired(START + 60 * S), [("all", 2, "partial"), ("all", 1)], id="retired"),
        pytest.param(
            Report().stopped().retired(START + 60 * S), [("all", 2), ("all", 1)], id="stopped and retired"
        ),
        pytest.param(
            Report().stopped().resumed().retired(START + 60 * S),
            [("all", 2, "partial"), ("all", 1)],
            id="may have run again",
        ),
        pytest.param(
            Report().retired(START + 60 * S).replayed(START), [("all", 2), ("all", 1)], id="replayed"
        ),
    ],
)
def test_the_silence_of_a_writer(statement: Report, expected: list[object]) -> None:
    consumer = Consumer(totals)
    consumer.publish("running", 0)
    consumer.publish("silent", 0)
    consumer.report("silent", 60, statement)
    for day in range(1, 12):
        consumer.publish("running", day * DAY)
    assert consumer.results[:2] == expected


def test_a_writer_that_returns_fills_its_gap_in_the_windows_that_are_still_open() -> None:
    consumer = Consumer(lambda pipe: totals(pipe, "20d"))
    consumer.publish("away", 0)
    for day in range(15):
        consumer.clock("running", day * DAY)
    consumer.report("away", 15 * DAY, Report().backlog(START + 15 * DAY * S))
    consumer.clock("running", 21 * DAY)
    consumer.publish("away", 21 * DAY, time=DAY, bounded=True)
    consumer.clock("away", 21 * DAY)
    assert (consumer.results, consumer.causes) == ([("all", 2)], ["offline"])


def test_a_writer_that_returns_without_events_leaves_no_gap_in_a_later_stage() -> None:
    consumer = Consumer(lambda pipe: totals(sums(pipe), "1m"))
    consumer.publish("away", 0)
    consumer.publish("running", 12 * DAY)
    consumer.clock("away", 12 * DAY)
    consumer.publish("running", 12 * DAY + 100, 2)
    for writer in ("away", "running"):
        consumer.clock(writer, 13 * DAY)
    assert consumer.results[-1] == ("all", 2)


def test_a_roll_up_is_tainted_where_a_whole_window_is_missing() -> None:
    consumer = Consumer(lambda pipe: sums(sums(pipe), "1m"))
    consumer.report("a", 0, lost(21, 22))
    for at in (0, 40, 60, 120):
        consumer.publish("a", at)
        consumer.publish("b", at)
    assert consumer.results == [("a", 2, "partial"), ("b", 2, "partial"), ("a", 1), ("b", 1)]


@pytest.mark.parametrize(("route", "taints"), [(IN, ("partial",)), (TABLE, ())])
@pytest.mark.parametrize("stage", ["window", "scan"])
def test_lost_events_taint_the_keys_that_other_writers_have_on_their_route(
    stage: str, route: mf.Route[int], taints: tuple[str, ...]
) -> None:
    def build(pipe: mf.Pipeline[int, Any]) -> mf.Pipeline[Any, Any]:
        both = pipe.union(TABLE)
        return sums(both) if stage == "window" else both.scan(mf.sum_()).map(int)

    consumer = Consumer(build)
    consumer.publish("till-1", 0, key="coffee", r=route)
    consumer.report("till-1", 1, lost(1, 2), route)
    for at in (3, 10):
        consumer.publish("till-2", at, 10, key="tea")
    assert next(result for result in consumer.results if result[0] == "tea") == ("tea", 10, *taints)


def test_a_filter_does_not_lose_the_taint_of_a_result_that_it_drops() -> None:
    consumer = Consumer(
        lambda pipe: sums(pipe.sliding_count_window(2, aggregate=mf.sum_()).filter(mf.value > 2))
    )
    consumer.report("a", 0, lost(1, 2))
    for at, value in ((10, 1), (11, 1), (12, 5), (20, 5), (30, 5)):
        consumer.publish("a", at, value)
    assert consumer.results == [("a", 6, "partial"), ("a", 10)]


@pytest.mark.slow
def test_merged_gaps_stay_bounded_and_cover_all_of_their_parts() -> None:
    consumer = Consumer(sums)
    windows = Random(1).sample(range(600), 300)
    for number in windows:
        consumer.report("a", 0, lost(10 * number, 10 * number, scope="key", key="a"))
    assert consumer.state_bytes < 4000
    for number in range(603):
        consumer.publish("a", 10 * number)
    assert {consumer.results[number] for number in windows} == {("a", 1, "partial")}
    assert consumer.results[600:] == [("a", 1)] * 2


def test_an_accepted_gap_taints_the_state_of_no_new_key() -> None:
    consumer = Consumer(lambda pipe: pipe.scan(mf.count()))
    consumer.report("a", 0, lost(0, 1))
    consumer.publish("a", 2, key="old")
    accept_gaps(consumer.graph, START + 2 * S)
    for key in ("old", "new"):
        consumer.publish("a", 3, key=key)
    assert consumer.results == [("old", 1, "partial"), ("old", 2, "partial"), ("new", 1)]


@pytest.mark.parametrize("in_one_call", [False, True])
@pytest.mark.parametrize("step", [lambda value: 6 // value, 6 // mf.value], ids=["function", "expression"])
def test_a_failure_in_a_local_graph_taints_its_window(step: Any, in_one_call: bool) -> None:
    consumer = Consumer(lambda pipe: sums(pipe.map(step)))
    values, times = [1, 1, 0, 1], [0, 10 * S, 11 * S, 20 * S]
    for part in [slice(None)] if in_one_call else [slice(at, at + 1) for at in range(4)]:
        consumer.graph.publish_many(IN, values[part], times=times[part])
    consumer.graph.finish()
    assert consumer.results == [(None, 6), (None, 6, "partial"), (None, 6)]


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, ("b", 1, "partial")),
        ({"missing": "drop"}, ("b", 1)),
        ({"missing": "wait", "wait": "1m"}, ("b", 2)),
        ({"missing": "wait", "wait": "1m", "expire": "1h"}, ("b", 2)),
        ({"missing": "wait", "wait": "1s"}, ("b", 1, "partial")),
    ],
    ids=str,
)
def test_a_lookup_without_a_row_affects_only_its_own_key(options: dict[str, Any], expected: object) -> None:
    consumer = Consumer(lambda pipe: sums(pipe.lookup_join(TABLE, mf.value[0], **options)))
    consumer.publish("office", 0, key="a", r=TABLE)
    consumer.publish("shop", 1, key="b")
    consumer.publish("shop", 3, key="a")
    consumer.publish("office", 4, key="b", r=TABLE)
    consumer.publish("shop", 5, key="b")
    consumer.clock("shop", 11)
    assert consumer.results == [("a", 1), expected]


def test_waiting_events_hold_back_only_their_origin_and_are_shed_with_a_gap() -> None:
    consumer = Consumer(lambda pipe: sums(pipe.lookup_join(TABLE, mf.value[0], missing="wait", wait="1h")))
    consumer.publish("office", 0, key="honest", r=TABLE)
    for writer in ("honest", *["unknown"] * 16):
        consumer.publish(writer, 1)
    for writer in ("honest", "unknown"):
        consumer.clock(writer, 20)
    assert consumer.results == [("honest", 1)]
    assert shed_state(consumer.graph)
    consumer.publish("office", 30, key="unknown", r=TABLE)
    assert (consumer.results[1:], set(consumer.causes)) == ([("unknown", 14, "partial")], {"state_limit"})


def test_a_gap_in_a_table_taints_lookups_until_the_next_version() -> None:
    consumer = Consumer(lambda pipe: pipe.lookup_join(TABLE, mf.value[1]))
    consumer.publish("office", 0, 5, key="a", r=TABLE)
    consumer.report("office", 3, lost(2, 2), TABLE)
    consumer.publish("office", 6, 7, key="a", r=TABLE)
    for time in (1, 4, 8):
        consumer.publish("a", 9, time=time)
    assert consumer.results == [("a", 5), ("a", 5, "partial"), ("a", 7)]


@pytest.mark.parametrize(("time", "value", "causes"), [(0, 2, ["late_version"]), (0, 20, []), (6, 2, [])])
def test_a_version_that_would_have_changed_a_result_is_reported(
    time: int, value: int, causes: list[str]
) -> None:
    consumer = Consumer(lambda pipe: pipe.lookup_join(TABLE, mf.value[1]))
    consumer.publish("office", 0, 20, key="a", r=TABLE)
    consumer.publish("a", 5)
    consumer.publish("office", 9, value, key="a", time=time, r=TABLE)
    assert consumer.causes == causes


@pytest.mark.parametrize("missing", [{}, {"missing": "wait", "wait": "1s"}], ids=["plain", "waiting"])
@pytest.mark.parametrize("has_next_version", [False, True])
def test_a_late_version_taints_the_open_windows_that_it_would_have_changed(
    missing: dict[str, Any], has_next_version: bool
) -> None:
    consumer = Consumer(lambda pipe: sums(pipe.lookup_join(TABLE, mf.value[1], **missing)))
    for key in "ab":
        consumer.publish("office", 0, 20, key=key, r=TABLE)
    if has_next_version:
        consumer.publish("office", 0, 30, key="a", time=10, r=TABLE)
    for time in (5, 15):
        for writer in "ab":
            consumer.publish(writer, time)
    consumer.publish("office", 16, 2, key="a", time=0, r=TABLE)
    for writer in "ab":
        consumer.clock(writer, 40)
    second = ("a", 30) if has_next_version else ("a", 20, "partial")
    assert consumer.results == [("a", 20), ("b", 20), second, ("b", 20)]


def test_each_device_with_its_own_times_is_an_origin_in_a_local_graph() -> None:
    consumer = Consumer(sums)
    for device in "ab":
        for time in (0, 60 * S):
            consumer.graph.publish(IN, 1, time=time, device=device)
    assert consumer.results == [(None, 1)] * 2


def test_a_debounce_that_another_key_has_overtaken_is_early() -> None:
    consumer = Consumer(lambda pipe: pipe.debounce("20s"))
    consumer.publish("plant", 45, 0, key="fast")
    consumer.publish("plant", 0, 1, key="door")
    assert consumer.results == [("door", 1, "early")]


def outage(since: int, until: int | None = None, key: str | None = None) -> Report:
    until_ns = None if until is None else START + until * S - 1
    gap = Gap("not_measured", START + since * S, until_ns, scope="key" if key else "writer", key=key)
    return Report().outage(gap, START + since * S, 0)


def held_mean(values: mf.Pipeline[Any, Any], width: str = "100s") -> mf.Pipeline[int, Any]:
    return values.tumbling_window(width, aggregate=time_weighted_mean()).map(round)


@pytest.mark.parametrize("key", ["a", None])
def test_a_window_keeps_each_of_many_outages_until_it_is_final(key: str | None) -> None:
    consumer = Consumer(lambda values: held_mean(values, "200s"))
    sizes: list[int] = []
    for at in range(0, 604, 4):
        consumer.publish("a", at, 10)
        consumer.publish("a", at + 1, 30)
        consumer.report("a", at + 2, outage(at + 2, at + 4, key))
        sizes.append(consumer.state_bytes)
    assert (consumer.results, consumer.causes) == ([("a", 20)] * 3, [])
    assert sizes[149] < 1.1 * sizes[49]


def test_the_result_of_a_window_does_not_end_the_outage_that_it_is_in() -> None:
    consumer = Consumer(lambda values: held_mean(values.tumbling_window("10s", aggregate=mf.mean())))
    consumer.publish("a", 0, 100)
    consumer.report("a", 5, outage(5))
    consumer.clock("a", 50)
    consumer.report("a", 79, outage(5, 79))
    consumer.publish("a", 79, 79)
    consumer.clock("a", 100)
    assert consumer.results == [("a", (100 + 20 * 79) // 21)]


def test_a_value_of_another_writer_ends_an_outage_of_its_key() -> None:
    consumer = Consumer(held_mean)
    consumer.publish("a", 0, 100, key="k")
    consumer.report("a", 10, outage(10))
    consumer.publish("b", 90, 0, key="k")
    for writer in "ab":
        consumer.clock(writer, 100)
    assert consumer.results == [("k", 50)]


def test_the_outages_of_one_device_do_not_delay_the_alarm_of_a_total() -> None:
    consumer = Consumer(
        lambda values: (
            values.key_by(lambda _: "all")
            .tumbling_window("10s", aggregate=mf.mean())
            .hysteresis(1, 2, high_for="30s")
            .map(int)
        )
    )
    for at in range(0, 60, 10):
        for writer in "ab":
            consumer.publish(writer, at, 5)
        consumer.report("b", at + 1, outage(at + 1, at + 10))
    assert consumer.results == [("all", 0), ("all", 1)]


def test_a_state_from_before_a_filter_knew_outages_is_restored() -> None:
    def totals_behind(passes: Any) -> Consumer:
        return Consumer(lambda values: values.filter(passes).scan(lambda total, value: total + value, 0))

    before = totals_behind(ThresholdFilter(5))
    before.publish("a", 0, 10)
    after = totals_behind(ChangeFilter(5))
    after.operator.restore(before.operator.checkpoint())
    after.publish("a", 1, 10)
    assert after.results == [("a", 20)]


def test_an_outage_loses_no_consumption() -> None:
    consumer = Consumer(lambda values: values.tumbling_window("100s", aggregate=increase()).map(int))
    consumer.publish("a", 0, 10)
    consumer.report("a", 10, outage(10, 150))
    consumer.publish("a", 150, 70)
    consumer.clock("a", 200)
    assert consumer.results == [("a", 0), ("a", 60)]


@pytest.mark.slow
def test_outages_beyond_the_limit_taint_their_range() -> None:
    consumer = Consumer(held_mean)
    consumer.publish("a", 0, 10)
    for second in (1, 2):
        report = Report()
        for ns in range(START + second * S, START + second * S + 66_000, 2):
            report.outage(Gap("not_measured", ns, ns), ns, 0)
        consumer.report("a", second, report)
    consumer.clock("a", 100)
    assert (consumer.results, consumer.causes) == ([("a", 10, "partial")], ["state_limit"])
