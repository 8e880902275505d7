"""Type-preserving serialization of the state of Python functions.

The format is MessagePack. Values that MessagePack cannot represent exactly are lists:
the name of the type, then its parts.
"""

import dataclasses
import datetime
import enum
import functools
import inspect
from annotationlib import Format
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Mapping
from decimal import Decimal
from fractions import Fraction
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec

from meshfold_core.operators.record_classes import (
    CLASSES_MAX,
    find_class,
    has_only_fields,
    is_declared,
    is_passive,
    without_constructor,
)
from meshfold_core.record_codec import Codec

__all__ = ("load_state", "save_keyed_states", "save_state")

#: First byte of every saved state. Neither MessagePack nor UTF-8 text begins with it.
_MARK: Final = b"\xc1"
_PLAIN: Final = (type(None), bool, float, str, bytes)
#: Beside the fields of a pydantic model: its private attributes, and the names of the fields that were set.
_PRIVATE: Final = "__private__"
_GIVEN: Final = "__given__"
#: The factories of a `defaultdict` that can be restored.
_FACTORIES: Final[dict[str, Any]] = {kind.__name__: kind for kind in (int, float, str, list, dict, set)}
_VALUE: Final = Codec("operator.function_state", object)


def _of_pairs(kind: Callable[..., Any]) -> tuple[Callable[[Any], Any], Callable[..., Any]]:
    def parts(value: Mapping[Any, Any]) -> list[Any]:
        return [part for pair in value.items() for part in pair]

    return parts, lambda *parts: kind(dict(zip(parts[::2], parts[1::2], strict=True)))


def _of_items(kind: Callable[..., Any]) -> tuple[Callable[[Any], Any], Callable[..., Any]]:
    return list, lambda *items: kind(items)


def _clock_parts(value: datetime.datetime | datetime.time) -> tuple[Any, ...]:
    return value.hour, value.minute, value.second, value.microsecond, value.tzinfo, value.fold


#: For each type: a function that splits a value into parts, and one that makes the value from them.
_FORMS: Final[dict[type, tuple[Callable[[Any], Any], Callable[..., Any]]]] = {
    **{kind: _of_items(kind) for kind in (list, tuple, set, frozenset)},
    **{kind: _of_pairs(kind) for kind in (dict, OrderedDict, Counter)},
    defaultdict: (
        lambda value: (
            None if value.default_factory is None else value.default_factory.__name__,
            dict(value),
        ),
        lambda factory, items: defaultdict(None if factory is None else _FACTORIES[factory], items),
    ),
    deque: (lambda value: (value.maxlen, list(value)), lambda most, items: deque(items, most)),
    int: (lambda value: (hex(value),), lambda text: int(text, 16)),
    bytearray: (lambda value: (bytes(value),), bytearray),
    complex: (lambda value: (value.real, value.imag), complex),
    Decimal: (lambda value: (str(value),), Decimal),
    Fraction: (lambda value: (value.numerator, value.denominator), Fraction),
    UUID: (lambda value: (str(value),), UUID),
    datetime.date: (lambda value: (value.year, value.month, value.day), datetime.date),
    datetime.time: (_clock_parts, lambda *parts: datetime.time(*parts[:5], fold=parts[5])),
    datetime.datetime: (
        lambda value: (value.year, value.month, value.day, *_clock_parts(value)),
        lambda *parts: datetime.datetime(*parts[:8], fold=parts[8]),
    ),
    datetime.timedelta: (lambda value: (value.days, value.seconds, value.microseconds), datetime.timedelta),
    datetime.timezone: (lambda value: (value.utcoffset(None),), datetime.timezone),
    ZoneInfo: (lambda value: (value.key,), ZoneInfo),
}
_BY_NAME: Final = {kind.__name__: make for kind, (_, make) in _FORMS.items()}


def save_state(value: Any, own: type) -> bytes:
    """Return a value as bytes.

    :param own: the type of the initial state. `load_state` needs the same type
    :raises TypeError: if a part of the value could not be restored with the same type
    """
    try:
        return _MARK + _VALUE.encode(_parts(value, own))
    except RecursionError:
        raise TypeError("it contains itself") from None


