"""Pipelines: a list of stages that the engine runs as one node of the graph.

A stage is an operator of the engine or a Python function. Consecutive Python functions run as one step. Event times are int
ns, as in events. A duration is a text such as `"5s"`, or a `timedelta`. On the clock of this machine it may also be a number of seconds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar, overload

from meshfold._native import refuse_coroutine
from meshfold.core.concurrency.async_functions import refuse_async
from meshfold.core.durations import Duration, EventDuration, event_ns, positive_ns, to_seconds
from meshfold.core.errors import WiringError
from meshfold.core.model.route import Route, require_same_schema
from meshfold.core.operators.ends import PipelineEnds, connected
from meshfold.core.operators.engine_spec import (
    EngineSpec,
    event_clock,
    literal,
    partition_settings,
)
from meshfold.core.operators.expressions import Aggregate, Expr
from meshfold.core.operators.operator import Installed, Operator, install
from meshfold.core.operators.stage import (
    Fold,
    Port,
    Stage,
    combined,
    computed,
)
from meshfold.core.operators.value_queue import ValueQueue
from meshfold.core.operators.value_stream import ValueFeed, ValueStream

if TYPE_CHECKING:
    from meshfold._native import GraphBase
    from meshfold.core.concurrency.closing import Closing
    from meshfold.core.kernel.queue_note import QueueNote

__all__ = ("Pipeline",)

T = TypeVar("T")
U = TypeVar("U")
#: Largest number of routes of one `switch`.
_CASES_MAX: Final = 16


class Pipeline(Generic[T]):
    """A list of stages on a route, made by `Graph.pipe`. Nothing runs until `into`, `observe`, `stream` or `install` ends it.

    Immutable: each method returns a new pipeline, so one beginning can be used for several pipelines.

    A pipeline awaits nothing, so it refuses an async function with `WiringError`. Give that to `Graph.observe`.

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

    def stage(self, *stages: Stage, label: str | None = None) -> Pipeline[Any]:
        """Append stages. Use it for operators that have no method of their own.

        :param label: the label of the operator in listings and diagrams. None: unchanged
        """
        return Pipeline(
            self._graph,
            self._source,
            (*self._stages, *stages),
            replay=self._replay,
            label=label or self._label,
            ends=self._ends,
        )

    # Single values

    @overload
    def map(self, f: Expr | Aggregate, *, keys_max: int | None = None) -> Pipeline[Any]: ...

    @overload
    def map(self, f: Callable[[T], U]) -> Pipeline[U]: ...

    def map(self, f: Callable[[T], Any] | Expr | Aggregate, *, keys_max: int | None = None) -> Pipeline[Any]:
        """Replace each value by the result of a function, an expression or an aggregate.

        An aggregate is computed over the last values with the same partition key. Expressions and aggregates run in the
        engine, without Python. If `f` raises, the value is discarded and the failure counted.

        >>> operator = graph.pipe(celsius).map(lambda value: value * 1.8 + 32).into(fahrenheit)
        >>> event = graph.publish(celsius, 100.0)
        >>> graph.latest(fahrenheit).value
        212.0
        >>> operator = graph.pipe(celsius).map(mean(3)).into(mirror)


        :param keys_max: the number of partition keys for which an aggregate keeps values. None: 65,536. A further key evicts
            the one that had no event for the longest time, counted as `evicted` in `describe()`. If the evicted key returns,
            its next result is tainted DELIVERY_DROPPED
        :raises WiringError: if `f` cannot be called, or `keys_max` is below 1 or given without an aggregate
        """
        return self.stage(computed("map", f, "map", keys_max))

    def filter(self, f: Callable[[T], bool] | Expr) -> Pipeline[T]:
        """Keep the values for which `f(value)` is true, and discard the others.

        If `f` raises, the value is discarded and the failure counted.

        >>> operator = graph.pipe(celsius).filter(lambda value: value < 100.0).into(mirror)
        >>> numbers = graph.publish_many(celsius, [21.0, 900.0])
        >>> graph.latest(mirror).value
        21.0
        """
        return self.stage(computed("filter", f, "filter"))

    def flat_map(self, f: Callable[[T], Iterable[U]]) -> Pipeline[U]:
        """Replace each value by the items of `f(value)`, in order.

        >>> with graph.pipe(alarm).flat_map(str.split).stream() as words:
        ...     event = graph.publish(alarm, "too hot")
        ...     list(words.blocking(timeout=0))
        ['too', 'hot']
        """
        return self.stage(Stage("foreign", {"way": "flat_map"}, function=f))

    def key_by(self, f: Callable[[T], str] | Expr) -> Pipeline[T]:
        """Set the partition key of each event. Later stages keep separate state for each key.

        >>> parity = graph.pipe(ticks).key_by(lambda tick: "odd" if tick % 2 else "even")
        >>> with parity.scan(sum_()).stream() as sums:
        ...     numbers = graph.publish_many(ticks, [1, 2, 3, 4])
        ...     list(sums.blocking(timeout=0))
        [1, 2, 4, 6]
        """
        return self.stage(computed("key", f, "key"))

    def distinct(self, *, keys_max: int = 65_536) -> Pipeline[T]:
        """Discard a value that equals the previous one with the same partition key.

        Discarded values are counted as `coalesced`.

        >>> with graph.pipe(celsius).distinct().stream() as changes:
        ...     numbers = graph.publish_many(celsius, [21.0, 21.0, 22.0])
        ...     list(changes.blocking(timeout=0))
        [21.0, 22.0]


        :param keys_max: the number of partition keys that are remembered. Values of further keys all pass
        """
        return self.stage(Stage("distinct", {"keys_max": keys_max}))

    def coalesce_latest(self, window: Duration) -> Pipeline[T]:
        """Collect values for `window` after the first one, then emit only the newest.

        The others are counted as `coalesced`, and the emitted value is tainted DELIVERY_COALESCED.

        :raises WiringError: when the pipeline is installed, if the window is not above 0
        """
        return self.stage(Stage("coalesce", {"window_ns": int(to_seconds(window, "window") * 1e9)}))

    def hysteresis(self, low: float, high: float, *, of: Expr | None = None) -> Pipeline[bool]:
        """Turn numbers into a bool that becomes true at `high` and false at `low`. Emits the first state and each change.

        >>> with graph.pipe(celsius).hysteresis(low=80.0, high=90.0).stream() as hot:
        ...     numbers = graph.publish_many(celsius, [95.0, 85.0, 80.0])
        ...     list(hot.blocking(timeout=0))
        [True, False]


        :param of: an expression for the number to compare. None: the value itself
        """
        config = {"low": low, "high": high, "of": None if of is None else of.form}
        return self.stage(Stage("hysteresis", config))

    def do_action(self, f: Callable[[T], Any]) -> Pipeline[T]:
        """Call `f` with each value and pass the value on unchanged. The return value of `f` is ignored.

        If `f` raises or returns a coroutine, the value is discarded and the failure counted.

        >>> operator = graph.pipe(celsius).do_action(print).into(mirror)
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

    def taint(self, *taints: str) -> Pipeline[T]:
        """Add taints to every event that passes.

        :raises WiringError: when the pipeline is installed, for an unknown taint
        """
        return self.stage(Stage("mark", {"taints": [str(taint) for taint in taints]}))

    # Beginning, end and selection

    def start_with(self, *values: bool | float | str | bytes) -> Pipeline[T]:
        """Emit these values before any other. They have no parents.

        They are emitted with the next event of the graph, when a route is read, or one second after installation, whichever
        is first. An operator that is restored from a checkpoint before that does not emit them again.

        >>> with graph.pipe(celsius).start_with(0.0).stream() as values:
        ...     event = graph.publish(celsius, 21.5)
        ...     list(values.blocking(timeout=0))
        [0.0, 21.5]


        :param values: 1 to 1024 bools, numbers, texts or bytes
        :raises WiringError: for a value of another type; when the pipeline is installed, for no values or more than 1024
        """
        return self.stage(Stage("start_with", {"values": [literal(value) for value in values]}))

    def take(self, count: int) -> Pipeline[T]:
        """Pass the first `count` values and discard the rest.

        >>> with graph.pipe(ticks).take(2).stream() as values:
        ...     numbers = graph.publish_many(ticks, [1, 2, 3])
        ...     list(values.blocking(timeout=0))
        [1, 2]


        :raises WiringError: if `count` is below 0
        """
        if count < 0:
            raise WiringError(f"take() cannot pass {count} values", fix="use at least 0", item="take")
        return self.stage(Stage("take", {"count": count}))

    def take_until(self, end: Route[Any]) -> Pipeline[T]:
        """Pass values until the first event of `end`."""
        return self.stage(Stage("take", ports=(Port(1, end),)))

    def switch(self, cases: Mapping[Any, Route[U]], *, replay_latest: bool = False) -> Pipeline[U]:
        """Select a route by each value, and emit the values of the selected route.

        A value without a case deselects all routes. The event that selected the route is a parent of every emitted event, and
        its taints are inherited.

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

    # State

    @overload
    def scan(self, f: Aggregate, *, keys_max: int | None = None) -> Pipeline[Any]: ...

    @overload
    def scan(self, f: Callable[[U, T], U], initial: U) -> Pipeline[U]: ...

    def scan(
        self, f: Callable[[Any, T], Any] | Aggregate, initial: Any = None, *, keys_max: int | None = None
    ) -> Pipeline[Any]:
        """Replace each value by a running result: `state = f(state, value)`, or an aggregate over all values so far.

        Each operator begins with a copy of `initial`. A function has one state for all partition keys, an aggregate has one
        for each key. The state is part of the operator's checkpoint. Taints of every value that entered the state stay on all
        later results.

        >>> with graph.pipe(celsius).scan(max, 0.0).stream() as highest:
        ...     numbers = graph.publish_many(celsius, [21.0, 23.0, 22.0])
        ...     list(highest.blocking(timeout=0))
        [21.0, 23.0, 23.0]


        :param keys_max: the number of partition keys for which an aggregate keeps state; see `map`
        :raises WiringError: if `initial` cannot be copied, or `keys_max` is below 1 or given without an aggregate
        """
        if isinstance(f, Aggregate):
            return self.map(f, keys_max=keys_max)
        fold = Fold(f, initial, pair=False)
        return self.stage(computed("map", fold, "map", keys_max), Stage("carry"))

    def stateful_map(self, step: Callable[[U, T], tuple[U, Any]], initial: U) -> Pipeline[Any]:
        """Call `state, result = step(state, value)` for each value, and emit the result.

        Each operator begins with a copy of `initial`. If `step` raises, the state stays as it was.

        >>> with graph.pipe(celsius).stateful_map(lambda last, value: (value, value - last), 0.0).stream() as changes:
        ...     numbers = graph.publish_many(celsius, [20.0, 21.5])
        ...     list(changes.blocking(timeout=0))
        [20.0, 1.5]


        :raises WiringError: if `initial` cannot be copied
        """
        return self.stage(computed("map", Fold(step, initial, pair=True), "map"), Stage("carry"))

    @overload
    def reduce(self, f: Aggregate, *, trigger: Route[Any], keys_max: int | None = None) -> Pipeline[Any]: ...

    @overload
    def reduce(self, f: Callable[[U, T], U], initial: U, *, trigger: Route[Any]) -> Pipeline[U]: ...

    def reduce(
        self,
        f: Callable[[Any, T], Any] | Aggregate,
        initial: Any = None,
        *,
        trigger: Route[Any],
        keys_max: int | None = None,
    ) -> Pipeline[Any]:
        """Compute a running result like `scan`, and emit it when an event of `trigger` arrives, if it has changed.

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

    # Rate

    def debounce(self, seconds: Duration) -> Pipeline[T]:
        """Emit the newest value after `seconds` without another value. Values that it replaces are counted as `sampled`.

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

    def throttle(self, seconds: Duration) -> Pipeline[T]:
        """Pass a value, then discard further values for `seconds`. Discarded values are counted as `sampled`.

        >>> with graph.pipe(celsius).throttle(60.0).stream() as values:
        ...     numbers = graph.publish_many(celsius, [20.0, 21.0, 22.0])
        ...     list(values.blocking(timeout=0))
        [20.0]


        :raises WiringError: if `seconds` is not above 0
        """
        return self.stage(Stage("throttle", {"ns": positive_ns(seconds, "throttle")}))

    def sample(self, seconds: Duration | None = None, *, trigger: Route[Any] | None = None) -> Pipeline[T]:
        """Emit the newest value at every multiple of `seconds`, or at each event of `trigger`. A value is emitted only once.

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

    def dedupe(self, *, ids_max: int = 65_536) -> Pipeline[T]:
        """Pass each event once, by its id, and clear the taint DELIVERY_DUPLICATED.

        :param ids_max: the number of event ids that are remembered
        """
        return self.stage(Stage("dedupe", {"ids_max": ids_max}))

    def resequence(
        self, *, capacity: int = 1024, wait: Duration | None = None, late: Route[T] | None = None
    ) -> Pipeline[T]:
        """Restore the order of event numbers for each producer.

        Where a number is missing, later events wait until `capacity` events are held or `wait` has passed. An event
        that arrives after that goes to `late` and is counted. The taint ORDER_POSSIBLY_OUT_OF_ORDER is replaced by
        ORDER_RESEQUENCED.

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
    ) -> Pipeline[Any]:
        """Clear taints of one domain because of a proof. Each repaired event records the proof in its `guards`.

        :param domain: the domain of the taints, such as `time` or `order`
        :param cleared: the taints to remove
        :param added: the taints to add instead
        :param proof: what justifies the repair
        :param by: the name of whoever vouches for it
        :param using: a function or expression that computes the repaired value, for instance with corrected times
        :raises WiringError: when the pipeline is installed, if the proof is empty or it cannot clear these taints
        """
        names = {"cleared": [str(taint) for taint in cleared], "added": [str(taint) for taint in added]}
        repair = Stage("repair", {"domain": domain, **names, "proof": proof, "by": by})
        return (self if using is None else self.map(using)).stage(repair)

    # Windows

    def window(
        self,
        size: int | None = None,
        *,
        width: EventDuration | None = None,
        slide: EventDuration | None = None,
        every: str | None = None,
        zone: str = "UTC",
        gap: EventDuration | None = None,
        aggregate: Aggregate | Callable[[tuple[T, ...]], Any] | None = None,
        partition_by: Callable[[T], str] | Expr | None = None,
        trigger: Route[Any] | None = None,
        full_only: bool = False,
        flush: bool = False,
        event_time: Callable[[T], int] | Expr | None = None,
        watermark: Route[Any] | None = None,
        disorder: EventDuration = "0s",
        grace: EventDuration = "0s",
        ahead_max: EventDuration | None = None,
        late: Route[T] | None = None,
        idle: Duration | None = None,
        items_max: int = 1 << 20,
        keys_max: int = 65_536,
    ) -> Pipeline[Any]:
        """Collect values into windows, separately for each partition key.

        Emits the values of a window as a tuple, or their aggregate.

        Give exactly one of these:

        - `size`: the last `size` values. Emits a result for each value (with `full_only`: only when there are `size` values),
          or for each event of `trigger`. With `flush`, the trigger also empties the windows.
        - `width`: windows of `width` of event time. A window that ends at `e` contains the times later than `e - width`
          and not later than `e`. Windows end at multiples of `slide` (None: of `width`).
        - `every`: calendar windows in the time zone `zone`: a number and `d`, `w`, `mo`, `q` or `y`, such as `"1d"`. They
          begin at midnight and follow the calendar: a day may have 23 or 25 hours. Each ends 1 ns before the next begins.
        - `gap`: session windows: values that are less than `gap` apart. A session ends `gap` after its last value.

        >>> with graph.pipe(celsius).window(2, aggregate=mean(), full_only=True).stream() as means:
        ...     numbers = graph.publish_many(celsius, [20.0, 21.0, 22.0])
        ...     list(means.blocking(timeout=0))
        [20.5, 21.5]


        **Watermark.** Windows on event time fire when the watermark reaches their end. The watermark is the value or time of
        the latest event of the route `watermark`. Without that route it is the latest event time, less `disorder` and 1 ns.
        The producer that is furthest behind holds the watermark back. A named producer that restarts continues where it was.
        A producer without a name comes back as a new one; the earlier one stops holding the watermark back when the new one
        has overtaken it, until the earlier one publishes again.

        **Behind a join.** A window takes over the watermark of an `interval_join` before it, less its own `disorder`. With
        `event_time`, or a stage between them that delays values, it uses the latest time of the pairs. Behind `join_latest`
        and `switch`, it does not wait for a silent route once two values of other routes were ahead of it by more than
        `width` or `gap`, or a minute.

        **Late events.** A value counts in each of its windows that has not fired. It also corrects windows that fired at most
        `grace` ago: the corrected result has the same `time` and the next `logical_time`. If no such window is left, the
        value goes to `late` and is counted as `late`.

        **Results.** `time` is the end of the window, and `logical_time` is the number of corrections. A window without values
        emits nothing. When a late value extends a session or joins two, the earlier result is withdrawn by a correction with
        the result of an empty window: `()`, 0 for `count` and `sum_`, None for other aggregates.

        **Clock changes.** If the clock that dates the events is set back by more than a second, open windows fire and event
        time starts again.

        :param aggregate: an aggregate, or a function of the tuple of values. None: the tuple itself
        :param partition_by: a function or expression for the partition key. None: the key of the event
        :param event_time: a function or expression for the event time in ns. None: the time of the event
        :param disorder: how far an event may be behind the latest one without being late
        :param grace: how long after firing a window still accepts corrections
        :param ahead_max: a value further than this ahead of the others goes to `late`, is counted as `ahead`, and does
            not move the watermark. After 100 such values in a row the new time is accepted. A time within `ahead_max` of this
            machine's clock is always accepted
        :param late: the route for values that are late or too far ahead. None: they are only counted
        :param idle: the time without a value after which a partition (`size`) is forgotten, or a source no longer holds the
            watermark back
        :param items_max: the number of values held. Further values are dropped and counted, and taint the next result
            DELIVERY_DROPPED
        :param keys_max: the number of partition keys held. A further key evicts the one that had no value for the longest
            time: its open windows fire at once, and if it returns, its next result is tainted DELIVERY_DROPPED
        :raises WiringError: unless exactly one of `size`, `width`, `every` and `gap` is given; when the pipeline is
            installed, for invalid settings
        """
        if sum(kind is not None for kind in (size, width, every, gap)) != 1:
            raise WiringError(
                "a window needs exactly one kind", fix="give one of size, width, every and gap", item="window"
            )
        stages: list[Stage] = []
        if partition_by is not None:
            stages.append(computed("key", partition_by, "key"))
        shared: dict[str, Any] = {"keys_max": keys_max}
        if isinstance(aggregate, Aggregate):
            shared["aggregate"] = aggregate.form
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
            time, clock = event_clock(event_time, watermark, disorder, grace, idle, ahead_max)
            kind = "window_time" if gap is None else "window_session"
            durations = {"width": width, "slide": slide, "gap": gap}
            extent: dict[str, Any] = {
                name: event_ns(ns, name) for name, ns in durations.items() if ns is not None
            }
            if gap is None:
                extent |= {"every": every, "zone": zone}
            config = {**extent, "clock": clock, "items_max": items_max, **shared}
            ports = () if watermark is None else (Port(1, watermark, replay=True),)
            stages += [*time, Stage(kind, config, ports, {"late": late} if late is not None else {})]
        if aggregate is not None and not isinstance(aggregate, Aggregate):
            stages.append(computed("map", aggregate, "map"))
        return self.stage(*stages, label="window" if self._label == "pipe" else None)

    # Joins

    def join_latest(
        self,
        *others: Route[Any],
        combine: Callable[..., Any] | Expr | None = None,
        partition_by: tuple[Expr, ...] | bool = False,
    ) -> Pipeline[Any]:
        """Join with the latest values of other routes. Emits a result when one of them changes and every route has a value.

        If one cause changes several routes, there is one result. The latest events of the other routes count from the start.

        >>> operator = graph.pipe(celsius).join_latest(offset, combine=lambda value, offset: value + offset).into(mirror)
        >>> events = graph.publish(celsius, 21.0), graph.publish(offset, 0.5)
        >>> graph.latest(mirror).value
        21.5


        :param combine: a function of the values, or an expression over `value[0]`, `value[1]` and so on. None: the tuple of
            the values
        :param partition_by: join only values with equal keys: one expression for each input, or True for the keys of the
            events
        """
        ports = tuple(Port(place, r, replay=True) for place, r in enumerate(others, 1))
        config = {"inputs": len(others) + 1, **partition_settings(partition_by)}
        return self.stage(Stage("join_latest", config, ports), *combined(combine), label="join")

    def lookup_join(
        self,
        right: Route[Any],
        combine: Callable[[T, Any], Any] | Expr | None = None,
        *,
        missing: str = "drop",
        wait: Duration | None = None,
        partition_by: tuple[Expr, Expr] | bool = False,
        versioned: bool = True,
        waiting_max: int = 1024,
    ) -> Pipeline[Any]:
        """Join each value with the latest value of `right`. An event of `right` alone emits nothing.

        >>> operator = graph.pipe(celsius).lookup_join(offset, lambda value, offset: value + offset).into(mirror)
        >>> events = graph.publish(offset, 0.5), graph.publish(celsius, 21.0)
        >>> graph.latest(mirror).value
        21.5


        :param combine: a function of both values, or an expression over `value[0]` and `value[1]`. None: the tuple of both
        :param missing: what happens to a value while `right` has none. `drop` discards it, counted as `expired`. `wait` holds
            it for at most `wait`. `none` joins it with None
        :param partition_by: join only values with equal keys: one expression for each side, or True for the keys of the
            events
        :param versioned: False taints results DET_EXTERNAL_LOOKUP, because a replay may find another value on the right side
        :param waiting_max: the number of values that may wait
        :raises WiringError: when the pipeline is installed, if `missing` and `wait` contradict each other
        """
        config = {
            "missing": missing,
            "versioned": versioned,
            "waiting_max": waiting_max,
            **partition_settings(partition_by),
        }
        if wait is not None:
            config["wait"] = positive_ns(wait, "wait")
        stage = Stage("lookup_join", config, (Port(1, right, replay=True),))
        return self.stage(stage, *combined(combine), label="join")

    def interval_join(
        self,
        right: Route[Any],
        within: EventDuration,
        combine: Callable[[T, Any], Any] | Expr | None = None,
        *,
        partition_by: tuple[Expr, Expr] | None = None,
        unsafe_cross: bool = False,
        watermark: Route[Any] | None = None,
        disorder: EventDuration = "0s",
        grace: EventDuration = "0s",
        ahead_max: EventDuration | None = None,
        idle: Duration | None = None,
        late: tuple[Route[Any], Route[Any]] | None = None,
        items_max: int = 1 << 20,
    ) -> Pipeline[Any]:
        """Join values with equal keys whose event times are at most `within` apart. Each pair is emitted once.

        A value is late when it is more than `within + grace` behind the watermark. The watermark is that of `window`, over
        both sides. A pair has the later of its two times, whichever value arrived last.

        >>> operator = graph.pipe(celsius).interval_join(offset, "1us", max).into(mirror)
        >>> event = graph.publish(celsius, 21.0, time=5_000, key="north")
        >>> event = graph.publish(offset, 0.5, time=5_500, key="north")
        >>> graph.latest(mirror).value
        21.0


        :param combine: a function of both values, or an expression over `value[0]` and `value[1]`. None: the tuple of both
        :param partition_by: an expression for the key of each side. None: the keys of the events
        :param unsafe_cross: join all values that are close enough in time, without keys
        :param ahead_max: as for `window`
        :param late: two routes for values of this side and of `right` that are late or too far ahead
        :param items_max: the number of values held
        :raises WiringError: when the pipeline is installed, for invalid settings
        """
        _, clock = event_clock(None, watermark, disorder, grace, idle, ahead_max)
        config: dict[str, Any] = {
            "within": event_ns(within, "within"),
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

    # Ends

    def into(self, sink: Route[T], *, name: str | None = None) -> Operator:
        """Install the pipeline and publish its results on `sink`. Return the operator; closing it removes the pipeline.

        Each result has the events that caused it as parents, continues their trace and inherits their taints.

        >>> operator = graph.pipe(celsius).map(lambda value: value + 0.5).into(mirror, name="adjust")
        >>> event = graph.publish(celsius, 21.0)
        >>> graph.latest(mirror).parents == [event.id]
        True


        :param name: the name in listings. None: made from the routes
        :raises WiringError: if it would close a cycle, or a stage has invalid settings
        """
        return self._install(name or f"{self._label} {self._source.text} -> {sink.text}", sink, None)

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
        return self._install(name or f"{self._label} {self._source.text}", None, fn)

    def install(self, *, name: str | None = None) -> Operator:
        """Install the pipeline only for the side outputs of its stages. The results of the last stage are discarded.

        :param name: the name in listings. None: made from the route
        :raises WiringError: if it would close a cycle, or a stage has invalid settings
        """
        return self._install(name or f"{self._label} {self._source.text}", None, None)

    def stream(self, *, capacity: int = 1024) -> ValueStream[T]:
        """Install the pipeline and return a stream of its results, for `async for` or `.blocking(timeout)`.

        >>> with graph.pipe(celsius).map(round).stream() as values:
        ...     numbers = graph.publish_many(celsius, [20.6, 21.4])
        ...     list(values.blocking(timeout=0))
        [21, 21]


        :param capacity: the number of results that wait for the reader. When it is full, a reader of the store waits, and
            other results replace the oldest, which is counted
        :raises WiringError: if a stage has invalid settings, or the capacity is below 1
        """
        name = f"{self._label} {self._source.text}"
        queue: ValueQueue[T] = ValueQueue(name, capacity)
        feed = ValueFeed(queue)
        return ValueStream(feed, self._install(name, None, feed.put, reader=feed, queue=queue))

    def materialize(self, state: Route[T], *, name: str | None = None) -> Operator:
        """Install the pipeline and publish its results on a state route.

        Until the operator is closed, nothing else may publish there.

        :param name: the name in listings. None: made from the route
        :raises WiringError: if `state` is not on the plane `state`, or another operator already materializes it
        :raises SchemaMismatch: if the pipeline has no stages and the schemas differ
        """
        if state.addr.plane != "state":
            raise WiringError(
                f"{state.text} is not a state route", fix="declare it with plane='state'", item="plane"
            )
        if not self._stages:
            require_same_schema(self._source, state, "convert with .map(...) before it")
        pipe: Pipeline[T] = self.stage(label="materialize")
        return pipe._install(name or f"materialize {state.text}", state, None, exclusive=True)

    def _install(
        self,
        name: str,
        sink: Route[Any] | None,
        observer: Callable[[Any], Any] | None,
        *,
        exclusive: bool = False,
        reader: Closing | None = None,
        queue: QueueNote | None = None,
    ) -> Operator:
        plan = EngineSpec()
        plan.inputs.append({"route": plan.place(self._source), "replay": self._replay})
        for stage in self._stages:
            plan.add(stage)
        spec = plan.finish(name, self._label, sink, exclusive=exclusive)
        installed = Installed(spec, tuple(plan.routes), plan.functions, observer, reader, queue)
        return connected(Operator(self._graph, install(self._graph, installed)), installed, self._ends)
