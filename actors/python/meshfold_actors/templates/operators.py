"""Templates for the stream operators of `Pipeline`. Each keeps separate state for each key."""

import copy
import functools
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, ClassVar, Final, Literal, NamedTuple, Self

import msgspec

from meshfold_actors.actor import Actor, Native, NativeActor
from meshfold_actors.ports import In, Out, Var, schema_of
from meshfold_actors.templates.aggregate_text import parse_aggregate
from meshfold_actors.templates.entry import Count, Entry, Expression, Number, Seconds, port_words
from meshfold_actors.templates.native import State, members_of
from meshfold_actors.templates.port_types import port_type
from meshfold_actors.templates.program import call, data, record, require
from meshfold_actors.templates.stage_options import arguments_for, options_of
from meshfold_actors.templates.type_check import check_types, trial_routes
from meshfold_core.durations import event_ns
from meshfold_core.errors import SchemaMismatch
from meshfold_core.graph import Graph
from meshfold_core.model.arguments import reject_unused
from meshfold_core.model.route import Route
from meshfold_core.operators import expressions
from meshfold_core.operators.declared_types import check_fields, declared_by
from meshfold_core.operators.expression_check import path_of
from meshfold_core.operators.expression_form import operation_of
from meshfold_core.operators.expressions import Aggregate, Expr, expression, field, if_else, value
from meshfold_core.operators.message_fields import conversion_shape
from meshfold_core.operators.pipeline import Pipeline
from meshfold_core.operators.stage import Fold, Stage, computed
from meshfold_core.operators.windows import check_calendar
from meshfold_core.schema import Schema

__all__ = ()

_Routes = Mapping[str, Route[Any]]


class _Operator(NamedTuple):
    """What a template is for its parameters.

    :param build: appends its stages to a pipeline on the first input. It gets the route of each port, except
        for the side outputs that nothing reads
    :param result: the type of `out`, unless a connection gives it another one. None: as the catalog says
    :param aggregates: the aggregates in the result, by field. A result that is not a record has the name ""
    :param field: the field of its input that a function reads
    :param outputs: the types of outputs that these parameters change, in the words of the catalog
    """

    build: Callable[[Pipeline[Any], _Routes], Pipeline[Any]]
    result: Any = None
    aggregates: Mapping[str, Aggregate[Any]] = {}
    field: str | None = None
    outputs: Mapping[str, str] = {}


class _Stages(Pipeline[Any]):
    """A pipeline that is used only to build stages."""

    def take_stages(self) -> tuple[Stage, ...]:
        """An actor continues with its state, so it must not get the latest events of its inputs again."""
        self._is_used = True
        return tuple(
            replace(stage, ports=tuple(replace(port, replay=False) for port in stage.ports))
            for stage in self._stages
        )


