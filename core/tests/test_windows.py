"""Windows, one test for each rule. `test_references.py` compares them with plain Python in random cases."""

from datetime import datetime, timedelta
from itertools import accumulate, pairwise
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from core.tests.window_kinds import windowed
from meshfold.core import (
    Graph,
    ManualClock,
    Schema,
    Taint,
    WiringError,
    count,
    event_time,
    field,
    mean,
    route,
    sum_,
    value,
)

IN = route("win", "test", "in", schema=Schema.int())
OUT = route("win", "test", "out", schema=Schema.int())
LATE = route("win", "test", "late", schema=Schema.int())
MARKS = route("win", "test", "marks", schema=Schema.int())
PULSE = route("win", "test", "pulse", schema=Schema.int())


@pytest.mark.covers("M51")
def test_a_count_window_gives_partial_lists_then_the_last_ones() -> None:
    graph = Graph()
    seen: list[Any] = []
    graph.pipe(IN).sliding_count_window(3).observe(seen.append)
    graph.publish_many(IN, [0, 1, 2, 3])
    assert seen == [(0,), (0, 1), (0, 1, 2), (1, 2, 3)]


@pytest.mark.covers("M51")
def test_a_trigger_gives_all_partitions_in_the_order_they_came_and_flush_empties_them() -> None:
    graph = Graph()
    seen: list[Any] = []
    window = (
        graph.pipe(IN)
        .key_by(lambda item: "even" if item % 2 == 0 else "odd")
        .sliding_count_window(2, trigger=PULSE)
    )
    window.observe(seen.append)
    for item in (1, 2, 3):
        graph.publish(IN, item)
    assert seen == []
    graph.publish(PULSE, 0)
    graph.publish(PULSE, 0)
    assert seen == [(1, 3), (2,), (1, 3), (2,)]
    flushed: list[Any] = []
    graph.pipe(IN).sliding_count_window(2, trigger=PULSE, flush=True).observe(flushed.append)
    graph.publish(IN, 9)
    graph.publish(PULSE, 0)
    graph.publish(PULSE, 0)
    assert flushed == [(9,)]


@pytest.mark.covers("M51")
def test_idle_partitions_are_forgotten() -> None:
    clock = ManualClock(10**9)
    graph = Graph(clock=clock, seed=1)
    seen: list[Any] = []
    window = graph.pipe(IN).key_by(value).sliding_count_window(2, idle=5.0).observe(seen.append)
    graph.publish_many(IN, [1, 2])
    clock.advance(6.0)
    graph.publish_many(IN, [1, 3])
    assert seen == [(1,), (2,), (1,), (3,)]
    assert window.describe().stages[1].gauges == {"partitions": 2, "items": 2, "evicted": 0}


@pytest.mark.parametrize("extent", [{"width": "100ns"}, {"gap": "50ns"}])
def test_the_key_that_was_silent_for_longest_makes_room_and_fires_first(extent: dict[str, Any]) -> None:
    graph = Graph()
    graph.flow.retain(OUT, history=10)
    window = windowed(graph.pipe(IN), aggregate=count(), keys_max=2, **extent).into(OUT)
    for time, key in enumerate(["a", "b", "a", "c"], 1):
        graph.publish(IN, 1, time=time, key=key)
    assert [(event.key, event.value, event.taints) for event in graph.replay(OUT).events] == [
        ("b", 1, ["STATE_PARTIAL"])
    ]
    graph.publish(IN, 1, time=5, key="b")
    graph.publish(IN, 1, time=1000, key="b")
    # `b` came back for `a`: nobody can tell whether its new result is all there is.
    rows = [(event.key, event.value, event.taints) for event in graph.replay(OUT).events]
    assert sorted(rows[:2]) == [("a", 2, ["STATE_PARTIAL"]), ("b", 1, ["STATE_PARTIAL"])]
    assert sorted(rows[2:]) == [("b", 1, ["DELIVERY_DROPPED", "STATE_PARTIAL"]), ("c", 1, [])]
    assert window.describe().stages[0].gauges["evicted"] == 2
    assert window.counters.dropped == {}


@pytest.mark.parametrize("aggregate", [sum, sum_()])
@pytest.mark.covers("M52")
def test_an_aggregate_over_the_last_values(aggregate: Any) -> None:
    graph = Graph()
    seen: list[Any] = []
    graph.pipe(IN).sliding_count_window(2, aggregate=aggregate, full_only=True).observe(seen.append)
    graph.publish_many(IN, [1, 2, 3])
    assert seen == [3, 5]


