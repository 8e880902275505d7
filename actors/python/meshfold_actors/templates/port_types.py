"""The types of the ports of templates, by the words that the catalog uses for them."""

from collections.abc import Iterable, Mapping
from types import GenericAlias
from typing import Any, Final, NamedTuple, TypedDict, cast

from meshfold_actors.ports import Var, schema_of
from meshfold_core.errors import SchemaMismatch
from meshfold_core.model.crossing import FRAMES
from meshfold_core.schema import Schema

__all__ = ("check_schema", "gathered_schema", "is_binary", "number_schema", "port_type", "values_taken")


class _Type(NamedTuple):
    """The kinds of schemas that a port can have, its default,
    and its values as `type_of` names them. Empty: all.
    """

    kinds: tuple[str, ...] = ()
    default: Any = Any
    values: tuple[str, ...] = ()


_TYPES: Final = {
    "T": _Type(),
    "pulse": _Type(),
    "any": _Type(),
    "stream": _Type(),
    "value": _Type(("json", "float", "int", "bool", "str")),
    "value or bytes": _Type(("json", "float", "int", "bool", "str", "bytes")),
    "num": _Type(("float", "int", "json"), float, ("number",)),
    "int": _Type(("int", "float", "json"), int, ("number",)),
    "float": _Type(("float", "json"), float, ("number",)),
    "bool": _Type(("bool", "json"), bool, ("bool",)),
    "text": _Type(("str", "json"), str, ("text",)),
    "bytes": _Type(("bytes",), bytes, ("bytes",)),
    "list": _Type(("json",), Any, ("list",)),
    "list or array": _Type(("json", "numpy"), Any, ("list",)),
    "object": _Type(("json",), Any, ("object",)),
    "bool or num": _Type(("bool", "float", "int", "json"), Any, ("bool", "number")),
    "text or object": _Type(("str", "json"), Any, ("text", "object")),
    "text or bytes": _Type(("str", "bytes", "json"), str, ("text", "bytes")),
    "bytes or text": _Type(("bytes", "str", "json"), bytes, ("bytes", "text")),
}
#: The names of JSON Schema that `type_of` has other names for.
_JSON_TYPES: Final = {"array": "list", "string": "text", "integer": "number", "boolean": "bool"}


def port_type(port: str, word: str) -> Var | Schema[Any]:
    """Return what to declare a port with. All ports of the type T share their variable."""
    if word == "stream":
        return FRAMES
    return Var("T" if word == "T" else f"type of {port}", _TYPES[word].kinds, _TYPES[word].default)


def values_taken(word: str) -> tuple[str, ...]:
    """Return the types of values that an input takes. Empty: all."""
    return _TYPES[word].values


def check_schema(port: str, word: str, schema: Schema[Any]) -> None:
    """Check what the kind of a schema does not show: that a list is not an object, and bytes are not frames.

    :raises SchemaMismatch: if no value of the schema fits the port
    """
    declared = _shape(schema).get("type")
    taken = values_taken(word)
    actual = "stream" if schema.id == FRAMES.id else declared
    if taken and isinstance(actual, str) and _JSON_TYPES.get(actual, actual) not in taken:
        raise SchemaMismatch(
            f"{port} has the type {word}, so it cannot have the type {schema.name}",
            fix="convert the values with the template compute, to_stream or from_stream",
            route=port,
            expected=word,
            found=schema.name,
        )


def number_schema(inputs: Iterable[Schema[Any]]) -> Schema[Any]:
    """Return the schema for arithmetic on numbers or lists of them.
    It is any JSON if only the values can tell.
    """
    kinds = [(_shape(schema).get("items") or {}).get("type", schema.kind) for schema in inputs]
    if all(kind in ("int", "integer") for kind in kinds):
        return schema_of(int)
    return schema_of(float if any(kind in ("float", "number") for kind in kinds) else Any)


def is_binary(schema: Schema[Any]) -> bool:
    """Return whether the values of a schema can be part of JSON only as their bytes."""
    return schema.kind not in _TYPES["value"].kinds


def gathered_schema(word: str, inputs: Mapping[str, Schema[Any]], *, joined: bool) -> Schema[Any]:
    """Return the schema for a list or an object of the values of some inputs.

    :param joined: whether it has one value of each input
    """
    first = next(iter(inputs.values()))
    if word == "list or array" and first.kind == "numpy":
        codec: Any = first.codec
        if None not in codec.axes:
            return Schema.numpy(codec.dtype, (None, *codec.axes))
    parts: dict[str, Any] = {port: bytes if is_binary(schema) else Any for port, schema in inputs.items()}
    if bytes not in parts.values():
        return schema_of(Any)
    if Any not in parts.values():
        return schema_of(dict[str, bytes] if word == "object" else list[bytes])
    if word == "object":
        return schema_of(cast("Any", TypedDict)("Merged", parts, total=joined))
    return schema_of(GenericAlias(tuple, tuple(parts.values())) if joined else Any)


def _shape(schema: Schema[Any]) -> dict[str, Any]:
    shape: dict[str, Any] = schema.descriptor().get("shape", {}) if schema.kind == "json" else {}
    return shape
