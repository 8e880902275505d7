"""The string syntax of expressions, which is a subset of Python.

`parse` and `unparse` convert between strings and the engine's JSON form. Python's parser is used only to
build a syntax tree, and the string is never executed. The syntax has no loops and no bindings, so an
expression's length and the size of the value bound its cost. CEL or JSONata would bring a second set of rules
for numbers.
"""

import ast
import difflib
import itertools
import keyword
import math
import warnings
from collections.abc import Mapping
from typing import Any, Final

from meshfold_core.errors import WiringError
from meshfold_core.operators.expression_form import DEPTH_MAX, apply, operation_of
from meshfold_core.text import encodable

__all__ = ("FUNCTIONS", "parse", "select", "unparse")

_CHARACTERS_MAX: Final = 16_384

#: The least and the greatest number of arguments of each function.
FUNCTIONS: Final[dict[str, tuple[int, float]]] = {
    **dict.fromkeys(("abs", "sqrt", "floor", "ceil", "trunc", "exists", "length", "lower", "upper"), (1, 1)),
    **dict.fromkeys(("to_float", "to_bool", "to_text"), (1, 1)),
    **dict.fromkeys(("strip", "from_base64", "from_hex", "to_hex"), (1, 1)),
    **dict.fromkeys(("to_json", "from_json", "type_of"), (1, 1)),
    **dict.fromkeys(("sum", "product", "mean", "median", "std", "concat", "first", "last", "tail"), (1, 1)),
    **dict.fromkeys(("contains", "starts_with", "ends_with", "fmod", "merge", "bit", "extract"), (2, 2)),
    **dict.fromkeys(("sin", "cos"), (1, 1)),
    "atan2": (2, 2),
    "min": (1, 2),
    "max": (1, 2),
    "to_int": (1, 2),
    "split": (1, 2),
    "to_ns": (1, 3),
    "unpack": (2, 3),
    "replace": (3, 3),
    "slice": (3, 3),
    "coalesce": (2, math.inf),
    "round": (1, 3),
    "if_else": (3, 3),
    "one_of": (2, math.inf),
}
_OPERATORS: Final[dict[type, str]] = {
    ast.Add: "+",
    ast.Sub: "-",
    ast.Mult: "*",
    ast.Div: "/",
    ast.FloorDiv: "//",
    ast.Mod: "%",
    ast.Pow: "**",
    ast.Lt: "<",
    ast.LtE: "<=",
    ast.Gt: ">",
    ast.GtE: ">=",
    ast.Eq: "==",
    ast.NotEq: "!=",
    ast.And: "and",
    ast.Or: "or",
}
#: Names that are not fields.
_NAMES: Final[dict[str, Any]] = {
    "value": {"value": True},
    "key": {"key": True},
    "event_device": {"device": True},
    "event_labels": {"labels": True},
    "event_time": {"time": True},
    "inf": {"float": "inf"},
    "nan": {"float": "nan"},
    "true": True,
    "false": False,
    "null": None,
}


def select(form: Any, step: Any) -> Any:
    """Return the form of a field or an item of another form. A path from `value` reads only what it needs."""
    plain = isinstance(step, str) or (type(step) is int and step >= 0)
    if plain and isinstance(form, dict) and form.keys() & {"field", "value"}:
        return {"field": [*form.get("field", ()), step]}
    return apply("get", form, step)


def parse(text: str, names: Mapping[str, Any] | None = None) -> Any:
    """Return the form of a string.

    :param names: the forms of further names that are not fields
    :raises WiringError: if it is not an expression. The fields `line` and `column` count from 1
    """
    reader = _Reader(text.strip(), {**_NAMES, **(names or {})})
    if len(text) > _CHARACTERS_MAX:
        raise reader.error(f"more than {_CHARACTERS_MAX} characters", "use several steps")
    try:
        with warnings.catch_warnings(action="error", category=SyntaxWarning):
            tree = ast.parse(reader.text, mode="eval")
    except SyntaxError as error:
        raise reader.error(error.msg, "write it as in Python", error.lineno or 1, error.offset or 0) from None
    except ValueError:
        raise reader.error("a character that is not allowed", "remove it") from None
    except RecursionError, MemoryError:
        raise reader.error("nested too deeply", "use several steps") from None
    return reader.form(tree.body, 0)


