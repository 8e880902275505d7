"""Views, which expose parts of a function's result to later expressions.

The engine cannot inspect a Python object, so the required parts are extracted when the function returns
(`core/src/value/object.rs`). The result's type is known only at that point, so an unsupported operation fails
that event.
"""

import dataclasses
import datetime
import enum
from collections.abc import Iterator, Mapping, Sequence
from decimal import Decimal
from typing import Any, Final, TypeAlias
from uuid import UUID

import msgspec

from meshfold_core.durations import unbounded_ns
from meshfold_core.model.keys import plain_key
from meshfold_core.operators.field_types import FREE_USES, Use, refusal
from meshfold_native import plain_scalar

__all__ = ("FieldPath", "View", "part_at", "path_text")

FieldPath: TypeAlias = tuple[str | int, ...]

_NATIVE: Final = frozenset((float, int, str, bool, bytes, type(None)))


def path_text(path: FieldPath) -> str:
    """Return a path as a program writes it."""
    return f"field({', '.join(map(repr, path))})" if path else "value"


def part_at(path: FieldPath, value: Any) -> Any:
    """Return a field or an item of a Python value.

    :raises LookupError: if it is not there
    """
    try:
        for step in path:
            value = _step(value, step)
    except LookupError, AttributeError, TypeError:
        raise LookupError(f"{path_text(path)} is missing") from None
    return value


def _step(value: Any, step: str | int) -> Any:
    if type(value) is dict or isinstance(step, int) or isinstance(value, Mapping):
        return value[step]
    renamed = getattr(value, "__struct_encode_fields__", ())
    return getattr(value, value.__struct_fields__[renamed.index(step)] if step in renamed else step)


class View:
    """What expressions read of the results of one function."""

    def __init__(self) -> None:
        self.uses: dict[FieldPath, list[Use]] = {}

    def __call__(self, value: Any) -> list[tuple[FieldPath, Any, bool]]:
        """Return each part that is there, with its path and whether it is JSON.

        :raises TypeError: if the type of a part does not allow its use
        """
        parts: list[tuple[FieldPath, Any, bool]] = []
        for path, uses in self.uses.items():
            try:
                part = part_at(path, value)
            except LookupError:
                continue
            if type(part) in _NATIVE:
                parts.append((path, part, False))
            elif (converted := _converted(path, part, uses)) is not None:
                parts.append((path, *converted))
        return parts


def _converted(path: FieldPath, part: Any, uses: list[Use]) -> tuple[Any, bool] | None:
    if uses == ["presence"]:
        return b"{}", True
    _check(path, type(part), uses)
    if (scalar := plain_scalar(part)) is not None:
        return scalar, False
    if isinstance(part, datetime.datetime) and (part.tzinfo is not None or uses != ["same"]):
        return unbounded_ns(part, path_text(path)), False
    if isinstance(part, enum.Enum | UUID | Decimal | datetime.date):
        plain = plain_key(part)
        return plain if type(plain) in _NATIVE else str(plain), False
    try:
        if any(use not in FREE_USES for use in uses):
            for inner in _contents(part):
                _check(path, type(inner), ["other"])
        return _ENCODER.encode(part), True
    except TypeError:
        # `distinct` then compares the objects themselves.
        if uses == ["same"]:
            return None
        raise


def _check(path: FieldPath, kind: type, uses: list[Use]) -> None:
    for use in uses:
        if (fix := refusal(kind, use)) is not None:
            raise TypeError(
                f"an expression cannot apply this operation to the {kind.__name__} in {path_text(path)}:"
                f" {fix}"
            )


def _contents(value: Any) -> Iterator[Any]:
    """Yield all that a list or a record contains, at any depth."""
    inner: Any = ()
    if isinstance(value, Mapping):
        inner = value.values()
    elif isinstance(value, Sequence | set | frozenset) and not isinstance(value, str | bytes):
        inner = value
    elif isinstance(value, msgspec.Struct):
        inner = msgspec.structs.astuple(value)
    elif dataclasses.is_dataclass(value):
        inner = [getattr(value, field.name) for field in dataclasses.fields(value)]
    elif (dump := getattr(value, "model_dump", None)) is not None:
        inner = dump().values()
    for item in inner:
        yield item
        yield from _contents(item)


def _builtin(value: Any) -> Any:
    if hasattr(value, "model_dump"):
        return value.model_dump()
    if hasattr(value, "tolist"):
        return value.tolist()
    raise TypeError(f"an expression cannot read a {type(value).__name__}")


_ENCODER: Final = msgspec.json.Encoder(enc_hook=_builtin)
