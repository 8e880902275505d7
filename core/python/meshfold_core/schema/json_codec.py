"""The JSON codec for dataclasses, msgspec structs, typed dicts and pydantic models.

Invariant: writers and readers apply the same strict check before a library parses the bytes (`check_json`,
native): UTF-8, no duplicate keys, depth at most 128, ints within 64 bits, finite numbers. Values that JSON
would silently change, such as NaN to null, are rejected when they are published. Published JSON has exactly
the fields of the declared type, even if the value has a subclass.
"""

import contextlib
import dataclasses
import math
from collections.abc import Callable, Iterator
from typing import Any, get_args, get_type_hints, is_typeddict

import msgspec

from meshfold_core.errors import SchemaMismatch
from meshfold_core.schema.codec import CODEC_ERRORS, Codec, Rows, finite, one_line
from meshfold_core.schema.exact_types import Description, FlatField, exact_type, flat_fields
from meshfold_core.schema.json_shape import Shape, alternatives, normal_form
from meshfold_core.schema.shape_type import type_of_shape
from meshfold_core.schema.value_classes import add_value_type
from meshfold_native import RecordCodec, check_json, plain_scalar

__all__ = ("JsonCodec", "json_codec", "untyped_json", "validated_json")


class JsonCodec:
    """The encoder, decoder and shape of one type.

    :param given: the JSON Schema that the type's library makes; without a type, the normal form itself
    :param exact: describes the values that need no check after `write`
    :param flat: describes the JSON that needs no `read` to be known as valid
    :param writes_subclasses: whether `write` includes the fields that a subclass of the type adds
    """

    def __init__(
        self,
        declared: Any,
        given: Shape,
        write: Callable[[Any], bytes],
        read: Callable[[bytes], Any],
        builtins: Callable[[Any], Any],
        exact: Description | None = None,
        *,
        flat: list[FlatField] | None = None,
        writes_subclasses: bool = True,
    ) -> None:
        self._writes_subclasses = writes_subclasses
        #: the fast path that routes try first. It falls back to `encode` and `decode` for unusual values and
        #: all errors
        self.records = RecordCodec(exact, write, read, flat)
        self.shape = given if declared is None else normal_form(given)
        #: whether the type rejects a field that it does not have
        self.is_closed = declared is not None and _is_closed(given)
        #: the Python type; None if only the shape is known
        self.declared = declared
        add_value_type(declared)
        #: the class of all values; None if only the decoder can check them
        self._of = of = _class_of(declared)
        self._write = write
        self._read = read
        self._builtins = builtins
        # Without a Python type the JSON Schema is not examined, so any null is treated as a possible NaN.
        self._null_hides = of is None or _null_may_hide_a_number(self.shape)

    def __reduce__(self) -> tuple[Any, ...]:
        if self.declared is not None:
            return json_codec, (self.declared,)
        return untyped_json if self._read is msgspec.json.decode else validated_json, (self.shape,)

    def datetime_fields(self) -> list[str]:
        """Return the fields of a record that hold a `datetime`, and that msgspec describes as any text."""
        if self.declared is None or _has_model(self.declared, set()):
            return []
        times = (msgspec.inspect.DateTimeType, msgspec.inspect.NoneType)
        return [
            field.encode_name
            for field in getattr(msgspec.inspect.type_info(self.declared), "fields", ())
            if all(isinstance(member, times) for member in getattr(field.type, "types", [field.type]))
        ]

    def encode(self, value: Any) -> bytes:
        """Return the value as compact JSON that `decode` accepts."""
        if self._of is not None and not isinstance(value, self._of):
            raise TypeError(f"expected {self._of.__name__}, got {type(value).__name__}")
        data = self._write(value)
        if self._null_hides and b"null" in data:
            _reject_nonfinite(self._builtins(value))
        check_json(data)
        # This rejects a value that a reader could not decode.
        decoded = self._read(data)
        return self._write(decoded) if self._writes_subclasses else data

    def decode(self, data: bytes) -> Any:
        """Apply the strict check, then return the value."""
        check_json(data)
        return self._read(data)

    def adapt(self, data: bytes, writer: Codec) -> bytes:
        """Add the defaults of new fields, and omit those that this type does not have."""
        if self.is_closed:
            data = _ENCODER.encode(_known_fields(_plain_json(data), self.shape, self.shape))
        return self._write(self.decode(data))

    def rows(self, values: Any) -> Rows | None:
        """Return None, because values are encoded one by one."""
        return None

    def plain(self, value: Any) -> Any:
        """Return the value as dicts and lists."""
        return finite(self._builtins(value))


