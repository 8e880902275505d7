"""Pipelines: chains of stages that the engine runs as one operator.

A stage is either a native operator or a Python function. Consecutive Python functions are fused into one
step. Event times are integer nanoseconds. A duration is a string such as `"5s"`, or a `timedelta`. A
processing-time duration may also be a number of seconds.

The methods for rates, keyed state, windows and joins are in `methods/`.
"""

from annotationlib import Format, get_annotations
from collections.abc import Callable, Hashable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final, Literal, Unpack, cast, overload

from meshfold_core.concurrency.async_functions import reject_async
from meshfold_core.durations import Duration, EventDuration, event_ns, positive_ns
from meshfold_core.errors import WiringError
from meshfold_core.guesses import explain_guesses
from meshfold_core.model.arguments import check_choice
from meshfold_core.model.position import ParsedPosition, Position, parse_position
from meshfold_core.model.route import Route, require_same_schema
from meshfold_core.operators.ends import ConsumerArguments, FinishedPipeline
from meshfold_core.operators.engine_spec import (
    EngineSpec,
    expiring,
    literal,
)
from meshfold_core.operators.expressions import Aggregate, Expr, field
from meshfold_core.operators.key_state import filter_as_process
from meshfold_core.operators.methods.count_windows import CountWindowMethods
from meshfold_core.operators.methods.joins import JoinMethods
from meshfold_core.operators.methods.rate import RateMethods
from meshfold_core.operators.methods.session_windows import SessionWindowMethods
from meshfold_core.operators.methods.state import StateMethods
from meshfold_core.operators.methods.time_windows import TimeWindowMethods
from meshfold_core.operators.named_aggregates import record_stages
from meshfold_core.operators.operator import Installed, Operator, install
from meshfold_core.operators.stage import EachKey, Port, Stage, Stateful, computed, key_limit
from meshfold_core.operators.value_queue import ValueQueue
from meshfold_core.operators.value_stream import ValueFeed, ValueStream
from meshfold_native import RouteBase, refuse_coroutine

if TYPE_CHECKING:
    from meshfold_core.concurrency.closing import Closing
    from meshfold_core.concurrency.iteration import Stream
    from meshfold_core.kernel.queue_note import QueueNote
    from meshfold_native import GraphBase

__all__ = ("Pipeline",)

#: Maximum number of routes of one `switch`.
_CASES_MAX: Final = 16
_WINDOWS: Final = (
    "use `tumbling_window(width)`, `hopping_window(width, slide)`, `calendar_window(every)`,"
    " `session_window(gap)` or `sliding_count_window(size)`"
)
_ADVICE: Final = {
    **dict.fromkeys(("windowed_by", "tumbling", "hopping", "time_window"), _WINDOWS),
    **dict.fromkeys(("count_window", "tumbling_count_window", "hopping_count_window"), _WINDOWS),
    **dict.fromkeys(
        ("rolling", "sliding_window"), "use `sliding_count_window(size)` or `hopping_window(width, slide)`"
    ),
    "resample": "use `tumbling_window(width, aggregate=...)`, or `sample` for the newest value",
    **dict.fromkeys(
        ("agg", "aggregate", "count", "sum", "mean", "min", "max"),
        "pass an aggregate to a window or to `scan`, as in `tumbling_window('1m', aggregate=mf.mean())`",
    ),
    **dict.fromkeys(("final", "current"), "use `results`, or `into` to publish every update"),
    **dict.fromkeys(("group_by", "groupby"), "use `key_by`"),
    **dict.fromkeys(("watchdog", "timeout"), "use `silent_after`"),
    **dict.fromkeys(
        ("alarm", "alert", "threshold"),
        "use `hysteresis(low, high)` for a limit, or `silent_after` for silence",
    ),
    **dict.fromkeys(("to", "to_topic", "sink", "sink_to", "publish"), "use `into(route)`"),
    **dict.fromkeys(("apply", "select", "assign"), "use `map`"),
    **dict.fromkeys(("where", "query"), "use `filter`"),
    "explode": "use `flat_map`",
    "drop_duplicates": "use `distinct` for repeated values, or `dedupe` for repeated events",
    "print": "use `peek(print)`",
    **dict.fromkeys(("for_each", "foreach", "subscribe"), "use `stream`, or `into(route)` and `node.on`"),
    "concat": "use `union`",
    "merge": "use `union` to add the events of other routes, or `lookup_join` to add their fields",
    **dict.fromkeys(
        ("join", "join_asof", "join_lookup", "join_interval", "lookup"),
        "use `lookup_join` for a table, `interval_join` for events that are close in time, or `join_latest`",
    ),
}