class _Reader:
    """Converts the tree of one string."""

    def __init__(self, text: str, names: Mapping[str, Any]) -> None:
        self._names = names
        self.text = text
        self._nodes = 0

    def _line(self, number: int) -> str:
        return "".join(self.text.split("\n")[number - 1 : number])

    def error(self, what: str, fix: str, line: int = 1, column: int = 1) -> WiringError:
        """Return an error that shows a position. Column 0 is the end of the line."""
        column = column or len(self._line(line)) + 1
        begin = max(column - 60, 0)
        shown = encodable(self._line(line)[begin : column + 40])
        return WiringError(
            f"not an expression at column {column}: {what}",
            fix=f"{fix}\n    {shown}\n    {'^':>{column - begin}}",
            item="expression",
            line=line,
            column=column,
        )

    def _at(self, node: ast.expr, what: str, fix: str) -> WiringError:
        before = self._line(node.lineno).encode()[: node.col_offset].decode(errors="ignore")
        return self.error(what, fix, node.lineno, len(before) + 1)

    def form(self, node: ast.expr, depth: int) -> Any:
        """Return the form of a node."""
        # A chain of comparisons uses its operands twice, so there can be more nodes than characters.
        self._nodes += 1
        if depth > DEPTH_MAX or self._nodes > _CHARACTERS_MAX:
            raise self._at(node, "nested too deeply", f"use at most {DEPTH_MAX} levels")
        match node:
            case ast.Constant(constant):
                return self._constant(node, constant)
            case ast.UnaryOp(ast.USub(), ast.Constant(int() | float() as number)):
                return self._constant(node, -number)
            case ast.Name(name):
                return self._names.get(name, {"field": [name]})
            case ast.Attribute(owner, name):
                return select(self.form(owner, depth + (not isinstance(owner, ast.Name))), name)
            case ast.Subscript(owner, ast.Slice(start, end, None)):
                return apply("slice", *(part and self.form(part, depth + 1) for part in (owner, start, end)))
            case ast.Subscript(owner, step):
                return select(self.form(owner, depth + 1), self.form(step, depth + 1))
            case _:
                name, operands = self._operation(node)
                return apply(name, *(self.form(operand, depth + 1) for operand in operands))

    def _operation(self, node: ast.expr) -> tuple[str, list[ast.expr]]:
        match node:
            case ast.BinOp(left, op, right) if type(op) in _OPERATORS:
                parsed = _OPERATORS[type(op)], [left, right]
            case ast.BoolOp(either, operands):
                parsed = _OPERATORS[type(either)], operands
            case ast.UnaryOp(ast.USub() | ast.Not() as sign, operand):
                parsed = "not" if isinstance(sign, ast.Not) else "neg", [operand]
            case ast.Compare():
                parsed = self._comparison(node)
            case ast.IfExp(condition, then, otherwise):
                parsed = "if_else", [condition, then, otherwise]
            case ast.List(items) | ast.Tuple(items):
                parsed = "list", items
            case ast.Dict(names, values) if all(names):
                parsed = "object", [part for pair in zip(names, values, strict=True) for part in pair if part]
            case ast.Call(ast.Name(name), args, []):
                parsed = self._function(node, name, len(args)), args
            case ast.Call():
                raise self._at(node, "methods and keyword arguments are not supported", "write lower(name)")
            case _:
                raise self._at(node, "this part of Python is not supported", "use arithmetic, and, or, not")
        return parsed

    def _comparison(self, node: ast.Compare) -> tuple[str, list[ast.expr]]:
        def compare(left: ast.expr, op: ast.cmpop, right: ast.expr) -> ast.expr:
            return ast.copy_location(ast.Compare(left, [op], [right]), node)

        operands = [node.left, *node.comparators]
        match node.ops:
            case [ast.In()]:
                return "contains", operands[::-1]
            case [ast.NotIn()]:
                return "not", [compare(node.left, ast.In(), operands[1])]
            case [ast.Is() | ast.IsNot()]:
                raise self._at(node, "`is` is not supported", "use == or !=")
            case [op]:
                return _OPERATORS[type(op)], operands
            case _:
                pairs = zip(itertools.pairwise(operands), node.ops, strict=True)
                return "and", [compare(left, op, right) for (left, right), op in pairs]

    def _function(self, node: ast.expr, name: str, count: int) -> str:
        if name not in FUNCTIONS:
            near = difflib.get_close_matches(name, FUNCTIONS, n=1, cutoff=0.0)[0]
            raise self._at(node, f"there is no function {name:.100}", f"did you mean {near}?")
        least, most = FUNCTIONS[name]
        if not least <= count <= most:
            fix = f"give it at least {least}" if count < least else f"give it at most {most}"
            raise self._at(node, f"{name} has {count} arguments", fix)
        return name

    def _constant(self, node: ast.expr, constant: object) -> Any:
        if isinstance(constant, float) and not math.isfinite(constant):
            return {"float": str(constant)}
        if isinstance(constant, int) and not -(1 << 63) <= constant < 1 << 63:
            raise self._at(node, "an int of more than 64 bits", "use a float")
        if constant is None or isinstance(constant, int | float | str):
            return constant
        raise self._at(node, "this constant is not supported", "use a number, a string, a bool or None")


def unparse(form: Any) -> str:
    """Return a string that `parse` reads as an expression with the same meaning."""
    if operation := operation_of(form):
        return _operation_text(*operation)
    if not isinstance(form, dict):
        return repr(form)
    if "field" in form:
        return "value" + "".join(f".{step}" if _is_name(step) else f"[{step!r}]" for step in form["field"])
    if "float" in form:
        return str(form["float"])
    name = str(next(iter(form)))
    return f"event_{name}" if name in ("device", "labels", "time") else name


def _is_name(step: object) -> bool:
    return isinstance(step, str) and step.isascii() and step.isidentifier() and not keyword.iskeyword(step)


def _operation_text(name: str, args: list[Any]) -> str:
    if name in _OPERATORS.values():
        return f" {name} ".join(map(_operand, args))
    if name in ("neg", "not"):
        return ("-" if name == "neg" else "not ") + _operand(args[0])
    if name == "get":
        return f"{_operand(args[0])}[{unparse(args[1])}]"
    texts = [unparse(arg) for arg in args]
    if name == "object":
        return "{" + ", ".join(map("{}: {}".format, texts[::2], texts[1::2], strict=True)) + "}"
    return f"[{', '.join(texts)}]" if name == "list" else f"{name}({', '.join(texts)})"


def _operand(form: Any) -> str:
    text = unparse(form)
    loose = (operation := operation_of(form)) and operation[0] in (*_OPERATORS.values(), "not")
    return f"({text})" if loose or text.startswith("-") else text