def json_codec(of: Any) -> Codec:
    """Create the codec of a type. pydantic encodes the types that have one of its models,
    and msgspec all other types.

    :raises SchemaMismatch: if the type has no JSON form, or one that lacks a field
    """
    if _has_model(of, set()):
        return _pydantic(of)
    try:
        decoder = msgspec.json.Decoder(of)
        shape = msgspec.json.schema(of)
    except (TypeError, msgspec.MsgspecError) as error:
        raise SchemaMismatch(
            f"{of!r} has no JSON shape: {one_line(error)}",
            fix="use a dataclass, a msgspec.Struct, a TypedDict or a pydantic model",
            expected="a structured type",
            found=repr(of),
        ) from None
    if omitted := list(_omitted_defaults(msgspec.inspect.type_info(of), set())):
        raise SchemaMismatch(
            f"{', '.join(omitted[:8])} would be omitted from the JSON, and be null in tables and exports",
            fix="remove omit_defaults=True, or use None as the default",
            expected="fields that are written",
            found=repr(of),
        )
    return JsonCodec(
        of, shape, _ENCODER.encode, decoder.decode, _builtins, exact_type(of), flat=flat_fields(of)
    )


def _omitted_defaults(part: object, seen: set[int]) -> Iterator[str]:
    """Yield the fields with a default other than None that `omit_defaults` omits,
    in a part of a `type_info`.
    """
    if id(part) in seen:
        return
    seen.add(id(part))
    if isinstance(part, msgspec.inspect.StructType) and part.cls.__struct_config__.omit_defaults:
        for field in msgspec.structs.fields(part.cls):
            if not (field.required or field.default is None or field.default is msgspec.UNSET):
                yield f"{part.cls.__name__}.{field.name}"
    if isinstance(part, msgspec.inspect.Type | msgspec.inspect.Field):
        part = msgspec.structs.astuple(part)
    for inner in part if isinstance(part, tuple) else ():
        yield from _omitted_defaults(inner, seen)


def untyped_json(shape: dict[str, Any]) -> Codec:
    """Return the codec of a JSON Schema without its Python type. Values are dicts and lists."""
    return JsonCodec(None, shape, _ENCODER.encode, msgspec.json.decode, _builtins)


def validated_json(shape: dict[str, Any]) -> Codec:
    """Like `untyped_json`, but the codec rejects values that do not have the shape.

    :raises SchemaMismatch: if the shape is malformed
    """
    try:
        validator = msgspec.json.Decoder(type_of_shape(shape))
    except CODEC_ERRORS as error:
        raise SchemaMismatch(f"not a valid JSON shape: {one_line(error)}") from None

    def read(data: bytes) -> Any:
        validator.decode(data)
        return msgspec.json.decode(data)

    return JsonCodec(None, shape, _ENCODER.encode, read, _builtins, flat=flat_fields(validator.type))


def _has_model(kind: Any, seen: set[object]) -> bool:
    """Return whether a type is a pydantic model, or has one among its items, members or fields."""
    if hasattr(kind, "model_validate_json"):
        return True
    parts = list(get_args(kind))
    if (dataclasses.is_dataclass(kind) or is_typeddict(kind)) and kind not in seen:
        seen.add(kind)
        # msgspec says what is wrong with an annotation that cannot be resolved.
        with contextlib.suppress(NameError, TypeError):
            parts += get_type_hints(kind).values()
    return any(_has_model(part, seen) for part in parts)


def _pydantic(of: Any) -> Codec:
    from meshfold_core.schema.pydantic_model import (
        adapter_of,
        json_schema,
        may_write_subclasses,
        unwritten,
        write_json,
    )

    name = getattr(of, "__name__", repr(of))
    lost = list(unwritten(of, name))
    if lost:
        raise SchemaMismatch(
            f"{name} does not keep all its fields as JSON: {'; '.join(lost[:8])}",
            fix="use plain types on an encrypted route, or give the field a serializer",
            expected="fields that are written",
            found=name,
        )
    adapter = adapter_of(of)
    return JsonCodec(
        of,
        json_schema(adapter),
        lambda value: write_json(adapter, value),
        lambda data: adapter.validate_json(data, strict=True, by_alias=False, by_name=True),
        lambda value: adapter.dump_python(value, warnings=False, by_alias=False),
        writes_subclasses=may_write_subclasses(adapter),
    )