@explain_guesses(_ADVICE)
class Pipeline[T, End = Any](
    RateMethods[T, End],
    StateMethods[T, End],
    TimeWindowMethods[T, End],
    SessionWindowMethods[T, End],
    CountWindowMethods[T, End],
    JoinMethods[T, End],
):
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

    # Single values

    @overload
    def map[U](
        self, f: Aggregate[U], *, keys_max: int | None = None, expire: EventDuration | None = None
    ) -> Pipeline[U, End]: ...

    @overload
    def map(self, f: Expr) -> Pipeline[Any, End]: ...

    @overload
    def map[U](self, f: Callable[[T], U]) -> Pipeline[U, End]: ...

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

    def flat_map[U](self, f: Callable[[T], Iterable[U]]) -> Pipeline[U, End]:
        """Replace each value with the items of `f(value)`, in order.

        >>> with graph.pipe(alarm).flat_map(str.split).stream() as words:
        ...     event = graph.publish(alarm, "too hot")
        ...     list(words.blocking(timeout=0))
        ['too', 'hot']
        """
        return self.stage(Stage("foreign", {"way": "flat_map"}, function=f))

    def key_by(
        self,
        f: Callable[[T], Hashable] | Expr,
        *,
        per_device: bool = False,
        waits_for: Literal["all", "writers"] = "all",
    ) -> Pipeline[T, End]:
        """Regroup the events by a new key. Later stages keep separate state for each key, and join by it.

        The new key replaces both the key and the device. So on a route with placeholders, `key_by(key)`
        combines the same tag of all devices, and `key_by(device)` all tags of each device. Any origin may
        write the new key, so its windows and timers wait for all origins of the input, unless it is the
        device, or you pass `per_device` or `waits_for`. The events for which `f` gives None have no key, and
        form one group.

        >>> parity = graph.pipe(ticks).key_by(lambda tick: "odd" if tick % 2 else "even")
        >>> with parity.scan(sum_()).stream() as sums:
        ...     numbers = graph.publish_many(ticks, [1, 2, 3, 4])
        ...     list(sums.blocking(timeout=0))
        [1, 2, 4, 6]

        :param per_device: keep the device, so that the events of different devices stay apart
        :param waits_for: with `"writers"`, a key waits for, and is tainted by, only the devices that have
            written it and have not moved to another key. A device that writes it later repairs its results
        :raises WiringError: if both are given
        """
        check_choice("waits_for", waits_for, ("all", "writers"))
        if waits_for == "writers":
            if per_device:
                raise WiringError(
                    "with per_device, a key already waits only for its own device",
                    fix="remove waits_for",
                    item="waits_for",
                )
            if isinstance(f, Expr):
                return self.stage(Stage("key", {"expr": f.form, "waits_for": waits_for}))
            return self.stage(computed("key_of_writers", f, "key"), Stage("key", {"waits_for": waits_for}))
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

    def switch[U](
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
            `key_by`, `key_version`, `lease`, `state_bytes` and `closed_after`, as for `Node.pipeline`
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
            check_choice("option", option, tuple(get_annotations(ConsumerArguments, format=Format.STRING)))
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
