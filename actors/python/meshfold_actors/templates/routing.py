"""Templates that decide where events go."""

import string
from typing import Any, Literal

from meshfold_actors.ports import PORTS_MAX
from meshfold_actors.templates.entry import Expression
from meshfold_actors.templates.native import native
from meshfold_actors.templates.program import (
    Formula,
    Program,
    call,
    data,
    formulas,
    named_outputs,
    record,
    require,
)
from meshfold_core.model.arguments import reject_unused
from meshfold_core.operators.expressions import (
    Expr,
    expression,
    field,
    if_else,
    value,
)

__all__ = ()


@native("in T", "out T")
def pass_() -> Program:
    """Passes every event on unchanged."""
    return formulas(value, on_floats=value)


@native("in T", "yes T, no T", when="temp > 30 and kind == 'a'")
def branch(when: Expression) -> Program:
    """Sends each event to `yes` if the condition holds, and otherwise to `no`."""
    return formulas(Formula(0, when=expression(when), last=True), value)


@native("in T", "other T", cases={"warm": "w", "cold": "c"}, on="kind")
def switch(cases: dict[str, Any], on: Expression = "value") -> Program:
    """Sends each event to the first case whose value equals `on`, or else to `other`.

    Each case is an output. 1 equals 1.0, but not "1".
    """
    subject = expression(on)
    each = (Formula(at, when=subject == data(case), last=True) for at, case in enumerate(cases.values()))
    return formulas(*each, value, outputs=named_outputs(dict.fromkeys(cases, "T"), {"other": "T"}))


@native("in T, control bool or num", "out T, blocked T", state=["invert", "paired"], open=False)
def gate(open_: bool = True, invert: bool = False, paired: bool = False) -> Program:
    """Sends events to `out` while the gate is open, and to `blocked` while it is closed.

    A `control` value other than false or 0 opens the gate, or closes it if `invert` is set. The gate keeps
    that state until the next control value, and `open` sets its initial state. With `paired`, each event
    waits for its own control value.
    """
    if paired:
        reject_unused("a paired gate", "paired = false", open=not open_)
        opened = Formula(0, value[0], when=value[1].to_bool() != invert, last=True)
        return formulas(opened, value[0], wait="zip")
    return Program("gate", {"open": open_, "opens": value.to_bool() != invert})


@native("a any, b any", "out object", state=["inputs", "wait"], inputs=["order", "offer"], wait="zip")
def merge(
    inputs: int | list[str] = 2,
    wait: Literal["any", "zip", "latest"] = "any",
    as_: Literal["object", "list"] = "object",
) -> Program:
    """Merges the values of several inputs into an object keyed by input name, or into a list.

    `inputs` is a list of names, or a number up to 64, in which case the inputs are named a to z, aa, ab and
    so on. With `wait` = any, each result contains one value. A value without a JSON form, such as an array,
    is included as its bytes. In Python, write `as_` for `as`.
    """
    count = inputs if isinstance(inputs, int) else len(set(inputs))
    letters = [first + second for first in ("", "a", "b") for second in string.ascii_lowercase]
    names = letters[:count] if isinstance(inputs, int) else inputs
    require(
        1 <= count == len(names) <= PORTS_MAX,
        "the inputs are not valid",
        f"use 1 to {PORTS_MAX} different names",
    )

    def joined(parts: dict[str, Expr]) -> Expr:
        return record(parts) if as_ == "object" else call("list", *parts.values())

    alone = [Formula(0, joined({name: value}), input=at) for at, name in enumerate(names)]
    together = [joined({name: value[at] for at, name in enumerate(names)})]
    ports = {"inputs": dict.fromkeys(names, "any"), "outputs": {"out": as_}}
    return formulas(*(alone if wait == "any" else together), wait=wait, gathers=True, **ports)


@native("in pulse", "out object", event="alarm", data={"level": 1})
def signal(event: str, data_: dict[str, Any] | None = None) -> Program:
    """Emits the signal `{id, data}` with the id `event`. If the input is an object, its fields are merged
    over `data`.
    """
    given = data(data_ or {})
    merged = if_else(call("type_of", value) == "object", call("merge", given, value), given)
    return formulas(record({"id": event, "data": merged}))


@native("in object", "data value, trigger bool", event="alarm")
def subscribe(event: str = "*") -> Program:
    """Receives `{id, data}` signals, and selects those whose id is `event`.

    For each match, it emits the signal's data, if there is any, and true on `trigger`. `*` matches any id.
    """
    wanted = (call("required", field("id")) == event) | (event == "*")
    return formulas(
        Formula(0, field("data"), when=wanted & field("data").exists()), Formula(1, True, when=wanted)
    )


@native("in object", "matched object, unmatched object", rules=["total > 100", "vip"], set={"discount": 0.1})
def rules(
    rules: list[Expression],
    combine: Literal["and", "or"] = "and",
    set_: dict[str, Any] | None = None,
    outputs: dict[str, Any] | None = None,
) -> Program:
    """Sends an object to `matched` if all rules are true, and to `unmatched` otherwise.

    With `combine` = or, one true rule is enough. The fields of `set` are merged into a matched object. Each
    name in `outputs` is an additional output, which receives its value on each match.
    """
    holds = call(combine, *map(expression, rules), combine == "and")
    return formulas(
        Formula(1, when=holds != True, last=True),
        Formula(0, call("merge", value, data(set_)) if set_ else value),
        *map(data, (outputs or {}).values()),
        outputs=named_outputs(
            {"matched": "object", "unmatched": "object"}, dict.fromkeys(outputs or (), "value")
        ),
    )


@native("in object", "inside bool, enter bool, leave bool", state=["point"], centre=[0, 0], size=[10, 4])
def within(
    *,
    point: tuple[Expression | float, ...] = ("x", "y"),
    centre: tuple[Expression | float, ...],
    size: tuple[Expression | float, ...],
    scale: Expression | float = 1.0,
) -> Program:
    """Reports whether a point is inside a box, including its edges.

    `enter` and `leave` emit true when the point crosses the boundary. Each coordinate is a field or a number,
    and a missing coordinate keeps its last value. Nothing is emitted until all coordinates are known.
    """
    require(
        len(point) == len(centre) == len(size) > 0,
        "point, centre and size differ in length",
        "give each axis",
    )
    axes = [
        [expression(part) if isinstance(part, str) else data(part) for part in (*axis, scale)]
        for axis in zip(point, centre, size, strict=True)
    ]
    return Program("within", {"axes": axes})