@pytest.mark.covers("M53")
def test_a_jump_of_the_watermark_fires_every_end_it_passed_in_order() -> None:
    graph = Graph()
    ends: list[int] = []
    graph.pipe(IN).tumbling_window("2ns", watermark=MARKS, aggregate=count()).into(OUT)
    graph.observe(OUT, lambda event: ends.append(event.time))
    for time in (1, 3, 5, 7):
        graph.publish(IN, time, time=time)
    graph.publish(MARKS, 10)
    assert ends == [1, 3, 5, 7]


@pytest.mark.covers("M53")
def test_without_a_watermark_route_the_latest_time_less_out_of_orderness_counts_and_never_goes_back() -> None:
    graph = Graph()
    seen: list[Any] = []
    installed = graph.pipe(IN).tumbling_window("10ns", out_of_orderness="5ns").observe(seen.append)
    for time in (3, 12, 9, 15, 10, 14, 30):
        graph.publish(IN, time, time=time)
    assert seen == [(3, 9), (10, 12, 14, 15)]
    assert installed.describe().stages[0].gauges["watermark"] == 24
    assert installed.counters.dropped == {}


@pytest.mark.parametrize("how", ["one by one", "at once", "keyed"])
def test_events_of_one_time_are_all_in_time_without_any_out_of_orderness(how: str) -> None:
    graph = Graph(clock=ManualClock(1_000), seed=1)
    seen: list[int] = []
    installed = graph.pipe(IN).tumbling_window("10ns", aggregate=count()).observe(seen.append)
    for time in (9, 10, 19):
        if how == "one by one":
            for item in range(500):
                graph.publish(IN, item, time=time)
        else:
            keys = ["a"] * 500 if how == "keyed" else None
            graph.publish_many(IN, list(range(500)), times=[time] * 500, keys=keys)
    # More events may come in the last ns of a window, so it fires after that.
    assert seen == [500]
    graph.publish(IN, 1, time=20, key="a" if how == "keyed" else None)
    assert seen == [500, 1000]
    assert installed.counters.dropped == {}
    graph.publish(IN, 1, time=19)
    assert installed.counters.dropped == {"late": 1}


def test_an_event_that_misses_only_some_of_its_windows_is_counted_as_late() -> None:
    graph = Graph()
    seen: list[int] = []
    installed = graph.pipe(IN).hopping_window("10ns", "5ns", aggregate=count()).observe(seen.append)
    for time in (1, 6, 11, 7, 30):
        graph.publish(IN, 1, time=time)
    assert seen == [1, 2, 3, 1]
    assert installed.describe().stages[0].gauges["late"] == 1


def test_values_published_without_times_share_one_and_none_of_them_is_late() -> None:
    clock = ManualClock(5_000)
    graph = Graph(clock=clock, seed=1)
    seen: list[int] = []
    graph.pipe(IN).tumbling_window("1s", aggregate=count()).observe(seen.append)
    graph.publish_many(IN, list(range(10_000)))
    clock.advance(2.0)
    graph.publish(IN, 1)
    assert seen == [10_000]


@pytest.mark.covers("M53")
def test_a_window_is_provisional_during_its_grace_and_then_final_once() -> None:
    clock = ManualClock()
    graph = Graph(clock=clock)
    finals: list[int] = []
    window = graph.pipe(IN).tumbling_window(
        "10ns", grace="10ns", watermark=MARKS, aggregate=lambda items: sum(items)
    )
    installed = window.into(OUT)
    graph.observe(OUT, lambda event: finals.append(event.value))
    graph.publish(IN, 1, time=5)
    graph.publish(MARKS, 10)
    graph.publish(MARKS, 10)
    graph.publish(IN, 2, time=6)
    graph.publish(MARKS, 15)
    clock.advance(1.0)
    graph.publish(IN, 4, time=1)
    graph.publish(MARKS, 20)
    graph.publish(IN, 8, time=9)
    events = graph.replay(OUT).events
    assert [(event.provisional, event.value) for event in events] == [(True, 1), (True, 3), (False, 7)]
    assert len({(event.time, event.result_id) for event in events}) == 1
    assert finals == [7]
    assert installed.counters.dropped == {"late": 1}


