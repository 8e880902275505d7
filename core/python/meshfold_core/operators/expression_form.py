"""Operations in the JSON form of expressions that the engine reads."""

from typing import Any, Final

__all__ = ("DEPTH_MAX", "apply", "operation_of")

#: How deeply operations may be nested.
DEPTH_MAX: Final = 64
#: Beyond this nesting depth, operations have the short form `[name, *args]`.
#: Otherwise a manifest could exceed 128 levels of JSON.
_LONG_LEVELS: Final = 32


def apply(name: str, *args: Any) -> Any:
    """Return the form of an operation or a function."""
    level = [*args]
    for _ in range(_LONG_LEVELS):
        operations = [operation for operation in map(operation_of, level) if operation is not None]
        if not operations:
            return {"op": name, "args": [*args]}
        level = [*{id(arg): arg for _, operands in operations for arg in operands}.values()]
    return [name, *args]


def operation_of(form: Any) -> tuple[str, list[Any]] | None:
    """Return the name and the operands of a form, or None if it is not an operation."""
    if isinstance(form, list):
        return form[0], form[1:]
    return (form["op"], form["args"]) if isinstance(form, dict) and "op" in form else None
