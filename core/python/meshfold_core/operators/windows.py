"""The option and result types of the windows of `Pipeline`, and the stages that they consist of."""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeAlias, TypedDict

from meshfold_core.concurrency.async_functions import reject_async
from meshfold_core.durations import Duration, EventDuration, Instant, event_ns, positive_ns
from meshfold_core.errors import WiringError
from meshfold_core.model.arguments import reject_unused
from meshfold_core.operators.expressions import Aggregate, Expr
from meshfold_core.operators.named_aggregates import NamedAggregates
from meshfold_core.operators.stage import Port, Stage, computed

if TYPE_CHECKING:
    from meshfold_core.model.route import Route

__all__ = (
    "Aggregates",
    "CalendarOptions",
    "CountOptions",
    "SessionOptions",
    "TumblingOptions",
    "WindowResult",
    "check_calendar",
    "durations",
    "result_stages",
    "split_aggregate",
    "time_window_stages",
)


Aggregates: TypeAlias = Aggregate[Any] | tuple[Aggregate[Any], ...] | Mapping[str, Aggregate[Any]]


@dataclass(frozen=True, slots=True)
class WindowResult[T]:
    """The result of a window with `bounds=True`.

    >>> with graph.pipe(celsius).tumbling_window("1us", aggregate=count(), bounds=True).stream() as counts:
    ...     numbers = graph.publish_many(celsius, [20.0, 21.0], times=[100, 200], keys=["north", "north"])
    ...     graph.finish()
    ...     list(counts.blocking(timeout=0))
    [WindowResult(start=0, end=1000, key='north', value=2, device=None)]
    """

    #: event times in ns. The window includes `start` and excludes `end`.
    #: A session starts with its first value
    start: int
    end: int
    key: str | None
    value: T
    device: str | None = None


class SessionOptions[T](TypedDict, total=False):
    """The arguments of every window of event time that do not change the type of its results."""

    expire: EventDuration | None
    event_time: Callable[[T], Instant] | Expr | None
    watermark: Route[Any] | None
    out_of_orderness: EventDuration
    grace: EventDuration
    ahead_max: EventDuration | None
    late: Route[T] | None
    idle: Duration | None
    items_max: int
    keys_max: int | None


class TumblingOptions[T](SessionOptions[T], total=False):
    empty: bool
    update_every: Duration | None


class CalendarOptions[T](TumblingOptions[T], total=False):
    zone: str
    origin: str | None


class CountOptions(TypedDict, total=False):
    full_only: bool
    trigger: Route[Any] | None
    flush: bool
    idle: Duration | None
    expire: EventDuration | None
    keys_max: int | None


def check_calendar(every: str, instead: str) -> None:
    """Raise `WiringError` if a calendar window is given in minutes or less. `instead` says what to write."""
    if re.fullmatch(r"[\d.]+ ?(m|s|ms|us|ns)", str(every)):
        raise WiringError(
            f"`every` takes hours, days, weeks, months, quarters or years, and not {every!r}",
            fix=f"for minutes and less, {instead}",
            item="every",
        )


def durations(expire: EventDuration | None, **extent: EventDuration) -> dict[str, Any]:
    """Return the durations of a window in ns."""
    given = extent if expire is None else {**extent, "expire": expire}
    return {name: event_ns(duration, name) for name, duration in given.items()}


def time_window_stages(
    kind: str,
    settings: Mapping[str, Any],
    clock: Mapping[str, Any],
    aggregate: Any,
    *,
    bounds: bool,
    watermark: Route[Any] | None,
    late: Route[Any] | None,
    items_max: int,
    keys_max: int | None,
    update_every: Duration | None = None,
) -> tuple[Stage, ...]:
    """Return the stages of a window of event time.

    :param settings: those that depend on the kind of window
    """
    reject_unused(
        "a window that keeps no key after its result",
        f"{'`empty`, ' if 'empty' in settings else ''}increase() or time_weighted_mean()",
        expire="expire" in settings and not settings.get("empty") and not _has_meter(aggregate),
    )
    forms, function = split_aggregate(aggregate)
    config: dict[str, Any] = {**settings, "bounds": bounds or None, "clock": clock, "items_max": items_max}
    config |= {"keys_max": keys_max, "aggregate": forms}
    if update_every is not None:
        config["update_every"] = positive_ns(update_every, "update_every")
    ports = () if watermark is None else (Port(1, watermark, replay=True),)
    window = Stage(kind, config, ports, {} if late is None else {"late": late})
    return (window, *result_stages(function, bounds=bounds))


def _has_meter(aggregate: Any) -> bool:
    """Return whether an aggregate continues from the last value of the previous window."""
    several: Any = aggregate.values() if isinstance(aggregate, Mapping) else aggregate
    if isinstance(aggregate, Mapping | tuple):
        return any(map(_has_meter, several))
    return isinstance(aggregate, Aggregate) and aggregate.needs_window and aggregate.by is None


def _form(aggregate: Aggregate[Any]) -> dict[str, Any]:
    has_size = aggregate.size is not None and aggregate.by is None
    reject_unused(f"in a window, the aggregate {aggregate.what}", "it in map()", size=has_size)
    return aggregate.form


def split_aggregate(aggregate: Any) -> tuple[Any, Callable[[Any], Any] | None]:
    """Return what the engine computes, and the function that makes the result from that."""
    if isinstance(aggregate, Aggregate):
        return _form(aggregate), None
    if aggregate is None or callable(aggregate):
        return None, aggregate
    several: Any = aggregate.values() if isinstance(aggregate, Mapping) else aggregate
    if not isinstance(aggregate, Mapping | tuple) or not all(isinstance(part, Aggregate) for part in several):
        raise WiringError(
            f"a window cannot compute {aggregate!r:.80}",
            fix="pass an aggregate such as mean(), a tuple or a dict of aggregates, or one function",
            item="aggregate",
        )
    forms = [_form(part) for part in several]
    return forms, None if isinstance(aggregate, tuple) else NamedAggregates(tuple(aggregate))


def result_stages(function: Callable[[Any], Any] | None, *, bounds: bool) -> tuple[Stage, ...]:
    """Return the stage that makes the results of a window, if the engine does not."""
    if function is None:
        return (computed("spread", WindowResult, "window"),) if bounds else ()
    if not bounds:
        return (computed("map", function, "map"),)
    reject_async(function)

    def result(start: int, end: int, key: str | None, value: Any, device: str | None) -> WindowResult[Any]:
        return WindowResult(start, end, key, function(value), device)

    result.__qualname__ = getattr(function, "__qualname__", type(function).__name__)
    vars(result)["makes_window_value"] = function
    return (computed("spread", result, "window"),)