class _OperatorTemplate(NativeActor):
    """The base of these templates."""

    definition: ClassVar[tuple[Callable[..., _Operator], dict[str, str], dict[str, str]]]

    def ports(self) -> Mapping[str, In[Any] | Out[Any]]:
        define, inputs, outputs = self.definition
        self._operator = define(**msgspec.structs.asdict(self.config))
        self._try_out()
        return {
            **{port: In(port_type(port, word)) for port, word in inputs.items()},
            **{
                port: Out(port_type(port, word))
                for port, word in {**outputs, **self._operator.outputs}.items()
            },
        }

    def _try_out(self) -> None:
        """Let the engine check the parameters."""
        _, inputs, outputs = self.definition
        routes = trial_routes((*inputs, *outputs), {})
        with Graph() as graph:
            self._operator.build(graph.pipe(routes[next(iter(inputs))]), routes).into(routes["out"])

    def infer(self, known: Mapping[str, Schema[Any]]) -> Mapping[str, Schema[Any] | Var]:
        result = self._operator.result
        if result is dict and known.get("out", schema_of(Any)).kind != "json":
            raise SchemaMismatch(
                f"{self.added_as}.out has records, so it cannot have the type {known['out'].name}",
                fix="give what it is connected to the type json, or a type for each field",
                route=f"{self.added_as}.out",
                expected="json",
                found=known["out"].name,
            )
        for name, aggregate in self._operator.aggregates.items():
            if _type_at(known.get("out"), (name,) if name else ()) == "integer" and _is_float(
                aggregate, known.get("in")
            ):
                raise SchemaMismatch(
                    f"the {name or aggregate.what} of {self.added_as}.out is a float, but declared as int",
                    fix="declare it as a float in the route or port that receives it",
                    route=f"{self.added_as}.out",
                    expected="float",
                    found="int",
                )
        routes = trial_routes((*self.definition[1], *self.definition[2]), known)
        check_types(self.added_as, self._native(routes), routes)
        if self._operator.field is not None:
            check_fields([field(self._operator.field).form], declared_by(known["in"]))
        return {} if result is None else {"out": Var("out", default=Any if result is dict else result)}

    def native(self) -> Native:
        # With a side output, a stage assumes that the program handles those events, also in a rewind.
        unread = self.definition[2].keys() - self.wiring.connected - {"out"}
        return self._native({port: r for port, r in self.wiring.routes.items() if port not in unread})

    def _native(self, routes: _Routes) -> Native:
        first = next(iter(self.definition[1]))
        with Graph() as graph:
            stages = self._operator.build(_Stages(graph, routes[first]), routes)
        assert isinstance(stages, _Stages)
        return Native(stages.take_stages(), first, "out")


def _operator(
    inputs: str, outputs: str, /, *, state: State, stages: Sequence[str] = (), **example: Any
) -> Callable[[Callable[..., _Operator]], Entry]:
    """Create a template of a function, as `native` does.

    :param stages: methods of `Pipeline`. Their options are parameters of the template, too, which the
        function takes as `**options`
    """

    def entry(define: Callable[..., _Operator]) -> Entry:
        @functools.cache
        def kind() -> type[Actor]:
            members = members_of(define, state, options_of(stages))
            definition = (define, port_words(inputs), port_words(outputs))
            return type(define.__name__, (_OperatorTemplate,), {**members, "definition": definition})

        return Entry(define.__name__, kind, inputs, outputs, example)

    return entry


def _type_at(schema: Schema[Any] | None, path: tuple[str | int, ...] | None) -> object:
    """Return the JSON type that a schema declares for a field, or None if it is not known."""
    if schema is None or path is None:
        return None
    shape = conversion_shape(schema)
    for step in (*path, None):
        shape = shape.get("nullable", shape) if isinstance(shape, dict) else shape
        if step is not None:
            shape = (
                shape.get("array") or shape.get("record", {}).get(step) if isinstance(shape, dict) else None
            )
    return shape


def _is_float(aggregate: Aggregate[Any], values: Schema[Any] | None) -> bool:
    def gives_float(form: Any) -> bool:
        name, operands = operation_of(form) or ("", [])
        if name in ("+", "-", "*", "neg", "abs"):
            return any(map(gives_float, operands))
        return name == "/" or isinstance(form, float) or _type_at(values, path_of(form)) == "number"

    operand = value if aggregate.of is None else aggregate.of
    return aggregate.what in ("mean", "std", "quantile", "ema", "increase", "time_weighted_mean") or (
        aggregate.what != "count" and gives_float(operand.form)
    )


def _result_type(aggregate: Aggregate[Any]) -> Any:
    is_a_value = aggregate.by is not None or aggregate.what in ("first", "last")
    return Any if is_a_value else int if aggregate.what == "count" else float


def _same_duration(saved: str | None, present: str | None) -> bool:
    return saved is not None and present is not None and event_ns(saved, "") == event_ns(present, "")


def _same_aggregates(saved: str | dict[str, str], present: str | dict[str, str]) -> bool:
    """The state has the aggregates of a table by their position, and not their names."""
    return isinstance(saved, dict) and isinstance(present, dict) and [*saved.values()] == [*present.values()]