def save_keyed_states(
    removed: list[str | None] | None, states: Mapping[str | None, Any], own: type, *, begins_round: bool
) -> tuple[bytes, dict[str | None, int]]:
    """Return `save_state` of the other arguments as a tuple, and the bytes of each key in it.

    It raises the errors of `save_state`.
    """
    rows: list[object] = ["dict"]
    sizes: dict[str | None, int] = {}
    try:
        for key, state in states.items():
            data = _VALUE.encode(_parts(state, own))
            rows += key, msgspec.Raw(data)
            sizes[key] = len(key or "") + 1 + len(data)
    except RecursionError:
        raise TypeError("it contains itself") from None
    return _MARK + _VALUE.encode(["tuple", _parts(removed, own), rows, *[True] * begins_round]), sizes


def load_state(data: bytes, own: type) -> Any:
    """Return the value that `save_state` saved.

    A record may have gained fields with defaults, or lost fields, but not both:
    that is how a renamed field looks. Only the constructors of the classes that `own` or a schema refers to
    are called. The module of a record is never imported.

    :raises ValueError: if the bytes are not a saved state,
        or one of its classes no longer exists or has changed otherwise
    """
    if data[:1] != _MARK:
        raise ValueError("the bytes were not saved by a stateful function")
    try:
        return _value(_VALUE.decode(data[1:]), own)
    except (msgspec.MsgspecError, LookupError, TypeError, AttributeError, RecursionError) as error:
        raise ValueError(str(error)) from error


def _record_fields(value: Any) -> dict[str, Any]:
    kind: Any = type(value)
    if isinstance(value, enum.Enum):
        return {"": value.name or str(value.value)}
    if dataclasses.is_dataclass(value):
        _check_constructor(kind)
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, msgspec.Struct):
        return {field: getattr(value, field) for field in value.__struct_fields__}
    if isinstance(value, tuple) and (names := getattr(value, "_fields", None)):
        return dict(zip(names, value, strict=True))
    if hasattr(kind, "model_construct"):
        return _model_fields(value)
    raise TypeError(f"a {kind.__qualname__} cannot be restored")


def _parts(value: Any, own: type) -> Any:
    kind: Any = type(value)
    if kind in _PLAIN or (kind is int and -(1 << 63) <= value < 1 << 63):
        return value
    if kind is defaultdict and value.default_factory not in (None, *_FACTORIES.values()):
        raise TypeError(f"a defaultdict of {value.default_factory} cannot be restored")
    if kind.__name__ == "TzInfo" and isinstance(value, datetime.tzinfo):
        # pydantic has its own class for a fixed offset.
        return ["timezone", _parts(value.utcoffset(None), own)]
    if kind in _FORMS:
        return [kind.__name__, *(_parts(part, own) for part in _FORMS[kind][0](value))]
    if kind.__module__ == "numpy" and hasattr(value, "dtype"):
        if value.dtype.hasobject or value.dtype.names:
            raise TypeError(f"a NumPy array of {value.dtype} cannot be restored")
        return ["numpy", value.dtype.str, kind.__name__ == "ndarray", list(value.shape), value.tobytes()]
    name = "" if kind is own else f"{kind.__module__}:{kind.__qualname__}"
    fields = _record_fields(value)
    if find_class(name, own) is not kind:
        raise TypeError(
            f"{kind.__qualname__} is not defined at the top level of a module, so it cannot be restored"
        )
    is_complete = not dataclasses.is_dataclass(value) or has_only_fields(value, fields)
    if not (is_complete and is_passive(kind)) and not is_declared(type(value), own):
        raise TypeError(_undeclared(type(value)))
    return ["record", name, *(part for field, item in fields.items() for part in (field, _parts(item, own)))]


def _undeclared(kind: type) -> str:
    return (
        f"a {kind.__qualname__} cannot be restored without running its code, and neither the initial state"
        " nor a schema refers to it; annotate a field of the state with it, or use a plain dataclass"
    )


