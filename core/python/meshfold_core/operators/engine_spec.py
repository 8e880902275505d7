"""The description of a pipeline that the engine receives, and how settings are written in it."""

import json
import math
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from meshfold_core.durations import Duration, EventDuration, Instant, event_ns, positive_ns
from meshfold_core.errors import WiringError
from meshfold_core.model.arguments import reject_unused
from meshfold_core.operators.expressions import Expr
from meshfold_core.operators.stage import Fold, Stage, Stateful, computed
from meshfold_native import plain_scalar

if TYPE_CHECKING:
    from meshfold_core.model.route import Route

__all__ = ("ITEMS_MAX", "EngineSpec", "event_clock", "expiring", "literal", "sort_stages", "spec_text")

#: How many values a window or a join stores by default.
ITEMS_MAX: Final = 1 << 20


class EngineSpec:
    """The engine's input for installing a pipeline: its stages, routes and Python functions."""

    def __init__(self) -> None:
        self.stages: list[dict[str, Any]] = []
        self.routes: list[Route[Any]] = []
        self.functions: list[list[tuple[str, Callable[..., Any]]]] = []
        self.inputs: list[dict[str, Any]] = []
        self.sides: list[dict[str, Any]] = []

    def add(self, stage: Stage) -> None:
        """Append a stage with its inputs and side outputs."""
        if stage.function is not None:
            self.function(stage.config["way"], stage.function)
            return
        number = len(self.stages)
        config = {name: setting for name, setting in stage.config.items() if setting is not None}
        self.stages.append({"kind": stage.kind, "with": config})
        self.inputs += [
            {"route": self.place(p.route), "stage": number, "port": p.number, "replay": p.replay}
            for p in stage.ports
        ]
        self.sides += [{"stage": number, "side": s, "route": self.place(r)} for s, r in stage.sides.items()]

    def finish(self, name: str, label: str, sink: Route[Any] | None, *, exclusive: bool = False) -> str:
        """Return the description of the operator as JSON. Raises the same error as `spec_text`."""
        spec: dict[str, Any] = {"name": name, "label": label, "stages": self.stages}
        spec |= {"inputs": self.inputs, "sides": self.sides}
        if sink is not None:
            spec["sink"] = self.place(sink)
        if exclusive:
            spec["exclusive"] = True
        return spec_text(name, spec)

    def place(self, r: Route[Any]) -> int:
        self.routes.append(r)
        return len(self.routes) - 1

    def function(self, way: str, f: Callable[..., Any]) -> None:
        """Append a function to the current run of functions, or begin a new run.

        Only functions that give at most one value can be followed by another in the same run.
        """
        if isinstance(f, Stateful | Fold):
            f = f.fresh()
        joins = bool(self.stages) and self.stages[-1]["kind"] == "foreign"
        if joins and way in ("map", "filter") and self.functions[-1][-1][0] in ("map", "filter", "spread"):
            self.functions[-1].append((way, f))
        else:
            self.functions.append([(way, f)])
            run = len(self.functions) - 1
            self.stages.append({"kind": "foreign", "function": run, "with": {"functions": []}})
        self.stages[-1]["with"]["functions"].append(f"{way} {getattr(f, '__qualname__', type(f).__name__)}")


def spec_text(name: str, spec: dict[str, Any]) -> str:
    """Return the specification of an operator as JSON for the engine.

    :raises WiringError: if a setting is not a finite number, a string or a bool
    """
    try:
        return json.dumps(spec, default=_scalar, allow_nan=False, separators=(",", ":"))
    except (TypeError, ValueError) as error:
        raise WiringError(
            f"{name}: {error}", fix="use finite numbers and strings as settings", item=name
        ) from None


def _scalar(setting: Any) -> Any:
    scalar = plain_scalar(setting)
    if scalar is None:
        raise TypeError(f"an operator cannot have a {type(setting).__name__} as a setting")
    return scalar


def literal(value: Any) -> Any:
    """Return a value in the form that an operator's configuration uses.

    :raises WiringError: if it is not a bool, number, text or bytes
    """
    if (scalar := plain_scalar(value)) is not None:
        value = scalar
    if isinstance(value, bytes):
        return {"bytes": list(value)}
    if isinstance(value, bool | str) or (isinstance(value, int) and -(1 << 63) <= value < 1 << 63):
        return value
    if isinstance(value, float) and math.isfinite(value):
        return value
    raise WiringError(
        f"a pipeline cannot contain the value {value!r}",
        fix="use a bool, a finite number of at most 64 bits, a string or bytes",
        item="value",
    )


def event_clock(
    event_time: Callable[[Any], Instant] | Expr | None,
    watermark: Route[Any] | None,
    out_of_orderness: EventDuration,
    grace: EventDuration,
    idle: Duration | None,
    ahead_max: EventDuration | None,
) -> tuple[list[Stage], dict[str, Any]]:
    """Return the stages that set the event time, and the time settings of the operator."""
    clock: dict[str, Any] = {"watermark": watermark is not None}
    clock |= {
        "out_of_orderness": event_ns(out_of_orderness, "out_of_orderness"),
        "grace": event_ns(grace, "grace"),
    }
    reject_unused(
        "a stage with a `watermark` route",
        "`grace` instead",
        out_of_orderness=watermark is not None and clock["out_of_orderness"] > 0,
    )
    if idle is not None:
        clock["idle"] = positive_ns(idle, "idle")
    if ahead_max is not None:
        clock["ahead_max"] = event_ns(ahead_max, "ahead_max")
    if isinstance(event_time, Expr):
        clock["time"] = event_time.form
        return [], clock
    return [] if event_time is None else [computed("time", event_time, "time")], clock


def sort_stages(
    event_time: Callable[[Any], Instant] | Expr | None,
    out_of_orderness: EventDuration,
    idle: Duration | None,
    *,
    early: bool = False,
) -> list[Stage]:
    """Return the stages that set the event time and sort each key by it, or none if events are in order.

    :param early: whether timers follow, for which an event must not wait for the next one
    """
    time, clock = event_clock(event_time, None, out_of_orderness, "0s", idle, None)
    return [*time, Stage("sort", {"clock": {**clock, "early": early}})] if clock["out_of_orderness"] else []


def expiring(stage: Stage, expire: EventDuration | None) -> Stage:
    """Return a stage that deletes the state of a key after so much event time without an event."""
    return (
        stage
        if expire is None
        else replace(stage, config={**stage.config, "expire": event_ns(expire, "expire")})
    )