def test_a_value_behind_the_watermark_counts_while_its_window_is_open() -> None:
    graph = Graph()
    seen: list[int] = []
    installed = graph.pipe(IN).tumbling_window("60ns", aggregate=count()).observe(seen.append)
    for time in (10, 9, 12, 11, 30, 29, 61, 62):
        graph.publish(IN, 1, time=time)
    assert seen == [6]
    graph.publish(IN, 1, time=59)
    assert installed.counters.dropped == {"late": 1}


def test_a_window_has_fired_for_keys_without_a_value_in_it_too() -> None:
    graph = Graph()
    seen: list[int] = []
    installed = graph.pipe(IN).tumbling_window("10ns", aggregate=count()).observe(seen.append)
    graph.publish(IN, 1, time=5, key="a")
    graph.publish(IN, 1, time=25, key="a")
    graph.publish(IN, 1, time=6, key="b")
    assert seen == [1]
    assert installed.counters.dropped == {"late": 1}


def test_a_late_value_can_join_two_sessions_during_their_grace() -> None:
    graph = Graph()
    graph.pipe(IN).session_window("5ns", grace="100ns", aggregate=sum_()).map(lambda total: int(total)).into(
        OUT
    )
    for time in (1, 5, 15, 20, 40, 17):
        graph.publish(IN, 1, time=time)
    assert graph.latest(OUT) is None
    graph.publish(IN, 1, time=130)
    assert [(event.time, event.value) for event in graph.replay(OUT).events] == [(9, 2), (24, 3)]


def hours(day: str, zone: str, count: int) -> list[int]:
    """Every ten minutes from local midnight on, ns."""
    begin = round(datetime.fromisoformat(day).replace(tzinfo=ZoneInfo(zone)).timestamp())
    return [(begin + 600 * place) * 10**9 for place in range(count)]


@pytest.mark.parametrize(
    ("day", "zone", "length"),
    [
        ("2024-03-31", "Europe/Berlin", 23),
        ("2024-06-15", "Europe/Berlin", 24),
        ("2024-10-27", "Europe/Berlin", 25),
        ("2024-03-10", "America/New_York", 23),
        ("2024-04-07", "Australia/Lord_Howe", 24.5),
        ("2018-11-04", "America/Sao_Paulo", 23),  # there was no midnight
        ("2024-06-15", "Asia/Kathmandu", 24),
        ("1969-07-20", "UTC", 24),
    ],
)
def test_a_calendar_day_is_as_long_as_it_is_there(day: str, zone: str, length: float) -> None:
    graph = Graph()
    results: list[tuple[int, int]] = []
    graph.pipe(IN).calendar_window("1d", zone=zone, aggregate=count()).into(OUT)
    graph.observe(OUT, lambda event: results.append((event.time, event.value)))
    times = hours(day, zone, 400)
    for time in [times[0] - 1, *times]:
        graph.publish(IN, 1, time=time)
    steps = round(length * 6)
    assert results[:2] == [(times[0] - 1, 1), (times[steps] - 1, steps)]
    assert results[2][1] == 144


@pytest.mark.parametrize(
    ("every", "ends"),
    [
        ("1w", ["2024-01-08", "2024-01-15"]),
        ("1mo", ["2024-02-01", "2024-03-01", "2024-04-01"]),
        ("1q", ["2024-04-01", "2024-07-01"]),
        ("1y", ["2025-01-01", "2026-01-01"]),
        ("2d", ["2024-01-02", "2024-01-04"]),
    ],
)
def test_weeks_months_quarters_and_years_end_where_the_calendar_says(every: str, ends: list[str]) -> None:
    zone = ZoneInfo("Europe/Paris")
    graph = Graph()
    found: list[str] = []
    graph.pipe(IN).calendar_window(every, zone="Europe/Paris", aggregate=count()).into(OUT)
    graph.observe(
        OUT, lambda event: found.append(str(datetime.fromtimestamp((event.time + 1) / 1e9, zone).date()))
    )
    first = datetime(2024, 1, 1, 12, tzinfo=zone)
    for day in range(800):
        graph.publish(IN, 1, time=round((first + timedelta(days=day)).timestamp()) * 10**9)
    assert found[: len(ends)] == ends


