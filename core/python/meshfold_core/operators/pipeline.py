"""Pipelines: chains of stages that the engine runs as one operator.

A stage is either a native operator or a Python function. Consecutive Python functions are fused into one
step. Event times are integer nanoseconds. A duration is a string such as `"5s"`, or a `timedelta`. A
processing-time duration may also be a number of seconds.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final, Generic, Literal, TypeVar, Unpack, cast, overload

from meshfold_core.concurrency.async_functions import reject_async
from meshfold_core.durations import Duration, EventDuration, Instant, event_ns, positive_ns
from meshfold_core.errors import WiringError
from meshfold_core.model.arguments import check_choice, reject_unused
from meshfold_core.model.position import ParsedPosition, Position, parse_position
from meshfold_core.model.route import Route, require_same_schema
from meshfold_core.operators.ends import ConsumerArguments, FinishedPipeline, PipelineEnds
from meshfold_core.operators.engine_spec import (
    EngineSpec,
    event_clock,
    expiring,
    literal,
    sort_stages,
)
from meshfold_core.operators.expressions import Aggregate, Choice, Expr, Ranking, field
from meshfold_core.operators.joins import (
    IntervalOptions,
    LatestOptions,
    LookupOptions,
    interval_bounds,
    key_settings,
)
from meshfold_core.operators.key_state import KeyState, Process, filter_as_process, scan_as_process
from meshfold_core.operators.named_aggregates import record_stages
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
    key_limit,
)
from meshfold_core.operators.value_queue import ValueQueue
from meshfold_core.operators.value_stream import ValueFeed, ValueStream
from meshfold_core.operators.windows import (
    Aggregates,
    WindowOptions,
    WindowResult,
    has_meter,
    result_stages,
    split_aggregate,
)
from meshfold_native import RouteBase, refuse_coroutine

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
#: Maximum number of routes of one `switch`.
_CASES_MAX: Final = 16
#: The defaults of the arguments with these names.
_ITEMS_MAX: Final = 1 << 20
_VERSIONS_MAX: Final = 1 << 16


class Pipeline(Generic[T, End]):
    """A chain of processing stages on a route. Created by `Graph.pipe`.

    Nothing runs until you call a terminal operation: `into`, `observe`, `stream` or `install`. Pipelines are
    immutable. Each method returns a new pipeline, so several pipelines can share a common prefix.

    A stateful stage keeps separate state for each device and key, until `key_by` regroups the events, and its
    results have both. Below, "key" stands for that pair. Events with neither share one state. If a stage has
    a second input, such as a table or a trigger, an event of that input applies to all keys if it has no key,
    and to all devices if it has no device. Of several that apply, the first of these counts: the one with the
    same device and key, the same device, or the same key.

    Pipelines are synchronous and reject async functions with `WiringError`. Pass those to `Graph.observe`
    instead.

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

        :param label: the label of the operator in listings and diagrams. None keeps the current label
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
    def map(
        self, f: Aggregate[U], *, keys_max: int | None = None, expire: EventDuration | None = None
    ) -> Pipeline[U, End]: ...

    @overload
    def map(self, f: Expr) -> Pipeline[Any, End]: ...

    @overload
    def map(self, f: Callable[[T], U]) -> Pipeline[U, End]: ...

    def map(
        self,
        f: Callable[[T], Any] | Expr | Aggregate[Any],
        *,
        keys_max: int | None = None,
        expire: EventDuration | None = None,
    ) -> Pipeline[Any, End]:
        """Transform each value with a function, an expression or an aggregate.

        An aggregate is computed over the most recent values with the same partition key. Expressions and
        aggregates run in the engine, without Python. If `f` raises, the value is discarded and the failure is
        counted.

        >>> operator = graph.pipe(celsius).map(lambda value: value * 1.8 + 32).into(fahrenheit)
        >>> event = graph.publish(celsius, 100.0)
        >>> graph.latest(fahrenheit).value
        212.0
        >>> operator = graph.pipe(celsius).map(mean(3)).into(mirror)

        :param keys_max: the maximum number of partition keys for which an aggregate keeps values, unlimited
            by default. A new key evicts the least recently used one, which is counted as `evicted` in
            `describe()`. If the evicted key returns, its next result is tainted DELIVERY_DROPPED
        :param expire: the state TTL of an aggregate in event time; see `scan`
        :raises WiringError: if `f` is not callable, `keys_max` is below 1, or `keys_max` or `expire` is given
            without an aggregate
        """
        if expire is not None and not isinstance(f, Aggregate):
            raise WiringError("this map has no state that could expire", fix="remove expire=", item="expire")
        return self.stage(expiring(computed("map", f, "map", keys_max), expire))

    def filter(
        self,
        f: Callable[[T], bool] | Expr,
        *,
        keys_max: int | None = None,
        expire: EventDuration | None = None,
    ) -> Pipeline[T, End]:
        """Keep the values for which `f(value)` is true, and discard the others.

        If `f` raises, the value is discarded and the failure is counted.

        >>> operator = graph.pipe(celsius).filter(lambda value: value < 100.0).into(mirror)
        >>> numbers = graph.publish_many(celsius, [21.0, 900.0])
        >>> graph.latest(mirror).value
        21.0

        :param keys_max: the maximum number of keys of a `ChangeFilter` or a `ThresholdFilter`; see `map`
        :param expire: the state TTL of such a filter in event time; see `scan`
        :raises WiringError: if `keys_max` is below 1, or `keys_max` or `expire` is given with another filter
        """
        if expire is not None or keys_max is not None:
            if not isinstance(f, Stateful):
                item, could = ("keys_max", "be evicted") if expire is None else ("expire", "expire")
                raise WiringError(
                    f"this filter has no state that could {could}", fix=f"remove {item}=", item=item
                )
            return self.process(filter_as_process(f), vars(f.fresh()), expire=expire, keys_max=keys_max)
        if isinstance(f, Stateful):
            passed = computed("filter", EachKey(f), "filter")
            with_key = Stage("with_key", {"filters": True} if f.restarts_after_outage else {})
            return self.stage(with_key, passed, computed("map", field(1), "map"))
        return self.stage(computed("filter", f, "filter"))

    def flat_map(self, f: Callable[[T], Iterable[U]]) -> Pipeline[U, End]:
        """Replace each value with the items of `f(value)`, in order.

        >>> with graph.pipe(alarm).flat_map(str.split).stream() as words:
        ...     event = graph.publish(alarm, "too hot")
        ...     list(words.blocking(timeout=0))
        ['too', 'hot']
        """
        return self.stage(Stage("foreign", {"way": "flat_map"}, function=f))

    def key_by(self, f: Callable[[T], Hashable] | Expr, *, per_device: bool = False) -> Pipeline[T, End]:
        """Regroup the events by a new key. Later stages keep separate state for each key, and join by it.

        The new key replaces both the key and the device. So on a route with placeholders, `key_by(key)`
        combines the same tag of all devices, and `key_by(device)` all tags of each device. Any origin may
        write the new key, so its windows and timers wait for all origins of the input, unless it is the
        device or you pass `per_device`. The events for which `f` gives None have no key, and form one group.

        >>> parity = graph.pipe(ticks).key_by(lambda tick: "odd" if tick % 2 else "even")
        >>> with parity.scan(sum_()).stream() as sums:
        ...     numbers = graph.publish_many(ticks, [1, 2, 3, 4])
        ...     list(sums.blocking(timeout=0))
        [1, 2, 4, 6]

        :param per_device: keep the device, so that the events of different devices stay apart
        """
        stage = computed("key_per_device" if per_device else "key", f, "key")
        if per_device and stage.kind == "key":
            stage = Stage("key", {**stage.config, "per_device": True})
        return self.stage(stage)

    def distinct(
        self, *, keys_max: int | None = None, expire: EventDuration | None = None
    ) -> Pipeline[T, End]:
        """Discard a value that equals the previous one with the same partition key.

        Discarded values are counted as `coalesced`.

        >>> with graph.pipe(celsius).distinct().stream() as changes:
        ...     numbers = graph.publish_many(celsius, [21.0, 21.0, 22.0])
        ...     list(changes.blocking(timeout=0))
        [21.0, 22.0]

        :param keys_max: the maximum number of partition keys to track; see `map`
        :param expire: the state TTL in event time; see `scan`
        """
        return self.stage(expiring(Stage("distinct", {"keys_max": keys_max}), expire))

    def coalesce_latest(self, window: Duration) -> Pipeline[T, End]:
        """Wait for `window` after the first value of a key, then emit only the newest value.

        The other values are counted as `coalesced`, and the emitted value is tainted DELIVERY_COALESCED.
        Time is measured as in `debounce`.

        :raises WiringError: if the window is not above 0
        """
        return self.stage(Stage("coalesce", {"ns": positive_ns(window, "window")}))

    def hysteresis(
        self,
        low: float,
        high: float,
        *,
        of: Expr | None = None,
        high_for: EventDuration = "0s",
        low_for: EventDuration = "0s",
        keys_max: int | None = None,
        expire: EventDuration | None = None,
    ) -> Pipeline[bool, End]:
        """Turn numbers into a bool that becomes true at `high` and false at `low`.

        The stage emits the state of a key with its first value, and then every change. None and NaN change
        nothing.

        >>> with graph.pipe(celsius).hysteresis(low=80.0, high=90.0).stream() as hot:
        ...     numbers = graph.publish_many(celsius, [95.0, 85.0, 80.0])
        ...     list(hot.blocking(timeout=0))
        [True, False]

        With a delay, the state changes only once the number has stayed at or beyond the limit for that long
        in event time, and the result has that time. A number counts until the next one of its key, so a
        sensor may report only changes. A delay ends as a timer of `process` does. On an input that is not
        durable, it also ends by the graph's clock.

        >>> with graph.pipe(celsius).hysteresis(80.0, 90.0, high_for="1us").stream() as hot:
        ...     numbers = graph.publish_many(celsius, [95.0, 85.0, 95.0, 70.0], times=[0, 500, 600, 2_000])
        ...     list(hot.blocking(timeout=0))
        [False, True, False]

        :param of: an expression for the number to compare. The default is the value itself
        :param high_for: the on-delay. Any number below `high` cancels it
        :param low_for: the off-delay. Any number above `low` cancels it
        :param keys_max: the maximum number of keys with a state; see `map`
        :param expire: the state TTL in event time; see `scan`
        :raises WiringError: if `keys_max` is below 1, or a delay is not a duration
        """
        config: dict[str, Any] = {"low": low, "high": high, "of": None if of is None else of.form}
        delays = {"high_for": event_ns(high_for, "high_for"), "low_for": event_ns(low_for, "low_for")}
        stages: list[Stage] = []
        if any(delays.values()):
            stages.append(Stage("hysteresis_delay", config | delays))
            # That stage emits the levels -1, 0 and 1.
            config = {"low": -1, "high": 1}
        return self.stage(*stages, expiring(Stage("hysteresis", config | key_limit(keys_max)), expire))

    def peek(self, f: Callable[[T], Any]) -> Pipeline[T, End]:
        """Call `f` with each value and pass the value on unchanged. The return value of `f` is ignored.

        If `f` raises or returns a coroutine, the value is discarded and the failure is counted.

        >>> operator = graph.pipe(celsius).peek(print).into(mirror)
        >>> event = graph.publish(celsius, 21.5)
        21.5
        """
        reject_async(f)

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

    # Start, end and selection

    def start_with(self, *values: bool | float | str | bytes) -> Pipeline[T, End]:
        """Emit these values before any other. They have no parent events.

        They are emitted with the next event of the graph, when a route is read, or one second after
        installation, whichever is first. An operator that is restored from a checkpoint before that does not
        emit them again.

        >>> with graph.pipe(celsius).start_with(0.0).stream() as values:
        ...     event = graph.publish(celsius, 21.5)
        ...     list(values.blocking(timeout=0))
        [0.0, 21.5]

        :param values: 1 to 1024 bools, numbers, strings or bytes
        :raises WiringError: for a value of another type;
            when the pipeline is installed, for no values or more than 1024
        """
        return self.stage(Stage("start_with", {"values": [literal(value) for value in values]}))

    def take(
        self, count: int, *, keys_max: int | None = None, expire: EventDuration | None = None
    ) -> Pipeline[T, End]:
        """Pass the first `count` values of each key, and discard the rest.

        >>> with graph.pipe(ticks).take(2).stream() as values:
        ...     numbers = graph.publish_many(ticks, [1, 2, 3])
        ...     list(values.blocking(timeout=0))
        [1, 2]

        :param keys_max: the maximum number of keys that are counted; see `map`
        :param expire: the state TTL in event time; see `scan`
        :raises WiringError: if `count` is below 0, or `keys_max` is below 1
        """
        if count < 0:
            raise WiringError(f"take() cannot pass {count} values", fix="use at least 0", item="take")
        return self.stage(expiring(Stage("take", {"count": count, **key_limit(keys_max)}), expire))

    def take_until(self, end: Route[Any], *, expire: EventDuration | None = None) -> Pipeline[T, End]:
        """Pass the values of each key until `end` has an event with that key, or without a key.

        :param expire: the state TTL in event time; see `scan`
        """
        return self.stage(expiring(Stage("take", ports=(Port(1, end),)), expire))

    def union(self, *others: Route[T]) -> Pipeline[T, End]:
        """Add the events of further routes, as `UNION ALL` does in SQL.

        Each event keeps its device, its key and its time, and the events of each route keep their order.
        The later stages on event time wait for the writers of all routes, as for those of one route.

        >>> with graph.pipe(celsius).union(offset).stream() as both:
        ...     events = graph.publish(celsius, 21.5), graph.publish(offset, 0.5)
        ...     list(both.blocking(timeout=0))
        [21.5, 0.5]

        :param others: routes whose values have the type of this pipeline's. They skip the earlier stages
        :raises WiringError: if an argument is not a route
        """
        given = cast("tuple[object, ...]", others)
        if not all(isinstance(other, RouteBase) for other in given):
            raise WiringError(
                "union() takes routes",
                fix="to add the results of another pipeline, end that with .into(route)",
                item="union",
            )
        ports = tuple(Port(0, r, replay=self._replay) for r in others)
        return self.stage(Stage("union", ports=ports)) if ports else self

    def switch(
        self,
        cases: Mapping[Any, Route[U]],
        *,
        replay_latest: bool = False,
        expire: EventDuration | None = None,
    ) -> Pipeline[U, End]:
        """Use each value to select a route, and emit the values of the selected route.

        A value without a matching case deselects all routes. The selecting event is a parent of every emitted
        event, which inherits its taints. Each key has its own selection. A selection or a value without a key
        applies to all keys that have none of their own.

        >>> operator = graph.pipe(ask).switch({True: celsius, False: offset}).into(mirror)
        >>> events = graph.publish(ask, True), graph.publish(celsius, 21.5), graph.publish(offset, 0.5)
        >>> graph.latest(mirror).value
        21.5

        :param cases: at most 16 routes, each with the bool, number, string or bytes that selects it
        :param replay_latest: emit the newest value of a route, if it has one, when the route is selected
        :param expire: the state TTL in event time; see `scan`
        :raises WiringError: for no cases or more than 16, or a case of another type
        """
        routes = list(cases.values())
        if not 1 <= len(routes) <= _CASES_MAX:
            raise WiringError(
                f"switch() cannot have {len(routes)} cases", fix=f"use 1 to {_CASES_MAX}", item="switch"
            )
        config = {"cases": [literal(case) for case in cases], "replay": replay_latest}
        ports = tuple(Port(place, r, replay=replay_latest) for place, r in enumerate(routes, 1))
        return self.stage(expiring(Stage("switch", config, ports), expire), label="switch")

    # Rate

    def debounce(self, seconds: Duration) -> Pipeline[T, End]:
        """Emit the newest value of a key once no other value has arrived for `seconds`.

        The values that it supersedes are counted as `sampled`. On a durable input, time is event time, so
        that a backlog and a replay give the results of the live run. Otherwise it is the graph's clock.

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
        """Detect silence: emit a key's last value once it has had no new value for `duration`.

        Time is measured on the graph's clock. Each period of silence produces one result, which has the key
        and is timestamped at the moment the duration elapsed. A key that has never had a value is not
        reported, and a key's state is deleted once it has been reported. In `Node.pipe` on durable routes, a
        result is also held back until the node has read everything that was stored before its timestamp.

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

        Discarded values are counted as `sampled`. Time is measured as in `debounce`.

        >>> with graph.pipe(celsius).throttle(60.0).stream() as values:
        ...     numbers = graph.publish_many(celsius, [20.0, 21.0, 22.0])
        ...     list(values.blocking(timeout=0))
        [20.0]


        :raises WiringError: if `seconds` is not above 0
        """
        return self.stage(Stage("throttle", {"ns": positive_ns(seconds, "throttle")}))

    def sample(
        self,
        seconds: Duration | None = None,
        *,
        trigger: Route[Any] | None = None,
        keys_max: int | None = None,
        expire: EventDuration | None = None,
    ) -> Pipeline[T, End]:
        """Emit the newest value of each key periodically, or whenever `trigger` has an event.

        With `seconds`, the stage emits at every multiple of that interval, in the time that `debounce` uses.
        Each value is emitted at most once. A trigger with a key emits only the value of that key.

        >>> operator = graph.pipe(celsius).sample(trigger=ask).into(mirror)
        >>> events = graph.publish(celsius, 20.0), graph.publish(celsius, 21.0), graph.publish(ask, True)
        >>> graph.latest(mirror).value
        21.0

        :param keys_max: with `trigger`: the maximum number of keys whose value waits; see `map`. The value of
            an evicted key is dropped, and counted as `overflow_oldest`
        :param expire: with `trigger`: drop a value that has waited for this much event time, and count it as
            `expired`
        :raises WiringError: with both or neither of `seconds` and `trigger`, if `seconds` is not above 0 or
            is given with `keys_max` or `expire`, or if `keys_max` is below 1
        """
        if (seconds is None) == (trigger is None):
            raise WiringError(
                "sample() needs either an interval or a trigger",
                fix="pass exactly one of them",
                item="sample",
            )
        if trigger is not None:
            return self.stage(expiring(Stage("sample", key_limit(keys_max), (Port(1, trigger),)), expire))
        if expire is not None or keys_max is not None:
            item = "keys_max" if expire is None else "expire"
            raise WiringError("a periodic sample keeps no key", fix=f"remove {item}=", item=item)
        return self.stage(Stage("sample", {"ns": positive_ns(seconds or 0, "sample")}))

    # Order, duplicates and repair

    def dedupe(self, *, ids_max: int = 65_536) -> Pipeline[T, End]:
        """Drop duplicate events by their id, and clear the taint DELIVERY_DUPLICATED.

        :param ids_max: the maximum number of event ids to remember
        """
        return self.stage(Stage("dedupe", {"ids_max": ids_max}))

    def resequence(
        self, *, capacity: int = 1024, wait: Duration | None = None, late: Route[T] | None = None
    ) -> Pipeline[T, End]:
        """Reorder the events of each producer by sequence number.

        At a gap, later events are buffered until `capacity` events are held or `wait` has passed. An event
        that arrives after that is counted and sent to `late`. The taint ORDER_POSSIBLY_OUT_OF_ORDER is
        replaced with ORDER_RESEQUENCED.

        :param wait: how long to wait for a missing event. None means no time limit
        :param late: the route for late events. Without it, they are only counted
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
        """Clear taints of one domain and record the justification.

        Each repaired event records the proof in its `guards`.

        :param domain: the domain of the taints, such as `time` or `order`
        :param cleared: the taints to remove
        :param added: the taints to add instead
        :param proof: what justifies the repair
        :param by: the name of the party that vouches for the repair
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
    def scan(
        self,
        f: Aggregate[U],
        *,
        expire: EventDuration | None = None,
        out_of_orderness: EventDuration = "0s",
        keys_max: int | None = None,
    ) -> Pipeline[U, End]: ...

    @overload
    def scan(
        self,
        f: Callable[[S, T], S],
        initial: S,
        *,
        expire: EventDuration | None = None,
        out_of_orderness: EventDuration = "0s",
        keys_max: int | None = None,
    ) -> Pipeline[S, End]: ...

    @overload
    def scan(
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
        :param out_of_orderness: see `process`. By default values are processed as they arrive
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
        keys_max: int | None = None,
    ) -> Pipeline[U, End]:
        """Process values with keyed state and event-time timers, like Flink's `KeyedProcessFunction`.

        The stage emits whatever the functions yield. `on_value(state, value)` is called for each value as it
        arrives, or with `out_of_orderness` in time order. `on_timer(state)` is called when the watermark of
        the key reaches a time that was passed to `state.set_timer`. See `window` for the watermark. Timers
        fire in time order. A result has the key, `state.time` as its timestamp, the key's latest event as its
        parent, and the taints of all the key's events.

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
        :param event_time: see `window`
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
    def reduce(
        self,
        f: Aggregate[U],
        *,
        trigger: Route[Any],
        keys_max: int | None = None,
        expire: EventDuration | None = None,
    ) -> Pipeline[U, End]: ...

    @overload
    def reduce(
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
        every: str | None = None,
        zone: str = "UTC",
        gap: EventDuration | None = None,
        aggregate: Aggregates | Callable[[tuple[T, ...]], Any] | None = None,
        bounds: bool = False,
        empty: bool = False,
        expire: EventDuration | None = None,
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
        items_max: int = _ITEMS_MAX,
        keys_max: int | None = None,
    ) -> Pipeline[Any, End]:
        """Group values into windows, separately for each partition key.

        The stage emits the values of a window as a tuple, or their aggregate. An event-time window with
        aggregates stores only running results. It stores the values themselves for `quantile`, `ema`,
        `increase`, `time_weighted_mean` and functions.

        Pass exactly one of these arguments:

        - `size`: a count window of the last `size` values. It emits a result for each value (with
          `full_only`, only once there are `size` values), or for each event of `trigger` that has the same
          key or none. With `flush`, the trigger also clears those windows.
        - `width`: tumbling or hopping windows of event time. They end at multiples of `slide`, which defaults
          to `width`.
        - `every`: calendar windows in the time zone `zone`, given as a number followed by `d`, `w`, `mo`, `q`
          or `y`, such as `"1d"`. They start at midnight and follow the calendar, so a day may have 23 or 25
          hours.
        - `gap`: session windows of values that are less than `gap` apart. A session ends `gap` after its last
          value.

        Every event-time window includes its start and excludes its end.

        >>> with graph.pipe(celsius).window(2, aggregate=mean(), full_only=True).stream() as means:
        ...     numbers = graph.publish_many(celsius, [20.0, 21.0, 22.0])
        ...     list(means.blocking(timeout=0))
        [20.5, 21.5]

        **Watermark.** Each *origin*, which is one producer on one route, has a watermark: its highest event
        time minus `out_of_orderness` and 1 ns. That of a key is the minimum of the origins that have written
        it, or after `key_by` of all origins. With a `watermark` route, it is the value or time of that
        route's latest event instead. A window is *final* when the watermark of its key has passed its last ns
        by `grace`. It then emits its one final result, unless it is empty. `Graph.finish` closes all windows.

        **Provisional results.** A window of `width` or `every` that is not final emits a provisional result
        when the watermark reaches its end, or `idle` after its end, and an update when that has changed. See
        `results` for who receives them.

        **Late events.** A value is late if its own origin has passed all its windows by more than `grace`,
        or if their results are final. It is sent to `late` and counted as `late`.

        **Results.** `time` is 1 ns before the end of the window, so a later window assigns the result to the
        period that it describes. All updates of a result have the same `Event.result_id`.

        **Clock changes.** Without a durable input: if the clock that timestamps the events is set back by
        more than a second, open windows fire and event time restarts.

        :param aggregate: an aggregate, a tuple or dict of aggregates, or a function of the tuple of values.
            By default the tuple itself is emitted
        :param bounds: emit a `WindowResult`, which has the start, end, device and key of an
            event-time window
        :param empty: with `width` or `every`: after the first result of a key, also emit its windows without
            values, once they are final. Their count, sum and increase are 0, their time-weighted mean is the
            last value, and other aggregates are None or NaN; see `Aggregate`
        :param expire: forget a key after this much event time without values, from the end of its last window
            with values, or for a window of `size` from its last value. That ends its empty windows, and
            `increase` and `time_weighted_mean` start again. The default is never, or with `empty` 10,000
            windows. It can be at most 100,000 empty windows. Other windows of event time keep no key, and
            reject it
        :param partition_by: a function or expression for the partition key. The default is the event's key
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
            The default is 5 minutes, and no limit for events of the same graph. For a `size` window, the time
            after which a silent partition is evicted, by default never
        :param items_max: the maximum number of individually stored values. Further values are dropped and
            counted, and taint the next result DELIVERY_DROPPED. A producer that has less than an equal
            share may still add values, up to twice the maximum in all
        :param keys_max: the maximum number of partition keys, unlimited by default. A new key evicts the
            least recently used one, whose open windows fire immediately. If the evicted key returns, its next
            result is tainted DELIVERY_DROPPED. A producer with more than an equal share loses its keys first
        :raises WiringError: unless exactly one of `size`, `width`, `every` and `gap` is given, or for an
            argument that this kind of window does not use;
            when the pipeline is installed, for invalid settings
        """
        if sum(kind is not None for kind in (size, width, every, gap)) != 1:
            raise WiringError(
                "a window needs exactly one kind",
                fix="pass exactly one of size, width, every and gap",
                item="window",
            )
        if size is None:
            reject_unused(
                "a window of event time",
                "`size`",
                trigger=trigger is not None,
                full_only=full_only,
                flush=flush,
            )
            reject_unused(
                "a window that keeps no key after its result",
                "`empty`, increase() or time_weighted_mean()",
                expire=expire is not None and not empty and not has_meter(aggregate),
            )
        else:
            reject_unused(
                "a window of `size`",
                "`width`, `every` or `gap`",
                bounds=bounds,
                event_time=event_time is not None,
                watermark=watermark is not None,
                out_of_orderness=event_ns(out_of_orderness, "out_of_orderness") > 0,
                grace=event_ns(grace, "grace") > 0,
                ahead_max=ahead_max is not None,
                late=late is not None,
                items_max=items_max != _ITEMS_MAX,
            )
        reject_unused("this window", "`trigger`", flush=flush and trigger is None)
        reject_unused("this window", "`width`", slide=slide is not None and width is None)
        reject_unused("this window", "`every`", zone=zone != "UTC" and every is None)
        reject_unused("this window", "`width` or `every`", empty=empty and width is None and every is None)
        if every is not None and re.fullmatch(r"[\d.]+ ?(h|m|s|ms|us|ns)", str(every)):
            raise WiringError(
                f"`every` takes days, weeks, months, quarters or years, and not {every!r}",
                fix=f'for hours and less, pass width="{every}"',
                item="every",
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
            stages.append(expiring(Stage("window_count", config, ports), expire))
        else:
            time, clock = event_clock(event_time, watermark, out_of_orderness, grace, idle, ahead_max)
            kind = "window_time" if gap is None else "window_session"
            durations = {"width": width, "slide": slide, "gap": gap, "expire": expire}
            extent: dict[str, Any] = {
                name: event_ns(ns, name) for name, ns in durations.items() if ns is not None
            }
            if gap is None:
                extent |= {"every": every, "zone": zone, "empty": empty or None}
            config = {**extent, "bounds": bounds or None, "clock": clock, "items_max": items_max, **shared}
            ports = () if watermark is None else (Port(1, watermark, replay=True),)
            stages += [*time, Stage(kind, config, ports, {"late": late} if late is not None else {})]
        stages += result_stages(function, bounds=bounds)
        return self.stage(*stages, label="window" if self._label == "pipe" else None)

    def results(self, which: Literal["first", "final"]) -> Pipeline[T, End]:
        """Choose which update of each window's result the later stages receive.

        Provisional results pass `map` and `key_by`, replace their earlier update in a later window of time,
        and are published by `into`. All other stages receive only final results, for which a total of a fleet
        has to wait until each device has uploaded. On a node, they therefore require this choice.

        >>> counts = graph.pipe(celsius).window(width="1us", grace="5us", aggregate=count())
        >>> with counts.results("first").stream() as values:
        ...     numbers = graph.publish_many(celsius, [20.0, 21.0, 22.0], times=[0, 1_000, 500])
        ...     list(values.blocking(timeout=0))
        [1]

        :param which: `first` passes the first update as if it were final, and tainted STATE_PARTIAL if it is
            not. Use it for alarms. `final` passes only the final one
        :raises WiringError: for another value
        """
        check_choice("which", which, ("first", "final"))
        return self.stage(Stage(f"{which}_result"))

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
        partition_by: tuple[Expr, ...] | bool = True,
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
        :param partition_by: one key expression for each input, or False to ignore keys. The default is the
            events' keys. With expressions, it is a foreign-key join: the first route keeps a row for each of
            its own keys, and a change on another route gives a result for each row that refers to it, with
            that key
        :param keys_max: the maximum number of keys; see `map`
        :param expire: the state TTL in event time; see `scan`
        """
        ports = tuple(Port(place, r, replay=True) for place, r in enumerate(others, 1))
        config = {"inputs": len(others) + 1, **key_settings(partition_by, keys_max)}
        return self.stage(
            expiring(Stage("join_latest", config, ports), expire), *combined(combine), label="join"
        )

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
        missing: Literal["drop", "wait", "none"] | None = None,
        wait: Duration | None = None,
        partition_by: tuple[Expr, ...] | bool = True,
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
        does not emit a result by itself.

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
        :param partition_by: a key expression for each side, or False to ignore keys. The default is the
            events' keys. It only chooses the row: each result keeps the device, key and time of its value.
            A key of None matches nothing, which is no gap
        :param keys_max: the maximum number of keys; see `map`
        :param expire: the state TTL in event time; see `scan`
        :param versioned: False always uses the value that arrived last, and taints results
            DET_EXTERNAL_LOOKUP, because a replay may find another one
        :param versions_max: the maximum number of replaced versions of all keys. Each is kept for eight days
            at most. A value whose version is gone is dropped, and counted as `late`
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
            **key_settings(partition_by, keys_max),
        }
        if wait is not None:
            config["wait"] = positive_ns(wait, "wait")
        stage = expiring(Stage("lookup_join", config, (Port(1, right, replay=True),)), expire)
        return self.stage(stage, *combined(combine), label="join")

    @overload
    def interval_join(
        self,
        right: Route[A],
        within: EventDuration | None = None,
        combine: None = None,
        *,
        missing: Literal["none"],
        **options: Unpack[IntervalOptions],
    ) -> Pipeline[tuple[T, A | None], End]: ...

    @overload
    def interval_join(
        self,
        right: Route[A],
        within: EventDuration,
        combine: Callable[[T, A | None], U],
        *,
        missing: Literal["none"],
        **options: Unpack[IntervalOptions],
    ) -> Pipeline[U, End]: ...

    @overload
    def interval_join(
        self,
        right: Route[A],
        within: EventDuration | None = None,
        *,
        combine: Callable[[T, A | None], U],
        missing: Literal["none"],
        **options: Unpack[IntervalOptions],
    ) -> Pipeline[U, End]: ...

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
        *,
        missing: Literal["drop", "none"] = "drop",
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
        missing: Literal["drop", "none"] = "drop",
        partition_by: tuple[Expr, Expr] | None = None,
        unsafe_cross: bool = False,
        watermark: Route[Any] | None = None,
        out_of_orderness: EventDuration = "0s",
        grace: EventDuration = "0s",
        ahead_max: EventDuration | None = None,
        idle: Duration | None = None,
        late: tuple[Route[Any], Route[Any]] | None = None,
        items_max: int = _ITEMS_MAX,
    ) -> Pipeline[Any, End]:
        """Join values with equal keys whose event times are at most `within` apart.

        Each pair is emitted once, with the later of its two timestamps, regardless of which value arrived
        last. A value is late if it is more than `within + grace` behind the watermark of its origin. Values
        are buffered until the watermark of their key has passed them on both sides; see `window`. The absence
        of a key counts as one key. If only one input has had keys, or devices, the join reports one failure,
        and taints its results without a match `STATE_PARTIAL`.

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
        :param partition_by: a key expression for each side. The default is the device and the key. As with
            `key_by`, the results have that key, and no device. A key of None matches nothing
        :param unsafe_cross: join all values that are close enough in time, whatever their keys
        :param ahead_max: see `window`
        :param idle: see `process`
        :param late: two routes for values of this side and of `right` that are late or too far ahead
        :param items_max: the maximum number of buffered values
        :raises WiringError: if no interval or two intervals are given; when the pipeline is installed, for
            invalid settings
        """
        check_choice("missing", missing, ("drop", "none"))
        reject_unused(
            "a cross join", "unsafe_cross=False", partition_by=unsafe_cross and partition_by is not None
        )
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
        kind = "left_join" if missing == "none" else "interval_join"
        return self.stage(Stage(kind, config, tuple(ports), sides), *combined(combine), label="join")

    # Terminal operations

    def into(self, sink: Route[T], *, name: str | None = None, **options: Unpack[ConsumerArguments]) -> End:
        """Install the pipeline, publish its results on `sink`, and return its handle.

        The handle is an `Operator` in a graph, and a `Consumer` on a node (see `Node.pipe`). Closing it
        removes the pipeline. Each result has the events that caused it as parents, continues their trace, and
        inherits their taints. Named aggregates and a `struct` fill the record type of `sink`.

        >>> operator = graph.pipe(celsius).map(lambda value: value + 0.5).into(mirror, name="adjust")
        >>> event = graph.publish(celsius, 21.0)
        >>> graph.latest(mirror).parents == [event.id]
        True

        :param name: the display name, which on a node is also the consumer's name. The default is derived
            from the routes
        :param options: only on a node, with a durable input: `retry`, `since`, `failover`, `partitions`,
            `by`, `by_version`, `lease` and `state_bytes`, as for `Node.pipeline`
        :raises WiringError: if it would create a cycle, a stage has invalid settings, an option does not
            apply, or named aggregates do not match the fields of `sink`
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

        :param name: the display name. The default is derived from the route
        :raises WiringError: if a stage has invalid settings, or `fn` is async
        """
        return self._observe(self._finish(name, f"{self._label} {self._source.text}", None, fn), None)

    def install(self, *, name: str | None = None, **options: Unpack[ConsumerArguments]) -> End:
        """Install the pipeline only for the side outputs of its stages.

        The results of the last stage are discarded.

        :param name: the display name. The default is derived from the route
        :param options: as for `into`
        :raises WiringError: in the same cases as `into`
        """
        return self._publish(self._finish(name, f"{self._label} {self._source.text}", None, None), options)

    def stream(self, *, since: Position = "now", capacity: int = 1024) -> Stream[T]:
        """Install the pipeline and return a stream of its results, for `async for` or `.blocking(timeout)`.

        >>> with graph.pipe(celsius).map(round).stream() as values:
        ...     numbers = graph.publish_many(celsius, [20.6, 21.4])
        ...     list(values.blocking(timeout=0))
        [21, 21]

        :param since: in a pipeline of `Node.pipe`, the position at which its inputs with `retention` start,
            as for `Node.stream`. The stages receive no earlier events
        :param capacity: the maximum number of queued results. When the queue is full, the reader of a durable
            route waits, and other results evict the oldest, which is counted
        :raises WiringError: if a stage has invalid settings, the capacity is below 1, or `since` is invalid
            or has no input to apply to
        """
        start = parse_position(since)
        name = f"{self._label} {self._source.text}"
        queue: ValueQueue[T] = ValueQueue(name, capacity)
        feed = ValueFeed(queue)
        finished = self._finish(None, name, None, feed.put, reader=feed, queue=queue)
        return ValueStream(feed, self._observe(finished, start))

    def materialize(
        self, state: Route[T], *, name: str | None = None, **options: Unpack[ConsumerArguments]
    ) -> End:
        """Install the pipeline and publish its results on a state route.

        Until the operator is closed, nothing else may publish there.

        :param name: the display name. The default is derived from the route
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
        stages = self._stages if sink is None else (*self._stages, *record_stages(self._stages, sink))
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
                fix="start the pipeline with `node.pipe`, or pass the option to `node.pipeline`",
                item=option,
            )
        return cast("End", finished.install(self._graph))

    def _observe(self, finished: FinishedPipeline, start: ParsedPosition | None) -> Operator:
        is_stored = self._ends is not None and any(route.has_history for route in finished.inputs)
        if start is not None and start.kind != "now" and not is_stored:
            raise WiringError(
                f"{finished.label} reads no stored events, so since= does not apply",
                fix='use node.pipe, and declare the route with retention="7d"',
                item="since",
            )
        if self._ends is None:
            return finished.install(self._graph)
        return self._ends.observe(finished, start)
