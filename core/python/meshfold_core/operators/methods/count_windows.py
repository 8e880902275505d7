"""The method of `Pipeline` for windows of a number of values."""

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Unpack, overload

from meshfold_core.durations import Duration, EventDuration, positive_ns
from meshfold_core.guesses import (
    KEYS_OF_WINDOWS,
    explain_keywords,
)
from meshfold_core.model.arguments import reject_unused
from meshfold_core.model.route import Route
from meshfold_core.operators.engine_spec import (
    expiring,
)
from meshfold_core.operators.expressions import Aggregate, Choice, Ranking
from meshfold_core.operators.methods.base import PipelineBase
from meshfold_core.operators.stage import Port, Stage
from meshfold_core.operators.windows import (
    Aggregates,
    CountOptions,
    result_stages,
    split_aggregate,
)

if TYPE_CHECKING:
    from meshfold_core.operators.pipeline import Pipeline

__all__ = ("CountWindowMethods",)


class CountWindowMethods[T, End = Any](PipelineBase[T, End]):
    """Count windows."""

    @overload
    def sliding_count_window(
        self, size: int, *, aggregate: Ranking | None = None, **options: Unpack[CountOptions]
    ) -> Pipeline[tuple[T, ...], End]: ...

    @overload
    def sliding_count_window(
        self, size: int, *, aggregate: Choice, **options: Unpack[CountOptions]
    ) -> Pipeline[T, End]: ...

    @overload
    def sliding_count_window[U](
        self,
        size: int,
        *,
        aggregate: Aggregate[U] | Callable[[tuple[T, ...]], U],
        **options: Unpack[CountOptions],
    ) -> Pipeline[U, End]: ...

    @overload
    def sliding_count_window[U, V](
        self, size: int, *, aggregate: tuple[Aggregate[U], Aggregate[V]], **options: Unpack[CountOptions]
    ) -> Pipeline[tuple[U, V], End]: ...

    @overload
    def sliding_count_window[U, V, W](
        self,
        size: int,
        *,
        aggregate: tuple[Aggregate[U], Aggregate[V], Aggregate[W]],
        **options: Unpack[CountOptions],
    ) -> Pipeline[tuple[U, V, W], End]: ...

    @overload
    def sliding_count_window(
        self, size: int, *, aggregate: tuple[Aggregate[Any], ...], **options: Unpack[CountOptions]
    ) -> Pipeline[tuple[Any, ...], End]: ...

    @overload
    def sliding_count_window(
        self, size: int, *, aggregate: Mapping[str, Aggregate[Any]], **options: Unpack[CountOptions]
    ) -> Pipeline[dict[str, Any], End]: ...

    @explain_keywords(KEYS_OF_WINDOWS)
    def sliding_count_window(
        self,
        size: int,
        *,
        aggregate: Aggregates | Callable[[tuple[T, ...]], Any] | None = None,
        full_only: bool = False,
        trigger: Route[Any] | None = None,
        flush: bool = False,
        idle: Duration | None = None,
        expire: EventDuration | None = None,
        keys_max: int | None = None,
    ) -> Pipeline[Any, End]:
        """For each value, emit the last `size` values of its key as a tuple, or their aggregate.

        >>> with graph.pipe(celsius).sliding_count_window(2, aggregate=mean()).stream() as means:
        ...     numbers = graph.publish_many(celsius, [20.0, 21.0, 22.0])
        ...     list(means.blocking(timeout=0))
        [20.0, 20.5, 21.5]

        :param aggregate: see `tumbling_window`. `increase` and `time_weighted_mean` need a window of time
        :param full_only: emit nothing until there are `size` values
        :param trigger: emit only for each event of this route that has the same key or none
        :param flush: the trigger also clears those windows
        :param idle: the time after which a silent key is evicted, by default never
        :param expire: the state TTL in event time; see `scan`
        :param keys_max: the maximum number of keys; see `map`
        :raises WiringError: for `flush` without `trigger`; when the pipeline is installed, for invalid
            settings
        """
        reject_unused("this window", "`trigger`", flush=flush and trigger is None)
        forms, function = split_aggregate(aggregate)
        config: dict[str, Any] = {"size": size, "full_only": full_only, "flush": flush}
        config |= {"trigger": trigger is not None, "keys_max": keys_max, "aggregate": forms}
        if idle is not None:
            config["idle"] = positive_ns(idle, "idle")
        ports = () if trigger is None else (Port(1, trigger),)
        window = expiring(Stage("window_count", config, ports), expire)
        return self._with_window(window, *result_stages(function, bounds=False))
