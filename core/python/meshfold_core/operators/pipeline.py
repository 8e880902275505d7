"""Pipelines: a list of stages that the engine runs as one node of the graph.

A stage is an operator of the engine or a Python function. Consecutive Python functions run as one step. Event
times are int ns, as in events. A duration is a text such as `"5s"`, or a `timedelta`. On the clock of this
machine it may also be a number of seconds.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final, TypeVar, Unpack, cast, overload

from meshfold_core.concurrency.async_functions import refuse_async
from meshfold_core.durations import Duration, positive_ns
from meshfold_core.errors import WiringError
from meshfold_core.model.arguments import check_choice
from meshfold_core.model.route import Route, require_same_schema
from meshfold_core.operators.ends import ConsumerArguments, FinishedPipeline, PipelineEnds
from meshfold_core.operators.engine_spec import (
    EngineSpec,
    literal,
)
from meshfold_core.operators.expressions import Aggregate, Expr, field
from meshfold_core.operators.join_methods import JoinMethods
from meshfold_core.operators.operator import Installed, Operator, install
from meshfold_core.operators.stage import (
    EachKey,
    End,
    Port,
    Stage,
    Stateful,
    computed,
)
from meshfold_core.operators.state_methods import StateMethods
from meshfold_core.operators.value_queue import ValueQueue
from meshfold_core.operators.value_stream import ValueFeed, ValueStream
from meshfold_core.operators.window_methods import WindowMethods
from meshfold_native import refuse_coroutine

if TYPE_CHECKING:
    from meshfold_core.concurrency.closing import Closing
    from meshfold_core.concurrency.iteration import Stream
    from meshfold_core.kernel.queue_note import QueueNote
    from meshfold_native import GraphBase

__all__ = ("Pipeline",)

T = TypeVar("T")
U = TypeVar("U")
#: Largest number of routes of one `switch`.
_CASES_MAX: Final = 16


class Pipeline(StateMethods[T, End], WindowMethods[T, End], JoinMethods[T, End]):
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

    # Ends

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
