"""Programs, which describe a native template to the engine, and their building blocks."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from meshfold_core.errors import WiringError
from meshfold_core.operators.expression_form import apply
from meshfold_core.operators.expressions import Expr, form_of, value

__all__ = ("Formula", "Program", "call", "data", "formulas", "named_outputs", "record", "require")

#: The behaviors that keep nothing from one tick to the next.
_STATELESS: Final = (
    "decode",
    "delay",
    "each",
    "filter_items",
    "formulas",
    "match",
    "now",
    "query_items",
    "sequence",
    "to_stream",
)


@dataclass(frozen=True, slots=True)
class Program:
    """A behavior of the engine (`core/src/operator/template`) with its settings.

    :param settings: plain data and expressions
    :param inputs: the type of each input, if the parameters change those of the catalog
    :param wait: when a tick runs. With `zip` or `latest`, it receives a list with one value per input
    :param window: if set, results wait for credit,
        and at most this many events per input are queued meanwhile
    :param on_floats: an equivalent expression for one float input and one float output, which cannot fail.
        The engine can evaluate it for many events at once
    :param gathers: whether the first output carries the input values, and so takes its type from the inputs
    :param unwired: additional settings for the case that no input is connected
    """

    behavior: str
    settings: Any = field(default_factory=dict[str, Any])
    inputs: Mapping[str, str] | None = None
    outputs: Mapping[str, str] | None = None
    wait: Literal["any", "zip", "latest"] = "any"
    window: int | None = None
    on_floats: Expr | None = None
    gathers: bool = False
    unwired: Mapping[str, Any] | None = None

    @property
    def remembers(self) -> bool:
        """Whether it has state besides its queued events."""
        return self.behavior not in _STATELESS or (self.behavior == "formulas" and "once" in self.settings)


@dataclass(frozen=True, slots=True)
class Formula:
    """An expression whose result is emitted on the output with the index `output`.

    :param last: skip the formulas after this one if it applies
    :param input: apply the formula only to events from the input with this index
    """

    output: int
    value: Expr | bool = field(default_factory=lambda: value)
    when: Expr | bool = True
    last: bool = False
    input: int | None = None


def formulas(*each: Formula | Expr, **options: Any) -> Program:
    """Return the program that applies formulas in order.

    If the n-th argument is a plain expression, its result goes to the n-th output.

    :param options: additional fields of `Program`
    """
    made = [
        formula if isinstance(formula, Formula) else Formula(number, formula)
        for number, formula in enumerate(each)
    ]
    return Program("formulas", {"all": made, **options.pop("settings", {})}, **options)


def call(function: str, *args: object) -> Expr:
    """Return an expression that calls a built-in function of the expression language."""
    return Expr(apply(function, *map(form_of, args)))


def record(fields: Mapping[str, object]) -> Expr:
    """Return the expression for an object whose fields are expressions."""
    return call("object", *(part for pair in fields.items() for part in pair))


def data(constant: object) -> Expr:
    """Return the expression for a constant, which may be bytes, a list or an object.

    :raises ValueError: if a list or an object contains NaN or an infinity
    """
    if isinstance(constant, list | dict):
        return call(
            "from_json", json.dumps(constant, allow_nan=False, separators=(",", ":"), ensure_ascii=False)
        )
    return Expr({"bytes": [*constant]} if isinstance(constant, bytes) else form_of(constant))


def named_outputs(first: Mapping[str, str], then: Mapping[str, str]) -> dict[str, str]:
    """Return two sets of outputs as one. Raise `WiringError` if a name is in both."""
    both = sorted(first.keys() & then.keys())
    require(not both, f"the output {', '.join(both)} already exists", "use another name")
    return {**first, **then}


def require(holds: object, what: str, fix: str) -> None:
    """Raise `WiringError` unless a condition on the parameters holds."""
    if not holds:
        raise WiringError(what, fix=fix, item="parameters")
