"""The method of `Pipeline` for windows that end with a pause."""

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Literal, Unpack, overload

from meshfold_core.durations import Duration, EventDuration, Instant
from meshfold_core.guesses import (
    KEYS_OF_WINDOWS,
    explain_keywords,
)
from meshfold_core.model.route import Route
from meshfold_core.operators.engine_spec import (
    ITEMS_MAX,
    event_clock,
)
from meshfold_core.operators.expressions import Aggregate, Choice, Expr, Ranking
from meshfold_core.operators.methods.base import PipelineBase
from meshfold_core.operators.windows import (
    Aggregates,
    SessionOptions,
    WindowResult,
    durations,
    time_window_stages,
)

if TYPE_CHECKING:
    from meshfold_core.operators.pipeline import Pipeline

__all__ = ("SessionWindowMethods",)


class SessionWindowMethods[T, End = Any](PipelineBase[T, End]):
    """Session windows."""

    @overload
    def session_window(
        self, gap: EventDuration, *, aggregate: Ranking | None = None, **options: Unpack[SessionOptions[T]]
    ) -> Pipeline[tuple[T, ...], End]: ...

    @overload
    def session_window(
        self, gap: EventDuration, *, aggregate: Choice, **options: Unpack[SessionOptions[T]]
    ) -> Pipeline[T, End]: ...

    @overload
    def session_window[U](
        self,
        gap: EventDuration,
        *,
        aggregate: Aggregate[U] | Callable[[tuple[T, ...]], U],
        **options: Unpack[SessionOptions[T]],
    ) -> Pipeline[U, End]: ...

    @overload
    def session_window[U, V](
        self,
        gap: EventDuration,
        *,
        aggregate: tuple[Aggregate[U], Aggregate[V]],
        **options: Unpack[SessionOptions[T]],
    ) -> Pipeline[tuple[U, V], End]: ...

    @overload
    def session_window[U, V, W](
        self,
        gap: EventDuration,
        *,
        aggregate: tuple[Aggregate[U], Aggregate[V], Aggregate[W]],
        **options: Unpack[SessionOptions[T]],
    ) -> Pipeline[tuple[U, V, W], End]: ...

    @overload
    def session_window(
        self,
        gap: EventDuration,
        *,
        aggregate: tuple[Aggregate[Any], ...],
        **options: Unpack[SessionOptions[T]],
    ) -> Pipeline[tuple[Any, ...], End]: ...

    @overload
    def session_window(
        self,
        gap: EventDuration,
        *,
        aggregate: Mapping[str, Aggregate[Any]],
        **options: Unpack[SessionOptions[T]],
    ) -> Pipeline[dict[str, Any], End]: ...

    @overload
    def session_window(
        self,
        gap: EventDuration,
        *,
        aggregate: Ranking | None = None,
        bounds: Literal[True],
        **options: Unpack[SessionOptions[T]],
    ) -> Pipeline[WindowResult[tuple[T, ...]], End]: ...

    @overload
    def session_window(
        self,
        gap: EventDuration,
        *,
        aggregate: Choice,
        bounds: Literal[True],
        **options: Unpack[SessionOptions[T]],
    ) -> Pipeline[WindowResult[T], End]: ...

    @overload
    def session_window[U](
        self,
        gap: EventDuration,
        *,
        aggregate: Aggregate[U] | Callable[[tuple[T, ...]], U],
        bounds: Literal[True],
        **options: Unpack[SessionOptions[T]],
    ) -> Pipeline[WindowResult[U], End]: ...

    @overload
    def session_window[U, V](
        self,
        gap: EventDuration,
        *,
        aggregate: tuple[Aggregate[U], Aggregate[V]],
        bounds: Literal[True],
        **options: Unpack[SessionOptions[T]],
    ) -> Pipeline[WindowResult[tuple[U, V]], End]: ...

    @overload
    def session_window[U, V, W](
        self,
        gap: EventDuration,
        *,
        aggregate: tuple[Aggregate[U], Aggregate[V], Aggregate[W]],
        bounds: Literal[True],
        **options: Unpack[SessionOptions[T]],
    ) -> Pipeline[WindowResult[tuple[U, V, W]], End]: ...

    @overload
    def session_window(
        self,
        gap: EventDuration,
        *,
        aggregate: tuple[Aggregate[Any], ...],
        bounds: Literal[True],
        **options: Unpack[SessionOptions[T]],
    ) -> Pipeline[WindowResult[tuple[Any, ...]], End]: ...

    @overload
    def session_window(
        self,
        gap: EventDuration,
        *,
        aggregate: Mapping[str, Aggregate[Any]],
        bounds: Literal[True],
        **options: Unpack[SessionOptions[T]],
    ) -> Pipeline[WindowResult[dict[str, Any]], End]: ...

    @explain_keywords(KEYS_OF_WINDOWS)
    def session_window(
        self,
        gap: EventDuration,
        *,
        aggregate: Aggregates | Callable[[tuple[T, ...]], Any] | None = None,
        bounds: bool = False,
        expire: EventDuration | None = None,
        event_time: Callable[[T], Instant] | Expr | None = None,
        watermark: Route[Any] | None = None,
        out_of_orderness: EventDuration = "0s",
        grace: EventDuration = "0s",
        ahead_max: EventDuration | None = None,
        late: Route[T] | None = None,
        idle: Duration | None = None,
        items_max: int = ITEMS_MAX,
        keys_max: int | None = None,
    ) -> Pipeline[Any, End]:
        """Group the values of each key into sessions of values that are less than `gap` apart in event time.

        A session starts with its first value, and ends `gap` after its last one. It emits no provisional
        results. `tumbling_window` describes the final results and the other parameters.

        >>> with graph.pipe(ticks).session_window("1us").stream() as sessions:
        ...     numbers = graph.publish_many(ticks, [1, 2, 3], times=[0, 900, 5_000])
        ...     list(sessions.blocking(timeout=0))
        [(1, 2)]

        :raises WiringError: in the same cases as `tumbling_window`
        """
        time, clock = event_clock(event_time, watermark, out_of_orderness, grace, idle, ahead_max)
        settings = durations(expire, gap=gap)
        stages = time_window_stages(
            "window_session",
            settings,
            clock,
            aggregate,
            bounds=bounds,
            watermark=watermark,
            late=late,
            items_max=items_max,
            keys_max=keys_max,
        )
        return self._with_window(*time, *stages)
