"""`Pipeline.window`, and the results that it makes in Python."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Generic, Literal, TypeAlias, TypedDict, TypeVar, Unpack, overload

from meshfold_core.concurrency.async_functions import refuse_async
from meshfold_core.durations import Duration, EventDuration, Instant, event_ns, positive_ns
from meshfold_core.errors import WiringError
from meshfold_core.operators.engine_spec import event_clock
from meshfold_core.operators.expressions import Aggregate, Choice, Expr, Ranking
from meshfold_core.operators.stage import End, Port, Stage, Staged, computed

if TYPE_CHECKING:
    from meshfold_core.model.route import Route
    from meshfold_core.operators.pipeline import Pipeline

__all__ = ("WindowMethods", "WindowResult")

T = TypeVar("T")
U = TypeVar("U")
V = TypeVar("V")
W = TypeVar("W")

_Aggregates: TypeAlias = Aggregate[Any] | tuple[Aggregate[Any], ...] | Mapping[str, Aggregate[Any]]


@dataclass(frozen=True, slots=True)
class WindowResult(Generic[T]):
    """The result of a window with `bounds=True`.

    >>> with graph.pipe(celsius).window(width="1us", aggregate=count(), bounds=True).stream() as counts:
    ...     numbers = graph.publish_many(celsius, [20.0, 21.0], times=[100, 200], keys=["north", "north"])
    ...     graph.finish()
    ...     list(counts.blocking(timeout=0))
    [WindowResult(start=0, end=1000, key='north', value=2)]
    """

    #: event times in ns. A session starts with its first value
    start: int
    end: int
    key: str | None
    value: T


class _Options(TypedDict, Generic[T], total=False):
    """The arguments of `window` that do not change the type of its results."""

    width: EventDuration | None
    slide: EventDuration | None
    closed: Literal["end", "start"]
    every: str | None
    zone: str
    gap: EventDuration | None
    partition_by: Callable[[T], Hashable] | Expr | None
    trigger: Route[Any] | None
    full_only: bool
    flush: bool
    event_time: Callable[[T], Instant] | Expr | None
    watermark: Route[Any] | None
    out_of_orderness: EventDuration
    grace: EventDuration
    ahead_max: EventDuration | None
    late: Route[T] | None
    idle: Duration | None
    items_max: int
    keys_max: int | None


class WindowMethods(Staged[T, End]):
    """`window`."""

    @overload
    def window(
        self, size: int | None = None, *, aggregate: None = None, **options: Unpack[_Options[T]]
    ) -> Pipeline[tuple[T, ...], End]: ...

    @overload
    def window(
        self, size: int | None = None, *, aggregate: Choice, **options: Unpack[_Options[T]]
    ) -> Pipeline[T, End]: ...

    @overload
    def window(
        self, size: int | None = None, *, aggregate: Ranking, **options: Unpack[_Options[T]]
    ) -> Pipeline[tuple[T, ...], End]: ...

    @overload
    def window(
        self, size: int | None = None, *, aggregate: Aggregate[U], **options: Unpack[_Options[T]]
    ) -> Pipeline[U, End]: ...

    @overload
    def window(
        self,
        size: int | None = None,
        *,
        aggregate: Callable[[tuple[T, ...]], U],
        **options: Unpack[_Options[T]],
    ) -> Pipeline[U, End]: ...

    @overload
    def window(
        self,
        size: int | None = None,
        *,
        aggregate: tuple[Aggregate[U], Aggregate[V]],
        **options: Unpack[_Options[T]],
    ) -> Pipeline[tuple[U, V], End]: ...

    @overload
    def window(
        self,
        size: int | None = None,
        *,
        aggregate: tuple[Aggregate[U], Aggregate[V], Aggregate[W]],
        **options: Unpack[_Options[T]],
    ) -> Pipeline[tuple[U, V, W], End]: ...

    @overload
    def window(
        self,
        size: int | None = None,
        *,
        aggregate: tuple[Aggregate[Any], ...],
        **options: Unpack[_Options[T]],
    ) -> Pipeline[tuple[Any, ...], End]: ...

    @overload
    def window(
        self,
        size: int | None = None,
        *,
        aggregate: Mapping[str, Aggregate[Any]],
        **options: Unpack[_Options[T]],
    ) -> Pipeline[dict[str, Any], End]: ...

    @overload
    def window(
        self, *, aggregate: None = None, bounds: Literal[True], **options: Unpack[_Options[T]]
    ) -> Pipeline[WindowResult[tuple[T, ...]], End]: ...

    @overload
    def window(
        self, *, aggregate: Choice, bounds: Literal[True], **options: Unpack[_Options[T]]
    ) -> Pipeline[WindowResult[T], End]: ...

    @overload
    def window(
        self, *, aggregate: Ranking, bounds: Literal[True], **options: Unpack[_Options[T]]
    ) -> Pipeline[WindowResult[tuple[T, ...]], End]: ...

    @overload
    def window(
        self, *, aggregate: Aggregate[U], bounds: Literal[True], **options: Unpack[_Options[T]]
    ) -> Pipeline[WindowResult[U], End]: ...

    @overload
    def window(
        self,
        *,
        aggregate: Callable[[tuple[T, ...]], U],
        bounds: Literal[True],
        **options: Unpack[_Options[T]],
    ) -> Pipeline[WindowResult[U], End]: ...

    @overload
    def window(
        self,
        *,
        aggregate: tuple[Aggregate[U], Aggregate[V]],
        bounds: Literal[True],
        **options: Unpack[_Options[T]],
    ) -> Pipeline[WindowResult[tuple[U, V]], End]: ...

    @overload
    def window(
        self,
        *,
        aggregate: tuple[Aggregate[U], Aggregate[V], Aggregate[W]],
        bounds: Literal[True],
        **options: Unpack[_Options[T]],
    ) -> Pipeline[WindowResult[tuple[U, V, W]], End]: ...

    @overload
    def window(
        self, *, aggregate: tuple[Aggregate[Any], ...], bounds: Literal[True], **options: Unpack[_Options[T]]
    ) -> Pipeline[WindowResult[tuple[Any, ...]], End]: ...

    @overload
    def window(
        self,
        *,
        aggregate: Mapping[str, Aggregate[Any]],
        bounds: Literal[True],
        **options: Unpack[_Options[T]],
    ) -> Pipeline[WindowResult[dict[str, Any]], End]: ...

    def window(
        self,
        size: int | None = None,
        *,
        width: EventDuration | None = None,
        slide: EventDuration | None = None,
        closed: Literal["end", "start"] = "end",
        every: str | None = None,
        zone: str = "UTC",
        gap: EventDuration | None = None,
        aggregate: _Aggregates | Callable[[tuple[T, ...]], Any] | None = None,
        bounds: bool = False,
        partition_by: Callable[[T], Hashable] | Expr | None = None,
        trigger: Route[Any] | None = None,
        full_only: bool = False,
        flush: bool = False,
        event_time: Callable[[T], Instant] | Expr | None = None,
        watermark: Route[Any] | None = None,
        out_of_orderness: EventDuration = "0s",
        grace: EventDuration = "0s",
        ahead_max: EventDuration | None = None,
        late: Route[T] | None = None,
        idle: Duration | None = None,
        items_max: int = 1 << 20,
        keys_max: int | None = None,
    ) -> Pipeline[Any, End]:
        """Collect values into windows, separately for each partition key.

        Emits the values of a window as a tuple, or their aggregate. On event time, a window with aggregates
        keeps only running results. It keeps its values for `quantile`, `ema` and a function.

        Give exactly one of these:

        - `size`: the last `size` values. Emits a result for each value (with `full_only`: only when there are
          `size` values), or for each event of `trigger`. With `flush`, the trigger also empties the windows.
        - `width`: windows of `width` of event time. A window that ends at `e` contains the times later than
          `e - width` and not later than `e`. Windows end at multiples of `slide` (None: of `width`).
        - `every`: calendar windows in the time zone `zone`: a number and `d`, `w`, `mo`, `q` or `y`, such as
          `"1d"`. They begin at midnight and follow the calendar: a day may have 23 or 25 hours. Each ends 1
          ns before the next begins.
        - `gap`: session windows: values that are less than `gap` apart.
          A session ends `gap` after its last value.

        >>> with graph.pipe(celsius).window(2, aggregate=mean(), full_only=True).stream() as means:
        ...     numbers = graph.publish_many(celsius, [20.0, 21.0, 22.0])
        ...     list(means.blocking(timeout=0))
        [20.5, 21.5]


        **Watermark.** Windows on event time fire when the watermark reaches their end. The watermark is the
        value or time of the latest event of the route `watermark`. Without that route it is the latest event
        time, less `out_of_orderness` and 1 ns. The producer that is furthest behind holds the watermark back.
        A named producer that restarts continues where it was. A producer without a name comes back as a new
        one; the earlier one stops holding the watermark back when the new one has overtaken it, until the
        earlier one publishes again. Events that a filter before the window drops move the watermark, too.
        `Graph.finish` closes all windows.

        **Behind a join.** A window takes over the watermark of an `interval_join`, a window or `process`
        before it, less its own `out_of_orderness`. With `event_time`, or a stage between them that
        delays values, it uses the latest time of the pairs. Behind `join_latest` and `switch`, it does
        not wait for a silent route once two values of other routes were ahead of it by more than
        `width` or `gap`, or a minute.

        **Late events.** A value counts in each of its windows that has not fired. It also corrects windows
        that fired at most `grace` ago: the corrected result has the same `time` and the next `logical_time`.
        If no such window is left, the value goes to `late` and is counted as `late`.

        **Results.** `time` is the end of the window, and `logical_time` is the number of corrections. A
        window without values emits nothing. When a late value extends a session or joins two, the earlier
        result is withdrawn by a correction with the result of an empty window: `()`, 0 for `count` and
        `sum_`, None for other aggregates.

        **Clock changes.** If the clock that dates the events is set back by more than a second, open windows
        fire and event time starts again.

        :param aggregate: an aggregate, a tuple or a dict of aggregates, or a function of the tuple of values.
            None: the tuple itself
        :param bounds: emit a `WindowResult`, with the start, the end and the key of a window on event time
        :param closed: which of its bounds a window of `width` contains.
            With `start`, as in SQL, a result is dated 1 ns before the end
        :param partition_by: a function or expression for the partition key. None: the key of the event
        :param event_time: a function or expression for the event time, a `datetime` or ns. None:
            the time of the event
        :param out_of_orderness: how far an event may be behind the latest one without being late
        :param grace: how long after firing a window still accepts corrections
        :param ahead_max: a value further than this ahead of the others goes to `late`, is counted as `ahead`,
            and does not move the watermark. After 100 such values in a row the new time is accepted. A time
            within `ahead_max` of this machine's clock is always accepted
        :param late: the route for values that are late or too far ahead. None: they are only counted
        :param idle: the time without a value after which a partition (`size`) is forgotten, or a source no
            longer holds the watermark back. None: a partition stays, and a source is waited for while others
            send for five minutes
        :param items_max: the number of values held one by one.
            Further values are dropped and counted, and taint the next result DELIVERY_DROPPED
        :param keys_max: the number of partition keys held. None: no limit. A further key evicts the one that
            had no value for the longest time: its open windows fire at once, and if it returns, its next
            result is tainted DELIVERY_DROPPED
        :raises WiringError: unless exactly one of `size`, `width`, `every` and `gap` is given;
            when the pipeline is installed, for invalid settings
        """
        if sum(kind is not None for kind in (size, width, every, gap)) != 1:
            raise WiringError(
                "a window needs exactly one kind", fix="give one of size, width, every and gap", item="window"
            )
        if closed not in ("end", "start") or (closed == "start" and width is None):
            raise WiringError(
                f"closed cannot be {closed!r} here", fix="use 'end', or 'start' with width", item="closed"
            )
        if bounds and size is not None:
            raise WiringError(
                "a window of `size` has no bounds", fix="use width, every or gap", item="bounds"
            )
        stages = [] if partition_by is None else [computed("key", partition_by, "key")]
        forms, function = _split(aggregate)
        shared: dict[str, Any] = {"keys_max": keys_max, "aggregate": forms}
        if size is not None:
            if idle is not None:
                shared["idle"] = positive_ns(idle, "idle")
            config = {
                "size": size,
                "full_only": full_only,
                "flush": flush,
                "trigger": trigger is not None,
                **shared,
            }
            ports = () if trigger is None else (Port(1, trigger),)
            stages.append(Stage("window_count", config, ports))
        else:
            time, clock = event_clock(event_time, watermark, out_of_orderness, grace, idle, ahead_max)
            kind = "window_time" if gap is None else "window_session"
            durations = {"width": width, "slide": slide, "gap": gap}
            extent: dict[str, Any] = {
                name: event_ns(ns, name) for name, ns in durations.items() if ns is not None
            }
            if gap is None:
                extent |= {"every": every, "zone": zone, "has_start": closed == "start" or None}
            config = {**extent, "bounds": bounds or None, "clock": clock, "items_max": items_max, **shared}
            ports = () if watermark is None else (Port(1, watermark, replay=True),)
            stages += [*time, Stage(kind, config, ports, {"late": late} if late is not None else {})]
        stages += _results(function, bounds=bounds)
        return self.stage(*stages, label="window" if self._label == "pipe" else None)


def _split(aggregate: Any) -> tuple[Any, Callable[[Any], Any] | None]:
    """Return what the engine computes, and the function that makes the result from that."""
    if isinstance(aggregate, Aggregate):
        return aggregate.form, None
    if aggregate is None or callable(aggregate):
        return None, aggregate
    several: Any = aggregate.values() if isinstance(aggregate, Mapping) else aggregate
    if not isinstance(aggregate, Mapping | tuple) or not all(isinstance(part, Aggregate) for part in several):
        raise WiringError(
            f"a window cannot compute {aggregate!r:.80}",
            fix="give an aggregate such as mean(), a tuple or a dict of aggregates, or one function",
            item="aggregate",
        )
    forms = [part.form for part in several]
    return forms, None if isinstance(aggregate, tuple) else _named(tuple(aggregate))


def _named(names: tuple[Any, ...]) -> Callable[[Any], Any]:
    def named(results: tuple[Any, ...]) -> dict[str, Any]:
        return dict(zip(names, results, strict=True))

    return named


def _results(function: Callable[[Any], Any] | None, *, bounds: bool) -> tuple[Stage, ...]:
    """Return the stage that makes the results of a window, if the engine does not."""
    if function is None:
        return (computed("spread", WindowResult, "window"),) if bounds else ()
    if not bounds:
        return (computed("map", function, "map"),)
    refuse_async(function)

    def result(start: int, end: int, key: str | None, value: Any) -> WindowResult[Any]:
        return WindowResult(start, end, key, function(value))

    result.__qualname__ = getattr(function, "__qualname__", type(function).__name__)
    return (computed("spread", result, "window"),)
