"""What the schemas of routes show about the results of expressions and aggregates: their kind, and null.

Only what is certain is rejected. Whatever has passed a function, or has no declared type, may be anything.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final, Literal, TypeAlias

from meshfold_core.errors import WiringError
from meshfold_core.model.arguments import suggestion
from meshfold_core.operators.expression_check import path_of
from meshfold_core.operators.expression_form import operation_of
from meshfold_core.operators.expression_text import unparse
from meshfold_core.operators.message_fields import conversion_shape
from meshfold_core.operators.views import FieldPath
from meshfold_core.schema import Schema

__all__ = (
    "ANYTHING",
    "Declared",
    "aggregated",
    "check_fields",
    "declared_by",
    "evaluated",
    "is_declared_field",
    "of_shape",
    "paths_in",
    "require",
)

_Kind: TypeAlias = Literal["anything", "number", "bool", "string", "record", "list"]
_Null: TypeAlias = Literal["never", "unknown", "optional"]

_KINDS: Final[dict[str, _Kind]] = {
    "number": "number",
    "integer": "number",
    "boolean": "bool",
    "string": "string",
}
#: What each use of a value accepts.
_ACCEPTED: Final[dict[str, tuple[_Kind, ...]]] = {
    "number": ("number", "bool"),
    "condition": ("bool",),
    "scalar": ("number", "bool", "string"),
}
_ON_NUMBERS: Final = (
    "-",
    "/",
    "//",
    "%",
    "**",
    "neg",
    "abs",
    "sqrt",
    "sin",
    "cos",
    "atan2",
    "floor",
    "ceil",
    "trunc",
    "fmod",
)
_ORDERING: Final = ("<", "<=", ">", ">=")
#: The aggregates that are 0 without values, and those that continue from the window before an empty one.
_TOTALS: Final = ("count", "sum")
_METERS: Final = ("increase", "time_weighted_mean")


@dataclass(frozen=True, slots=True)
class Declared:
    """The type of a value.

    :param parts: the fields of a record, or the items of a tuple. None if they are not known
    :param maker: the settings of the aggregate or the `map` that has made it. If they have `missing`, the
        engine gives NaN in place of null
    """

    kind: _Kind = "anything"
    null: _Null = "unknown"
    parts: Mapping[str | int, Declared] | None = None
    maker: dict[str, Any] | None = None

    @property
    def actual_null(self) -> _Null:
        """Like `null`, but NaN does not count."""
        return "never" if self.maker is not None and "missing" in self.maker else self.null

    def at(self, path: FieldPath) -> Declared:
        """Return the type of a field."""
        if not path:
            return self
        part = (self.parts or {}).get(path[0], ANYTHING).at(path[1:])
        return replace(part, null="optional") if self.null == "optional" else part

    def filtered(self, path: FieldPath = ()) -> Declared:
        """Return the type behind a filter that reads a field, and so may have removed its nulls."""
        parts = self.parts and {
            name: part.filtered(path[1:]) if path[:1] in ((), (name,)) else part
            for name, part in self.parts.items()
        }
        return replace(self, null="unknown" if self.null == "optional" else self.null, parts=parts)

    def use_null(self) -> None:
        """Let aggregates without values give null, because JSON has no NaN."""
        if self.maker is not None:
            self.maker.pop("missing", None)
        for part in (self.parts or {}).values():
            part.use_null()

    def use_nan(self) -> None:
        """Let null become NaN, because the value is a plain float."""
        if self.maker is not None:
            self.maker["missing"] = "nan"


ANYTHING: Final = Declared()


def declared_by(schema: Schema[Any]) -> Declared:
    """Return the type of the values of a schema."""
    return of_shape(conversion_shape(schema))


def of_shape(shape: Any) -> Declared:
    """Return the type of a `conversion_shape`."""
    if isinstance(shape, str):
        return Declared(_KINDS[shape], "never") if shape in _KINDS else ANYTHING
    if "nullable" in shape:
        return replace(of_shape(shape["nullable"]), null="optional")
    if "record" in shape:
        return Declared("record", "never", {name: of_shape(part) for name, part in shape["record"].items()})
    return Declared("list" if "array" in shape else "record", "never")


def paths_in(form: Any, *, outside: Collection[str] = ()) -> list[FieldPath]:
    """Return the fields that an expression reads, except in the operands of some functions."""
    if (path := path_of(form)) is not None:
        return [path]
    name, operands = operation_of(form) or ("", [])
    return [] if name in outside else [path for own in operands for path in paths_in(own, outside=outside)]


def is_declared_field(form: Any, value: Declared) -> bool:
    """Return whether an expression only selects a field that its record declares."""
    path = path_of(form)
    return bool(path and isinstance(path[-1], str) and path[-1] in (value.at(path[:-1]).parts or ()))


def check_fields(forms: list[Any], value: Declared) -> None:
    """Reject a field that a record does not declare, unless `exists` or `coalesce` allows for that."""
    unguarded = [path for form in forms for path in paths_in(form, outside=("exists", "coalesce"))]
    read = [path for form in forms for path in paths_in(form)]
    for path in (path for path in unguarded if unguarded.count(path) == read.count(path)):
        for depth, step in enumerate(path):
            owner = value.at(path[:depth])
            if owner.kind == "record" and owner.parts is not None and step not in owner.parts:
                fix = suggestion(step, map(str, owner.parts))
                raise WiringError(f"the value has no field {step!r}", fix=fix, item=str(step))


def require(form: Any, value: Declared, use: str, user: str) -> Declared:
    """Return the type of an expression.

    :param use: `number`, `condition` or `scalar`
    :param user: what needs that, for the message
    :raises WiringError: if it reads the value, and its declared type does not allow the use
    """
    declared = evaluated(form, value)
    if declared.kind not in ("anything", *_ACCEPTED[use]) and paths_in(form):
        name = unparse(form)
        fixes = {"number": "convert it with to_float", "condition": "compare it with something"}
        accepted = " or a ".join(_ACCEPTED[use])
        raise WiringError(
            f"{user} needs a {accepted}, but {name:.80} is declared as a {declared.kind}",
            fix=fixes.get(use, "select one field") + ", or change its type",
            item=name,
        )
    return declared


def _null_of(*operands: Declared) -> _Null:
    nulls = {operand.actual_null for operand in operands}
    return "optional" if "optional" in nulls else "unknown" if "unknown" in nulls else "never"


def evaluated(form: Any, value: Declared) -> Declared:
    """Return the type of an expression.

    :raises WiringError: if the declared type of an operand does not allow its operation
    """
    if (path := path_of(form)) is not None:
        return value.at(path)
    if (operation := operation_of(form)) is None:
        constants: dict[object, _Kind] = {bool: "bool", int: "number", float: "number", str: "string"}
        kind = constants.get(form.__class__)
        return ANYTHING if kind is None else Declared(kind, "never")
    name, operands = operation
    if name in _ON_NUMBERS:
        return Declared("number", _null_of(*(require(own, value, "number", name) for own in operands)))
    if name in ("+", "*", *_ORDERING):
        return _on_scalars(name, operands, value)
    if name in ("and", "or", "not"):
        return Declared("bool", _null_of(*(require(own, value, "condition", name) for own in operands)))
    return _called(name, operands, value)


def _on_scalars(name: str, operands: list[Any], value: Declared) -> Declared:
    """`+` and the ordering take two numbers or two strings, and `*` can repeat a string."""
    sides = [require(operand, value, "scalar", name) for operand in operands]
    kinds: set[_Kind] = {"number" if side.kind == "bool" else side.kind for side in sides}
    if kinds == {"number", "string"} and name != "*" and any(map(paths_in, operands)):
        texts = " and ".join(f"{unparse(operand):.80}" for operand in operands)
        raise WiringError(
            f"{name} cannot combine a number and a string, which {texts} are declared as",
            fix="convert one with to_float or to_text",
            item=name,
        )
    kind = "bool" if name in _ORDERING else kinds.pop() if len(kinds) == 1 else "anything"
    return Declared(kind, _null_of(*sides))


def _called(name: str, operands: list[Any], value: Declared) -> Declared:
    given = [evaluated(operand, value) for operand in operands]
    if name in ("==", "!=", "one_of", "exists", "to_bool"):
        return Declared("bool", "never")
    if name in ("round", "to_float", "to_int", "length") and given:
        return Declared("number", given[0].actual_null)
    if name in ("lower", "upper", "strip", "to_text") and given:
        return Declared("string", given[0].actual_null)
    if name == "object" and all(isinstance(field, str) for field in operands[::2]):
        record = Declared("record", "never", dict(zip(operands[::2], given[1::2], strict=False)))
        record.use_null()
        return record
    if name == "if_else" and given:
        require(operands[0], value, "condition", name)
    return ANYTHING


def aggregated(aggregate: dict[str, Any], value: Declared, *, has_empty: bool) -> Declared:
    """Return the type of an aggregate. That of plain numbers is set to give NaN without values.

    :param has_empty: whether a window without events has a result
    :raises WiringError: if it needs numbers, and gets something else
    """
    what = aggregate["what"]
    if "by" in aggregate:
        require(aggregate["by"], value, "scalar", what)
        return ANYTHING
    form = aggregate.get("of", {"value": True})
    takes_any = what in ("count", "first", "last")
    given = evaluated(form, value) if takes_any else require(form, value, "number", what)
    if what in _TOTALS:
        # A total is never null. That of opposite infinities is NaN.
        aggregate["missing"] = "nan"
        return Declared("number", "never")
    null = "optional" if has_empty and what not in _METERS else given.actual_null
    result = Declared(given.kind if takes_any else "number", null, maker=aggregate)
    is_plain = given.actual_null == "never" or (given.kind == "anything" and "of" not in aggregate)
    if is_plain and result.kind == "number":
        result.use_nan()
    return result
