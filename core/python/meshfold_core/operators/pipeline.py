"""Pipelines: a list of stages that the engine runs as one node of the graph.

A stage is an operator of the engine or a Python function. Consecutive Python functions run as one step. Event
times are int ns, as in events. A duration is a text such as `"5s"`, or a `timedelta`. On the clock of this
machine it may also be a number of seconds.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final, Generic, Literal, TypeVar, Unpack, cast, overload

from meshfold_core.concurrency.async_functions import refuse_async
from meshfold_core.durations import Duration, EventDuration, Instant, event_ns, positive_ns
from meshfold_core.errors import WiringError
from meshfold_core.model.arguments import check_choice
from meshfold_core.model.route import Route, require_same_schema
from meshfold_core.operators.ends import ConsumerArguments, FinishedPipeline, PipelineEnds
from meshfold_core.operators.engine_spec import (
    EngineSpec,
    event_clock,
    literal,
)
from meshfold_core.operators.expressions import Aggregate, Choice, Expr, Ranking, field
from meshfold_core.operators.joins import IntervalOptions, LatestOptions, LookupOptions, interval_bounds
from meshfold_core.operators.key_state import KeyState, Process, scan_as_process
from meshfold_core.operators.operator import Installed, Operator, install
from meshfold_core.operators.stage import (
    EachKey,
    End,
    Port,
    Scan,
    Stage,
    Stateful,
    combined,
    computed,
)
from meshfold_core.operators.value_queue import ValueQueue
from meshfold_core.operators.value_stream import ValueFeed, ValueStream
from meshfold_core.operators.windows import (
    Aggregates,
    WindowOptions,
    WindowResult,
    result_stages,
    split_aggregate,
)
from meshfold_native import refuse_coroutine

if TYPE_CHECKING:
    from meshfold_core.concurrency.closing import Closing
    from meshfold_core.concurrency.iteration import Stream
    from meshfold_core.kernel.queue_note import QueueNote
    from meshfold_native import GraphBase

__all__ = ("Pipeline",)

T = TypeVar("T")
U = TypeVar("U")
V = TypeVar("V")
W = TypeVar("W")
S = TypeVar("S")
A = TypeVar("A")
B = TypeVar("B")
#: Largest number of routes of one `switch`.
_CASES_MAX: Final = 16


class Pipeline(Generic[T, End]):
    """A list of stages on a route, made by `Graph.pipe`.

    Nothing runs until `into`, `observe`, `stream` or `install` ends it.

    Immutable: each method returns a new pipeline, so one beginning can be used for several pipelines.

    A stage that has a state keeps one for each key: that of the event, or the one that `key_by` has set.
    Events without a key share one state.

    A pipeline awaits nothing, so it refuses an async function with `WiringError`.
    Give that to `Graph.observe`.

    >>> hot = graph.pipe(celsius).filter(lambda value: value > 90.0)
    >>> with hot.stream() as values:
    ...     numbers = graph.publish_many(celsius, [21.0, 95.0])
    ...     list(values.blocking(timeout=0))
    [95.0]
    """

    def __init__(
        self,
        graph: GraphBase,
        source: Route[Any],
        stages: tuple[Stage, ...] = (),
        *,
        replay: bool = False,
        label: str = "pipe",
        ends: PipelineEnds | None = None,
    ) -> None:
        self._graph = graph
        self._source = source
        self._stages = stages
        self._replay = replay
        self._label = label
        self._ends = ends
        self._is_used = False

    def __del__(self) -> None:
        if self._stages and not self._is_used:
            try:
                from meshfold_core.logs import get_logger
            except ImportError:
                # The interpreter is shutting down.
                return
            get_logger("meshfold.core").warning(
                "a pipeline on %s has no end, so it never ran; add .into(route),"
                " .observe(function) or .stream()",
                self._source.text,
            )

    def stage(self, *stages: Stage, label: str | None = None) -> Pipeline[Any, End]:
        """Append stages. Use it for operators that have no method of their own.

        :param label: the label of the operator in listings and diagrams. None: unchanged
        """
        self._is_used = True
        return type(self)(
            self._graph,
            self._source,
            (*self._stages, *stages),
            replay=self._replay,
            label=label or self._label,
            ends=self._ends,
        )

    # Single values

    @overload
    def map(self, f: Aggregate[U], *, keys_max: int | None = None) -> Pipeline[U, End]: ...

    @overload
    def map(self, f: Expr) -> Pipeline[Any, End]: ...

    @overload
    def map(self, f: Callable[[T], U]) -> Pipeline[U, End]: ...

    def map(
        self, f: Callable[[T], Any] | Expr | Aggregate[Any], *, keys_max: int | None = None
    ) -> Pipeline[Any, End]:
        """Replace each value by the result of a function, an expression or an aggregate.

        An aggregate is computed over the last values with the same partition key. Expressions and aggregates
        run in the engine, without Python. If `f` raises, the value is discarded and the failure counted.

        >>> operator = graph.pipe(celsius).map(lambda value: value * 1.8 + 32).into(fahrenheit)
        >>> event = graph.publish(celsius, 100.0)
        >>> graph.latest(fahrenheit).value
        212.0
        >>> operator = graph.pipe(celsius).map(mean(3)).into(mirror)


        :param keys_max: the number of partition keys for which an aggregate keeps values. None: no limit. A
            further key evicts the one that had no event for the longest time, counted as `evicted` in
            `describe()`. If the evicted key returns, its next result is tainted DELIVERY_DROPPED
        :raises WiringError: if `f` cannot be called, or `keys_max` is below 1 or given without an aggregate
        """
        return self.stage(computed("map", f, "map", keys_max))

    def filter(self, f: Callable[[T], bool] | Expr) -> Pipeline[T, End]:
        """Keep the values for which `f(value)` is true, and discard the others.

        If `f` raises, the value is discarded and the failure counted.

        >>> operator = graph.pipe(celsius).filter(lambda value: value < 100.0).into(mirror)
        >>> numbers = graph.publish_many(celsius, [21.0, 900.0])
        >>> graph.latest(mirror).value
        21.0
        """
        if isinstance(f, Stateful):
            passed = computed("filter", EachKey(f), "filter")
            return self.stage(Stage("with_key"), passed, computed("map", field(1), "map"))
        return self.stage(computed("filter", f, "filter"))

    def flat_map(self, f: Callable[[T], Iterable[U]]) -> Pipeline[U, End]:
        """Replace each value by the items of `f(value)`, in order.

        >>> with graph.pipe(alarm).flat_map(str.split).stream() as words:
        ...     event = graph.publish(alarm, "too hot")
        ...     list(words.blocking(timeout=0))
        ['too', 'hot']
        """
        return self.stage(Stage("foreign", {"way": "flat_map"}, function=f))

    def key_by(self, f: Callable[[T], Hashable] | Expr) -> Pipeline[T, End]:
        """Set the partition key of each event. Later stages keep separate state for each key, and join by it.

        >>> parity = graph.pipe(ticks).key_by(lambda tick: "odd" if tick % 2 else "even")
        >>> with parity.scan(sum_()).stream() as sums:
        ...     numbers = graph.publish_many(ticks, [1, 2, 3, 4])
        ...     list(sums.blocking(timeout=0))
        [1, 2, 4, 6]
        """
        return self.stage(computed("key", f, "key"))

    def distinct(self, *, keys_max: int | None = None) -> Pipeline[T, End]:
        """Discard a value that equals the previous one with the same partition key.

        Discarded values are counted as `coalesced`.

        >>> with graph.pipe(celsius).distinct().stream() as changes:
        ...     numbers = graph.publish_many(celsius, [21.0, 21.0, 22.0])
        ...     list(changes.blocking(timeout=0))
        [21.0, 22.0]


        :param keys_max: the number of partition keys that are remembered; see `map`
        """
        return self.stage(Stage("distinct", {"keys_max": keys_max}))

    def coalesce_latest(self, window: Duration) -> Pipeline[T, End]:
        """Collect values for `window` after the first one of a key, then emit only the newest.

        The others are counted as `coalesced`, and the emitted value is tainted DELIVERY_COALESCED.

        :raises WiringError: if the window is not above 0
        """
        return self.stage(Stage("coalesce", {"ns": positive_ns(window, "window")}))

    def hysteresis(self, low: float, high: float, *, of: Expr | None = None) -> Pipeline[bool, End]:
        """Turn numbers into a bool that becomes true at `high` and false at `low`.

        Emits the first state and each change.

        >>> with graph.pipe(celsius).hysteresis(low=80.0, high=90.0).stream() as hot:
        ...     numbers = graph.publish_many(celsius, [95.0, 85.0, 80.0])
        ...     list(hot.blocking(timeout=0))
        [True, False]


        :param of: an expression for the number to compare. None: the value itself
        """
        config = {"low": low, "high": high, "of": None if of is None else of.form}
        return self.stage(Stage("hysteresis", config))

    def peek(self, f: Callable[[T], Any]) -> Pipeline[T, End]:
        """Call `f` with each value and pass the value on unchanged. The return value of `f` is ignored.

        If `f` raises or returns a coroutine, the value is discarded and the failure counted.

        >>> operator = graph.pipe(celsius).peek(print).into(mirror)
        >>> event = graph.publish(celsius, 21.5)
        21.5
        """
        refuse_async(f)

        def act(item: T) -> T:
            result = f(item)
            if result is not None:
                refuse_coroutine(result)
            return item

        act.__qualname__ = getattr(f, "__qualname__", type(f).__name__)
        vars(act)["passes_value"] = True
        return self.stage(computed("map", act, "map"))

    def taint(self, *taints: str) -> Pipeline[T, End]:
        """Add taints to every event that passes.

        :raises WiringError: when the pipeline is installed, for an unknown taint
        """
        return self.stage(Stage("mark", {"taints": [str(taint) for taint in taints]}))

    # Beginning, end and selection

    def start_with(self, *values: bool | float | str | bytes) -> Pipeline[T, End]:
        """Emit these values before any other. They have no parents.

        They are emitted with the next event of the graph, when a route is read, or one second after
        installation, whichever is first. An operator that is restored from a checkpoint before that does not
        emit them again.

        >>> with graph.pipe(celsius).start_with(0.0).stream() as values:
        ...     event = graph.publish(celsius, 21.5)
        ...     list(values.blocking(timeout=0))
        [0.0, 21.5]


        :param values: 1 to 1024 bools, numbers, texts or bytes
        :raises WiringError: for a value of another type;
            when the pipeline is installed, for no values or more than 1024
        """
        return self.stage(Stage("start_with", {"values": [literal(value) for value in values]}))

    def take(self, count: int) -> Pipeline[T, End]:
        """Pass the first `count` values of each key, and discard the rest.

        >>> with graph.pipe(ticks).take(2).stream() as values:
        ...     numbers = graph.publish_many(ticks, [1, 2, 3])
        ...     list(values.blocking(timeout=0))
        [1, 2]


        :raises WiringError: if `count` is below 0
        """
        if count < 0:
            raise WiringError(f"take() cannot pass {count} values", fix="use at least 0", item="take")
        return self.stage(Stage("take", {"count": count}))

    def take_until(self, end: Route[Any]) -> Pipeline[T, End]:
        """Pass values until the first event of `end`."""
        return self.stage(Stage("take", ports=(Port(1, end),)))

    def switch(self, cases: Mapping[Any, Route[U]], *, replay_latest: bool = False) -> Pipeline[U, End]:
        """Select a route by each value, and emit the values of the selected route.

        A value without a case deselects all routes.
        The event that selected the route is a parent of every emitted event, and its taints are inherited.

        >>> operator = graph.pipe(ask).switch({True: celsius, False: offset}).into(mirror)
        >>> events = graph.publish(ask, True), graph.publish(celsius, 21.5), graph.publish(offset, 0.5)
        >>> graph.latest(mirror).value
        21.5


        :param cases: at most 16 routes, each with the bool, number, text or bytes that selects it
        :param replay_latest: emit the newest value of a route, if it has one, when the route is selected
        :raises WiringError: for no cases or more than 16, or a case of another type
        """
        routes = list(cases.values())
        if not 1 <= len(routes) <= _CASES_MAX:
            raise WiringError(
                f"switch() cannot have {len(routes)} cases", fix=f"use 1 to {_CASES_MAX}", item="switch"
            )
        config = {"cases": [literal(case) for case in cases], "replay": replay_latest}
        ports = tuple(Port(place, r, replay=replay_latest) for place, r in enumerate(routes, 1))
        return self.stage(Stage("switch", config, ports), label="switch")

    # Rate

    def debounce(self, seconds: Duration) -> Pipeline[T, End]:
        """Emit the newest value of a key after `seconds` without another one.

        Values that it replaces are counted as `sampled`.

        >>> clock = ManualClock()
        >>> graph = Graph(name="kiln", clock=clock)
        >>> operator = graph.pipe(celsius).debounce(0.5).into(mirror)
        >>> numbers = graph.publish_many(celsius, [20.0, 21.0])
        >>> graph.latest(mirror) is None
        True
        >>> clock.advance(0.5)
        >>> following = graph.advance()
        >>> graph.latest(mirror).value
        21.0


        :raises WiringError: if `seconds` is not above 0
        """
        return self.stage(Stage("debounce", {"ns": positive_ns(seconds, "debounce")}))

    def silent_for(self, duration: Duration) -> Pipeline[T, End]:
        """Emit the last value of a key when the key has had no other for `duration`,
        by the clock of the graph.

        There is one result for each silence. It has the key, and the time at which the duration was over. A
        key that has never had a value is not known. A key has no state once it is reported. In `Node.pipe` on
        durable routes, a result also waits until the node has read all that was stored before its time.

        >>> clock = ManualClock()
        >>> graph = Graph(name="kiln", clock=clock)
        >>> operator = graph.pipe(celsius).silent_for("30s").into(mirror)
        >>> numbers = graph.publish_many(celsius, [20.0, 21.0], keys=["north", "south"])
        >>> clock.advance(20)
        >>> event = graph.publish(celsius, 22.0, key="north")
        >>> clock.advance(20)
        >>> following = graph.advance()
        >>> graph.latest(mirror).key
        'south'


        :raises WiringError: if `duration` is not above 0
        """
        return self.stage(Stage("silent_for", {"ns": positive_ns(duration, "silent_for")}))

    def throttle(self, seconds: Duration) -> Pipeline[T, End]:
        """Pass a value, then discard further values of its key for `seconds`.

        Discarded values are counted as `sampled`.

        >>> with graph.pipe(celsius).throttle(60.0).stream() as values:
        ...     numbers = graph.publish_many(celsius, [20.0, 21.0, 22.0])
        ...     list(values.blocking(timeout=0))
        [20.0]


        :raises WiringError: if `seconds` is not above 0
        """
        return self.stage(Stage("throttle", {"ns": positive_ns(seconds, "throttle")}))

    def sample(
        self, seconds: Duration | None = None, *, trigger: Route[Any] | None = None
    ) -> Pipeline[T, End]:
        """Emit the newest value of each key at every multiple of `seconds`, or at each event of `trigger`,
        but only once.

        >>> operator = graph.pipe(celsius).sample(trigger=ask).into(mirror)
        >>> events = graph.publish(celsius, 20.0), graph.publish(celsius, 21.0), graph.publish(ask, True)
        >>> graph.latest(mirror).value
        21.0


        :raises WiringError: with both or neither of `seconds` and `trigger`, or if `seconds` is not above 0
        """
        if (seconds is None) == (trigger is None):
            raise WiringError(
                "sample() needs either a time or a trigger", fix="give exactly one of them", item="sample"
            )
        if trigger is not None:
            return self.stage(Stage("sample", ports=(Port(1, trigger),)))
        return self.stage(Stage("sample", {"ns": positive_ns(seconds or 0, "sample")}))

    # Order, duplicates and repair

    def dedupe(self, *, ids_max: int = 65_536) -> Pipeline[T, End]:
        """Pass each event once, by its id, and clear the taint DELIVERY_DUPLICATED.

        :param ids_max: the number of event ids that are remembered
        """
        return self.stage(Stage("dedupe", {"ids_max": ids_max}))

    def resequence(
        self, *, capacity: int = 1024, wait: Duration | None = None, late: Route[T] | None = None
    ) -> Pipeline[T, End]:
        """Restore the order of event numbers for each producer.

        Where a number is missing, later events wait until `capacity` events are held or `wait` has passed. An
        event that arrives after that goes to `late` and is counted. The taint ORDER_POSSIBLY_OUT_OF_ORDER is
        replaced by ORDER_RESEQUENCED.

        :param wait: None: no time limit
        :param late: the route for late events. None: they are only counted
        :raises WiringError: if `wait` is not above 0
        """
        config = {"capacity": capacity, "ns": None if wait is None else positive_ns(wait, "wait")}
        return self.stage(Stage("resequence", config, sides={"late": late} if late is not None else {}))

    def repair(
        self,
        domain: str,
        *,
        cleared: Iterable[str],
        added: Iterable[str] = (),
        proof: str,
        by: str,
        using: Callable[[T], Any] | Expr | None = None,
    ) -> Pipeline[Any, End]:
        """Clear taints of one domain because of a proof.

        Each repaired event records the proof in its `guards`.

        :param domain: the domain of the taints, such as `time` or `order`
        :param cleared: the taints to remove
        :param added: the taints to add instead
        :param proof: what justifies the repair
        :param by: the name of whoever vouches for it
        :param using: a function or expression that computes the repaired value,
            for instance with corrected times
        :raises WiringError: when the pipeline is installed,
            if the proof is empty or it cannot clear these taints
        """
        names = {"cleared": [str(taint) for taint in cleared], "added": [str(taint) for taint in added]}
        repair = Stage("repair", {"domain": domain, **names, "proof": proof, "by": by})
        return (self if using is None else self.map(using)).stage(repair)

    # Keyed state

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
            return self.process(scan_as_process(f, with_result=with_result), initial, expire=expire)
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

    # Windows

    @overload
    def window(
        self, size: int | None = None, *, aggregate: None = None, **options: Unpack[WindowOptions[T]]
    ) -> Pipeline[tuple[T, ...], End]: ...

    @overload
    def window(
        self, size: int | None = None, *, aggregate: Choice, **options: Unpack[WindowOptions[T]]
    ) -> Pipeline[T, End]: ...

    @overload
    def window(
        self, size: int | None = None, *, aggregate: Ranking, **options: Unpack[WindowOptions[T]]
    ) -> Pipeline[tuple[T, ...], End]: ...

    @overload
    def window(
        self, size: int | None = None, *, aggregate: Aggregate[U], **options: Unpack[WindowOptions[T]]
    ) -> Pipeline[U, End]: ...

    @overload
    def window(
        self,
        size: int | None = None,
        *,
        aggregate: Callable[[tuple[T, ...]], U],
        **options: Unpack[WindowOptions[T]],
    ) -> Pipeline[U, End]: ...

    @overload
    def window(
        self,
        size: int | None = None,
        *,
        aggregate: tuple[Aggregate[U], Aggregate[V]],
        **options: Unpack[WindowOptions[T]],
    ) -> Pipeline[tuple[U, V], End]: ...

    @overload
    def window(
        self,
        size: int | None = None,
        *,
        aggregate: tuple[Aggregate[U], Aggregate[V], Aggregate[W]],
        **options: Unpack[WindowOptions[T]],
    ) -> Pipeline[tuple[U, V, W], End]: ...

    @overload
    def window(
        self,
        size: int | None = None,
        *,
        aggregate: tuple[Aggregate[Any], ...],
        **options: Unpack[WindowOptions[T]],
    ) -> Pipeline[tuple[Any, ...], End]: ...

    @overload
    def window(
        self,
        size: int | None = None,
        *,
        aggregate: Mapping[str, Aggregate[Any]],
        **options: Unpack[WindowOptions[T]],
    ) -> Pipeline[dict[str, Any], End]: ...

    @overload
    def window(
        self, *, aggregate: None = None, bounds: Literal[True], **options: Unpack[WindowOptions[T]]
    ) -> Pipeline[WindowResult[tuple[T, ...]], End]: ...

    @overload
    def window(
        self, *, aggregate: Choice, bounds: Literal[True], **options: Unpack[WindowOptions[T]]
    ) -> Pipeline[WindowResult[T], End]: ...

    @overload
    def window(
        self, *, aggregate: Ranking, bounds: Literal[True], **options: Unpack[WindowOptions[T]]
    ) -> Pipeline[WindowResult[tuple[T, ...]], End]: ...

    @overload
    def window(
        self, *, aggregate: Aggregate[U], bounds: Literal[True], **options: Unpack[WindowOptions[T]]
    ) -> Pipeline[WindowResult[U], End]: ...

    @overload
    def window(
        self,
        *,
        aggregate: Callable[[tuple[T, ...]], U],
        bounds: Literal[True],
        **options: Unpack[WindowOptions[T]],
    ) -> Pipeline[WindowResult[U], End]: ...

    @overload
    def window(
        self,
        *,
        aggregate: tuple[Aggregate[U], Aggregate[V]],
        bounds: Literal[True],
        **options: Unpack[WindowOptions[T]],
    ) -> Pipeline[WindowResult[tuple[U, V]], End]: ...

    @overload
    def window(
        self,
        *,
        aggregate: tuple[Aggregate[U], Aggregate[V], Aggregate[W]],
        bounds: Literal[True],
        **options: Unpack[WindowOptions[T]],
    ) -> Pipeline[WindowResult[tuple[U, V, W]], End]: ...

    @overload
    def window(
        self,
        *,
        aggregate: tuple[Aggregate[Any], ...],
        bounds: Literal[True],
        **options: Unpack[WindowOptions[T]],
    ) -> Pipeline[WindowResult[tuple[Any, ...]], End]: ...

    @overload
    def window(
        self,
        *,
        aggregate: Mapping[str, Aggregate[Any]],
        bounds: Literal[True],
        **options: Unpack[WindowOptions[T]],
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
        aggregate: Aggregates | Callable[[tuple[T, ...]], Any] | None = None,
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
        forms, function = split_aggregate(aggregate)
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
        stages += result_stages(function, bounds=bounds)
        return self.stage(*stages, label="window" if self._label == "pipe" else None)

    # Joins

    @overload
    def join_latest(
        self, other: Route[A], /, *, combine: None = None, **options: Unpack[LatestOptions]
    ) -> Pipeline[tuple[T, A], End]: ...

    @overload
    def join_latest(
        self, other: Route[A], /, *, combine: Callable[[T, A], U], **options: Unpack[LatestOptions]
    ) -> Pipeline[U, End]: ...

    @overload
    def join_latest(
        self, second: Route[A], third: Route[B], /, *, combine: None = None, **options: Unpack[LatestOptions]
    ) -> Pipeline[tuple[T, A, B], End]: ...

    @overload
    def join_latest(
        self,
        second: Route[A],
        third: Route[B],
        /,
        *,
        combine: Callable[[T, A, B], U],
        **options: Unpack[LatestOptions],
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
        **options: Unpack[LatestOptions],
    ) -> Pipeline[U, End]: ...

    @overload
    def join_latest(
        self, *others: Route[Any], combine: Expr | None = None, **options: Unpack[LatestOptions]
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
        **options: Unpack[LookupOptions],
    ) -> Pipeline[tuple[T, A], End]: ...

    @overload
    def lookup_join(
        self,
        right: Route[A],
        combine: Callable[[T, A], U],
        *,
        missing: Literal["drop", "wait"] = "drop",
        **options: Unpack[LookupOptions],
    ) -> Pipeline[U, End]: ...

    @overload
    def lookup_join(
        self,
        right: Route[A],
        combine: None = None,
        *,
        missing: Literal["none"],
        **options: Unpack[LookupOptions],
    ) -> Pipeline[tuple[T, A | None], End]: ...

    @overload
    def lookup_join(
        self,
        right: Route[A],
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
        **options: Unpack[IntervalOptions],
    ) -> Pipeline[tuple[T, A], End]: ...

    @overload
    def interval_join(
        self,
        right: Route[A],
        within: EventDuration,
        combine: Callable[[T, A], U],
        **options: Unpack[IntervalOptions],
    ) -> Pipeline[U, End]: ...

    @overload
    def interval_join(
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
        **options: Unpack[IntervalOptions],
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
            **interval_bounds(within, before, after),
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

    # Terminal operations

    def into(self, sink: Route[T], *, name: str | None = None, **options: Unpack[ConsumerArguments]) -> End:
        """Install the pipeline and publish its results on `sink`.

        Return its handle; closing that removes the pipeline.

        The handle is an `Operator` in a graph, and a `Consumer` on a node (see `Node.pipe`).

        Each result has the events that caused it as parents, continues their trace and inherits their taints.

        >>> operator = graph.pipe(celsius).map(lambda value: value + 0.5).into(mirror, name="adjust")
        >>> event = graph.publish(celsius, 21.0)
        >>> graph.latest(mirror).parents == [event.id]
        True


        :param name: the name in listings, and on a node that of the consumer. None: made from the routes
        :param options: only on a node, with a durable input: `retry`, `since`, `failover`, `partitions`,
            `by`, `lease`, `state_bytes` and `reset_state`, as for `Node.pipeline`
        :raises WiringError: if it would close a cycle, a stage has invalid settings,
            or an option does not apply
        """
        label = f"{self._label} {self._source.text} -> {sink.text}"
        return self._publish(self._finish(name, label, sink, None), options)

    def observe(self, fn: Callable[[T], Any], *, name: str | None = None) -> Operator:
        """Install the pipeline and call `fn` with each result, while the source event is being published.

        >>> seen = []
        >>> with graph.pipe(celsius).map(round).observe(seen.append):
        ...     event = graph.publish(celsius, 21.4)
        >>> seen
        [21]


        :param name: the name in listings. None: made from the route
        :raises WiringError: if a stage has invalid settings, or `fn` is async
        """
        return self._observe(
            self._finish(name, f"{self._label} {self._source.text}", None, fn), is_stream=False
        )

    def install(self, *, name: str | None = None, **options: Unpack[ConsumerArguments]) -> End:
        """Install the pipeline only for the side outputs of its stages.

        The results of the last stage are discarded.

        :param name: the name in listings. None: made from the route
        :param options: as for `into`
        :raises WiringError: as `into`
        """
        return self._publish(self._finish(name, f"{self._label} {self._source.text}", None, None), options)

    def stream(self, *, capacity: int = 1024) -> Stream[T]:
        """Install the pipeline and return a stream of its results, for `async for` or `.blocking(timeout)`.

        >>> with graph.pipe(celsius).map(round).stream() as values:
        ...     numbers = graph.publish_many(celsius, [20.6, 21.4])
        ...     list(values.blocking(timeout=0))
        [21, 21]


        :param capacity: the number of results that wait for the reader. When it is full, a reader of the
            store waits, and other results replace the oldest, which is counted
        :raises WiringError: if a stage has invalid settings, or the capacity is below 1
        """
        name = f"{self._label} {self._source.text}"
        queue: ValueQueue[T] = ValueQueue(name, capacity)
        feed = ValueFeed(queue)
        finished = self._finish(None, name, None, feed.put, reader=feed, queue=queue)
        return ValueStream(feed, self._observe(finished, is_stream=True))

    def materialize(
        self, state: Route[T], *, name: str | None = None, **options: Unpack[ConsumerArguments]
    ) -> End:
        """Install the pipeline and publish its results on a state route.

        Until the operator is closed, nothing else may publish there.

        :param name: the name in listings. None: made from the route
        :param options: as for `into`
        :raises WiringError: if `state` is not on the plane `state`,
            or another operator already materializes it
        :raises SchemaMismatch: if the pipeline has no stages and the schemas differ
        """
        if state.addr.plane != "state":
            raise WiringError(
                f"{state.text} is not a state route", fix="declare it with plane='state'", item="plane"
            )
        if not self._stages:
            require_same_schema(self._source, state, "convert with .map(...) before it")
        pipe: Pipeline[T, End] = self.stage(label="materialize")
        return pipe._publish(
            pipe._finish(name, f"materialize {state.text}", state, None, exclusive=True), options
        )

    def _finish(
        self,
        name: str | None,
        default_name: str,
        sink: Route[Any] | None,
        observer: Callable[[Any], Any] | None,
        *,
        exclusive: bool = False,
        reader: Closing | None = None,
        queue: QueueNote | None = None,
    ) -> FinishedPipeline:
        self._is_used = True
        label = name or default_name
        # The result must not keep this pipeline, and with it the graph.
        source = self._source
        stages = self._stages
        replay = self._replay
        kind = self._label

        def install_in(graph: GraphBase) -> Operator:
            plan = EngineSpec()
            plan.inputs.append({"route": plan.place(source), "replay": replay})
            for stage in stages:
                plan.add(stage)
            spec = plan.finish(label, kind, sink, exclusive=exclusive)
            installed = Installed(spec, tuple(plan.routes), plan.functions, observer, reader, queue)
            return Operator(graph, install(graph, installed))

        inputs = (source, *(port.route for stage in stages for port in stage.ports))
        sides = (route for stage in stages for route in stage.sides.values())
        outputs = (*sides,) if sink is None else (sink, *sides)
        return FinishedPipeline(label, name, inputs, outputs, install_in)

    def _publish(self, finished: FinishedPipeline, options: ConsumerArguments) -> End:
        for option in options:
            check_choice("option", option, tuple(ConsumerArguments.__annotations__))
        if self._ends is not None:
            return cast("End", self._ends.publish(finished, options))
        if options:
            option = next(iter(options))
            raise WiringError(
                f"{option}= is an option of a consumer, not of a pipeline in a graph",
                fix="begin the pipeline with `node.pipe`, or pass the option to `node.pipeline`",
                item=option,
            )
        return cast("End", finished.install(self._graph))

    def _observe(self, finished: FinishedPipeline, *, is_stream: bool) -> Operator:
        if self._ends is None:
            return finished.install(self._graph)
        return self._ends.observe(finished, is_stream=is_stream)
