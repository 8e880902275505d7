"""The methods of `Pipeline` that join it with other routes."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, Literal, Unpack, overload

from meshfold_core.durations import Duration, EventDuration, positive_ns
from meshfold_core.guesses import (
    KEYS_OF_JOINS,
    explain_keywords,
)
from meshfold_core.model.arguments import check_choice, reject_unused
from meshfold_core.model.route import Route
from meshfold_core.operators.engine_spec import (
    ITEMS_MAX,
    event_clock,
    expiring,
)
from meshfold_core.operators.expressions import Expr
from meshfold_core.operators.joins import (
    IntervalOptions,
    LatestOptions,
    LookupOptions,
    interval_bounds,
    key_settings,
)
from meshfold_core.operators.methods.base import PipelineBase
from meshfold_core.operators.stage import Port, Stage, combined

if TYPE_CHECKING:
    from meshfold_core.operators.pipeline import Pipeline

__all__ = ("JoinMethods",)

_VERSIONS_MAX: Final = 1 << 16


class JoinMethods[T, End = Any](PipelineBase[T, End]):
    """Joins with latest values, with a table, and within an interval."""

    @overload
    def join_latest[A](
        self, other: Route[A], /, *, combine: None = None, **options: Unpack[LatestOptions]
    ) -> Pipeline[tuple[T, A], End]: ...

    @overload
    def join_latest[A, U](
        self, other: Route[A], /, *, combine: Callable[[T, A], U], **options: Unpack[LatestOptions]
    ) -> Pipeline[U, End]: ...

    @overload
    def join_latest[A, B](
        self, second: Route[A], third: Route[B], /, *, combine: None = None, **options: Unpack[LatestOptions]
    ) -> Pipeline[tuple[T, A, B], End]: ...

    @overload
    def join_latest[A, B, U](
        self,
        second: Route[A],
        third: Route[B],
        /,
        *,
        combine: Callable[[T, A, B], U],
        **options: Unpack[LatestOptions],
    ) -> Pipeline[U, End]: ...

    @overload
    def join_latest[U](
        self,
        second: Route[Any],
        third: Route[Any],
        fourth: Route[Any],
        /,
        *others: Route[Any],
        combine: Callable[..., U],
        **options: Unpack[LatestOptions],
    ) -> Pipeline[U, End]: ...

    @overload
    def join_latest(
        self, *others: Route[Any], combine: Expr | None = None, **options: Unpack[LatestOptions]
    ) -> Pipeline[Any, End]: ...

    @explain_keywords(KEYS_OF_JOINS)
    def join_latest(
        self,
        *others: Route[Any],
        combine: Callable[..., Any] | Expr | None = None,
        key_by: tuple[Expr, ...] | bool = True,
        keys_max: int | None = None,
        expire: EventDuration | None = None,
    ) -> Pipeline[Any, End]:
        """Join with the latest values of other routes that have the same key.

        A value without a key applies to all keys that have no value of their own on that route.

        The stage emits a result whenever any input changes, once every route has a value. If one cause
        changes several routes, there is only one result. The join starts with the current latest events of
        the other routes. It also includes that of the first route if you use
        `graph.pipe(route, replay_latest=True)`.

        >>> joined = graph.pipe(celsius).join_latest(offset, combine=lambda value, offset: value + offset)
        >>> operator = joined.into(mirror)
        >>> events = graph.publish(celsius, 21.0), graph.publish(offset, 0.5)
        >>> graph.latest(mirror).value
        21.5

        :param combine: a function of the values, or an expression over `value[0]`, `value[1]` and so on. By
            default the values are emitted as a tuple
        :param key_by: one key expression for each input, or False to ignore keys. The default is the
            events' keys. With expressions, it is a foreign-key join: the first route keeps a row for each of
            its own keys, and a change on another route gives a result for each row that refers to it, with
            that key
        :param keys_max: the maximum number of keys; see `map`
        :param expire: the state TTL in event time; see `scan`
        """
        ports = tuple(Port(place, r, replay=True) for place, r in enumerate(others, 1))
        config = {"inputs": len(others) + 1, **key_settings(key_by, keys_max)}
        return self.stage(
            expiring(Stage("join_latest", config, ports), expire), *combined(combine), label="join"
        )

    @overload
    def lookup_join[A](
        self,
        right: Route[A | None] | Route[A],
        combine: None = None,
        *,
        missing: Literal["drop", "wait"] = "drop",
        **options: Unpack[LookupOptions],
    ) -> Pipeline[tuple[T, A], End]: ...

    @overload
    def lookup_join[A, U](
        self,
        right: Route[A | None] | Route[A],
        combine: Callable[[T, A], U],
        *,
        missing: Literal["drop", "wait"] = "drop",
        **options: Unpack[LookupOptions],
    ) -> Pipeline[U, End]: ...

    @overload
    def lookup_join[A](
        self,
        right: Route[A | None] | Route[A],
        combine: None = None,
        *,
        missing: Literal["none"],
        **options: Unpack[LookupOptions],
    ) -> Pipeline[tuple[T, A | None], End]: ...

    @overload
    def lookup_join[A, U](
        self,
        right: Route[A | None] | Route[A],
        combine: Callable[[T, A | None], U],
        *,
        missing: Literal["none"],
        **options: Unpack[LookupOptions],
    ) -> Pipeline[U, End]: ...

    @overload
    def lookup_join(
        self,
        right: Route[Any],
        combine: Expr,
        *,
        missing: Literal["drop", "wait", "none"] = "drop",
        **options: Unpack[LookupOptions],
    ) -> Pipeline[Any, End]: ...

    @explain_keywords(KEYS_OF_JOINS)
    def lookup_join(
        self,
        right: Route[Any],
        combine: Callable[[T, Any], Any] | Expr | None = None,
        *,
        missing: Literal["drop", "wait", "none"] | None = None,
        wait: Duration | None = None,
        key_by: tuple[Expr, ...] | bool = True,
        keys_max: int | None = None,
        expire: EventDuration | None = None,
        versioned: bool = True,
        versions_max: int = _VERSIONS_MAX,
    ) -> Pipeline[Any, End]:
        """Enrich each value with the value of `right` that has its key, as in a stream-table join.

        If `right` is a durable input with `retention`, that is the version for the value's event time, among
        those that were stored before the value. It never waits for a version, as in Kafka's KIP-914.
        Otherwise it is the value that arrived last.

        A value of `right` without a key applies to all keys that have none of their own. An event on `right`
        does not emit a result by itself. A value of None deletes its row from its time on.

        >>> joined = graph.pipe(celsius).lookup_join(offset, lambda value, offset: value + offset)
        >>> operator = joined.into(mirror)
        >>> events = graph.publish(offset, 0.5), graph.publish(celsius, 21.0)
        >>> graph.latest(mirror).value
        21.5

        :param combine: a function of both values, or an expression over `value[0]` and `value[1]`. By default
            the values are emitted as a tuple
        :param missing: what happens to a value while `right` has none for it. By default it is dropped and
            counted as `expired`, and later results that lack it are tainted STATE_PARTIAL. `drop` does the
            same without the taint. `none` joins it with None. `wait` holds it until its row arrives
        :param wait: a value that still has no row when its own input is this much later, in event time, is
            dropped as by default. Later stages wait with it, and it counts towards `state_bytes`
        :param key_by: a key expression for each side, or False to ignore keys. The default is the
            events' keys. It only chooses the row: each result keeps the device, key and time of its value.
            A key of None matches nothing, which is no gap
        :param keys_max: the maximum number of keys; see `map`
        :param expire: the state TTL in event time; see `scan`
        :param versioned: False always uses the value that arrived last, and taints results
            DET_EXTERNAL_LOOKUP, because a replay may find another one
        :param versions_max: the maximum number of replaced versions of all keys. Beyond that, the oldest
            are removed. A value whose version is gone is dropped, and counted as `late`
        :raises WiringError: for a limit that does not apply; when the pipeline is installed, if `missing` and
            `wait` contradict each other
        """
        reject_unused(
            "this join", "versioned=True", versions_max=versions_max != _VERSIONS_MAX and not versioned
        )
        config = {
            "missing": missing,
            "versioned": versioned,
            "versions_max": versions_max,
            **key_settings(key_by, keys_max),
        }
        if wait is not None:
            config["wait"] = positive_ns(wait, "wait")
        stage = expiring(Stage("lookup_join", config, (Port(1, right, replay=True),)), expire)
        return self.stage(stage, *combined(combine), label="join")

    @overload
    def interval_join[A](
        self,
        right: Route[A],
        within: EventDuration | None = None,
        combine: None = None,
        *,
        missing: Literal["none"],
        **options: Unpack[IntervalOptions],
    ) -> Pipeline[tuple[T, A | None], End]: ...

    @overload
    def interval_join[A, U](
        self,
        right: Route[A],
        within: EventDuration,
        combine: Callable[[T, A | None], U],
        *,
        missing: Literal["none"],
        **options: Unpack[IntervalOptions],
    ) -> Pipeline[U, End]: ...

    @overload
    def interval_join[A, U](
        self,
        right: Route[A],
        within: EventDuration | None = None,
        *,
        combine: Callable[[T, A | None], U],
        missing: Literal["none"],
        **options: Unpack[IntervalOptions],
    ) -> Pipeline[U, End]: ...

    @overload
    def interval_join[A](
        self,
        right: Route[A],
        within: EventDuration | None = None,
        combine: None = None,
        **options: Unpack[IntervalOptions],
    ) -> Pipeline[tuple[T, A], End]: ...

    @overload
    def interval_join[A, U](
        self,
        right: Route[A],
        within: EventDuration,
        combine: Callable[[T, A], U],
        **options: Unpack[IntervalOptions],
    ) -> Pipeline[U, End]: ...

    @overload
    def interval_join[A, U](
        self,
        right: Route[A],
        within: EventDuration | None = None,
        *,
        combine: Callable[[T, A], U],
        **options: Unpack[IntervalOptions],
    ) -> Pipeline[U, End]: ...

    @overload
    def interval_join(
        self,
        right: Route[Any],
        within: EventDuration | None = None,
        combine: Expr = ...,
        *,
        missing: Literal["drop", "none"] = "drop",
        **options: Unpack[IntervalOptions],
    ) -> Pipeline[Any, End]: ...

    @explain_keywords(KEYS_OF_JOINS)
    def interval_join(
        self,
        right: Route[Any],
        within: EventDuration | None = None,
        combine: Callable[[T, Any], Any] | Expr | None = None,
        *,
        before: EventDuration | None = None,
        after: EventDuration | None = None,
        missing: Literal["drop", "none"] = "drop",
        key_by: tuple[Expr, Expr] | None = None,
        unsafe_cross: bool = False,
        watermark: Route[Any] | None = None,
        out_of_orderness: EventDuration = "0s",
        grace: EventDuration = "0s",
        ahead_max: EventDuration | None = None,
        idle: Duration | None = None,
        late: tuple[Route[Any], Route[Any]] | None = None,
        items_max: int = ITEMS_MAX,
    ) -> Pipeline[Any, End]:
        """Join values with equal keys whose event times are at most `within` apart.

        Each pair is emitted once, with the later of its two timestamps, regardless of which value arrived
        last. A value is late if it is more than `within + grace` behind the watermark of its origin. Values
        are buffered until the watermark of their key has passed them on both sides; see `tumbling_window`.
        The absence of a key counts as one key. If only one input has had keys, or devices, the join reports
        one failure, and taints its results without a match `STATE_PARTIAL`.

        >>> operator = graph.pipe(celsius).interval_join(offset, "1us", max).into(mirror)
        >>> event = graph.publish(celsius, 21.0, time=5_000, key="north")
        >>> event = graph.publish(offset, 0.5, time=5_500, key="north")
        >>> graph.latest(mirror).value
        21.0

        :param combine: a function of both values, or an expression over `value[0]` and `value[1]`. By default
            the values are emitted as a tuple
        :param before: an alternative to `within`: how much earlier the value of `right` may be. The default
            is zero
        :param after: how much later the value of `right` may be. The default is zero. For lateness, the
            larger of `before` and `after` takes the place of `within`
        :param missing: `none` makes it a left join: a value of this side without a match is joined with None
            once its interval has passed, and keeps its own time. A value is then late if it is more than
            `grace` behind the watermark of its origin
        :param key_by: a key expression for each side. The default is the device and the key. As with
            the stage `key_by`, the results have that key, and no device. A key of None matches nothing
        :param unsafe_cross: join all values that are close enough in time, whatever their keys
        :param ahead_max: see `tumbling_window`
        :param idle: see `process`
        :param late: two routes for values of this side and of `right` that are late or too far ahead
        :param items_max: the maximum number of buffered values
        :raises WiringError: if no interval or two intervals are given; when the pipeline is installed, for
            invalid settings
        """
        check_choice("missing", missing, ("drop", "none"))
        reject_unused("a cross join", "unsafe_cross=False", key_by=unsafe_cross and key_by is not None)
        _, clock = event_clock(None, watermark, out_of_orderness, grace, idle, ahead_max)
        config: dict[str, Any] = {
            **interval_bounds(within, before, after),
            "clock": clock,
            "unsafe_cross": unsafe_cross,
            "items_max": items_max,
        }
        if key_by is not None:
            config["by"] = [expr.form for expr in key_by]
        ports = [Port(1, right)]
        if watermark is not None:
            ports.append(Port(2, watermark, replay=True))
        sides = {} if late is None else {"late_left": late[0], "late_right": late[1]}
        kind = "left_join" if missing == "none" else "interval_join"
        return self.stage(Stage(kind, config, tuple(ports), sides), *combined(combine), label="join")
