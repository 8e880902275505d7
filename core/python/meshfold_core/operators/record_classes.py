"""Decides which classes a saved state may name, and which of their code may run when it is restored.

A saved state can come from another node. Only the classes that the type of the state or of a schema
refers to are constructed. Any other record is restored from its fields alone.
"""

import dataclasses
import enum
import functools
import inspect
import sys
from typing import Any, Final

import msgspec

from meshfold_core.schema.value_classes import classes_in, is_value_class

__all__ = ("find_class", "has_only_fields", "is_declared", "is_passive", "without_constructor")

#: The classes for which each result is cached.
CLASSES_MAX: Final = 256


def find_class(name: str, own: type) -> type | None:
    """Return the class of a record: that of the initial state, or one of an imported module."""
    if not name:
        return own
    module, _, path = name.partition(":")
    target: Any = sys.modules.get(module)
    try:
        for step in path.split("."):
            # `getattr` would let a module import its attributes on demand.
            target = object.__getattribute__(target, "__dict__")[step]
    except AttributeError, KeyError:
        return None
    return target if _is_record(target) else None


def _is_record(kind: Any) -> bool:
    if not issubclass(type(kind), type):
        return False
    return issubclass(kind, enum.Enum | msgspec.Struct | tuple) or any(
        "__dataclass_fields__" in vars(base) or "model_construct" in vars(base) for base in kind.__mro__
    )


def is_declared(kind: type, own: type) -> bool:
    """Return whether the type of a state, or that of a schema, refers to a class."""
    return kind is own or is_value_class(kind) or kind in _classes_of_state(own)


@functools.lru_cache(maxsize=CLASSES_MAX)
def _classes_of_state(own: Any) -> frozenset[type]:
    return classes_in(own)


@functools.lru_cache(maxsize=CLASSES_MAX)
def is_passive(kind: Any) -> bool:
    """Return whether instances can be made and freed without passing their fields to code of the class."""
    if hasattr(kind, "__del__"):
        return False
    if issubclass(kind, msgspec.Struct):
        return not hasattr(kind, "__post_init__")
    if hasattr(kind, "model_construct"):
        module: str = inspect.unwrap(kind.model_post_init).__module__
        return module.partition(".")[0] == "pydantic"
    return not dataclasses.is_dataclass(kind) or kind.__new__ is object.__new__


def has_only_fields(record: Any, fields: dict[str, Any]) -> bool:
    """Return whether a dataclass has no other attributes, which only its constructor could restore."""
    others = getattr(record, "__dict__", fields).keys() - fields.keys()
    return all(
        name.startswith("__") or isinstance(getattr(type(record), name, None), functools.cached_property)
        for name in others
    )


def without_constructor(kind: Any, fields: dict[str, Any]) -> Any:
    """Return a dataclass or a named tuple. Missing fields get their defaults.

    :raises ValueError: if a missing field has no default
    """
    if issubclass(kind, tuple):
        named: Any = kind
        values = named._field_defaults | fields
        return tuple.__new__(named, [_required(named, values, name) for name in named._fields])
    made = object.__new__(kind)
    for field in dataclasses.fields(kind):
        if field.name not in fields and field.default_factory is not dataclasses.MISSING:
            value = field.default_factory()
        elif field.default is not dataclasses.MISSING:
            value = fields.get(field.name, field.default)
        else:
            value = _required(kind, fields, field.name)
        object.__setattr__(made, field.name, value)
    return made


def _required(kind: type, fields: dict[str, Any], name: str) -> Any:
    if name not in fields:
        raise ValueError(f"{kind.__qualname__} was saved without {name}, which has no default")
    return fields[name]