#: A longer `grace` would reopen windows whose values have been discarded.
_WINDOW_STATE: Final[State] = {
    "aggregate": _same_aggregates,
    **dict.fromkeys(("width", "slide", "gap", "grace", "expire"), _same_duration),
    **dict.fromkeys(("every", "zone", "origin", "size", "results", "empty", "event_time")),
}
_WINDOWS: Final = (
    "sliding_count_window",
    "session_window",
    "hopping_window",
    "tumbling_window",
    "calendar_window",
)


@_operator("in T", "out value, late T", state=_WINDOW_STATE, stages=_WINDOWS, width="1m", aggregate="mean")
def window(
    *,
    aggregate: str | dict[str, str],
    width: str | None = None,
    slide: str | None = None,
    every: str | None = None,
    gap: str | None = None,
    size: Count | None = None,
    results: Literal["first", "final"] | None = None,
    **options: Any,
) -> _Operator:
    """Aggregates the values of each key over windows.

    Choose time windows with `width`, calendar windows with `every`, session windows with `gap`, or count
    windows with `size`. `aggregate` is `median`, or any aggregate of Python: `count`, `sum`, `mean`, `min`,
    `max`, `std`, `first`, `last`, `increase`, `time_weighted_mean`, `quantile(0.95)`, `top(3)`,
    `max_by(EXPRESSION)` or `min_by(EXPRESSION)`. An expression selects what it aggregates, as in
    `sum(value.cents)` or `quantile(0.95, celsius)`. A table of aggregates produces a record. For the other
    parameters, see `Pipeline.tumbling_window`. For shifts, give `every = "8h"` a `zone` and an `origin`, such
    as `"06:00"`.

    An aggregate leaves out null and absent values, so `count(humidity)` counts the others. Without values,
    `count` and `sum` are 0, and the others null, or NaN on a route of `float`. `first` and `last` take any
    type, and the others count a bool as 0 or 1.

    A window includes its start and excludes its end. Its result is timestamped 1 ns before the end, and is
    final once the producers of its key have passed that time. Late values are sent to `late`.

    A time or calendar window that still waits after `idle` emits provisional results. They reach routes,
    `key_by` and further windows. An actor that filters or remembers values gets only the final one. With
    `results = "first"`, the window emits only the first result, which has the taint `STATE_PARTIAL` if it is
    incomplete. With `results = "final"`, it emits only the final one. With `update_every`, an open window
    also emits its result so far, as a provisional one.
    """
    named = {"": aggregate} if isinstance(aggregate, str) else aggregate
    require(named, "a window needs an aggregate", "name one")
    kinds = sum(kind is not None for kind in (size, width, every, gap))
    require(kinds == 1, "a window needs exactly one kind", "pass exactly one of size, width, every and gap")
    reject_unused("a window of `size`", "`width`, `every` or `gap`", results=None not in (results, size))
    reject_unused("this window", "`width`", slide=slide is not None and width is None)
    check_calendar(every or "", f'pass width="{every}"')
    extents = ((size,), (gap,), (width, slide), (width,), (every,))
    method, extent = next(pair for pair in zip(_WINDOWS, extents, strict=True) if None not in pair[1])
    aggregates = tuple(map(parse_aggregate, named.values()))
    arguments = arguments_for(method, options, _WINDOWS)
    arguments["aggregate"] = aggregates[0] if isinstance(aggregate, str) else aggregates

    def build(values: Pipeline[Any], routes: _Routes) -> Pipeline[Any]:
        late = {} if size is not None else {"late": routes.get("late")}
        windows: Pipeline[Any] = getattr(values, method)(*extent, **arguments, **late)
        if not isinstance(aggregate, str):
            windows = windows.map(record({name: value[place] for place, name in enumerate(named)}))
        return windows if results is None else windows.results(results)

    result = _result_type(aggregates[0]) if isinstance(aggregate, str) else dict
    return _Operator(build, result, dict(zip(named, aggregates, strict=True)))


