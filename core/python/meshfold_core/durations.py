"""Parsing of durations and instants.

A duration is a `timedelta` or a string such as `"5s"`. Most calls also accept a number of seconds. Event-time
durations do not, because timestamps are in nanoseconds and `width=5` would be ambiguous.
"""

import math
import re
import time
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from functools import lru_cache
from numbers import Integral, Real
from typing import TYPE_CHECKING, Final, TypeAlias, cast

from meshfold_core.errors import WiringError

__all__ = (
    "Duration",
    "DurationField",
    "EventDuration",
    "Instant",
    "TimeBound",
    "age_ns",
    "bound_ns",
    "event_ns",
    "fields_to_seconds",
    "instant_ns",
    "positive_ns",
    "text_ns",
    "to_seconds",
    "unbounded_ns",
)

#: A `timedelta`, or a number and one of the units ns, us, ms, s, m, h and d, such as `"1.5s"`.
EventDuration: TypeAlias = timedelta | str
#: An `EventDuration`, or a number of seconds.
Duration: TypeAlias = timedelta | str | float
if TYPE_CHECKING:
    #: A `Duration` in a struct that is also loaded from files. msgspec allows only one string type in a
    #: union.
    DurationField: TypeAlias = Duration
else:
    DurationField = str | float
#: A timezone-aware `datetime`, or integer nanoseconds since the Unix epoch.
Instant: TypeAlias = datetime | int
#: An `Instant`, a `date`, or one of them in ISO 8601, such as `"2026-03-02"`. A date means midnight UTC.
#: An `EventDuration` is an age: `"1d"` is one day ago.
TimeBound: TypeAlias = Instant | date | EventDuration

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_UNIT_NS: Final = {
    "ns": 1,
    "us": 10**3,
    "ms": 10**6,
    "s": 10**9,
    "m": 60 * 10**9,
    "h": 3600 * 10**9,
    "d": 86_400 * 10**9,
}
_TEXT: Final = re.compile(rf"([0-9]{{1,19}}(?:\.[0-9]{{1,9}})?)({'|'.join(_UNIT_NS)})")


@lru_cache(maxsize=256)
def text_ns(text: str) -> int | None:
    """Parse a string such as `"5s"` into nanoseconds. Return None if it is not a duration."""
    match = _TEXT.fullmatch(text)
    return None if match is None else round(Decimal(match[1]) * _UNIT_NS[match[2]])


def _exact_ns(duration: object) -> int | None:
    if isinstance(duration, timedelta):
        return duration // timedelta(microseconds=1) * 1000
    return text_ns(duration) if isinstance(duration, str) else None


def _refusal(duration: object, name: str, fix: str) -> WiringError:
    if isinstance(duration, str) and re.fullmatch(r"[0-9.]+ ?[A-Za-z]+", duration):
        fix += f"; the units are {', '.join(_UNIT_NS)}"
    return WiringError(f"{name} cannot be {duration!r:.80}", fix=fix, item=name)


def to_seconds(duration: Duration, name: str) -> float:
    """Convert a duration to seconds. The caller is responsible for checking the range.

    :param name: the name of the argument, for the error message
    :raises WiringError: if it is not a duration
    """
    if type(duration) is float:
        return duration
    if isinstance(duration, str):
        ns = text_ns(duration)
    elif not isinstance(duration, bool) and isinstance(duration, Real):
        return float(duration)
    else:
        ns = _exact_ns(duration)
    if ns is None:
        raise _refusal(duration, name, 'use a string such as "5s", a timedelta, or a number of seconds')
    return ns / 1e9


def fields_to_seconds(options: object, *names: str) -> None:
    """Convert the duration fields of a frozen dataclass to seconds, so that equal options compare equal.

    Fields that are None are left unchanged.
    """
    for name in names:
        if (duration := getattr(options, name)) is not None:
            object.__setattr__(options, name, to_seconds(duration, name))


def positive_ns(duration: Duration, name: str) -> int:
    """Return a duration in ns.

    :raises WiringError: if it is not a duration above 0 and below 10^9 s
    """
    seconds = to_seconds(duration, name)
    ns = round(seconds * 1e9) if math.isfinite(seconds) and abs(seconds) < 1e9 else 0
    if ns <= 0:
        raise _refusal(duration, name, "use a duration above 0 and below 10^9 s")
    return ns


def event_ns(duration: EventDuration, name: str) -> int:
    """Convert an event-time duration to nanoseconds, without rounding.

    :raises WiringError: if it is a bare number, not a duration, negative, or longer than 2^63 - 1 ns
    """
    ns = _exact_ns(duration)
    if ns is None or not 0 <= ns < 1 << 63:
        raise _refusal(duration, name, f'use a string with a unit, such as {name}="5s", or a timedelta')
    return ns


def age_ns(bound: TimeBound | None) -> int | None:
    """Return the age in nanoseconds if a bound is written as one."""
    return _exact_ns(bound)


def bound_ns(bound: TimeBound, name: str) -> int:
    """Convert a bound of a time range to nanoseconds since the Unix epoch.

    :raises WiringError: if it is not a date, a time with a zone, or an age
    """
    if isinstance(bound, timedelta) or age_ns(bound) is not None:
        return time.time_ns() - event_ns(cast(EventDuration, bound), name)
    if isinstance(bound, str):
        try:
            bound = (date if len(bound) <= len("2026-03-02") else datetime).fromisoformat(bound)
        except ValueError:
            raise _refusal(
                bound, name, "write it as 2026-03-02, 2026-03-02T08:00Z, or 2h for two hours ago"
            ) from None
    if isinstance(bound, datetime) or not isinstance(bound, date):
        return unbounded_ns(bound, name)
    return unbounded_ns(datetime(bound.year, bound.month, bound.day, tzinfo=UTC), name)


def instant_ns(instant: Instant, name: str) -> int:
    """Convert an instant to the nanoseconds since the Unix epoch that an event or a timer can have.

    :raises WiringError: the same as for `unbounded_ns`, and if they exceed 64 bits
    """
    if not -(1 << 63) <= (ns := unbounded_ns(instant, name)) < 1 << 63:
        what = f"{name} is out of range" + (f": {instant}" if isinstance(instant, datetime) else "")
        raise WiringError(what, fix="use the years 1678 to 2261", item=name)
    return ns


def unbounded_ns(instant: Instant, name: str) -> int:
    """Convert an instant of any year to nanoseconds since the Unix epoch, without rounding.

    :raises WiringError: if it is neither an int nor a `datetime` with a time zone
    """
    if isinstance(instant, datetime) and instant.utcoffset() is not None:
        return (instant - _EPOCH) // timedelta(microseconds=1) * 1000
    if isinstance(instant, bool) or not isinstance(instant, Integral):
        raise _refusal(
            instant,
            name,
            (
                "use a datetime with a time zone, such as datetime.now(UTC),"
                " or an int of nanoseconds since 1970 UTC"
            ),
        )
    return int(instant)