@pytest.mark.parametrize(
    ("every", "origin"), [(8, "06:00"), (24, "05:45"), (1, "02:30"), (12, "2:00"), (1, "00:00")]
)
@pytest.mark.parametrize(
    ("day", "zone"),
    [
        ("2024-03-30", "Europe/Berlin"),
        ("2024-10-26", "Europe/Berlin"),
        ("2024-04-06", "Australia/Lord_Howe"),
        ("2024-10-26", "Antarctica/Troll"),  # by two hours
        ("2011-12-28", "Pacific/Apia"),  # a whole day is skipped
        ("1969-12-30", "Asia/Kathmandu"),
    ],
)
def test_a_shift_starts_when_the_clocks_first_reach_its_time(
    day: str, zone: str, every: int, origin: str
) -> None:
    first = datetime.strptime(f"1960-01-01 {origin}", "%Y-%m-%d %H:%M")
    times = [hours(day, zone, 1)[0] + 300 * 10**9 * place for place in range(1000)]
    clocks = (datetime.fromtimestamp(time // 10**9, ZoneInfo(zone)).replace(tzinfo=None) for time in times)
    shifts = [(clock - first) // timedelta(hours=every) for clock in accumulate(clocks, max)]
    starts = [place for place in range(1, len(times)) if shifts[place] != shifts[place - 1]]
    graph = Graph()
    results: list[tuple[int, int]] = []
    graph.pipe(IN).calendar_window(f"{every}h", zone=zone, origin=origin, aggregate=count()).into(OUT)
    graph.observe(OUT, lambda event: results.append((event.time + 1, event.value)))
    graph.publish_many(IN, [1] * len(times), times=times)
    assert results == [(times[end], end - start) for start, end in pairwise([0, *starts])]


def test_a_month_can_start_in_the_morning() -> None:
    graph = Graph()
    graph.pipe(IN).calendar_window("1mo", zone="Europe/Berlin", origin="06:00", aggregate=count()).into(OUT)
    times = hours("2024-04-01", "Europe/Berlin", 37)
    graph.publish_many(IN, [1] * 37, times=times)
    assert (event := graph.latest(OUT)) and (event.time + 1, event.value) == (times[36], 36)


def test_one_time_from_the_future_is_late_and_the_others_go_on() -> None:
    graph = Graph()
    seen: list[int] = []
    ahead: list[int] = []
    installed = (
        graph.pipe(IN)
        .tumbling_window("10ns", aggregate=count(), ahead_max="100ns", late=LATE)
        .observe(seen.append)
    )
    graph.observe(LATE, lambda event: ahead.append(event.value))
    for time in range(1000):
        graph.publish(IN, time, time=10**12 if time in (0, 50, 51, 500) else time)
    assert ahead == [50, 51, 500]
    assert installed.counters.dropped == {"ahead": 3}
    # The first value is not known to be ahead, and waits in its window.
    assert sum(seen) == 990 - 4
    gauges = installed.describe().stages[0].gauges
    assert (gauges["ahead"], gauges["late"], gauges["watermark"]) == (3, 0, 998)


def test_behind_a_gap_in_a_recording_time_goes_on_after_a_hundred_values() -> None:
    graph = Graph()
    installed = graph.pipe(IN).tumbling_window("10ns", aggregate=count(), ahead_max="100ns").observe(print)
    for time in (*range(1000), *range(10**9, 10**9 + 1000)):
        graph.publish(IN, 1, time=time)
    assert installed.counters.dropped == {"ahead": 99}
    assert installed.describe().stages[0].gauges["watermark"] == 10**9 + 998


def test_a_live_time_is_never_too_far_ahead_however_long_nothing_came() -> None:
    clock = ManualClock(10**18)
    graph = Graph(clock=clock)
    seen: list[int] = []
    window = graph.pipe(IN).tumbling_window("60s", aggregate=count(), ahead_max="5s")
    installed = window.observe(seen.append)
    # The first device believes that it is 1970.
    graph.publish(IN, 1, time=0)
    for _ in range(10):
        clock.advance(3600.0)
        graph.publish(IN, 1, time=clock.now()[0])
    assert installed.counters.dropped == {}
    assert len(seen) == 10


@pytest.mark.covers("M53")
def test_a_window_over_budget_drops_counts_and_taints() -> None:
    graph = Graph()
    installed = graph.pipe(IN).tumbling_window("10ns", watermark=MARKS, aggregate=len, items_max=2).into(OUT)
    for time in (1, 2, 3):
        graph.publish(IN, time, time=time)
    graph.publish(MARKS, 10)
    latest = graph.latest(OUT)
    assert latest is not None
    assert (latest.value, latest.taints) == (2, ["STATE_PARTIAL"])
    assert installed.counters.dropped == {"overflow_newest": 1}


def test_a_window_that_is_full_goes_on_once_its_end_has_come() -> None:
    graph = Graph()
    seen: list[int] = []
    installed = graph.pipe(IN).tumbling_window("10ns", aggregate=len, items_max=3).observe(seen.append)
    for time in range(1, 100):
        graph.publish(IN, 1, time=time)
    assert len(seen) == 9
    assert sum(seen) + installed.counters.dropped["overflow_newest"] >= 90


@pytest.mark.covers("M53")
def test_an_idle_origin_makes_the_results_of_a_shared_key_provisional() -> None:
    clock = ManualClock(0)
    graph = Graph(clock=clock, seed=1)
    other = route("win", "test", "other", schema=Schema.int())
    graph.connect(other, IN)
    seen: list[Any] = []
    remote = Graph(name="remote", clock=clock, seed=2)
    tap = remote.links.tap(IN)
    inlet = graph.links.inlet(IN)
    graph.pipe(IN).tumbling_window("10ns", idle=2.0).results("first").observe(seen.append)
    remote.publish(IN, 1, time=1)
    batch = tap.drain()
    assert batch is not None
    inlet.push(batch.meta, batch.payload, producer=batch.producer, incarnation=batch.incarnation)
    graph.publish(IN, 2, time=29)
    assert seen == []
    clock.advance(1.0)
    graph.publish(IN, 3, time=30)
    clock.advance(1.5)
    graph.advance()
    assert seen == [(1,), (2,)]


def sessions(items: list[tuple[int, int]], gap: int) -> list[tuple[int, ...]]:
    found: list[list[tuple[int, int]]] = []
    for time, item in sorted(items):
        if found and time - found[-1][-1][0] < gap:
            found[-1].append((time, item))
        else:
            found.append([(time, item)])
    return [tuple(item for _, item in session) for session in found]


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(st.lists(st.integers(0, 100), max_size=30), st.integers(1, 10))
def test_sessions_are_the_runs_of_near_times_in_whatever_order_they_come(times: list[int], gap: int) -> None:
    graph = Graph()
    seen: list[Any] = []
    installed = graph.pipe(IN).session_window(f"{gap}ns", watermark=MARKS).observe(seen.append)
    for place, time in enumerate(times):
        graph.publish(IN, place, time=time)
    graph.publish(MARKS, 1000)
    assert seen == sessions([(time, place) for place, time in enumerate(times)], gap)
    assert installed.describe().stages[0].gauges["items"] == 0


@pytest.mark.covers("M54")
def test_an_aggregate_by_time_from_a_field_of_the_value() -> None:
    graph = Graph()
    rows = route("win", "test", "rows", schema=Schema.of(dict[str, int], name="rows"))
    seen: list[Any] = []
    graph.pipe(rows).key_by(field("who")).tumbling_window(
        "10ns", aggregate=mean(of=field("x")), watermark=MARKS, event_time=field("at")
    ).observe(seen.append)
    python: list[Any] = []
    by_function = (
        graph.pipe(rows)
        .key_by(lambda row: str(row["who"]))
        .tumbling_window(
            "10ns",
            watermark=MARKS,
            event_time=lambda row: row["at"],
        )
    )
    by_function.map(lambda items: sum(row["x"] for row in items) / len(items)).observe(python.append)
    for at, who, x in ((1, 1, 2), (2, 1, 4), (3, 2, 10)):
        graph.publish(rows, {"at": at, "who": who, "x": x})
    graph.publish(MARKS, 10)
    assert seen == python == [3.0, 10.0]


@pytest.mark.covers("M55")
def test_the_watermark_of_an_operator_is_the_one_it_works_by() -> None:
    graph = Graph()
    installed = graph.pipe(IN).tumbling_window("10ns", watermark=MARKS).observe(print)
    assert "watermark" not in installed.describe().stages[0].gauges
    graph.publish(MARKS, 7)
    graph.publish(MARKS, 3)
    assert installed.describe().stages[0].gauges["watermark"] == 7


@pytest.mark.covers("M94")
def test_taints_stay_while_the_state_holds_what_was_tainted() -> None:
    graph = Graph()
    graph.flow.retain(OUT, history=10)
    graph.pipe(IN).sliding_count_window(2, aggregate=sum_()).map(value // 1).map(lambda item: int(item)).into(
        OUT
    )
    for taint in ([Taint.TIME_ESTIMATED], [], []):
        graph.publish(IN, 1, taints=taint)
    assert [event.taints for event in graph.replay(OUT).events] == [
        ["TIME_ESTIMATED"],
        ["TIME_ESTIMATED"],
        [],
    ]


@pytest.mark.parametrize(
    "options",
    [
        {"size": 0},
        {"width": "0ns"},
        {"width": "10ns", "slide": "-1ns"},
        {"gap": "0ns"},
        {"width": "5ns", "grace": "-1ns"},
        {"every": "7h"},
        {"every": "8h", "origin": "06:10"},
        {"every": "8h", "origin": "six"},
        {"every": "0d"},
        {"every": "d"},
        {"every": "99999999999d"},
        {"every": "1d", "zone": "Europe/Atlantis"},
        {"width": "5ns", "ahead_max": "-1ns"},
        {"width": "1000000ns", "slide": "1ns"},
        {"width": "5ns", "event_time": event_time, "idle": -1.0},
    ],
)
def test_windows_that_make_no_sense_are_refused(options: dict[str, Any]) -> None:
    graph = Graph()
    with pytest.raises(WiringError):
        windowed(graph.pipe(IN), **options).observe(print)
    assert graph.operators() == []


@pytest.mark.parametrize(
    "name", ["width", "slide", "gap", "out_of_orderness", "grace", "ahead_max", "within"]
)
@pytest.mark.parametrize("wrong", [5, 1e9, True, "1 s", f"{1 << 63}ns", timedelta(seconds=-1)])
def test_a_duration_of_event_time_needs_a_unit(name: str, wrong: Any) -> None:
    pipe = Graph().pipe(IN)
    with pytest.raises(WiringError, match=f"{name} cannot be .*with a unit"):
        if name == "within":
            pipe.interval_join(OUT, wrong)
        else:
            windowed(pipe, **{**({} if name == "gap" else {"width": "10ns"}), name: wrong})


@pytest.mark.parametrize("width", ["1.5s", "1500ms", timedelta(seconds=1.5)])
def test_texts_and_timedeltas_are_the_same_durations(width: str | timedelta) -> None:
    graph = Graph()
    window = graph.pipe(IN).tumbling_window(width, idle=width, aggregate=count()).into(OUT)
    config = window.describe().stages[0].config
    assert config["width"] == config["clock"]["idle"] == 1_500_000_000


def restarted(names: list[str | None], overlap: int, at_once: int) -> list[int]:
    """Results of windows over a route whose producer is started again for each name."""
    reader = Graph()
    seen = list[int]()
    reader.pipe(IN).tumbling_window("10ns", aggregate=count()).observe(seen.append)
    inlet = reader.links.inlet(IN)
    begin = 0
    for name in names:
        producer = Graph(name=name)
        tap = producer.links.tap(IN)
        for time in range(begin, begin + 100, at_once):
            producer.publish_many(IN, [1] * at_once, times=range(time, time + at_once))
            while (lot := tap.drain()) is not None:
                inlet.push(
                    bytes(lot.meta), bytes(lot.payload), producer=lot.producer, incarnation=lot.incarnation
                )
        begin += 100 - overlap
    return seen


@pytest.mark.parametrize("at_once", [1, 50])
def test_windows_go_on_when_a_producer_without_a_name_starts_again(at_once: int) -> None:
    assert restarted([None] * 3, 0, at_once) == restarted(["edge"] * 3, 0, at_once) == [10] * 29
    # It repeats some of what it had sent.
    assert sum(restarted([None] * 3, 5, at_once)) >= 270
    # Two with names are two: the one that is silent holds the watermark.
    assert restarted(["left", "right"], 0, at_once) == [10] * 9


@pytest.mark.parametrize("every", ["15m", "30s", "500ms"])
def test_a_calendar_window_of_less_than_an_hour_is_rejected_in_favour_of_a_tumbling_one(every: str) -> None:
    with Graph() as graph:
        with pytest.raises(WiringError, match=rf'tumbling_window\("{every}"'):
            graph.pipe(IN).calendar_window(every, aggregate=count()).into(OUT)
        graph.pipe(IN).tumbling_window(every, aggregate=count()).into(OUT)