_SCAN_STATE: Final = ("aggregate", "expire", "out_of_orderness")


@_operator("in T", "out value", state=_SCAN_STATE, stages=["scan"], aggregate="ema(0.2)")
def scan(aggregate: str, **options: Any) -> _Operator:
    """Emits a running aggregate of each key for each value, such as `sum` or `ema(0.2)`.

    Aggregates are written as for `window`. For the other parameters, see `Pipeline.scan`.
    """
    running = parse_aggregate(aggregate)
    arguments = arguments_for("scan", options, ["scan"])
    return _Operator(
        lambda values, _: values.scan(running, **arguments), _result_type(running), {"": running}
    )


_PIVOT_STATE: Final[State] = {"width": _same_duration, "keys": None}


@_operator("in value", "out object", state=_PIVOT_STATE, keys={"celsius": "TT-101"}, width="1s")
def pivot(
    keys: list[str] | dict[str, str], width: str, out_of_orderness: str = "0s", idle: str | None = None
) -> _Operator:
    """Turns the keys of each device into the fields of one record, for each window of `width`.

    `keys` lists the keys, or gives the key of each field. A field has the last value of its key in the
    window, or null if there is none. Other keys are discarded, and the device becomes the key. For a
    polled device, make `width` a multiple of its interval. The other parameters are as in `window`.
    """
    fields = keys if isinstance(keys, dict) else {name: name for name in keys}
    require(fields, "a record needs a field", "list some keys")
    lasts = tuple(
        expressions.last(of=if_else(field("key") == name, field("value"), None)) for name in fields.values()
    )

    def build(values: Pipeline[Any], _: _Routes) -> Pipeline[Any]:
        wanted = values.filter(call("contains", data(list(fields.values())), expressions.key))
        devices = wanted.map(record({"key": expressions.key, "value": value})).key_by(expressions.device)
        windows = devices.tumbling_window(
            width, aggregate=lasts, out_of_orderness=out_of_orderness, idle=idle
        )
        return windows.map(record({name: value[place] for place, name in enumerate(fields)}))

    return _Operator(build, dict)


_JOIN_STATE: Final[State] = {
    **dict.fromkeys(("within", "before", "after", "grace"), _same_duration),
    **dict.fromkeys(("by_key", "missing", "left_by", "right_by", "expire")),
}
_JOINS: Final = ("join_latest", "interval_join")
_PAIR: Final = record({"left": value[0], "right": value[1]})


def _join_keys(by_key: bool, left_by: str | None, right_by: str | None) -> tuple[Expr, Expr] | None:
    if left_by is None and right_by is None:
        return None
    require(by_key, "left_by and right_by are keys", "remove by_key = false")
    return expression(left_by or "key"), expression(right_by or "key")


@_operator("left value, right value", "out object", state=_JOIN_STATE, stages=_JOINS, within="2s")
def join(
    *,
    within: str | None = None,
    by_key: bool = True,
    left_by: Expression | None = None,
    right_by: Expression | None = None,
    **options: Any,
) -> _Operator:
    """Joins two inputs by key, and emits `{left, right}`.

    With `within`, it emits each pair of values whose times are at most that far apart. Without `within`, it
    emits the latest values of both sides whenever one changes, and a value without a key applies to all keys.
    `by_key = false` ignores keys, which is useful for two different tags. For the other parameters, such as
    `missing`, see `Pipeline.interval_join`.

    The expressions `left_by` and `right_by` join by other keys. Without `within`, that is a foreign-key join:
    a changed right value gives a result for each left key that refers to it.

    Without `within`, `expire` deletes the values of a key that has had none for this much event time.
    """
    is_interval = (within, options["before"], options["after"]) != (None, None, None)
    require(is_interval or options["missing"] == "drop", "a left join needs an interval", "set within")
    arguments = arguments_for("interval_join" if is_interval else "join_latest", options, _JOINS)
    keys = _join_keys(by_key, left_by, right_by)

    def build(left: Pipeline[Any], routes: _Routes) -> Pipeline[Any]:
        right = routes["right"]
        if is_interval:
            return left.interval_join(right, within, _PAIR, key_by=keys, unsafe_cross=not by_key, **arguments)
        return left.join_latest(right, combine=_PAIR, key_by=keys or by_key, **arguments)

    return _Operator(build, dict)


