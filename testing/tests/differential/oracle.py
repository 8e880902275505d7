"""The batch computation that each pipeline must equal. It does not import Meshfold.

Each stage is a brute-force function of all rows of one device and key. It knows no watermark, no producer
and no time of arrival, so it ignores `out_of_orderness`, `grace` and `idle`.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import cache
from itertools import accumulate, count, groupby, pairwise
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo

SECOND: Final = 10**9


class Row(NamedTuple):
    """An event or a result. Its value is a whole number, so that the order of a sum does not matter."""

    device: str | None
    key: str | None
    time: int
    value: float


@dataclass(frozen=True)
class Stage:
    kind: str
    #: the width, gap, interval or expiry in seconds, or the size of a count window or of `take`
    span: int = 0
    #: the slide of a window. For `alarm`, it is the off-delay, and `span` is the on-delay
    slide_s: int = 0
    aggregate: str = ""
    zone: str = ""
    #: the new key of `key_by`: `all`, `key`, `device`, `parity` for that of the value within its device, or
    #: `customer`. `span` is then the time of a move, in seconds since 1970
    by: str = ""
    out_of_orderness_s: int = 0
    grace_s: int = 0
    idle_s: int | None = None
    #: whether a join is a left join, or a time window has results without rows
    is_outer: bool = False
    #: for how long a stage remembers a key, or 0
    expire_s: int = 0
    #: whether it uses a Python function instead of an expression or an aggregate
    in_python: bool = False
    #: the number of fields if a window computes a record, of which it passes on the first
    fields: int = 0
    #: the width of a calendar window, or 0 for a day, and the local time at which its day starts
    hours: int = 0
    origin: str = ""
    update_every_s: int = 0
    waits_for_writers: bool = False
    #: whether it takes its rows in the order of their times, because its state is repaired
    by_time: bool = False

    def __repr__(self) -> str:
        settings = (f"{name}={value}" for name, value in vars(self).items() if value and name != "kind")
        return f"{self.kind}({', '.join(settings)})"

    @property
    def span_ns(self) -> int:
        return self.span * SECOND


AGGREGATES: Final[dict[str, Callable[[Sequence[float]], float]]] = {
    "sum": sum,
    "min": min,
    "max": max,
    "count": len,
}
#: The aggregates that continue from the last row before their window.
METERS: Final = ("increase", "time_weighted_mean")
#: Stands for the right value in a result without a match.
NO_MATCH: Final = 7
#: The value for which the stage `check` raises an exception. The device has recorded it, so it counts here.
INVALID: Final = 99
#: The stage `mark` adds this, so that a result shows which version has computed it.
MARK: Final = 0.5
#: The limits of `hysteresis`.
LOW: Final = 2
HIGH: Final = 5
#: Each device has a customer with its name. Until its move, `MOVER` belongs to `LANDLORD`.
CUSTOMERS: Final = ("truck-1", "truck-2", "truck-3", "truck-4")
LANDLORD, MOVER = CUSTOMERS[:2]


def tariff(key: str | None) -> float:
    """Return the first row of a key in the table of `lookup`."""
    return 9.0 if key and key.endswith("b") else 6.0


def _price(row: Row, table: Sequence[Row]) -> float:
    versions = [own for own in table if own[:2] == row[:2] and own.time <= row.time]
    return max(reversed(versions), key=lambda own: own.time).value if versions else tariff(row.key)


def results(
    stages: Iterable[Stage], rows: Sequence[Row], right: Sequence[Row], table: Sequence[Row] = ()
) -> list[Row]:
    """Return the results of a pipeline.

    :param rows: its input, with the rows of each producer in the order in which they were published
    :param right: the second input of its joins
    """
    for stage in stages:
        rows = sorted(rows, key=lambda row: row.time) if stage.by_time else rows
        if stage.kind == "key_by":
            rows = [_regrouped(stage, row) for row in rows]
        elif stage.kind == "map":
            rows = [row._replace(value=row.value * 2) for row in rows]
        elif stage.kind in ("wrong_map", "mark"):
            added = MARK if stage.kind == "mark" else 3
            rows = [row._replace(value=row.value + added * (row.time >= stage.span_ns)) for row in rows]
        elif stage.kind == "filter":
            rows = [row for row in rows if row.value % 3 != 1]
        elif stage.kind == "join":
            rows = list(_pairs(stage, rows, right))
        elif stage.kind == "lookup":
            rows = [row._replace(value=row.value + _price(row, table)) for row in rows]
        elif stage.kind not in ("check", "handler", "union"):
            rows = [result for of_key in _by_key(rows) for result in _KEYED[stage.kind](stage, of_key)]
    return list(rows)


def _by_key(rows: Iterable[Row]) -> Iterable[list[Row]]:
    keys = defaultdict[tuple[str | None, str | None], list[Row]](list)
    for row in rows:
        keys[row.device, row.key].append(row)
    return keys.values()


def _regrouped(stage: Stage, row: Row) -> Row:
    by = stage.by
    if by == "customer":
        owner = next((name for name in CUSTOMERS if (row.device or row.key or "").startswith(name)), MOVER)
        return row._replace(
            device=None, key=LANDLORD if owner == MOVER and row.time < stage.span_ns else owner
        )
    if by == "parity":
        return row._replace(key="odd" if row.value % 2 else "even")
    return row._replace(device=None, key={"all": "all", "key": row.key, "device": row.device}[by])


def _pairs(stage: Stage, rows: Sequence[Row], right: Sequence[Row]) -> Iterator[Row]:
    for row in rows:
        of_key = (other for other in right if (row.device, row.key) == (other.device, other.key))
        matches = [other for other in of_key if abs(row.time - other.time) <= stage.span_ns]
        if stage.is_outer and not matches:
            matches = [row._replace(value=NO_MATCH)]
        for other in matches:
            yield row._replace(time=max(row.time, other.time), value=row.value + 100 * other.value)


def whole(mean: float) -> float:
    """Turn a mean into a whole number that does not depend on rounding errors."""
    return float(math.floor(10 * mean + 1e-6))


def _metered(stage: Stage, rows: list[Row], end: int) -> float:
    """Return the result of a meter for rows in time order. The first may be before the window."""
    if stage.aggregate == "increase":
        # Random values are no counter, and would leave most results in doubt. So it counts seconds.
        return sum(b.time // SECOND - a.time // SECOND for a, b in pairwise(rows))
    times = [*(max(row.time, end - stage.span_ns) for row in rows), end]
    area = sum(row.value * (to - since) for row, (since, to) in zip(rows, pairwise(times), strict=True))
    return whole(area / (end - times[0]))


def _aggregated(stage: Stage, rows: Sequence[Row], time: int) -> Row:
    return rows[0]._replace(time=time, value=float(AGGREGATES[stage.aggregate]([row.value for row in rows])))


def _windows(stage: Stage, rows: list[Row]) -> Iterator[Row]:
    slide = (stage.slide_s or stage.span) * SECOND
    ends = {
        end
        for row in rows
        for end in range((row.time // slide + 1) * slide, row.time + stage.span_ns + 1, slide)
    }
    expire_ns = stage.expire_s * SECOND
    empty = {later for end in ends for later in range(end, end + expire_ns + 1, slide) if stage.is_outer}
    rows = sorted(rows, key=lambda row: row.time)
    known: list[Row] = []
    last_end = 0
    for end in sorted(ends | empty):
        inside = [row for row in rows if end - stage.span_ns <= row.time < end]
        if expire_ns and end > last_end + expire_ns:
            known = []
        if inside:
            known, last_end = [*known, *(row for row in inside if not any(row is old for old in known))], end
        if stage.aggregate in METERS:
            before = [row for row in known if row.time < end - stage.span_ns][-1:]
            value = _metered(stage, before + inside, end)
        else:
            value = AGGREGATES[stage.aggregate]([row.value for row in inside])
        yield rows[0]._replace(time=end - 1, value=float(value))


@cache
def _calendar_end(stage: Stage, quarter: int) -> int:
    """Return the first later quarter of an hour at which the clocks show a new period."""
    origin = datetime.fromisoformat(f"2000-01-01 {stage.origin or '00:00'}")

    def period(quarter: int) -> int:
        local = datetime.fromtimestamp(quarter * 900, ZoneInfo(stage.zone)).replace(tzinfo=None)
        return (local - origin) // timedelta(hours=stage.hours or 24)

    reached = max(map(period, range(quarter - 8, quarter + 1)))
    return next(later for later in count(quarter + 1) if period(later) > reached) * 900 * SECOND


def _days(stage: Stage, rows: list[Row]) -> Iterator[Row]:
    ends = [_calendar_end(stage, row.time // SECOND // 900) for row in rows]
    for end in sorted(set(ends)):
        yield _aggregated(stage, [row for row, own in zip(rows, ends, strict=True) if own == end], end - 1)


def _runs(rows: list[Row], pause_ns: int) -> list[list[Row]]:
    """Split rows wherever the next one is at least `pause_ns` later."""
    runs: list[list[Row]] = []
    for row in rows:
        if not runs or row.time - runs[-1][-1].time >= pause_ns:
            runs.append([])
        runs[-1].append(row)
    return runs


def _sessions(stage: Stage, rows: list[Row]) -> Iterator[Row]:
    for run in _runs(sorted(rows, key=lambda row: row.time), stage.span_ns):
        yield _aggregated(stage, run, run[-1].time + stage.span_ns - 1)


def _buckets(stage: Stage, rows: list[Row]) -> Iterator[Row]:
    """Sum up each period, and report it with a timer at its end."""
    for number in sorted({row.time // stage.span_ns for row in rows}):
        total = sum(row.value for row in rows if row.time // stage.span_ns == number)
        yield rows[0]._replace(time=(number + 1) * stage.span_ns, value=total)


def _tours(stage: Stage, rows: list[Row]) -> Iterator[Row]:
    """Sum up the rows until a timer fires. A row at the time of the timer still cancels it."""
    for run in _runs(rows, stage.span_ns + 1):
        yield run[-1]._replace(time=run[-1].time + stage.span_ns, value=sum(row.value for row in run))


def _totals(stage: Stage, rows: list[Row]) -> Iterator[Row]:
    for run in _runs(rows, stage.span_ns + 1) if stage.span else [rows]:
        for row, total in zip(run, accumulate(row.value for row in run), strict=True):
            yield row._replace(value=total)


def _in_time_order(
    results_of: Callable[[Stage, list[Row]], Iterable[Row]],
) -> Callable[[Stage, list[Row]], Iterable[Row]]:
    return lambda stage, rows: results_of(stage, sorted(rows, key=lambda row: row.time))


def _expiring(
    results_of: Callable[[Stage, list[Row]], Iterable[Row]],
) -> Callable[[Stage, list[Row]], Iterable[Row]]:
    def of_each_run(stage: Stage, rows: list[Row]) -> Iterator[Row]:
        for run in _runs(rows, stage.expire_s * SECOND + 1) if stage.expire_s else [rows]:
            yield from results_of(stage, run)

    return of_each_run


def _last_values(stage: Stage, rows: list[Row]) -> Iterator[Row]:
    for place, row in enumerate(rows):
        yield _aggregated(stage, rows[: place + 1][-stage.span :], row.time)


def _changes(_: Stage, rows: list[Row]) -> Iterator[Row]:
    return (row for place, row in enumerate(rows) if not place or row.value != rows[place - 1].value)


def _alarms(stage: Stage, rows: list[Row]) -> Iterator[Row]:
    """Yield the changes of whether the last value outside the limits was high."""
    outside = [row for place, row in enumerate(rows) if not (place and LOW < row.value < HIGH)]
    return _changes(stage, [row._replace(value=float(row.value >= HIGH)) for row in outside])


def _delayed_alarms(stage: Stage, rows: list[Row]) -> Iterator[Row]:
    """A run of rows beyond one limit sets the state if it lasts for the delay. The last run never ends."""
    runs = [list(run) for _, run in groupby(rows, lambda row: (row.value >= HIGH) - (row.value <= LOW))]
    states = [rows[0]._replace(value=0.0)]
    for (first, *_), following in zip(runs, [*runs[1:], None], strict=True):
        time = first.time + (stage.span if first.value >= HIGH else stage.slide_s) * SECOND
        if not LOW < first.value < HIGH and (following is None or time <= following[0].time):
            states.append(first._replace(time=time, value=float(first.value >= HIGH)))
    return _changes(stage, states)


def _periods(stage: Stage, rows: list[Row]) -> list[list[Row]]:
    """Split rows into periods that each begin with a row."""
    periods: list[list[Row]] = []
    for row in rows:
        if not periods or row.time >= periods[-1][0].time + stage.span_ns:
            periods.append([])
        periods[-1].append(row)
    return periods


_KEYED: Final[dict[str, Callable[[Stage, list[Row]], Iterable[Row]]]] = {
    "tumbling": _windows,
    "hopping": _windows,
    "calendar": _days,
    "session": _sessions,
    "buckets": _buckets,
    "tours": _tours,
    "scan": _totals,
    "expiring_scan": _totals,
    "sorted_scan": _in_time_order(_totals),
    "sorted_tours": _in_time_order(_tours),
    "count_window": _expiring(_last_values),
    "distinct": _expiring(_changes),
    "hysteresis": _expiring(_alarms),
    "alarm": _delayed_alarms,
    "take": _expiring(lambda stage, rows: rows[: stage.span]),
    "debounce": _in_time_order(lambda stage, rows: (run[-1] for run in _runs(rows, stage.span_ns))),
    "throttle": _in_time_order(lambda stage, rows: (period[0] for period in _periods(stage, rows))),
    "coalesce_latest": _in_time_order(lambda stage, rows: (period[-1] for period in _periods(stage, rows))),
    "sample": _in_time_order(lambda stage, rows: {row.time // stage.span_ns: row for row in rows}.values()),
}