@functools.lru_cache(maxsize=CLASSES_MAX)
def _check_constructor(kind: Any) -> None:
    """Raise `TypeError` if a dataclass cannot be made from its fields alone, as when it has an `InitVar`."""
    arguments = {field.name: None for field in dataclasses.fields(kind) if field.init}
    try:
        inspect.signature(kind, annotation_format=Format.FORWARDREF).bind(**arguments)
    except TypeError as error:
        raise TypeError(f"a {kind.__qualname__} cannot be restored from its fields: {error}") from None


def _model_fields(model: Any) -> dict[str, Any]:
    """The fields of a pydantic model, its private attributes, and the names of the fields that were given."""
    return {**dict(model), _PRIVATE: model.__pydantic_private__, _GIVEN: sorted(model.model_fields_set)}


def _value(parts: Any, own: type) -> Any:
    if not isinstance(parts, list):
        return parts
    name, *rest = parts
    if name == "numpy":
        import numpy as np

        dtype, array, shape, data = rest
        restored = np.frombuffer(data, dtype).reshape(shape).copy()
        return restored if array else restored[()]
    if name != "record":
        return _BY_NAME[name](*(_value(part, own) for part in rest))
    kind: Any = find_class(rest[0], own)
    fields = {field: _value(item, own) for field, item in zip(rest[1::2], rest[2::2], strict=True)}
    if kind is None:
        raise ValueError(f"the class {rest[0]} does not exist or its module is not imported")
    return _record(kind, fields, is_declared(kind, own))


def _record(kind: Any, fields: dict[str, Any], may_construct: bool) -> Any:
    if not (may_construct or is_passive(kind)):
        raise ValueError(_undeclared(kind))
    if issubclass(kind, enum.Enum):
        return _member(kind, fields[""])
    if hasattr(kind, "model_construct"):
        return _model(kind, fields)
    if hasattr(kind, "__struct_fields__"):
        return kind(**_fitted(kind, fields, kind.__struct_fields__))
    if not dataclasses.is_dataclass(kind):
        fields = _fitted(kind, fields, kind._fields)
        return kind(**fields) if may_construct else without_constructor(kind, fields)
    fields = _fitted(kind, fields, [field.name for field in dataclasses.fields(kind)])
    if not may_construct:
        return without_constructor(kind, fields)
    make: Any = kind
    made = make(
        **{
            field.name: fields[field.name]
            for field in dataclasses.fields(kind)
            if field.init and field.name in fields
        }
    )
    for field, item in fields.items():
        # Restores the saved value even if `__post_init__` computed another one.
        object.__setattr__(made, field, item)
    return made


def _member(kind: Any, name: str) -> Any:
    """Return the member of an enum. Flags are joined by `|`, and bits without a name are a number."""
    members = kind.__members__
    if name in members or not issubclass(kind, enum.Flag):
        return members[name]
    bits = 0
    for part in name.split("|"):
        bits |= members[part].value if part.isidentifier() else int(part, 0)
    return kind(bits)


def _fitted(kind: Any, saved: dict[str, Any], names: Collection[str]) -> dict[str, Any]:
    """Return the saved fields that a class still has. Another version of the program may have saved more."""
    removed = [name for name in saved if name not in names]
    added = [name for name in names if name not in saved]
    if removed and added:
        raise ValueError(
            f"{kind.__qualname__} was saved with {', '.join(removed)}, and now has {', '.join(added)} instead"
        )
    return {name: item for name, item in saved.items() if name in names}


def _model(kind: Any, fields: dict[str, Any]) -> Any:
    """Return a pydantic model. Fields and private attributes that were not saved get their defaults."""
    private: dict[str, Any] = fields.pop(_PRIVATE, None) or {}
    given = set(fields.pop(_GIVEN, None) or ())
    for name, field in kind.model_fields.items():
        if field.is_required() and name not in fields:
            raise ValueError(f"{kind.__qualname__} was saved without {name}, which has no default")
    if kind.model_config.get("extra") != "allow":
        fields = _fitted(kind, fields, kind.model_fields)
        given &= fields.keys()
    model = kind.model_construct(_fields_set=given, **fields)
    if model.__pydantic_private__ is not None:
        model.__pydantic_private__.update(private)
    return model
