"""Exact type descriptions for the fast path in `native/src/records.rs`.

The native code checks that a value has exactly the described type. For such a value, msgspec writes JSON that
passes `check_json` and decodes to an equal value. A type for which this is not guaranteed has no description:
one with constraints, with `__post_init__`, or with untyped parts.
"""

import dataclasses
import datetime
import enum
from typing import Any, Final, TypeAlias
from uuid import UUID

from msgspec import inspect

__all__ = ("Description", "FlatField", "exact_type", "flat_fields")

#: A kind, and what that kind needs.
Description: TypeAlias = tuple[str, Any]
#: The name of a field in JSON, its type in JSON Schema, and whether it may be null.
FlatField: TypeAlias = tuple[str, str, bool]

#: Types that are nested more deeply, or that contain themselves, have no description.
DEPTH_MAX: Final = 8
_LEAVES: Final[list[tuple[inspect.Type, Description]]] = [
    (inspect.IntType(), ("int", None)),
    (inspect.FloatType(), ("float", None)),
    (inspect.StrType(), ("class", str)),
    (inspect.BoolType(), ("class", bool)),
    (inspect.NoneType(), ("class", type(None))),
    (inspect.BytesType(), ("class", bytes)),
    (inspect.DateTimeType(), ("class", datetime.datetime)),
    (inspect.DateType(), ("class", datetime.date)),
    (inspect.UUIDType(), ("class", UUID)),
]
_SCALARS: Final[list[tuple[inspect.Type, str]]] = [
    (inspect.IntType(), "integer"),
    (inspect.FloatType(), "number"),
    (inspect.StrType(), "string"),
    (inspect.BoolType(), "boolean"),
]


class _NotExact(Exception):
    pass


def exact_type(declared: Any) -> Description | None:
    """Return the description of a type that msgspec supports, if it has one."""
    try:
        return _describe(inspect.type_info(declared), ())
    except _NotExact:
        return None


def flat_fields(declared: Any) -> list[FlatField] | None:
    """Return the fields of a record, if msgspec accepts any JSON object that has them with their types."""
    info = inspect.type_info(declared)
    if not isinstance(info, inspect.DataclassType | inspect.StructType | inspect.TypedDictType):
        return None
    if not _is_plain(info) or (isinstance(info, inspect.StructType) and (info.array_like or info.tag_field)):
        return None
    fields: list[FlatField] = []
    for field in info.fields:
        members = field.type.types if isinstance(field.type, inspect.UnionType) else (field.type,)
        kinds = [kind for scalar, kind in _SCALARS if scalar in members]
        if not kinds:
            return None
        fields.append((field.encode_name, kinds[0], inspect.NoneType() in members))
    return fields


def _describe(info: inspect.Type, outer: tuple[inspect.Type, ...]) -> Description:  # noqa: C901 - one case for each type
    if len(outer) > DEPTH_MAX or any(info is other for other in outer):
        raise _NotExact
    path = (*outer, info)
    match info:
        case inspect.Metadata():
            return _describe(info.type, path)
        case inspect.UnionType():
            return "union", [_describe(member, path) for member in info.types]
        case inspect.ListType(min_length=None, max_length=None):
            return "list", _describe(info.item_type, path)
        case inspect.DictType(min_length=None, max_length=None) if info.key_type == inspect.StrType():
            return "dict", _describe(info.value_type, path)
        case inspect.TupleType():
            return "tuple", [_describe(item, path) for item in info.item_types]
        case inspect.EnumType() if not issubclass(info.cls, enum.Flag):
            return "class", info.cls
        case inspect.DataclassType() | inspect.StructType() if _is_plain(info):
            fields = {field.name: _describe(field.type, path) for field in info.fields}
            if not dataclasses.is_dataclass(info.cls):
                return "record", (info.cls, list(fields.items()))
            # msgspec lists the fields with a default last, but writes all in the order of their declaration.
            names = [field.name for field in dataclasses.fields(info.cls)]
            return "dataclass", (info.cls, [(name, fields[name]) for name in names])
        case _:
            for leaf, description in _LEAVES:
                if type(info) is type(leaf) and info == leaf:
                    return description
            raise _NotExact


def _is_plain(record: inspect.DataclassType | inspect.StructType | inspect.TypedDictType) -> bool:
    """Whether it runs no code when it is decoded, and has no private fields."""
    has_private = any(field.name.startswith("_") for field in record.fields)
    return not hasattr(record.cls, "__post_init__") and not has_private
