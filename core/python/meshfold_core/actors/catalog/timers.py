"""Templates that use the clock of the graph."""

from __future__ import annotations

from meshfold_core.actors.catalog.entry import Count, Seconds
from meshfold_core.actors.catalog.native import native
from meshfold_core.actors.catalog.program import (
    Program,
)
from meshfold_core.actors.ports import CAPACITY_EVENTS
from meshfold_core.durations import positive_ns

__all__ = ()


@native("in T", "out T", seconds=0.3)
def delay(seconds: float = 1.0, capacity: Count = CAPACITY_EVENTS) -> Program:
    """Passes each event on `seconds` after it arrived, in order.
    While `capacity` events wait, producers wait.
    """
    return Program("delay", {"wait": positive_ns(seconds, "seconds") if seconds else 0}, window=capacity)


@native("", "out object", state=(), every=5)
def interval(every: Seconds, now: bool = True, most: Count | None = None) -> Program:
    """Emits `{count, time, missed}` when the clock is at a multiple of `every`,
    and with `now` also at the first start.

    If it is late, was stopped or had no credit, it emits once, and `missed` says how many times were left
    out. `count` begins with 1 and ends with `most`. `time` is in ns.
    """
    return Program("interval", {"every": positive_ns(every, "every"), "now": now, "most": most}, window=1)


@native("", "out object", state=(), schedule="30 6 * * mon-fri", zone="Europe/Berlin")
def cron(schedule: str, zone: str = "UTC", most: Count | None = None) -> Program:
    """Emits `{time, schedule}` at the times of a schedule, at most `most` times.
    `time` is the planned one, in ns.

    A schedule has the five fields of crontab, or six with the second first, or a name such as `@hourly`.
    Times that daylight saving skips, or that pass while the network is stopped, run once afterwards. A time
    that occurs twice runs the first time, so use UTC for schedules that must not pause for that hour. If the
    clock is set back by more than three hours, times repeat.
    """
    return Program("cron", {"schedule": schedule, "zone": zone, "most": most}, window=1)


@native("trigger pulse", "time int, text text, parts object", format="%H:%M", zone="Asia/Tokyo")
def now(format_: str = "%Y-%m-%dT%H:%M:%S%:z", zone: str = "UTC") -> Program:
    """Emits the time of the graph's clock: in ns since 1970, as a text by a format of
    `strftime`, and in parts.

    The parts are year, month, day, hour, minute, second, nanosecond, weekday (1 is Monday), and the offset
    from UTC in seconds.
    """
    return Program("now", {"format": format_, "zone": zone})