def _class_of(of: Any) -> type | None:
    """Return the type if `isinstance` accepts it.

    None for `Any`, `list[int]` or a `TypedDict`, which only the decoder can check.
    """
    try:
        isinstance(None, of)
    except TypeError:
        return None
    return of if isinstance(of, type) else None


def _plain_scalar(value: Any) -> Any:
    """Convert a NumPy scalar to a Python number. msgspec calls this for types it does not know."""
    scalar = plain_scalar(value)
    if scalar is None:
        raise TypeError(f"a {type(value).__name__} has no JSON form")
    return scalar


_ENCODER = msgspec.json.Encoder(enc_hook=_plain_scalar)


def _builtins(value: Any) -> Any:
    return msgspec.to_builtins(value, enc_hook=_plain_scalar)


def _null_may_hide_a_number(shape: Any) -> bool:
    """Return whether the JSON Schema allows null where a NaN may occur. The libraries write NaN as null."""
    if isinstance(shape, list):
        return any(_null_may_hide_a_number(item) for item in shape)
    if not isinstance(shape, dict):
        return False
    kinds = {item.get("type") for item in shape.get("anyOf", ()) if isinstance(item, dict)}
    if isinstance(shape.get("type"), list):
        kinds |= set(shape["type"])
    if "null" in kinds and "number" in kinds:
        return True
    # A schema without a type allows everything, including floats and null.
    anything = not shape.keys() - {"default"}
    loose = shape.get("type") == "object" and not shape.keys() & {"properties", "additionalProperties"}
    loose = loose or (shape.get("type") == "array" and not shape.keys() & {"items", "prefixItems"})
    return (
        anything
        or loose
        or any(
            _null_may_hide_a_number(item)
            for key, item in shape.items()
            if key not in ("default", "enum", "const")
        )
    )


def _reject_nonfinite(value: Any) -> None:
    if isinstance(value, float) and not math.isfinite(value):
        raise ValueError("JSON has no NaN and no infinity")
    if isinstance(value, dict):
        for item in value.values():
            _reject_nonfinite(item)
    elif isinstance(value, list | tuple | set | frozenset):
        for item in value:
            _reject_nonfinite(item)


def _is_closed(node: Any) -> bool:
    if isinstance(node, dict):
        return node.get("additionalProperties") is False or any(map(_is_closed, node.values()))
    return isinstance(node, list) and any(map(_is_closed, node))


def _plain_json(data: bytes) -> Any:
    check_json(data)
    return msgspec.json.decode(data)


def _known_fields(value: Any, shape: Shape, root: Shape) -> Any:
    """Return plain JSON data without the fields that the records of a shape do not have."""
    if not isinstance(value, dict | list):
        return value
    kind = "object" if isinstance(value, dict) else "array"
    members = [member for member in alternatives(shape, root) if member.get("type") == kind]
    if not members:
        return value
    if isinstance(value, list):
        items = members[0].get("prefixItems") or [members[0].get("items", {})] * len(value)
        return [_known_fields(item, part, root) for item, part in zip(value, items, strict=False)]
    record = max(members, key=lambda member: _likeness(value, member))
    of_any_key = dict.fromkeys(value, record.get("additionalProperties", {}))
    fields: dict[str, Any] = record.get("properties", of_any_key)
    return {name: _known_fields(item, fields[name], root) for name, item in value.items() if name in fields}


def _likeness(value: dict[str, Any], record: Shape) -> tuple[bool, int]:
    """Rank a member of a union: whether the value has its tags and required fields,
    and how many of its fields.
    """
    fields = record.get("properties", {})
    shared = value.keys() & fields.keys()
    has_tags = all(value[name] in fields[name]["enum"] for name in shared if "enum" in fields[name])
    return has_tags and value.keys() >= set(record.get("required", ())), len(shared)
