"""Static type checking of expressions, and their adaptation to the types that they read.

An expression is rejected if its result on JSON could differ from Python's. That includes arithmetic on
decimals, for which the engine would need Python's context and rounding.
"""

import datetime
import enum
from dataclasses import dataclass
from typing import Any, Final, TypeAlias
from uuid import UUID

from meshfold_core.errors import WiringError
from meshfold_core.model.arguments import suggestion
from meshfold_core.operators.expression_form import apply, operation_of
from meshfold_core.operators.field_types import (
    FREE_USES,
    Use,
    encoded_types,
    field_type,
    fields_of,
    members,
    refusal,
)
from meshfold_core.operators.views import FieldPath, View, path_text

__all__ = (
    "UNKNOWN",
    "Known",
    "Several",
    "Single",
    "checked",
    "is_python_only",
    "path_of",
    "record_use",
    "select",
)


@dataclass(frozen=True, slots=True)
class Single:
    """A value, or a part of one.

    :param types: it has one of them, or is None
    :param view: that of the function which has returned it. None: the engine has it
    :param path: where it is in the function's result
    """

    types: tuple[Any, ...]
    view: View | None = None
    path: FieldPath = ()


@dataclass(frozen=True, slots=True)
class Several:
    """A tuple that the engine has made: the sides of a join or, if `is_repeated`,
    any number of values of a window.
    """

    parts: tuple[Known, ...]
    is_repeated: bool = False


Known: TypeAlias = Single | Several
UNKNOWN: Final = Single((Any,))

#: What each operation does with its operands. The others have the use `other`.
_USES: Final[dict[str, Use]] = {
    **dict.fromkeys(("+", "-", "*", "/", "//", "%", "**", "neg", "abs"), "arithmetic"),
    **dict.fromkeys(("<", "<=", ">", ">="), "order"),
    **dict.fromkeys(("==", "!=", "one_of"), "equal"),
    **dict.fromkeys(("length", "to_json", "type_of", "to_bool"), "outline"),
    "exists": "presence",
    "to_text": "text",
    "to_float": "float",
    "to_ns": "time",
}


def path_of(form: Any) -> FieldPath | None:
    """Return the path of an expression that is only a field or `value`."""
    if not isinstance(form, dict):
        return None
    return tuple(form["field"]) if "field" in form else () if "value" in form else None


def select(known: Known, path: FieldPath) -> Known:
    """Return what is known about a field.

    :raises WiringError: if no value can have it
    """
    for step in path:
        if isinstance(known, Several):
            if not isinstance(step, int) or not (known.is_repeated or step < len(known.parts)):
                fix = "select one of the values first, such as field(0, 'name')"
                raise WiringError(
                    f"{path_text(path)}: the value is a tuple without {step!r}", fix=fix, item=str(step)
                )
            known = known.parts[0 if known.is_repeated else step]
        else:
            known = Single(_types_at(known.types, step, path), known.view, (*known.path, step))
    return known


def _types_at(types: tuple[Any, ...], step: str | int, path: FieldPath) -> tuple[Any, ...]:
    annotations: list[Any] = []
    for kind in types:
        try:
            annotations.append(field_type(kind, step))
        except LookupError:
            continue
    if annotations:
        return tuple(member for annotation in annotations for member in members(annotation))
    names = [name for kind in types for name in fields_of(kind) or ()]
    fix = suggestion(step, names) if names else "use `value` to read the whole value"
    raise WiringError(f"{path_text(path)}: the value has no field {step!r}", fix=fix, item=str(step))


def is_python_only(known: Known) -> bool:
    """Return whether only Python can give the value with its type."""
    if isinstance(known, Several):
        return False
    return known.view is not None or any(True for kind in known.types for _ in encoded_types(kind))


def record_use(known: Known, use: Use, name: str) -> None:
    """Check that the type of a value allows a use, and have the view provide it.

    :raises WiringError: if it does not
    """
    if isinstance(known, Several):
        for part in known.parts:
            record_use(
                part,
                use if use in ("presence", "same") else "presence" if use == "outline" else "other",
                name,
            )
        return
    for kind in known.types:
        for encoded in encoded_types(kind):
            is_inside = encoded is not kind and not isinstance(encoded, enum.EnumType)
            if is_inside and use in FREE_USES:
                continue
            is_mixed = encoded is datetime.datetime and len(known.types) > 1 and use not in FREE_USES
            if (fix := refusal(encoded, "other" if is_inside or is_mixed else use)) is not None:
                what = f"an expression cannot apply this operation to the {encoded.__name__} in {name}"
                raise WiringError(what, fix=fix, item=name)
    if known.view is not None and use not in (uses := known.view.uses.setdefault(known.path, [])):
        uses.append(use)


def checked(form: Any, known: Known, use: Use) -> Any:
    """Return the form for the engine. A `datetime` in it has become ns.

    :raises WiringError: if it reads a field that is not there, or would give another result than Python
    """
    if (path := path_of(form)) is not None:
        field = select(known, path)
        record_use(field, use, path_text(path))
        is_instant = isinstance(field, Single) and field.types == (datetime.datetime,)
        return apply("to_ns", form) if is_instant and use in ("equal", "order", "time") else form
    if (operation := operation_of(form)) is None:
        return form
    name, operands = operation
    inner = _USES.get(name, "other")
    if inner == "equal" and len(operands) == 2 and None in operands:
        inner = "presence"
    if inner in ("equal", "order"):
        _check_constants(operands, known, is_equality=inner == "equal")
    if name == "if_else":
        chosen = (checked(operand, known, use) for operand in operands[1:])
        return apply(name, checked(operands[0], known, "other"), *chosen)
    return apply(name, *(checked(operand, known, inner) for operand in operands))


def _check_constants(operands: list[Any], known: Known, *, is_equality: bool) -> None:
    """Reject a constant that the field which it is compared with can never equal."""
    constants = [operand for operand in operands if isinstance(operand, str | int | float)]
    for path in (path for path in map(path_of, operands) if path is not None):
        field = select(known, path)
        if isinstance(field, Single) and len(field.types) == 1:
            for constant in constants:
                if (fix := _misfit(field.types[0], constant, is_equality=is_equality)) is not None:
                    name = path_text(path)
                    what = (
                        f"{name} is a {field.types[0].__name__}, and cannot be compared with {constant!r:.80}"
                    )
                    raise WiringError(what, fix=fix, item=name)


def _misfit(kind: Any, constant: str | float, *, is_equality: bool) -> str | None:
    if (
        is_equality
        and isinstance(kind, type)
        and issubclass(kind, enum.Enum)
        and not issubclass(kind, enum.Flag)
    ):
        values: list[Any] = [member.value for member in kind]
        return None if constant in values else suggestion(constant, map(str, values))
    if kind is datetime.datetime:
        return None if isinstance(constant, int) else "compare it with a datetime"
    if kind in (UUID, datetime.date):
        try:
            parsed = UUID(str(constant)) if kind is UUID else datetime.date.fromisoformat(str(constant))
        except ValueError:
            return f"compare it with a {kind.__name__}"
        return None if str(parsed) == constant else f"write {str(parsed)!r}"
    return None
