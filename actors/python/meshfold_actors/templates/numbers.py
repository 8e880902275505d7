"""Templates for arithmetic. They follow the rules of expressions."""

import math
from typing import Any

from meshfold_actors.templates.entry import Expression, Number
from meshfold_actors.templates.native import native
from meshfold_actors.templates.program import (
    Formula,
    Program,
    call,
    data,
    formulas,
    require,
)
from meshfold_core.operators.expressions import (
    Expr,
    Rounding,
    expression,
    greatest,
    if_else,
    least,
    value,
)

__all__ = ()


def _results(*results: Expr, digits: int | None, error_port: bool = False, **options: Any) -> Program:
    if error_port:
        options |= {"outputs": {**options["outputs"], "error": "text"}, "settings": {"errors": len(results)}}
    return formulas(*(_rounded(result, digits) for result in results), **options)


def _rounded(result: Expr, digits: int | None) -> Expr:
    return result if digits is None else result.round(digits)


def _operands(**constants: Number | None) -> tuple[Expr, Expr, dict[str, Any]]:
    """Return two operands, and the options of their program. An operand without a constant is an input."""
    wired = [name for name, constant in constants.items() if constant is None]
    require(wired, f"both {' and '.join(constants)} are constants", "omit one, so that it becomes an input")
    options = {"inputs": dict.fromkeys(wired, "num"), "outputs": {"out": _type_with(*constants.values())}}
    if len(wired) > 1:
        return value[0], value[1], {**options, "wait": "zip"}
    left, right = (value if constant is None else data(constant) for constant in constants.values())
    return left, right, options


def _type_with(*constants: Number | None) -> str:
    return "float" if any(isinstance(constant, float) for constant in constants) else "num"


def _always_defined(operation: str, a: Number | None, b: Number | None, digits: int | None) -> Program:
    left, right, options = _operands(a=a, b=b)
    result = call(operation, left, right)
    return _results(result, digits=digits, on_floats=result if digits is None else None, **options)


@native("a num, b num", "out num", b=273.15)
def add(a: Number | None = None, b: Number | None = None, digits: int | None = None) -> Program:
    """Adds the events of `a` and `b` pairwise.

    Ints stay ints, and a result beyond 64 bits is a failure. Setting the parameter `a` or `b` replaces that
    input with a constant. `digits` rounds the result.
    """
    return _always_defined("+", a, b, digits)


@native("a num, b num", "out num", a=100)
def subtract(a: Number | None = None, b: Number | None = None, digits: int | None = None) -> Program:
    """Subtracts `b` from `a`. Inputs and parameters are as in `add`."""
    return _always_defined("-", a, b, digits)


@native("a num, b num", "out num", b=2.0)
def multiply(a: Number | None = None, b: Number | None = None, digits: int | None = None) -> Program:
    """Multiplies `a` by `b`. Inputs and parameters are as in `add`."""
    return _always_defined("*", a, b, digits)


@native("a num, b num", "out float", b=1000)
def divide(
    a: Number | None = None, b: Number | None = None, digits: int | None = None, error_port: bool = False
) -> Program:
    """Divides `a` by `b`. Inputs and parameters are as in `add`.

    A division by zero is a failure. With `error_port`, the error message is sent to an additional output,
    `error`, instead.
    """
    left, right, options = _operands(a=a, b=b)
    options["outputs"] = {"out": "float"}
    return _results(left / right, digits=digits, error_port=error_port, **options)


@native("a num, b num", "out num", b=360)
def modulo(
    a: Number | None = None,
    b: Number | None = None,
    digits: int | None = None,
    truncated: bool = False,
    error_port: bool = False,
) -> Program:
    """Emits the remainder of `a` divided by `b`. Inputs, parameters and failures are as in `divide`.

    It has the sign of `b`, so -7 and 3 give 2. With `truncated`, it has the sign of `a`.
    """
    left, right, options = _operands(a=a, b=b)
    return _results(
        call("fmod" if truncated else "%", left, right), digits=digits, error_port=error_port, **options
    )


@native("base num, exponent num", "out num", exponent=2)
def power(base: Number | None = None, exponent: Number | None = None, digits: int | None = None) -> Program:
    """Raises `base` to `exponent`. Inputs and parameters are as in `add`.

    A negative base with a fractional exponent is a failure.
    So is a negative exponent if `out` has the type int.
    """
    left, right, options = _operands(base=base, exponent=exponent)
    if exponent is not None and exponent < 0:
        options["outputs"] = {"out": "float"}
    return _results(left**right, digits=digits, **options)


