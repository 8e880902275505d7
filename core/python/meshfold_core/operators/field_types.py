"""The field types of Python values, and the operations that expressions may apply to each type.

The engine sees JSON, in which a `Decimal`, a time or a `UUID` is a string. A *use* describes what an
expression does with a value. A use is allowed only if it gives the same result on the JSON form as it does in
Python.
"""

import dataclasses
import datetime
import enum
from collections.abc import Iterator, Mapping, Sequence
from decimal import Decimal
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    TypeAlias,
    Union,
    get_args,
    get_origin,
    get_type_hints,
    is_typeddict,
)
from uuid import UUID

import msgspec

__all__ = ("FREE_USES", "Use", "encoded_types", "field_type", "fields_of", "members", "refusal")

#: `presence`: whether it is there or None. `outline`: its length or its JSON. `same`: `distinct` compares it.
Use: TypeAlias = Literal[
    "presence", "outline", "same", "equal", "order", "key", "time", "text", "float", "arithmetic", "other"
]

#: The uses that are right for a list or a record, whatever it contains.
FREE_USES: Final = ("presence", "outline", "same", "text")
_FUNCTION: Final = "use a function, which receives the Python value"
#: The types that JSON does not have, each with its further uses and what to do otherwise.
#: A subclass comes first.
_ENCODED: Final[dict[type, tuple[tuple[Use, ...], str]]] = {
    Decimal: (("text", "float"), f"{_FUNCTION}, or .to_float() if a float is exact enough"),
    datetime.datetime: (("equal", "order", "time"), f"{_FUNCTION}, or .to_ns()"),
    datetime.date: (("equal", "order", "key", "text"), _FUNCTION),
    datetime.time: ((), _FUNCTION),
    datetime.timedelta: ((), _FUNCTION),
    UUID: (("equal", "order", "key", "text"), f"{_FUNCTION}, or .to_text()"),
    enum.Enum: (("equal", "key", "text"), _FUNCTION),
    bytes: ((), _FUNCTION),
}
_SCALARS: Final[tuple[type, ...]] = (str, int, float, NoneType, *_ENCODED)


def _encoded_as(kind: Any) -> type | None:
    """Return the entry of `_ENCODED` for a type. Enums of ints or strings behave like those."""
    if not isinstance(kind, type) or issubclass(kind, str | int | float):
        return None
    return next((base for base in _ENCODED if issubclass(kind, base)), None)


def refusal(kind: Any, use: Use) -> str | None:
    """Return what to do instead, if a type does not allow a use."""
    base = _encoded_as(kind)
    if base is None or use in ("presence", "same", *_ENCODED[base][0]):
        return None
    return _ENCODED[base][1]


def members(annotation: Any) -> list[Any]:
    """Return the members of a union without None, or else the type itself. Aliases and notes are removed."""
    origin = get_origin(annotation)
    if origin is Annotated:
        return members(get_args(annotation)[0])
    if origin in (Union, UnionType):
        return [member for part in get_args(annotation) for member in members(part)]
    if hasattr(annotation, "__supertype__"):
        return members(annotation.__supertype__)
    if getattr(annotation, "__module__", "") == "pydantic.types":
        name = getattr(annotation, "__name__", "")
        if name.endswith(("Datetime", "Date")):
            return [datetime.datetime if name.endswith("Datetime") else datetime.date]
    return [] if annotation is NoneType else [annotation]


def fields_of(kind: Any) -> Mapping[str, Any] | None:
    """Return the types of a record's fields by their names in JSON.
    None if it is not a record, or may have other fields.
    """
    try:
        if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
            config = kind.__struct_config__
            tag = {} if config.tag_field is None else {config.tag_field: Any}
            own = {field.encode_name: field.type for field in msgspec.structs.fields(kind)}
            return None if config.array_like else own | tag
        if hasattr(kind, "model_validate_json"):
            return _model_fields(kind)
        if isinstance(kind, type) and (dataclasses.is_dataclass(kind) or is_typeddict(kind)):
            return get_type_hints(kind)
    except NameError, TypeError:
        return None
    return None


def _model_fields(model: Any) -> Mapping[str, Any] | None:
    is_open = model.model_config.get("extra") == "allow" or model.__pydantic_root_model__
    if is_open or model.__pydantic_decorators__.model_serializers:
        return None
    computed = {name: field.return_type for name, field in model.model_computed_fields.items()}
    return {name: field.annotation for name, field in model.model_fields.items()} | computed


def field_type(kind: Any, step: str | int) -> Any:
    """Return the type of a field or an item of a type that is not a union. `Any` if it is not known.

    :raises LookupError: if the type has no such field
    """
    if (fields := fields_of(kind)) is not None:
        return fields[str(step)]
    origin = get_origin(kind) or kind
    parts = get_args(kind)
    if origin is Literal or (isinstance(origin, type) and issubclass(origin, _SCALARS)):
        raise LookupError(step)
    if not isinstance(origin, type):
        return Any
    if issubclass(origin, Mapping):
        return parts[1] if len(parts) == 2 else Any
    if not issubclass(origin, Sequence | set | frozenset):
        return Any
    if isinstance(step, str):
        raise LookupError(step)  # noqa: TRY004 - a list has no names
    if hasattr(origin, "_fields"):
        return [*get_type_hints(origin).values()][step]
    return Any if not parts else parts[step if origin is tuple and ... not in parts else 0]


def encoded_types(annotation: Any, seen: list[Any] | None = None) -> Iterator[type]:
    """Yield the types that JSON does not have, of a value and of all that it contains."""
    seen = [] if seen is None else seen
    for kind in members(annotation):
        if _encoded_as(kind) is not None:
            yield kind
        elif get_origin(kind) is Literal:
            yield from (type(choice) for choice in get_args(kind) if _encoded_as(type(choice)))
        elif kind not in seen:
            seen.append(kind)
            for part in (*get_args(kind), *(fields_of(kind) or {}).values()):
                yield from encoded_types(part, seen)