_LOOKUP_STATE: Final = ("by_key", "left_by", "right_by", "missing", "versioned", "expire")


@_operator("left value, right value", "out object", state=_LOOKUP_STATE, stages=["lookup_join"])
def lookup_join(
    *,
    by_key: bool = True,
    left_by: Expression | None = None,
    right_by: Expression | None = None,
    **options: Any,
) -> _Operator:
    """Emits `{left, right}` for each left value, with the right value that its key had at that time.

    `right` is a table, such as prices. Unlike in `join`, a new right value emits nothing, so each left value
    is counted once. Keys are as in `join`. For the other parameters, see `Pipeline.lookup_join`.
    """
    keys = _join_keys(by_key, left_by, right_by) or by_key
    arguments = arguments_for("lookup_join", options, ["lookup_join"])
    return _Operator(
        lambda left, routes: left.lookup_join(routes["right"], _PAIR, key_by=keys, **arguments), dict
    )


@_operator("in T", "out T", state=(), by="value")
def key_by(
    by: Expression, per_device: bool = False, waits_for: Literal["all", "writers"] = "all"
) -> _Operator:
    """Regroups the values by the expression `by`, which replaces their key and their device.

    `key` combines the same tag of all devices, and `event_device` all tags of each device. With `per_device`,
    the values keep their device. With `waits_for = "writers"`, the results of a key wait only for the devices
    that write it.
    """
    key = expression(by)
    return _Operator(lambda values, _: values.key_by(key, per_device=per_device, waits_for=waits_for))


@_operator("in T", "out T", state=(), seconds=5)
def throttle(seconds: Seconds) -> _Operator:
    """Passes a value, and then discards the values of its key for `seconds`.

    On a durable input, it measures event time.
    """
    return _Operator(lambda values, _: values.throttle(seconds))


@_operator("in T", "out T", state=(), seconds=0.5)
def debounce(seconds: Seconds) -> _Operator:
    """Emits the newest value of a key once no other value has arrived for `seconds`.

    On a durable input, it measures event time.
    """
    return _Operator(lambda values, _: values.debounce(seconds))


@_operator("in T", "out T", state=(), every=10)
def resample(every: Seconds) -> _Operator:
    """Emits the newest value of each key at every multiple of `every`.

    Values are never emitted twice, so a silent key stays silent. On a durable input, it measures event time.
    """
    return _Operator(lambda values, _: values.sample(every))


@_operator("in T", "out T", state=["state"], seconds=30)
def watchdog(seconds: Seconds, state: bool = False) -> _Operator:
    """Emits the last value of a key once the key has been silent for `seconds`, once for each silence.

    With `state`, it emits a bool instead: false with the first value of a key, true when that is silent, and
    false again with its next value, or when the node that wrote it last is retired.
    """
    if state:
        return _Operator(lambda values, _: values.silent_after(seconds, state=True), outputs={"out": "bool"})
    return _Operator(lambda values, _: values.silent_after(seconds))


def _both_or_neither(saved: str | None, present: str | None) -> bool:
    """A delay that is running keeps its end if the duration changes."""
    return (saved is not None and event_ns(saved, "") > 0) == (
        present is not None and event_ns(present, "") > 0
    )


_HYSTERESIS_STATE: Final[State] = {"expire": None, **dict.fromkeys(("high_for", "low_for"), _both_or_neither)}


