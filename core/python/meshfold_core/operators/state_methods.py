"""The methods of `Pipeline` that keep a state for each key."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Literal, TypeVar, overload

from meshfold_core.concurrency.async_functions import refuse_async
from meshfold_core.durations import Duration, EventDuration, Instant, event_ns
from meshfold_core.errors import WiringError
from meshfold_core.operators.engine_spec import event_clock
from meshfold_core.operators.expressions import Aggregate, Expr
from meshfold_core.operators.key_state import KeyState, Process
from meshfold_core.operators.stage import End, Scan, Stage, Staged, computed

if TYPE_CHECKING:
    from meshfold_core.model.route import Route
    from meshfold_core.operators.pipeline import Pipeline

__all__ = ("StateMethods",)

T = TypeVar("T")
S = TypeVar("S")
U = TypeVar("U")


class StateMethods(Staged[T, End]):
    """`scan`, `process` and `reduce`."""

    @overload
    def scan(self, f: Aggregate[U], *, keys_max: int | None = None) -> Pipeline[U, End]: ...

    @overload
    def scan(
        self, f: Callable[[S, T], S], initial: S, *, expire: EventDuration | None = None
    ) -> Pipeline[S, End]: ...

    @overload
    def scan(
        self,
        f: Callable[[S, T], tuple[S, U]],
        initial: S,
        *,
        with_result: Literal[True],
        expire: EventDuration | None = None,
    ) -> Pipeline[U, End]: ...

    def scan(
        self,
        f: Callable[[Any, T], Any] | Aggregate[Any],
        initial: Any = None,
        *,
        with_result: bool = False,
        expire: EventDuration | None = None,
        keys_max: int | None = None,
    ) -> Pipeline[Any, End]:
        """Replace each value by a running result of its key:
        `state = f(state, value)`, or an aggregate over all values so far.

        Each key begins with a copy of `initial`. `f` gets a deep copy of its key's state, so if it raises,
        the state stays as it was. The states are part of the operator's checkpoint. Taints of every value
        that entered a state stay on all its later results.

        >>> with graph.pipe(celsius).scan(max, 0.0).stream() as highest:
        ...     numbers = graph.publish_many(celsius, [21.0, 23.0, 22.0])
        ...     list(highest.blocking(timeout=0))
        [21.0, 23.0, 23.0]


        :param with_result: `f` returns the next state and the result to emit
        :param expire: forget the state of a key that has had no value for so much event time. None: never
        :param keys_max: the number of partition keys for which an aggregate keeps state; see `map`
        :raises WiringError: if `initial` cannot be copied, `keys_max` is below 1 or given without an
            aggregate, or `expire` or `with_result` is given with one
        """
        if isinstance(f, Aggregate):
            if with_result or expire is not None:
                raise WiringError(
                    "an aggregate takes neither `expire` nor `with_result`",
                    fix="use a function, or a window",
                    item="scan",
                )
            return self.stage(computed("map", f, "map", keys_max))
        scan = computed("spread", Scan(f, initial, with_result=with_result), "scan", keys_max)
        if expire is not None:
            return self.process(_as_process(f, with_result=with_result), initial, expire=expire)
        return self.stage(Stage("with_key"), scan, Stage("carry"))

    def process(
        self,
        on_value: Callable[[KeyState[S], T], Iterable[U] | None],
        initial: S,
        *,
        on_timer: Callable[[KeyState[S]], Iterable[U] | None] | None = None,
        expire: EventDuration | None = None,
        event_time: Callable[[T], Instant] | Expr | None = None,
        out_of_orderness: EventDuration = "0s",
        idle: Duration | None = None,
    ) -> Pipeline[U, End]:
        """Keep a state for each key, with timers on event time. Emit what the functions yield.

        `on_value(state, value)` is called for each value as it arrives, also for a late one.
        `on_timer(state)` is called when the watermark reaches a time that was given to `state.set_timer`. The
        watermark is that of `window`. Timers fire in the order of their times. A result has the key and
        `state.time`, the key's latest event as its parent, and the taints of all its events.

        If a function raises, the failure is counted. It emits nothing, and what it has changed does not
        count: each call gets a deep copy of its key's value, so keep that small. A timer that raises stays,
        and the later timers of its key wait for it. It is tried again after a restart, and after pauses in
        event time that double. `Graph.finish` tries it a last time. States and timers are part of the
        operator's checkpoint.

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


        :param initial: each key begins with a copy of it as `state.value`
        :param expire: forget a key that has no timer,
            and has had no value for so much event time. None: never
        :param event_time: as for `window`, like `out_of_orderness` and `idle`
        :raises WiringError: if `initial` cannot be copied, or a function is async
        """
        expire_ns = None if expire is None else event_ns(expire, "expire")
        process = computed("spread", Process(on_value, initial, on_timer, expire_ns), "process")
        time, clock = event_clock(event_time, None, out_of_orderness, "0s", idle, None)
        return self.stage(*time, Stage("with_time", {"clock": clock}), process, Stage("key_results"))

    @overload
    def reduce(
        self, f: Aggregate[U], *, trigger: Route[Any], keys_max: int | None = None
    ) -> Pipeline[U, End]: ...

    @overload
    def reduce(self, f: Callable[[U, T], U], initial: U, *, trigger: Route[Any]) -> Pipeline[U, End]: ...

    def reduce(
        self,
        f: Callable[[Any, T], Any] | Aggregate[Any],
        initial: Any = None,
        *,
        trigger: Route[Any],
        keys_max: int | None = None,
    ) -> Pipeline[Any, End]:
        """Compute a running result like `scan`, and emit it when an event of `trigger` arrives,
        if it has changed.

        >>> operator = graph.pipe(celsius).reduce(max_(), trigger=ask).into(mirror)
        >>> numbers = graph.publish_many(celsius, [21.0, 23.0, 22.0])
        >>> event = graph.publish(ask, True)
        >>> graph.latest(mirror).value
        23.0


        :param keys_max: the number of partition keys for which an aggregate keeps state; see `map`
        :raises WiringError: as `scan`
        """
        scan: Callable[..., Pipeline[Any]] = self.scan
        return scan(f, initial, keys_max=keys_max).sample(trigger=trigger)


def _as_process(
    step: Callable[[Any, Any], Any], *, with_result: bool
) -> Callable[[KeyState[Any], Any], list[Any]]:
    refuse_async(step)

    def on_value(state: KeyState[Any], value: Any) -> list[Any]:
        result = step(state.value, value)
        if with_result:
            state.value, result = result
        else:
            state.value = result
        return [result]

    on_value.__qualname__ = getattr(step, "__qualname__", type(step).__name__)
    return on_value
