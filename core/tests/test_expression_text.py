"""The functions and the text form of expressions give the results of Python, or a failure with a reason."""

import contextlib
import decimal
import math
import statistics
from fractions import Fraction
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from meshfold.core import Expr, Graph, Schema, WiringError, expression, field, if_else, route, value
from meshfold_core.operators.expression_form import DEPTH_MAX
from meshfold_core.operators.expression_text import FUNCTIONS

pytestmark = pytest.mark.slow

ANY: Any = Any
VALUES = route("expr", "text", "values", schema=Schema.json(ANY))
READING = {
    "temp": 31.5,
    "kind": "Äb",
    "axes": [3, 1, 2],
    "at": {"x": 1, "y": None},
    "odd name": "a\n",
    "key": 7,
}
FINITE = st.floats(allow_nan=False, allow_infinity=False)
FAST = settings(max_examples=150, deadline=None, derandomize=True)


def result(expr: Expr | str, of: Any = READING) -> Any:
    """Return the value of an expression, or the reason of its failure."""
    seen: list[Any] = []
    with Graph() as graph:
        graph.pipe(VALUES).map(expression(expr) if isinstance(expr, str) else expr).observe(seen.append)
        graph.publish(VALUES, of)
        return seen[0] if seen else f"failed: {graph.failures()[1][0][1]}"


@pytest.mark.parametrize(
    ("text", "wanted"),
    [
        ("value.temp > 30 and kind == 'Äb'", True),
        ("[0 < temp < 31, not temp < 0, false or true]", [False, True, True]),
        ("[-2 ** 2, (-2) ** 2, 1 - (2 - 3), -temp, -9223372036854775808]", [-4, 4, 2, -31.5, -(2**63)]),
        ("[axes[0], axes[-1], axes[at.x], value['odd name'], value.key, key]", [3, 2, 1, "a\n", 7, None]),
        (
            "[sin(0), cos(0), round(atan2(1, 0), 4), round(atan2(sin(-2), cos(-2)), 9)]",
            [0.0, 1.0, 1.5708, -2.0],
        ),
        ("[sqrt(4), floor(-1.5), ceil(1.2), trunc(-1.7), round(2.5), fmod(-7, 3)]", [2.0, -2, 2, -1, 2, -1]),
        ("1 if exists(at.y) else 1 / 0", 1),
        ("[exists(no), exists(temp.x), exists(axes[3]), exists(axes[-4])]", [False] * 4),
        ("[length(kind), length(axes), length(at), lower(kind), upper(kind)]", [2, 3, 2, "äb", "ÄB"]),
        ("['b' in kind, 1.0 in axes, 'y' in at, '1' not in axes, one_of(at.x, 5, 1)]", [True] * 5),
        ("[starts_with(kind, 'Ä'), ends_with(kind, 'Ä')]", [True, False]),
        ("[to_int(' 7 '), to_float('1e3'), to_text(temp), to_text(-inf)]", [7, 1000.0, "31.5", "-inf"]),
        ("[to_bool([]), to_bool(at), to_bool(0.0), to_bool(null)]", [False, True, False, False]),
        ("[sum(axes), product(axes), min(axes), max(axes), median(axes)]", [6, 6, 1, 3, 2.0]),
        ("[first(axes), last(axes), tail(axes), concat(axes), mean([1, nan])]", [3, 2, [1, 2], "312", 1.0]),
        ("[at == {'y': None, 'x': 1.0}, axes == [3, 1, 2], axes != [3, 1], at != axes]", [True] * 4),
        ("merge(at, {'x': axes, kind: type_of(at)})", {"x": [3, 1, 2], "y": None, "Äb": "object"}),
        ("from_json(to_json(value)).at", {"x": 1, "y": None}),
    ],
)
def test_a_text_has_this_value_and_so_has_its_printed_form(text: str, wanted: Any) -> None:
    for written in (text, expression(text).text):
        assert msgspec.json.encode(result(written)) == msgspec.json.encode(wanted), written


def test_methods_are_the_functions_of_the_same_name() -> None:
    for name in FUNCTIONS.keys() & vars(Expr).keys() - {"round"}:
        more = ["a"] * (FUNCTIONS[name][0] - 1)
        assert getattr(value, name)(*more).text == f"{name}({', '.join(['value', *map(repr, more)])})"
    assert result(if_else(field("no").exists(), 0, field("temp").round(to="down"))) == 31


