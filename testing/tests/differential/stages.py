"""The routes of a plan, and its stages as Meshfold pipelines and gateway files."""

import json
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final, Literal

import meshfold as mf
from core.tests.window_kinds import windowed
from meshfold.core import KeyState, Pipeline, event_time, if_else, increase, time_weighted_mean
from meshfold_core.operators.expressions import expression
from testing.tests.differential.oracle import (
    AGGREGATES,
    CUSTOMERS,
    HIGH,
    INVALID,
    LANDLORD,
    LOW,
    MARK,
    MOVER,
    NO_MATCH,
    SECOND,
    Stage,
    whole,
)
from testing.tests.differential.pipelines import TIME_WINDOWS
from testing.tests.differential.plan import OFFICE, UNDECLARED, Plan

RETENTION: Final = "90d"
_NATIVE: Final[dict[str, Any]] = {
    "sum": mf.sum_(),
    "min": mf.min_(),
    "max": mf.max_(),
    "count": mf.count(),
    "increase": increase(of=event_time // SECOND),
    "time_weighted_mean": time_weighted_mean(),
}


def input_route(plan: Plan, side: int, device: str | None = None) -> mf.Route[float]:
    """Return an input of the pipeline, or the route on which a device writes it."""
    owner = (device or "{truck}") if plan.layout == "fleet" else "shared"
    age = plan.ages[device] if device and side < 2 else "unbounded"
    max_age = None if age in (0, UNDECLARED) else age
    return mf.route(
        f"{owner}/meter/{('fuel', 'doors', 'tariffs')[side]}", float, retention=RETENTION, max_age=max_age
    )


def price_route() -> mf.Route[float]:
    return mf.route(f"{OFFICE}/meter/prices", float, retention=RETENTION, max_age="unbounded")


def bill(node: mf.Node, name: str, readings: mf.Route[float], prices: mf.Route[float]) -> None:
    """Start a lookup that does not wait, so that its results depend on the order between its inputs."""
    node.pipe(readings).lookup_join(prices, _combine, missing="none").into(output_route(name), name=name)


def output_route(name: str) -> mf.Route[float]:
    return mf.route(f"shared/results/{name}", float, retention=RETENTION, max_age="unbounded")


def _with_choices(stages: Sequence[Stage]) -> Iterator[Stage]:
    """Insert the choice that a stage needs if it takes only final results of a window over all devices."""
    is_merged = waits = False
    for stage in stages:
        if waits and stage.kind not in ("map", "wrong_map", "mark", "key_by", *TIME_WINDOWS):
            waits = False
            yield Stage("final")
        is_merged |= stage.kind == "key_by"
        waits |= is_merged and stage.kind in TIME_WINDOWS
        yield stage


def build(
    pipe: Pipeline[Any, Any],
    stages: Sequence[Stage],
    right: mf.Route[float],
    table: mf.Route[float],
    check: Callable[[float], float],
) -> Pipeline[Any, Any]:
    for stage in _with_choices(stages):
        if stage.aggregate:
            reduce = AGGREGATES[stage.aggregate] if stage.in_python else _NATIVE[stage.aggregate]
            record: Any = dict([("first", reduce), ("second", mf.count())][: stage.fields])
            pipe = windowed(pipe, aggregate=record or reduce, **_window_options(stage))
            pipe = pipe.map(mf.field("first")) if record else pipe
            pipe = pipe.map(mf.value * 1.0) if stage.aggregate == "count" else pipe
            pipe = pipe.map(whole) if stage.aggregate == "time_weighted_mean" else pipe
        elif stage.kind in ("debounce", "throttle", "sample", "coalesce_latest"):
            pipe = getattr(pipe, stage.kind)(stage.span)
        elif stage.kind == "join" and stage.is_outer:
            pipe = pipe.interval_join(
                right, f"{stage.span}s", _combine, missing="none", **_time_options(stage)
            )
        elif stage.kind == "join":
            combine = mf.value[0] + mf.value[1] * 100
            pipe = pipe.interval_join(right, f"{stage.span}s", combine, **_time_options(stage))
        elif stage.kind == "check":
            pipe = pipe.map(check)
        elif stage.kind == "union":
            pipe = pipe.union(right)
        elif stage.kind == "lookup":
            pipe = pipe.lookup_join(table, mf.value[0] + mf.value[1], missing="wait", wait="8d")
        elif stage.kind == "key_by":
            pipe = _regroup(pipe, stage)
        elif stage.kind != "handler":
            pipe = _other(pipe, stage)
    return pipe


def _time_options(stage: Stage) -> dict[str, Any]:
    seconds = {
        "out_of_orderness": stage.out_of_orderness_s,
        "grace": stage.grace_s,
        "idle": stage.idle_s,
        "expire": stage.expire_s,
        "update_every": stage.update_every_s,
    }
    return {name: f"{value}s" for name, value in seconds.items() if value}


def _delays(stage: Stage) -> dict[str, Any]:
    return {"high_for": f"{stage.span}s", "low_for": f"{stage.slide_s}s"}


def _window_options(stage: Stage) -> dict[str, Any]:
    extents: dict[str, dict[str, Any]] = {
        "tumbling": {"width": f"{stage.span}s"},
        "hopping": {"width": f"{stage.span}s", "slide": f"{stage.slide_s}s"},
        "calendar": {"every": f"{stage.hours}h" if stage.hours else "1d", "zone": stage.zone}
        | ({"origin": stage.origin} if stage.origin else {}),
        "session": {"gap": f"{stage.span}s"},
        "count_window": {"size": stage.span},
    }
    return extents[stage.kind] | _time_options(stage) | ({"empty": True} if stage.is_outer else {})


def _customer(stage: Stage) -> str:
    """Return the expression for the customer of a row."""
    text = f"'{LANDLORD}' if event_time < {stage.span_ns} else '{MOVER}'"
    for name in (name for name in CUSTOMERS if name != MOVER):
        is_own = " or ".join(f"coalesce(event_device, key, '') == '{name}{end}'" for end in ("", "-a", "-b"))
        text = f"'{name}' if {is_own} else ({text})"
    return text


def _waits_for(stage: Stage) -> Literal["all", "writers"]:
    return "writers" if stage.waits_for_writers else "all"


def _regroup(pipe: Pipeline[float, Any], stage: Stage) -> Pipeline[float, Any]:
    by = stage.by
    if by == "customer":
        return pipe.key_by(expression(_customer(stage)), waits_for=_waits_for(stage))
    if by == "parity":
        return pipe.key_by(lambda value: "odd" if value % 2 else "even", per_device=True)
    keys: dict[str, Any] = {"all": lambda _: "all", "key": mf.key, "device": mf.device}
    return pipe.key_by(keys[by], waits_for=_waits_for(stage))


def _other(pipe: Pipeline[float, Any], stage: Stage) -> Pipeline[Any, Any]:
    match stage.kind:
        case "final":
            pipe = pipe.results("final")
        case "map":
            pipe = pipe.map(lambda value: value * 2) if stage.in_python else pipe.map(mf.value * 2)
        case "filter":
            pipe = pipe.filter((lambda value: value % 3 != 1) if stage.in_python else mf.value % 3 != 1)
        case "mark":
            pipe = pipe.map(mf.value + MARK)
        case "wrong_map":
            pipe = pipe.map(mf.value + if_else(event_time < stage.span_ns, 0.0, 3.0))
        case "wrong_filter":
            pipe = pipe.filter((event_time < stage.span_ns) | (mf.value % 2 == 0))
        case "distinct":
            pipe = pipe.distinct(**_time_options(stage))
        case "hysteresis":
            pipe = pipe.hysteresis(LOW, HIGH, **_time_options(stage)).map(float)
        case "alarm":
            pipe = pipe.hysteresis(LOW, HIGH, **_delays(stage)).map(float)
        case "take":
            pipe = pipe.take(stage.span, **_time_options(stage))
        case "scan" | "sorted_scan":
            options = _time_options(stage)
            pipe = pipe.scan(_add, 0.0, **options) if stage.in_python else pipe.scan(mf.sum_(), **options)
        case "expiring_scan":
            expire = f"{stage.span}s"
            pipe = (
                pipe.scan(_add, 0.0, expire=expire)
                if stage.in_python
                else pipe.scan(mf.sum_(), expire=expire)
            )
        case "tours" | "sorted_tours":
            pipe = pipe.process(
                partial(_drive, stage.span_ns), 0.0, on_timer=_end_tour, **_time_options(stage)
            )
        case _:
            fill = partial(_fill_bucket, stage.span_ns)
            pipe = pipe.process(fill, dict[int, float](), on_timer=_empty_bucket, **_time_options(stage))
    return pipe


class Check:
    """The function of the stage `check`, which fails for one value until it is fixed."""

    is_fixed = False

    def value(self, value: float) -> float:
        if value == INVALID and not self.is_fixed:
            raise ValueError("the value is out of range")
        return value


def _combine(left: float, right: float | None) -> float:
    return left + 100 * (NO_MATCH if right is None else right)


def _add(total: float, value: float) -> float:
    return total + value


def _drive(pause_ns: int, state: KeyState[float], value: float) -> None:
    state.value += value
    state.cancel_timer()
    state.set_timer(state.time + pause_ns)


def _end_tour(state: KeyState[float]) -> Iterator[float]:
    yield state.value
    state.clear()


def _fill_bucket(width_ns: int, state: KeyState[dict[int, float]], value: float) -> None:
    end_ns = (state.time // width_ns + 1) * width_ns
    state.value[end_ns] = state.value.get(end_ns, 0.0) + value
    state.set_timer(end_ns)


def _empty_bucket(state: KeyState[dict[int, float]]) -> Iterator[float]:
    yield state.value.pop(state.time)


def gateway_file(name: str, stages: Sequence[Stage], source: mf.Route[float], sink: mf.Route[float]) -> str:
    """Return a gateway file with an actor for each stage."""
    lines = ['format = "meshfold-network/1"', f'name = "{name}"']
    for label, route in (("input", source), ("output", sink)):
        lines += [
            f"[routes.{label}]",
            f'address = "{route.text}"',
            'schema = "float"',
            f'retention = "{RETENTION}"',
        ]
    previous = "input"
    for number, (template, config) in enumerate(_templates(stages)):
        lines += [f"[actors.stage{number}]", f'use = "{template}"']
        lines += [f"config.{setting} = {json.dumps(value)}" for setting, value in config.items()]
        lines += ["[[connections]]", f'source = "{previous}"', f'sink = "stage{number}.in"']
        previous = f"stage{number}.out"
    return "\n".join([*lines, "[[connections]]", f'source = "{previous}"', 'sink = "output"', ""])


def _templates(stages: Sequence[Stage]) -> list[tuple[str, dict[str, Any]]]:
    templates: list[tuple[str, dict[str, Any]]] = []
    for stage in _with_choices(stages):
        if stage.kind == "final":
            next(config for name, config in reversed(templates) if name == "window")["results"] = "final"
        elif stage.aggregate:
            forms = {"count": "sum(1.0)", "increase": f"increase(event_time // {SECOND})"}
            aggregate = forms.get(stage.aggregate, stage.aggregate)
            templates.append(("window", {"aggregate": aggregate, **_window_options(stage)}))
        elif stage.kind == "key_by":
            parity = "'odd' if value % 2 == 1 else 'even'"
            forms = {"all": "'all'", "key": "key", "device": "event_device", "parity": parity}
            by = forms.get(stage.by) or _customer(stage)
            settings = {"by": by, "per_device": stage.by == "parity", "waits_for": _waits_for(stage)}
            templates.append(("key_by", settings))
        elif stage.kind == "alarm":
            templates.append(("hysteresis", {"low": LOW, "high": HIGH, **_delays(stage)}))
            templates.append(("compute", {"expression": "to_float(value)"}))
        elif stage.kind == "sample":
            templates.append(("resample", {"every": stage.span}))
        else:
            templates.append((stage.kind, {"seconds": stage.span}))
    return templates