@_operator("in value", "out bool", state=_HYSTERESIS_STATE, stages=["hysteresis"], low=80, high=90)
def hysteresis(*, low: Number, high: Number, **options: Any) -> _Operator:
    """Emits true when a key's number reaches `high`, and false when it falls to `low`.

    It emits the initial state and every change. `of` is an expression that selects the number in a record.
    With the on-delay `high_for` or the off-delay `low_for`, such as `"5m"`, the number must stay at or beyond
    that limit for so much event time. `expire` deletes the state of a key that has had no value for this much
    event time.
    """
    arguments = arguments_for("hysteresis", options, ["hysteresis"])
    return _Operator(lambda values, _: values.hysteresis(low, high, **arguments))


@_operator("in T", "out T", state=("expire",), stages=["distinct"])
def distinct(**options: Any) -> _Operator:
    """Discards a value that equals the previous value with the same key.

    `expire` deletes the value of a key that has had no other for this much event time.
    """
    arguments = arguments_for("distinct", options, ["distinct"])
    return _Operator(lambda values, _: values.distinct(**arguments))


class _KeyedFilter(Fold):
    """Takes a key, a value, and whether that follows an outage. `step(state, value)` returns the next state
    of the key, or None if the value does not pass.
    """

    def fresh(self) -> Self:
        return type(self)(self._step, None)

    def __call__(self, row: tuple[str | None, Any, bool]) -> bool:
        key, value, _ = row
        if self._undo is not None and key not in self._undo and key in self._states:
            # The step may change the state in place.
            self._undo[key] = copy.copy(self._states[key])
        state = self._step(self._states.get(key), value)
        if state is not None:
            self._set(key, state)
        return state is not None

    def behind(self, values: Pipeline[Any]) -> Pipeline[Any]:
        return values.stage(
            Stage("with_key", {"filters": True}),
            computed("filter", self, "filter"),
            computed("map", field(1), "map"),
        )


class _MeasurementFilter(_KeyedFilter):
    """Forgets the state of a key after an outage."""

    def __call__(self, row: tuple[str | None, Any, bool]) -> bool:
        key, _, follows_outage = row
        if follows_outage:
            self._remove(key)
        return super().__call__(row)


def _field_of(given: Any, name: str | None) -> Any:
    if name is None or given is None:
        return given
    return given.get(name) if isinstance(given, Mapping) else getattr(given, name)


@_operator("in T", "out T", state=["field"], by=0.5)
def deadband(by: Number, field: str | None = None) -> _Operator:
    """Passes a number only if it differs by at least `by` from the last one passed for its key.

    The first number of a key always passes, as does the first after a period that was not measured. Null and
    NaN never do. `field` names the number in a record.
    """
    require(by > 0, f"a deadband cannot be {by}", "use more than 0, or the template distinct")

    def deadband(last: float | None, given: Any) -> float | None:
        own = _field_of(given, field)
        number = math.nan if own is None else float(own)
        if last is None:
            return None if math.isnan(number) else number
        # Floats only approximate decimals, so 0.3 - 0.2 is slightly less than 0.1.
        tolerance = min(2 * math.ulp(max(abs(number), abs(last), by)), by / 2)
        return number if abs(number - last) >= by - tolerance else None

    return _Operator(lambda values, _: _MeasurementFilter(deadband, None).behind(values), field=field)


@_operator("in T", "out T", state=["field"], field="id")
def dedupe(field: str | None = None, ids_max: Count = 4096) -> _Operator:
    """Discards duplicate records, by comparing `field` with the last `ids_max` records of the same key.

    A record whose `field` is null always passes. Without `field`, it deduplicates events by their event id.
    """

    def dedupe(seen: dict[Any, None] | None, given: Any) -> dict[Any, None] | None:
        own = _field_of(given, field)
        ids = seen or {}
        if own is None:
            return ids
        if own in ids:
            return None
        ids[own] = None
        while len(ids) > ids_max:
            del ids[next(iter(ids))]
        return ids

    if field is None:
        return _Operator(lambda values, _: values.dedupe(ids_max=ids_max))
    return _Operator(lambda values, _: _KeyedFilter(dedupe, None).behind(values), field=field)