def test_every_function_is_in_the_engine_and_in_the_manual() -> None:
    manual = (Path(__file__).parents[2] / "docs/reference/expressions.md").read_text()
    for name, (least, most) in FUNCTIONS.items():
        assert f"`{name}(" in manual
        for count in (least, int(min(most, 5))):
            for argument in ("temp", "kind", "axes", "at", "None", "[]", "nan"):
                constants = {"to_ns": ["'s'", "'UTC'"], "extract": ["'.'"]}.get(name, [argument] * count)
                result(f"{name}({', '.join([argument, *constants][:count])})")


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("sqrt(-1)", "negative"),
        ("floor(1e300)", "64 bits"),
        ("round(nan)", "NaN"),
        ("to_int('1.5')", "not an int"),
        ("mean([])", "empty"),
        ("sum([1, 'a'])", "not a number"),
        ("sum([1e308, 1e308])", "range"),
        ("{'a': nan}", "NaN"),
        ("exists(1 / 0)", "zero"),
        ("1 if temp else 2", "not a bool"),
        ("""from_json('{"a":1,"a":2}')""", "not valid JSON"),
    ],
)
def test_what_has_no_result_fails_with_a_reason(text: str, why: str) -> None:
    assert why in result(text)


@pytest.mark.parametrize(
    ("text", "column", "why"),
    [
        ("'ä' == lowr(kind)", 8, "did you mean lower"),
        ("temp > > 3", 8, "syntax"),
        ("1 + sqrt(1, 2)", 5, "at most 1"),
        ("__import__('os').system('id')", 1, "methods and keyword arguments"),
        ("1 + [x for x in axes]", 5, "not supported"),
        ("a is None", 1, "use =="),
        ("1 + 9223372036854775808", 5, "64 bits"),
        ("", 1, "syntax"),
    ],
)
def test_an_error_points_at_its_position(text: str, column: int, why: str) -> None:
    with pytest.raises(WiringError, match=why) as caught:
        expression(text)
    assert caught.value.column == column
    assert str(caught.value).endswith(f"\n    {text}\n    {'^':>{column}}")


def test_depth_and_size_are_limited() -> None:
    assert result("temp" + " + 1" * DEPTH_MAX) == 31.5 + DEPTH_MAX
    doubling = "(0 < " * 22 + "1" + " < 2)" * 22
    for text in (
        "1" + "+1" * (DEPTH_MAX + 1),
        "-" * 16_000 + "1",
        "(" * 9000,
        "1" + "+1" * 8000,
        "1" * 20_000,
        doubling,
    ):
        with pytest.raises(WiringError):
            expression(text)


@FAST
@given(st.text("ab1.[](){}:,'\\+-*<= \n\0\ud800", max_size=12))
def test_any_text_is_an_expression_or_a_wiring_error(text: str) -> None:
    with contextlib.suppress(WiringError):
        result(text)


@FAST
@given(st.lists(st.floats(-1e300, 1e300) | st.integers(-(2**53), 2**53), min_size=1, max_size=12))
@example([1e16, 1.0, 1e-16])
@example([1e100, 1.0, -1e100])
@example([0.1] * 3)
def test_the_sum_of_a_list_is_exact(items: list[float]) -> None:
    total, median, deviation = result("[sum(value), median(value), std(value)]", items)
    assert float(total) == float(sum(map(Fraction, items)))
    assert median == statistics.median(items)
    assert math.isclose(deviation, statistics.pstdev(items), rel_tol=1e-12, abs_tol=1e-320)


@FAST
@given(
    FINITE | st.integers(-(10**18), 10**18) | st.integers(-9999, 9999).map(lambda n: n / 200),
    st.integers(-4, 6),
)
@example(2.675, 2)
@example(0.125, 2)
@example(250.0, -2)
def test_rounding_is_that_of_python_and_of_decimal(number: float, digits: int) -> None:
    assert repr(result(value.round(digits), number)) == repr(round(number, digits))
    unit = decimal.Decimal(1).scaleb(-digits)
    for to, mode in {"away": "HALF_UP", "up": "CEILING", "down": "FLOOR", "zero": "DOWN"}.items():
        wanted = decimal.Decimal(repr(number)).quantize(unit, f"ROUND_{mode}", decimal.Context(400))
        assert result(f"round(value, {digits}, {to!r})", number) == type(number)(wanted)


def test_a_constant_int_stays_an_int_in_a_batch() -> None:
    floats = route("expr", "text", "floats", schema=Schema.float())
    seen = list[Any]()
    with Graph() as graph:
        for text in ("7", "floor(value)"):
            graph.pipe(floats).map(expression(text)).observe(seen.append)
        graph.publish_many(floats, [7.5] * 100)
    assert set(map(repr, seen)) == {"7"}