@native("a num, b num", "min num, max num")
def min_max(a: Number | None = None, b: Number | None = None, digits: int | None = None) -> Program:
    """Emits the smaller and the greater of `a` and `b`. NaN is ignored. Inputs and parameters are as in
    `add`.
    """
    left, right, options = _operands(a=a, b=b)
    options["outputs"] = dict.fromkeys(("min", "max"), _type_with(a, b))
    return _results(least(left, right), greatest(left, right), digits=digits, **options)


@native("in num", "out float")
def sqrt(digits: int | None = None, error_port: bool = False) -> Program:
    """Emits the square root.

    A negative number is a failure. With `error_port`, the error message is sent to an additional output,
    `error`, instead.
    """
    return _results(value.sqrt(), digits=digits, error_port=error_port, outputs={"out": "float"})


@native("in num", "out num")
def absolute() -> Program:
    """Emits the absolute value of a number."""
    return formulas(abs(value), on_floats=abs(value))


@native("in num", "out num", min=0, max=100)
def clamp(min_: Number | None = None, max_: Number | None = None) -> Program:
    """Limits a number to the range from `min` to `max`. Either can be omitted. NaN stays NaN."""
    low = -math.inf if min_ is None else min_
    high = math.inf if max_ is None else max_
    require(low <= high, f"there is no range from {low} to {high}", "use a min that is not above max")
    return formulas(
        if_else(value < low, low, if_else(value > high, high, value)), outputs={"out": _type_with(min_, max_)}
    )


@native("in num", "out num", digits=2, to="away")
def round_(digits: int = 0, to: Rounding = "even") -> Program:
    """Rounds to decimal digits. With 0 digits, the result is an int.

    `to` is even (as in Python), away (ties round away from zero), up, down or zero.
    """
    return formulas(value.round(digits or None, to), outputs={"out": "num" if digits else "int"})


@native("trigger pulse", "out float", state=["seed"], min=0, max=10, seed=7)
def random(min_: float = 0.0, max_: float = 1.0, seed: int | None = None) -> Program:
    """Emits a uniformly distributed random number from `min` up to, but not including, `max`.

    Do not use it for secrets. Results are tainted DET_SEEDED_ENTROPY, or DET_NONREPLAYABLE if there is no
    seed. After a restart, the sequence continues.
    """
    require(min_ < max_, f"there is no range from {min_} to {max_}", "use a min below max")
    return Program("random", {"min": min_, "max": max_, "seed": seed})


@native("in list", "out float")
def average(digits: int | None = None) -> Program:
    """Emits the mean of a list of numbers, from their exact sum. An empty list is a failure."""
    return _results(value.mean(), digits=digits)


@native("in list", "out num")
def sum_(digits: int | None = None) -> Program:
    """Emits the exact sum of a list of numbers. The sum of an empty list is 0."""
    return _results(value.sum(), digits=digits)


@native("in list", "mean float, median float, deviation float, min num, max num, count int", digits=3)
def statistics(digits: int | None = None) -> Program:
    """Computes statistics of a list of numbers. `deviation` is the population standard deviation. An empty
    list has only a `count`.
    """
    metrics = (value.mean(), value.median(), value.std(), value.min(), value.max(), value.length())
    return formulas(
        Formula(len(metrics) - 1, data(0), when=~value.to_bool(), last=True),
        *(Formula(at, _rounded(metric, digits)) for at, metric in enumerate(metrics[:-1])),
        Formula(len(metrics) - 1, metrics[-1]),
    )


@native("in value or bytes", "out value", expression="sqrt(x ** 2 + y ** 2)")
def compute(
    expression_: Expression, key: Expression | None = None, time: Expression | None = None
) -> Program:
    """Emits the value of an expression.

    The result has the key and the time of the input, unless the expressions `key` and `time` compute others.
    A time is in ns since 1970 or in ISO 8601. `to_ns` converts other formats.
    """
    settings = {
        "key": None if key is None else expression(key),
        "time": None if time is None else expression(time).to_ns(),
    }
    return formulas(expression(expression_), settings=settings)
