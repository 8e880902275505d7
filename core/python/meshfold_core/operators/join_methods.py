"""The methods of `Pipeline` that join its values with those of other routes."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Literal, TypedDict, TypeVar, Unpack, overload

from meshfold_core.durations import Duration, EventDuration, event_ns, positive_ns
from meshfold_core.errors import WiringError
from meshfold_core.operators.engine_spec import event_clock
from meshfold_core.operators.expressions import Expr
from meshfold_core.operators.stage import End, Port, Stage, Staged, combined

if TYPE_CHECKING:
    from meshfold_core.model.route import Route
    from meshfold_core.operators.pipeline import Pipeline

__all__ = ("JoinMethods",)

T = TypeVar("T")
A = TypeVar("A")
B = TypeVar("B")
U = TypeVar("U")


class _LatestOptions(TypedDict, total=False):
    """The arguments of a join that do not change the type of its results."""

    partition_by: tuple[Expr, ...] | bool | None
    keys_max: int | None


class _LookupOptions(_LatestOptions, total=False):
    wait: Duration | None
    versioned: bool
    waiting_max: int


class _IntervalOptions(TypedDict, total=False):
    before: EventDuration | None
    after: EventDuration | None
    partition_by: tuple[Expr, Expr] | None
    unsafe_cross: bool
    watermark: Route[Any] | None
    out_of_orderness: EventDuration
    grace: EventDuration
    ahead_max: EventDuration | None
    idle: Duration | None
    late: tuple[Route[Any], Route[Any]] | None
    items_max: int


class JoinMethods(Staged[T, End]):
    """`join_latest`, `lookup_join` and `interval_join`."""

    @overload
    def join_latest(
        self, other: Route[A], /, *, combine: None = None, **options: Unpack[_LatestOptions]
    ) -> Pipeline[tuple[T, A], End]: ...

    @overload
    def join_latest(
        self, other: Route[A], /, *, combine: Callable[[T, A], U], **options: Unpack[_LatestOptions]
    ) -> Pipeline[U, End]: ...

    @overload
    def join_latest(
        self, second: Route[A], third: Route[B], /, *, combine: None = None, **options: Unpack[_LatestOptions]
    ) -> Pipeline[tuple[T, A, B], End]: ...

    @overload
    def join_latest(
        self,
        second: Route[A],
        third: Route[B],
        /,
        *,
        combine: Callable[[T, A, B], U],
        **options: Unpack[_LatestOptions],
    ) -> Pipeline[U, End]: ...

    @overload
    def join_latest(
        self,
        second: Route[Any],
        third: Route[Any],
        fourth: Route[Any],
        /,
        *others: Route[Any],
        combine: Callable[..., U],
        **options: Unpack[_LatestOptions],
    ) -> Pipeline[U, End]: ...

    @overload
    def join_latest(
        self, *others: Route[Any], combine: Expr | None = None, **options: Unpack[_LatestOptions]
    ) -> Pipeline[Any, End]: ...

    def join_latest(
        self,
        *others: Route[Any],
        combine: Callable[..., Any] | Expr | None = None,
        partition_by: tuple[Expr, ...] | bool | None = None,
        keys_max: int | None = None,
    ) -> Pipeline[Any, End]:
        """Join with the latest values of other routes.

        Emits a result when one of them changes and every route has a value.

        If one cause changes several routes, there is one result. The latest events of the other routes count
        from the start. So does that of the first route with `graph.pipe(route, replay_latest=True)`.

        >>> joined = graph.pipe(celsius).join_latest(offset, combine=lambda value, offset: value + offset)
        >>> operator = joined.into(mirror)
        >>> events = graph.publish(celsius, 21.0), graph.publish(offset, 0.5)
        >>> graph.latest(mirror).value
        21.5


        :param combine: a function of the values, or an expression over `value[0]`, `value[1]` and so on.
            None: the tuple of the values
        :param partition_by: join only values with equal keys: one expression for each input, or True for the
            keys of the events. None: behind `key_by` or a route with placeholders, by that key, and a value
            of another route without a key counts for all keys. Elsewhere like False, which ignores keys
        :param keys_max: the number of keys held; see `map`
        """
        ports = tuple(Port(place, r, replay=True) for place, r in enumerate(others, 1))
        config = {"inputs": len(others) + 1, **self._keys(partition_by, keys_max)}
        return self.stage(Stage("join_latest", config, ports), *combined(combine), label="join")

    @overload
    def lookup_join(
        self,
        right: Route[A],
        combine: None = None,
        *,
        missing: Literal["drop", "wait"] = "drop",
        **options: Unpack[_LookupOptions],
    ) -> Pipeline[tuple[T, A], End]: ...

    @overload
    def lookup_join(
        self,
        right: Route[A],
        combine: Callable[[T, A], U],
        *,
        missing: Literal["drop", "wait"] = "drop",
        **options: Unpack[_LookupOptions],
    ) -> Pipeline[U, End]: ...

    @overload
    def lookup_join(
        self,
        right: Route[A],
        combine: None = None,
        *,
        missing: Literal["none"],
        **options: Unpack[_LookupOptions],
    ) -> Pipeline[tuple[T, A | None], End]: ...

    @overload
    def lookup_join(
        self,
        right: Route[A],
        combine: Callable[[T, A | None], U],
        *,
        missing: Literal["none"],
        **options: Unpack[_LookupOptions],
    ) -> Pipeline[U, End]: ...

    @overload
    def lookup_join(
        self,
        right: Route[Any],
        combine: Expr,
        *,
        missing: Literal["drop", "wait", "none"] = "drop",
        **options: Unpack[_LookupOptions],
    ) -> Pipeline[Any, End]: ...

    def lookup_join(
        self,
        right: Route[Any],
        combine: Callable[[T, Any], Any] | Expr | None = None,
        *,
        missing: Literal["drop", "wait", "none"] = "drop",
        wait: Duration | None = None,
        partition_by: tuple[Expr, ...] | bool | None = None,
        keys_max: int | None = None,
        versioned: bool = True,
        waiting_max: int = 1024,
    ) -> Pipeline[Any, End]:
        """Join each value with the latest value of `right`. An event of `right` alone emits nothing.

        >>> joined = graph.pipe(celsius).lookup_join(offset, lambda value, offset: value + offset)
        >>> operator = joined.into(mirror)
        >>> events = graph.publish(offset, 0.5), graph.publish(celsius, 21.0)
        >>> graph.latest(mirror).value
        21.5


        :param combine: a function of both values, or an expression over `value[0]` and `value[1]`. None:
            the tuple of both
        :param missing: what happens to a value while `right` has none. `drop` discards it, counted as
            `expired`. `wait` holds it for at most `wait`. `none` joins it with None
        :param partition_by: join only values with equal keys: one expression for each side, or True for the
            keys of the events. None: behind `key_by` or a route with placeholders, by that key, and a value
            of another route without a key counts for all keys. Elsewhere like False, which ignores keys
        :param keys_max: the number of keys held; see `map`
        :param versioned: False taints results DET_EXTERNAL_LOOKUP,
            because a replay may find another value on the right side
        :param waiting_max: the number of values that may wait
        :raises WiringError: when the pipeline is installed, if `missing` and `wait` contradict each other
        """
        config = {
            "missing": missing,
            "versioned": versioned,
            "waiting_max": waiting_max,
            **self._keys(partition_by, keys_max),
        }
        if wait is not None:
            config["wait"] = positive_ns(wait, "wait")
        stage = Stage("lookup_join", config, (Port(1, right, replay=True),))
        return self.stage(stage, *combined(combine), label="join")

    @overload
    def interval_join(
        self,
        right: Route[A],
        within: EventDuration | None = None,
        combine: None = None,
        **options: Unpack[_IntervalOptions],
    ) -> Pipeline[tuple[T, A], End]: ...

    @overload
    def interval_join(
        self,
        right: Route[A],
        within: EventDuration,
        combine: Callable[[T, A], U],
        **options: Unpack[_IntervalOptions],
    ) -> Pipeline[U, End]: ...

    @overload
    def interval_join(
        self,
        right: Route[A],
        within: EventDuration | None = None,
        *,
        combine: Callable[[T, A], U],
        **options: Unpack[_IntervalOptions],
    ) -> Pipeline[U, End]: ...

    @overload
    def interval_join(
        self,
        right: Route[Any],
        within: EventDuration | None = None,
        combine: Expr = ...,
        **options: Unpack[_IntervalOptions],
    ) -> Pipeline[Any, End]: ...

    def interval_join(
        self,
        right: Route[Any],
        within: EventDuration | None = None,
        combine: Callable[[T, Any], Any] | Expr | None = None,
        *,
        before: EventDuration | None = None,
        after: EventDuration | None = None,
        partition_by: tuple[Expr, Expr] | None = None,
        unsafe_cross: bool = False,
        watermark: Route[Any] | None = None,
        out_of_orderness: EventDuration = "0s",
        grace: EventDuration = "0s",
        ahead_max: EventDuration | None = None,
        idle: Duration | None = None,
        late: tuple[Route[Any], Route[Any]] | None = None,
        items_max: int = 1 << 20,
    ) -> Pipeline[Any, End]:
        """Join values with equal keys whose event times are at most `within` apart.

        Each pair is emitted once.

        A value is late when it is more than `within + grace` behind the watermark. The watermark is that of
        `window`, over both sides. A pair has the later of its two times, whichever value arrived last.

        >>> operator = graph.pipe(celsius).interval_join(offset, "1us", max).into(mirror)
        >>> event = graph.publish(celsius, 21.0, time=5_000, key="north")
        >>> event = graph.publish(offset, 0.5, time=5_500, key="north")
        >>> graph.latest(mirror).value
        21.0


        :param combine: a function of both values, or an expression over `value[0]` and `value[1]`. None:
            the tuple of both
        :param before: instead of `within`: the value of `right` may be so much earlier than this one.
            None: not earlier
        :param after: and so much later. None: not later.
            For lateness, the greater of the two counts as `within`
        :param partition_by: an expression for the key of each side. None: the keys of the events
        :param unsafe_cross: join all values that are close enough in time, without keys
        :param ahead_max: as for `window`, like `idle`
        :param late: two routes for values of this side and of `right` that are late or too far ahead
        :param items_max: the number of values held
        :raises WiringError: without an interval or with two;
            when the pipeline is installed, for invalid settings
        """
        _, clock = event_clock(None, watermark, out_of_orderness, grace, idle, ahead_max)
        config: dict[str, Any] = {
            **_reach(within, before, after),
            "clock": clock,
            "unsafe_cross": unsafe_cross,
            "items_max": items_max,
        }
        if partition_by is not None:
            config["by"] = [expr.form for expr in partition_by]
        ports = [Port(1, right)]
        if watermark is not None:
            ports.append(Port(2, watermark, replay=True))
        sides = {} if late is None else {"late_left": late[0], "late_right": late[1]}
        return self.stage(
            Stage("interval_join", config, tuple(ports), sides), *combined(combine), label="join"
        )

    def _keys(self, partition_by: tuple[Expr, ...] | bool | None, keys_max: int | None) -> dict[str, Any]:
        """Return the settings for the keys of a join with latest values."""
        if isinstance(partition_by, bool):
            return {"keyed": partition_by, "keys_max": keys_max}
        if partition_by is not None:
            return {"by": [expr.form for expr in partition_by], "keys_max": keys_max}
        has_key_stage = any("key" in (stage.kind, stage.config.get("way")) for stage in self._stages)
        is_keyed = has_key_stage or bool(self._source.placeholders)
        return {"keyed": is_keyed, "shared": is_keyed or None, "keys_max": keys_max}


def _reach(
    within: EventDuration | None, before: EventDuration | None, after: EventDuration | None
) -> dict[str, int]:
    """Return how much earlier and how much later the right value may be, in ns."""
    if (within is None) == (before is None and after is None):
        raise WiringError(
            "an interval join needs one interval",
            fix="give either within, or before, after or both",
            item="within",
        )
    if within is not None:
        return dict.fromkeys(("before", "after"), event_ns(within, "within"))
    sides = {"before": before, "after": after}
    return {name: 0 if side is None else event_ns(side, name) for name, side in sides.items()}
