"""The methods of `Pipeline` with which a program keeps its own state for each key."""

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Literal, overload

from meshfold_core.durations import Duration, EventDuration, Instant, event_ns
from meshfold_core.model.arguments import reject_unused
from meshfold_core.model.route import Route
from meshfold_core.operators.engine_spec import (
    event_clock,
    sort_stages,
)
from meshfold_core.operators.expressions import Aggregate, Expr
from meshfold_core.operators.key_state import KeyState, Process, scan_as_process
from meshfold_core.operators.methods.base import PipelineBase
from meshfold_core.operators.stage import Scan, Stage, computed, key_limit

if TYPE_CHECKING:
    from meshfold_core.operators.pipeline import Pipeline

__all__ = ("StateMethods",)


class StateMethods[T, End = Any](PipelineBase[T, End]):
    """Running results, and functions with state and timers."""

    @overload
    def scan[U](
        self,
        f: Aggregate[U],
        *,
        expire: EventDuration | None = None,
        out_of_orderness: EventDuration = "0s",
        keys_max: int | None = None,
    ) -> Pipeline[U, End]: ...

    @overload
    def scan[S](
        self,
        f: Callable[[S, T], S],
        initial: S,
        *,
        expire: EventDuration | None = None,
        out_of_orderness: EventDuration = "0s",
        keys_max: int | None = None,
    ) -> Pipeline[S, End]: ...

    @overload
    def scan[S, U](
        self,
        f: Callable[[S, T], tuple[S, U]],
        initial: S,
        *,
        with_result: Literal[True],
        expire: EventDuration | None = None,
        out_of_orderness: EventDuration = "0s",
        keys_max: int | None = None,
    ) -> Pipeline[U, End]: ...

    def scan(
        self,
        f: Callable[[Any, T], Any] | Aggregate[Any],
        initial: Any = None,
        *,
        with_result: bool = False,
        expire: EventDuration | None = None,
        out_of_orderness: EventDuration = "0s",
        keys_max: int | None = None,
    ) -> Pipeline[Any, End]:
        """Emit a running result for each key: `state = f(state, value)`, or a cumulative aggregate.

        Each key starts with a copy of `initial`. `f` receives a deep copy of the key's state, so the state is
        unchanged if it raises. The state is part of the operator's checkpoint. The taints of every value that
        contributed to a state remain on all its later results.

        >>> with graph.pipe(celsius).scan(max, 0.0).stream() as highest:
        ...     numbers = graph.publish_many(celsius, [21.0, 23.0, 22.0])
        ...     list(highest.blocking(timeout=0))
        [21.0, 23.0, 23.0]

        :param with_result: if true, `f` returns a tuple of the next state and the result to emit
        :param expire: the state TTL in event time: delete the state of a key that has had no value for this
            long. In a stage with several inputs, an event of any of them counts. By default state never
            expires
        :param out_of_orderness: see `process`. By default no value waits for earlier ones
        :param keys_max: the maximum number of keys with a state; see `map`
        :raises WiringError: if `initial` cannot be copied, `keys_max` is below 1, or `initial` or
            `with_result` is given with an aggregate
        """
        if isinstance(f, Aggregate):
            reject_unused("an aggregate", "a function", with_result=with_result, initial=initial is not None)
        values = self.stage(*sort_stages(None, out_of_orderness, None))
        if isinstance(f, Aggregate):
            return values.map(f, keys_max=keys_max, expire=expire)
        scan = computed("spread", Scan(f, initial, with_result=with_result), "scan")
        if expire is not None or keys_max is not None:
            on_value = scan_as_process(f, with_result=with_result)
            return values.process(on_value, initial, expire=expire, keys_max=keys_max)
        return values.stage(Stage("with_key"), scan, Stage("carry"))

    def process[S, U](
        self,
        on_value: Callable[[KeyState[S], T], Iterable[U] | None],
        initial: S,
        *,
        on_timer: Callable[[KeyState[S]], Iterable[U] | None] | None = None,
        expire: EventDuration | None = None,
        event_time: Callable[[T], Instant] | Expr | None = None,
        out_of_orderness: EventDuration = "0s",
        idle: Duration | None = None,
        keys_max: int | None = None,
    ) -> Pipeline[U, End]:
        """Process values with keyed state and event-time timers, like Flink's `KeyedProcessFunction`.

        The stage emits whatever the functions yield. `on_value(state, value)` is called for each value as it
        arrives, or with `out_of_orderness` in time order. `on_timer(state)` is called when the watermark of
        the key reaches a time that was passed to `state.set_timer`. See `tumbling_window` for the watermark.
        Timers fire in time order. A result has the key, `state.time` as its timestamp, the key's latest event
        as its parent, and the taints of all the key's events.

        If a function raises, the failure is counted, nothing is emitted, and its changes are discarded. To
        make that possible, each call receives a deep copy of the key's value, so keep the value small. A
        timer that raises is kept, and blocks the later timers of its key. It is retried with
        exponential backoff in event time, and one last time by `Graph.finish`. State and timers are part of
        the operator's checkpoint.

        >>> def heat(state: KeyState[float], value: float) -> None:
        ...     state.value = max(state.value, value)
        ...     if not state.timers:
        ...         state.set_timer(state.time + 1000)
        >>> def report(state: KeyState[float]):
        ...     yield state.key, state.value
        ...     state.clear()
        >>> with graph.pipe(celsius).process(heat, 0.0, on_timer=report).stream() as peaks:
        ...     numbers = graph.publish_many(
        ...         celsius, [90.0, 80.0, 20.0], times=[0, 500, 2000], keys=["a", "a", "b"]
        ...     )
        ...     list(peaks.blocking(timeout=0))
        [('a', 90.0)]

        :param initial: the initial `state.value`, which is copied for each key
        :param expire: the state TTL in event time: delete a key that has no timer and has had no value for
            this long. By default state never expires
        :param event_time: see `tumbling_window`
        :param out_of_orderness: how far a value may be behind the latest one of its origin. If it is above 0,
            each value waits for the watermark of its key, so that values and timers come in time order. A
            value that is further behind is dropped, and counted as `late`
        :param idle: after how long `status` names an origin that timers wait for. The default is 5 minutes
        :param keys_max: the maximum number of keys with a state; see `map`. The timers of an evicted key do
            not fire, which later stages see as a gap
        :raises WiringError: if `initial` cannot be copied, `keys_max` is below 1, or a function is async
        """
        expire_ns = None if expire is None else event_ns(expire, "expire")
        process = computed("spread", Process(on_value, initial, on_timer, expire_ns), "process")
        sort = sort_stages(event_time, out_of_orderness, idle, early=on_timer is not None)
        time, clock = event_clock(None if sort else event_time, None, "0s", "0s", idle, None)
        config = {"clock": {**clock, "early": on_timer is not None}, "expire": expire_ns}
        results = Stage("key_results", key_limit(keys_max))
        return self.stage(*sort, *time, Stage("with_time", config), process, results)

    @overload
    def reduce[U](
        self,
        f: Aggregate[U],
        *,
        trigger: Route[Any],
        keys_max: int | None = None,
        expire: EventDuration | None = None,
    ) -> Pipeline[U, End]: ...

    @overload
    def reduce[U](
        self,
        f: Callable[[U, T], U],
        initial: U,
        *,
        trigger: Route[Any],
        keys_max: int | None = None,
        expire: EventDuration | None = None,
    ) -> Pipeline[U, End]: ...

    def reduce(
        self,
        f: Callable[[Any, T], Any] | Aggregate[Any],
        initial: Any = None,
        *,
        trigger: Route[Any],
        keys_max: int | None = None,
        expire: EventDuration | None = None,
    ) -> Pipeline[Any, End]:
        """Compute a running result like `scan`, and emit it on each `trigger` event if it has changed.

        A trigger with a key emits only the result of that key.

        >>> operator = graph.pipe(celsius).reduce(max_(), trigger=ask).into(mirror)
        >>> numbers = graph.publish_many(celsius, [21.0, 23.0, 22.0])
        >>> event = graph.publish(ask, True)
        >>> graph.latest(mirror).value
        23.0

        :param keys_max: the maximum number of keys with a state; see `map`. It also limits the results
            that wait for the trigger; see `sample`
        :param expire: the state TTL in event time; see `scan`
        :raises WiringError: in the same cases as `scan`
        """
        scan: Callable[..., Pipeline[Any]] = self.scan
        results = scan(f, initial, keys_max=keys_max, expire=expire)
        return results.sample(trigger=trigger, keys_max=keys_max, expire=expire)
