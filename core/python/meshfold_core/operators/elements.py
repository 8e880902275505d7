"""Flow elements: operators that buffer, release, gate or monitor the events of a route.

They run in the engine. `graph.operators()` lists each one with its counters. Closing an element removes it.
"""

from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final

from meshfold_core.durations import Duration, event_ns, positive_ns
from meshfold_core.model.arguments import check_choice, reject_unused
from meshfold_core.model.policy import overflow_rule
from meshfold_core.model.registry import Overflow
from meshfold_core.model.route import Route
from meshfold_core.operators.stage import Port, Stage, computed
from meshfold_native import now_ns

if TYPE_CHECKING:
    from meshfold_core.kernel.kernel import Kernel

__all__ = ("capacitor", "resistor", "watchdog")

#: The overflow rules of a capacitor. `block` is missing, because a capacitor never makes publishers wait.
_OVERFLOW: Final = (Overflow.LATEST, Overflow.DROP_OLDEST, Overflow.DROP_NEWEST, Overflow.REJECT)
_PROGRESS: Final = ("auto", "epoch", "seq", "time", "value")


def capacitor(
    capacity: int, overflow: str, demand: Route[Any] | None, immediate: bool, **sides: Route[Any] | None
) -> Stage:
    """Return the stage of `Graph.capacitor`. Its `sides` are `upstream` and `rejected`."""
    config = {
        "capacity": capacity,
        "overflow": overflow_rule(overflow, _OVERFLOW),
        "demand": demand is not None,
        "immediate": immediate,
    }
    reject_unused(
        "a capacitor that accepts every new event",
        'overflow="reject"',
        rejected=sides.get("rejected") is not None and overflow in ("drop_oldest", "latest"),
    )
    ports = () if demand is None else (Port(1, demand),)
    return Stage("capacitor", config, ports, {side: r for side, r in sides.items() if r is not None})


def resistor[T](
    gate: Callable[[T], bool] | Route[bool] | None, release: Route[Any] | None, repeat: str
) -> Iterator[Stage]:
    """Yield the stages of `Graph.resistor`."""
    check_choice("repeat", repeat, ("once", "hold"))
    reject_unused("this resistor", "`release`", repeat=repeat == "hold" and release is None)
    ports: list[Port] = [] if release is None else [Port(1, release)]
    if isinstance(gate, Route):
        ports.append(Port(2, gate, replay=True))
    elif gate is not None:
        yield computed("filter", gate, "filter")
    yield Stage("resistor", {"release": release is not None, "repeat": repeat == "hold"}, tuple(ports))


def _progress(after: Duration) -> int:
    """Return a number as it is, and another duration in ns, the unit of device time."""
    return event_ns(after, "after") if isinstance(after, str | timedelta) else int(after)


def watchdog[T](
    graph: Kernel, output: Route[T], after: Duration, clock: Route[Any] | None, progress: str, pulse: T | None
) -> Stage:
    """Return the stage of `Graph.watchdog`."""
    check_choice("progress", progress, _PROGRESS)
    value: Any = pulse
    if value is None:
        value = "timeout" if output.schema.kind == "str" else b"timeout"
    output.encode_value(value)
    config = {
        "after": positive_ns(after, "after") if clock is None else _progress(after),
        "clock": clock is not None,
        "progress": progress,
        "pulse": {"bytes": list(value)} if isinstance(value, bytes) else value,
        "since": now_ns(graph),
    }
    ports = () if clock is None else (Port(1, clock, replay=True),)
    return Stage("watchdog", config, ports)
