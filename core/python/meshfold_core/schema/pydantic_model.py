"""Support for pydantic models: their JSON Schema, and the fields that pydantic does not serialize.

Both are determined when the schema is created, except for the contents of fields of type `Any`.
"""

import dataclasses
from collections.abc import Iterator
from typing import Annotated, Any, Final, get_args, get_origin, get_type_hints, is_typeddict

from pydantic import (
    BaseModel,
    PlainSerializer,
    PydanticUserError,
    Secret,
    SecretBytes,
    SecretStr,
    TypeAdapter,
    WrapSerializer,
)
from pydantic.json_schema import GenerateJsonSchema

from meshfold_core.errors import SchemaMismatch

__all__ = ("adapter_of", "json_schema", "may_write_subclasses", "unwritten", "write_json")

_MASK: Final = b'"**********"'


class _Generator(GenerateJsonSchema):
    def decimal_schema(self, schema: Any) -> dict[str, Any]:
        """Describe a decimal as it is written. pydantic's own description differs between its versions."""
        return {"type": "string", "format": "decimal"}

    def model_fields_schema(self, schema: Any) -> dict[str, Any]:
        """Add the computed fields as optional ones, because they are written, and so belong in tables."""
        described = super().model_fields_schema(schema)
        for field in schema.get("computed_fields", ()):
            described["properties"][field["property_name"]] = self.generate_inner(field["return_schema"])
        return described


def adapter_of(kind: Any) -> TypeAdapter[Any]:
    """Return pydantic's encoder and decoder of a type.

    :raises SchemaMismatch: if it has none
    """
    try:
        return TypeAdapter(kind)
    except PydanticUserError as error:
        raise SchemaMismatch(
            f"{kind!r} has no JSON shape: {error.message.splitlines()[0]}",
            fix="use only types that pydantic knows beside its models",
            expected="a structured type",
            found=repr(kind),
        ) from None


def json_schema(adapter: TypeAdapter[Any]) -> dict[str, Any]:
    """Return the JSON Schema of a type by the names of its fields,
    because a model may read another alias than it writes.
    """
    return adapter.json_schema(by_alias=False, schema_generator=_Generator)


def may_write_subclasses(adapter: TypeAdapter[Any]) -> bool:
    """Return whether the type customizes its serialization. By default, only declared fields are written."""
    schema = repr(adapter.core_schema)
    return "serializ" in schema.replace("serialize_by_alias", "")


def write_json(adapter: TypeAdapter[Any], value: Any) -> bytes:
    """Encode a value.

    :raises ValueError: if it does not match its type, or has a secret in a field of type `Any`
    """
    data = adapter.dump_json(value, warnings="error", by_alias=False)
    if _MASK in data and _has_secret(adapter.dump_python(value, warnings=False)):
        raise ValueError("it contains a secret, which pydantic writes as asterisks")
    return data


def _has_secret(value: Any) -> bool:
    if isinstance(value, dict):
        return any(map(_has_secret, value.items()))
    if isinstance(value, list | tuple | set | frozenset):
        return any(map(_has_secret, value))
    return _is_masked(type(value))


def unwritten(kind: Any, name: str) -> Iterator[str]:
    """Yield a description of each field that is lost when a type with this name is written as JSON.

    These are secrets without a serializer, and required fields that are excluded.
    """
    yield from _inside(kind, name, set())


def _inside(kind: Any, path: str, seen: set[Any]) -> Iterator[str]:
    origin = get_origin(kind)
    if origin is Annotated:
        inner, *notes = get_args(kind)
        if not _serialized(notes):
            yield from _inside(inner, path, seen)
        return
    if _is_masked(origin or kind):
        yield f"{path} is a secret, which pydantic writes as asterisks"
        return
    for part in get_args(kind):
        yield from _inside(part, path, seen)
    # What a `NewType` or a `type` statement stands for.
    meant = getattr(kind, "__supertype__", None) or getattr(kind, "__value__", None)
    if meant is not None and (origin or kind) not in seen:
        seen.add(origin or kind)
        yield from _inside(meant, path, seen)
    if not isinstance(kind, type) or kind in seen:
        return
    seen.add(kind)
    if issubclass(kind, BaseModel):
        yield from _fields(kind, path, seen)
    elif dataclasses.is_dataclass(kind) or is_typeddict(kind) or hasattr(kind, "_fields"):
        for name, hint in get_type_hints(kind, include_extras=True).items():
            yield from _inside(hint, f"{path}.{name}", seen)


def _is_masked(kind: Any) -> bool:
    """Return whether the type is a secret that pydantic masks. Subclasses with a custom schema are not."""
    for base in getattr(kind, "__mro__", ()):
        if base in (Secret, SecretStr, SecretBytes):
            return True
        if "__get_pydantic_core_schema__" in vars(base):
            break
    return False


def _fields(model: type[BaseModel], path: str, seen: set[Any]) -> Iterator[str]:
    decorators = model.__pydantic_decorators__
    if decorators.model_serializers:
        return
    own = {name for serializer in decorators.field_serializers.values() for name in serializer.info.fields}
    for name, field in model.model_fields.items():
        if field.exclude:
            if field.is_required():
                yield f"{path}.{name} is required and excluded from what is written"
        elif name not in own and not _serialized(field.metadata):
            yield from _inside(field.annotation, f"{path}.{name}", seen)


def _serialized(notes: list[Any]) -> bool:
    return any(isinstance(note, PlainSerializer | WrapSerializer) for note in notes)
