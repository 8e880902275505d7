"""The methods of `Pipeline` for windows whose bounds do not depend on the events."""

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Literal, Unpack, overload

from meshfold_core.durations import Duration, EventDuration, Instant
from meshfold_core.errors import WiringError
from meshfold_core.guesses import (
    KEYS_OF_WINDOWS,
    explain_keywords,
)
from meshfold_core.model.arguments import check_choice
from meshfold_core.model.route import Route
from meshfold_core.operators.engine_spec import (
    ITEMS_MAX,
    event_clock,
)
from meshfold_core.operators.expressions import Aggregate, Choice, Expr, Ranking
from meshfold_core.operators.methods.base import PipelineBase
from meshfold_core.operators.stage import Stage
from meshfold_core.operators.windows import (
    Aggregates,
    CalendarOptions,
    TumblingOptions,
    WindowResult,
    check_calendar,
    durations,
    time_window_stages,
)

if TYPE_CHECKING:
    from meshfold_core.operators.pipeline import Pipeline

__all__ = ("TimeWindowMethods",)


class TimeWindowMethods[T, End = Any](PipelineBase[T, End]):
    """Tumbling, hopping and calendar windows, and their provisional results."""

    @overload
    def tumbling_window(
        self, width: EventDuration, *, aggregate: Ranking | None = None, **options: Unpack[TumblingOptions[T]]
    ) -> Pipeline[tuple[T, ...], End]: ...

    @overload
    def tumbling_window(
        self, width: EventDuration, *, aggregate: Choice, **options: Unpack[TumblingOptions[T]]
    ) -> Pipeline[T, End]: ...

    @overload
    def tumbling_window[U](
        self,
        width: EventDuration,
        *,
        aggregate: Aggregate[U] | Callable[[tuple[T, ...]], U],
        **options: Unpack[TumblingOptions[T]],
    ) -> Pipeline[U, End]: ...

    @overload
    def tumbling_window[U, V](
        self,
        width: EventDuration,
        *,
        aggregate: tuple[Aggregate[U], Aggregate[V]],
        **options: Unpack[TumblingOptions[T]],
    ) -> Pipeline[tuple[U, V], End]: ...

    @overload
    def tumbling_window[U, V, W](
        self,
        width: EventDuration,
        *,
        aggregate: tuple[Aggregate[U], Aggregate[V], Aggregate[W]],
        **options: Unpack[TumblingOptions[T]],
    ) -> Pipeline[tuple[U, V, W], End]: ...

    @overload
    def tumbling_window(
        self,
        width: EventDuration,
        *,
        aggregate: tuple[Aggregate[Any], ...],
        **options: Unpack[TumblingOptions[T]],
    ) -> Pipeline[tuple[Any, ...], End]: ...

    @overload
    def tumbling_window(
        self,
        width: EventDuration,
        *,
        aggregate: Mapping[str, Aggregate[Any]],
        **options: Unpack[TumblingOptions[T]],
    ) -> Pipeline[dict[str, Any], End]: ...

    @overload
    def tumbling_window(
        self,
        width: EventDuration,
        *,
        aggregate: Ranking | None = None,
        bounds: Literal[True],
        **options: Unpack[TumblingOptions[T]],
    ) -> Pipeline[WindowResult[tuple[T, ...]], End]: ...

    @overload
    def tumbling_window(
        self,
        width: EventDuration,
        *,
        aggregate: Choice,
        bounds: Literal[True],
        **options: Unpack[TumblingOptions[T]],
    ) -> Pipeline[WindowResult[T], End]: ...

    @overload
    def tumbling_window[U](
        self,
        width: EventDuration,
        *,
        aggregate: Aggregate[U] | Callable[[tuple[T, ...]], U],
        bounds: Literal[True],
        **options: Unpack[TumblingOptions[T]],
    ) -> Pipeline[WindowResult[U], End]: ...

    @overload
    def tumbling_window[U, V](
        self,
        width: EventDuration,
        *,
        aggregate: tuple[Aggregate[U], Aggregate[V]],
        bounds: Literal[True],
        **options: Unpack[TumblingOptions[T]],
    ) -> Pipeline[WindowResult[tuple[U, V]], End]: ...

    @overload
    def tumbling_window[U, V, W](
        self,
        width: EventDuration,
        *,
        aggregate: tuple[Aggregate[U], Aggregate[V], Aggregate[W]],
        bounds: Literal[True],
        **options: Unpack[TumblingOptions[T]],
    ) -> Pipeline[WindowResult[tuple[U, V, W]], End]: ...

    @overload
    def tumbling_window(
        self,
        width: EventDuration,
        *,
        aggregate: tuple[Aggregate[Any], ...],
        bounds: Literal[True],
        **options: Unpack[TumblingOptions[T]],
    ) -> Pipeline[WindowResult[tuple[Any, ...]], End]: ...

    @overload
    def tumbling_window(
        self,
        width: EventDuration,
        *,
        aggregate: Mapping[str, Aggregate[Any]],
        bounds: Literal[True],
        **options: Unpack[TumblingOptions[T]],
    ) -> Pipeline[WindowResult[dict[str, Any]], End]: ...

    @explain_keywords(KEYS_OF_WINDOWS)
    def tumbling_window(
        self,
        width: EventDuration,
        *,
        aggregate: Aggregates | Callable[[tuple[T, ...]], Any] | None = None,
        bounds: bool = False,
        empty: bool = False,
        expire: EventDuration | None = None,
        event_time: Callable[[T], Instant] | Expr | None = None,
        watermark: Route[Any] | None = None,
        out_of_orderness: EventDuration = "0s",
        grace: EventDuration = "0s",
        ahead_max: EventDuration | None = None,
        late: Route[T] | None = None,
        idle: Duration | None = None,
        update_every: Duration | None = None,
        items_max: int = ITEMS_MAX,
        keys_max: int | None = None,
    ) -> Pipeline[Any, End]:
        """Group the values of each key into consecutive windows of event time that are `width` long.

        The stage emits the values of a window as a tuple, or their aggregate. With aggregates, it stores only
        running results. It stores the values themselves for `quantile`, `ema`, `increase`,
        `time_weighted_mean` and functions. A window includes its start and excludes its end, which is a
        multiple of `width`. To group by something other than the event's key, put `key_by` in front.

        >>> with graph.pipe(celsius).tumbling_window("1us", aggregate=mean()).stream() as means:
        ...     numbers = graph.publish_many(celsius, [20.0, 21.0, 22.0], times=[0, 500, 1_000])
        ...     list(means.blocking(timeout=0))
        [20.5]

        **Watermark.** Each *origin*, which is one producer on one route, has a watermark: its highest event
        time minus `out_of_orderness` and 1 ns. That of a key is the minimum of the origins that have written
        it, or after `key_by` of all origins. With a `watermark` route, it is the value or time of that
        route's latest event instead. A window is *final* when the watermark of its key has passed its last ns
        by `grace`. It then emits its one final result, unless it is empty. `Graph.finish` closes all windows.

        **Provisional results.** A window that is not final emits a provisional result when the watermark
        reaches its end, or `idle` after its end, and an update when that has changed. See `results` for who
        receives them.

        **Late events.** A value is late if its own origin has passed all its windows by more than `grace`,
        or if their results are final. It is sent to `late` and counted as `late`.

        **Results.** `time` is 1 ns before the end of the window, so a later window assigns the result to the
        period that it describes. All updates of a result have the same `Event.result_id`.

        **Clock changes.** Without a durable input: if the clock that timestamps the events is set back by
        more than a second, open windows fire and event time restarts.

        :param width: a duration such as `"1m"`. For days in a time zone, use `calendar_window`
        :param aggregate: an aggregate, a tuple or dict of aggregates, or a function of the tuple of values.
            By default the tuple itself is emitted
        :param bounds: emit a `WindowResult`, which has the start, end, device and key of the window
        :param empty: after the first result of a key, also emit its windows without values, once they are
            final. Their count, sum and increase are 0, their time-weighted mean is the last value, and other
            aggregates are None or NaN; see `Aggregate`
        :param expire: forget a key after this much event time without values, from the end of its last window
            with values. That ends its empty windows, and `increase` and `time_weighted_mean` start again. The
            default is never, or with `empty` 10,000 windows. It can be at most 100,000 empty windows. Without
            `empty` and these aggregates, a window keeps no key, and rejects it
        :param event_time: a function or expression that extracts the event time, as a `datetime` or in ns.
            The default is the event's timestamp
        :param out_of_orderness: how far an event may be behind the latest one of its origin without being
            late
        :param grace: the allowed lateness: how long after its end a window stays provisional
        :param ahead_max: a value that is further than this ahead of the others of its origin is sent to
            `late`, is counted as `ahead`, and does not advance the watermark. After 100 consecutive such
            values, the new time is accepted. A time within `ahead_max` of its arrival is always accepted
        :param late: the route for values that are late or too far ahead. Without it, they are only counted
        :param idle: how long after its end a window waits for an origin before it emits a provisional result.
            The default is 5 minutes, and no limit for events of the same graph
        :param update_every: publish the result so far while the window is open, as a provisional result this
            long after it has changed. A key without new values publishes nothing
        :param items_max: the maximum number of individually stored values. Further values are dropped and
            counted, and taint the next result DELIVERY_DROPPED. A producer that has less than an equal
            share may still add values, up to twice the maximum in all
        :param keys_max: the maximum number of partition keys, unlimited by default. A new key evicts the
            least recently used one, whose open windows fire immediately. If the evicted key returns, its next
            result is tainted DELIVERY_DROPPED. A producer with more than an equal share loses its keys first
        :raises WiringError: for an argument that would have no effect; when the pipeline is installed, for
            invalid settings
        """
        time, clock = event_clock(event_time, watermark, out_of_orderness, grace, idle, ahead_max)
        settings = durations(expire, width=width) | {"zone": "UTC", "empty": empty or None}
        stages = time_window_stages(
            "window_time",
            settings,
            clock,
            aggregate,
            bounds=bounds,
            watermark=watermark,
            late=late,
            update_every=update_every,
            items_max=items_max,
            keys_max=keys_max,
        )
        return self._with_window(*time, *stages)

    @overload
    def hopping_window(
        self,
        width: EventDuration,
        slide: EventDuration,
        *,
        aggregate: Ranking | None = None,
        **options: Unpack[TumblingOptions[T]],
    ) -> Pipeline[tuple[T, ...], End]: ...

    @overload
    def hopping_window(
        self,
        width: EventDuration,
        slide: EventDuration,
        *,
        aggregate: Choice,
        **options: Unpack[TumblingOptions[T]],
    ) -> Pipeline[T, End]: ...

    @overload
    def hopping_window[U](
        self,
        width: EventDuration,
        slide: EventDuration,
        *,
        aggregate: Aggregate[U] | Callable[[tuple[T, ...]], U],
        **options: Unpack[TumblingOptions[T]],
    ) -> Pipeline[U, End]: ...

    @overload
    def hopping_window[U, V](
        self,
        width: EventDuration,
        slide: EventDuration,
        *,
        aggregate: tuple[Aggregate[U], Aggregate[V]],
        **options: Unpack[TumblingOptions[T]],
    ) -> Pipeline[tuple[U, V], End]: ...

    @overload
    def hopping_window[U, V, W](
        self,
        width: EventDuration,
        slide: EventDuration,
        *,
        aggregate: tuple[Aggregate[U], Aggregate[V], Aggregate[W]],
        **options: Unpack[TumblingOptions[T]],
    ) -> Pipeline[tuple[U, V, W], End]: ...

    @overload
    def hopping_window(
        self,
        width: EventDuration,
        slide: EventDuration,
        *,
        aggregate: tuple[Aggregate[Any], ...],
        **options: Unpack[TumblingOptions[T]],
    ) -> Pipeline[tuple[Any, ...], End]: ...

    @overload
    def hopping_window(
        self,
        width: EventDuration,
        slide: EventDuration,
        *,
        aggregate: Mapping[str, Aggregate[Any]],
        **options: Unpack[TumblingOptions[T]],
    ) -> Pipeline[dict[str, Any], End]: ...

    @overload
    def hopping_window(
        self,
        width: EventDuration,
        slide: EventDuration,
        *,
        aggregate: Ranking | None = None,
        bounds: Literal[True],
        **options: Unpack[TumblingOptions[T]],
    ) -> Pipeline[WindowResult[tuple[T, ...]], End]: ...

    @overload
    def hopping_window(
        self,
        width: EventDuration,
        slide: EventDuration,
        *,
        aggregate: Choice,
        bounds: Literal[True],
        **options: Unpack[TumblingOptions[T]],
    ) -> Pipeline[WindowResult[T], End]: ...

    @overload
    def hopping_window[U](
        self,
        width: EventDuration,
        slide: EventDuration,
        *,
        aggregate: Aggregate[U] | Callable[[tuple[T, ...]], U],
        bounds: Literal[True],
        **options: Unpack[TumblingOptions[T]],
    ) -> Pipeline[WindowResult[U], End]: ...

    @overload
    def hopping_window[U, V](
        self,
        width: EventDuration,
        slide: EventDuration,
        *,
        aggregate: tuple[Aggregate[U], Aggregate[V]],
        bounds: Literal[True],
        **options: Unpack[TumblingOptions[T]],
    ) -> Pipeline[WindowResult[tuple[U, V]], End]: ...

    @overload
    def hopping_window[U, V, W](
        self,
        width: EventDuration,
        slide: EventDuration,
        *,
        aggregate: tuple[Aggregate[U], Aggregate[V], Aggregate[W]],
        bounds: Literal[True],
        **options: Unpack[TumblingOptions[T]],
    ) -> Pipeline[WindowResult[tuple[U, V, W]], End]: ...

    @overload
    def hopping_window(
        self,
        width: EventDuration,
        slide: EventDuration,
        *,
        aggregate: tuple[Aggregate[Any], ...],
        bounds: Literal[True],
        **options: Unpack[TumblingOptions[T]],
    ) -> Pipeline[WindowResult[tuple[Any, ...]], End]: ...

    @overload
    def hopping_window(
        self,
        width: EventDuration,
        slide: EventDuration,
        *,
        aggregate: Mapping[str, Aggregate[Any]],
        bounds: Literal[True],
        **options: Unpack[TumblingOptions[T]],
    ) -> Pipeline[WindowResult[dict[str, Any]], End]: ...

    @explain_keywords(KEYS_OF_WINDOWS)
    def hopping_window(
        self,
        width: EventDuration,
        slide: EventDuration,
        *,
        aggregate: Aggregates | Callable[[tuple[T, ...]], Any] | None = None,
        bounds: bool = False,
        empty: bool = False,
        expire: EventDuration | None = None,
        event_time: Callable[[T], Instant] | Expr | None = None,
        watermark: Route[Any] | None = None,
        out_of_orderness: EventDuration = "0s",
        grace: EventDuration = "0s",
        ahead_max: EventDuration | None = None,
        late: Route[T] | None = None,
        idle: Duration | None = None,
        update_every: Duration | None = None,
        items_max: int = ITEMS_MAX,
        keys_max: int | None = None,
    ) -> Pipeline[Any, End]:
        """Group the values of each key into windows of event time that are `width` long, one every `slide`.

        Windows end at the multiples of `slide`, and a value belongs to every window that covers its time.
        Flink calls them sliding windows. `tumbling_window` describes the results and the other parameters.

        >>> with graph.pipe(ticks).hopping_window("2us", "1us", aggregate=count()).stream() as counts:
        ...     numbers = graph.publish_many(ticks, [1, 2, 3], times=[0, 1_000, 2_000])
        ...     list(counts.blocking(timeout=0))
        [1, 2]

        :raises WiringError: in the same cases as `tumbling_window`
        """
        time, clock = event_clock(event_time, watermark, out_of_orderness, grace, idle, ahead_max)
        settings = durations(expire, width=width, slide=slide) | {"zone": "UTC", "empty": empty or None}
        stages = time_window_stages(
            "window_time",
            settings,
            clock,
            aggregate,
            bounds=bounds,
            watermark=watermark,
            late=late,
            update_every=update_every,
            items_max=items_max,
            keys_max=keys_max,
        )
        return self._with_window(*time, *stages)

    @overload
    def calendar_window(
        self, every: str, *, aggregate: Ranking | None = None, **options: Unpack[CalendarOptions[T]]
    ) -> Pipeline[tuple[T, ...], End]: ...

    @overload
    def calendar_window(
        self, every: str, *, aggregate: Choice, **options: Unpack[CalendarOptions[T]]
    ) -> Pipeline[T, End]: ...

    @overload
    def calendar_window[U](
        self,
        every: str,
        *,
        aggregate: Aggregate[U] | Callable[[tuple[T, ...]], U],
        **options: Unpack[CalendarOptions[T]],
    ) -> Pipeline[U, End]: ...

    @overload
    def calendar_window[U, V](
        self,
        every: str,
        *,
        aggregate: tuple[Aggregate[U], Aggregate[V]],
        **options: Unpack[CalendarOptions[T]],
    ) -> Pipeline[tuple[U, V], End]: ...

    @overload
    def calendar_window[U, V, W](
        self,
        every: str,
        *,
        aggregate: tuple[Aggregate[U], Aggregate[V], Aggregate[W]],
        **options: Unpack[CalendarOptions[T]],
    ) -> Pipeline[tuple[U, V, W], End]: ...

    @overload
    def calendar_window(
        self, every: str, *, aggregate: tuple[Aggregate[Any], ...], **options: Unpack[CalendarOptions[T]]
    ) -> Pipeline[tuple[Any, ...], End]: ...

    @overload
    def calendar_window(
        self, every: str, *, aggregate: Mapping[str, Aggregate[Any]], **options: Unpack[CalendarOptions[T]]
    ) -> Pipeline[dict[str, Any], End]: ...

    @overload
    def calendar_window(
        self,
        every: str,
        *,
        aggregate: Ranking | None = None,
        bounds: Literal[True],
        **options: Unpack[CalendarOptions[T]],
    ) -> Pipeline[WindowResult[tuple[T, ...]], End]: ...

    @overload
    def calendar_window(
        self, every: str, *, aggregate: Choice, bounds: Literal[True], **options: Unpack[CalendarOptions[T]]
    ) -> Pipeline[WindowResult[T], End]: ...

    @overload
    def calendar_window[U](
        self,
        every: str,
        *,
        aggregate: Aggregate[U] | Callable[[tuple[T, ...]], U],
        bounds: Literal[True],
        **options: Unpack[CalendarOptions[T]],
    ) -> Pipeline[WindowResult[U], End]: ...

    @overload
    def calendar_window[U, V](
        self,
        every: str,
        *,
        aggregate: tuple[Aggregate[U], Aggregate[V]],
        bounds: Literal[True],
        **options: Unpack[CalendarOptions[T]],
    ) -> Pipeline[WindowResult[tuple[U, V]], End]: ...

    @overload
    def calendar_window[U, V, W](
        self,
        every: str,
        *,
        aggregate: tuple[Aggregate[U], Aggregate[V], Aggregate[W]],
        bounds: Literal[True],
        **options: Unpack[CalendarOptions[T]],
    ) -> Pipeline[WindowResult[tuple[U, V, W]], End]: ...

    @overload
    def calendar_window(
        self,
        every: str,
        *,
        aggregate: tuple[Aggregate[Any], ...],
        bounds: Literal[True],
        **options: Unpack[CalendarOptions[T]],
    ) -> Pipeline[WindowResult[tuple[Any, ...]], End]: ...

    @overload
    def calendar_window(
        self,
        every: str,
        *,
        aggregate: Mapping[str, Aggregate[Any]],
        bounds: Literal[True],
        **options: Unpack[CalendarOptions[T]],
    ) -> Pipeline[WindowResult[dict[str, Any]], End]: ...

    @explain_keywords(KEYS_OF_WINDOWS)
    def calendar_window(
        self,
        every: str,
        *,
        zone: str = "UTC",
        origin: str | None = None,
        aggregate: Aggregates | Callable[[tuple[T, ...]], Any] | None = None,
        bounds: bool = False,
        empty: bool = False,
        expire: EventDuration | None = None,
        event_time: Callable[[T], Instant] | Expr | None = None,
        watermark: Route[Any] | None = None,
        out_of_orderness: EventDuration = "0s",
        grace: EventDuration = "0s",
        ahead_max: EventDuration | None = None,
        late: Route[T] | None = None,
        idle: Duration | None = None,
        update_every: Duration | None = None,
        items_max: int = ITEMS_MAX,
        keys_max: int | None = None,
    ) -> Pipeline[Any, End]:
        """Group the values of each key by the shifts, days, weeks, months, quarters or years of a time zone.

        Windows follow the local clocks, so a day may have 23 or 25 hours, and a night shift 7 or 9. A window
        starts when the clocks first reach or skip its time. `tumbling_window` describes the results and the
        other parameters.

        >>> days = graph.pipe(ticks).calendar_window("1d", zone="Europe/Oslo", aggregate=count())
        >>> with days.stream() as counts:
        ...     numbers = graph.publish_many(ticks, [1, 2, 3], times=[0, 1, 23 * 3600 * 10**9])
        ...     list(counts.blocking(timeout=0))
        [2]

        :param every: a number followed by `d`, `w`, `mo`, `q` or `y`, such as `"1d"`, or hours that
            divide a day, such as `"8h"`
        :param zone: the IANA name of a time zone
        :param origin: the local time at which a day starts, at a whole quarter of an hour. With `"06:00"`,
            windows of `"8h"` start at 06:00, 14:00 and 22:00. Defaults to midnight
        :raises WiringError: for another `every` or `origin`, and in the same cases as `tumbling_window`
        """
        check_calendar(every, f'use tumbling_window("{every}")')
        time, clock = event_clock(event_time, watermark, out_of_orderness, grace, idle, ahead_max)
        settings = durations(expire) | {
            "every": every,
            "zone": zone,
            "origin": origin,
            "empty": empty or None,
        }
        stages = time_window_stages(
            "window_time",
            settings,
            clock,
            aggregate,
            bounds=bounds,
            watermark=watermark,
            late=late,
            update_every=update_every,
            items_max=items_max,
            keys_max=keys_max,
        )
        return self._with_window(*time, *stages)

    def results(self, which: Literal["first", "final"]) -> Pipeline[T, End]:
        """Choose which update of each window's result the later stages receive.

        Provisional results pass `map` and `key_by`, replace their earlier update in a later window of time,
        and are published by `into`. All other stages receive only final results, for which a total of a fleet
        has to wait until each device has uploaded. On a node, they therefore require this choice.

        >>> counts = graph.pipe(celsius).tumbling_window("1us", grace="5us", aggregate=count())
        >>> with counts.results("first").stream() as values:
        ...     numbers = graph.publish_many(celsius, [20.0, 21.0, 22.0], times=[0, 1_000, 500])
        ...     list(values.blocking(timeout=0))
        [1]

        :param which: `first` passes the first update as if it were final, and tainted STATE_PARTIAL if it is
            not. Use it for alarms. `final` passes only the final one
        :raises WiringError: for another value, or for `first` after a window with `update_every`
        """
        check_choice("which", which, ("first", "final"))
        windows = [stage for stage in self._stages if stage.kind in ("window_time", "final_result")]
        if which == "first" and windows and windows[-1].config.get("update_every"):
            raise WiringError(
                "the first result of a window with `update_every` has only its first values",
                fix='remove update_every, or use results("final")',
                item="results",
            )
        return self.stage(Stage(f"{which}_result"))
