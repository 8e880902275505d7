"""Templates that use the clock of the graph."""

from meshfold_actors.ports import CAPACITY_EVENTS
from meshfold_actors.templates.entry import Count, Seconds
from meshfold_actors.templates.native import native
from meshfold_actors.templates.program import (
    Program,
)
from meshfold_core.durations import positive_ns

__all__ = ()


@native("in T", "out T", seconds=0.3)
def delay(seconds: float = 1.0, capacity: Count = CAPACITY_EVENTS) -> Program:
    """Delays each event by `seconds`, preserving order.

    Producers block while `capacity` events are queued.
    """
    return Program("delay", {"wait": positive_ns(seconds, "seconds") if seconds else 0}, window=capacity)


@native("", "out object", state=(), every=5)
def interval(every: Seconds, now: bool = True, most: Count | None = None) -> Program:
    """Emits `{count, time, missed}` at every multiple of `every`.

    With `now`, it also emits at the first start. If it was late, stopped or out of credit, it emits once, and
    `missed` is the number of intervals that were skipped. `count` runs from 1 to `most`. `time` is in ns.
    """
    return Program("interval", {"every": positive_ns(every, "every"), "now": now, "most": most}, window=1)


@native("", "out object", state=(), schedule="30 6 * * mon-fri", zone="Europe/Berlin")
def cron(schedule: str, zone: str = "UTC", most: Count | None = None) -> Program:
    """Emits `{time, schedule}` on a cron schedule, at most `most` times.

    `time` is the scheduled time in ns. A schedule has the five fields of crontab, or six with seconds first,
    or is a name such as `@hourly`.

    Times that are skipped by daylight saving, or that pass while the network is stopped, run once afterwards.
    A time that occurs twice runs only the first time, so use UTC for schedules that must not pause during
    that hour. If the clock is set back by more than three hours, times run again.
    """
    return Program("cron", {"schedule": schedule, "zone": zone, "most": most}, window=1)


@native("trigger pulse", "time int, text text, parts object", format="%H:%M", zone="Asia/Tokyo")
def now(format_: str = "%Y-%m-%dT%H:%M:%S%:z", zone: str = "UTC") -> Program:
    """Emits the current time of the graph's clock: in ns since 1970, formatted with `strftime`, and in parts.

    The parts are year, month, day, hour, minute, second, nanosecond, weekday (1 is Monday), and the offset
    from UTC in seconds.
    """
    return Program("now", {"format": format_, "zone": zone})
