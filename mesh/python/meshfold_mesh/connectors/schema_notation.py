"""Builds a schema from its notation in a gateway file, such as `{ mean = "float", min = "float?" }`."""

from types import GenericAlias
from typing import Any, Final, NotRequired, TypedDict, cast

from meshfold_core.errors import WiringError
from meshfold_core.model.arguments import suggestion
from meshfold_core.schema import Schema
from meshfold_mesh.connectors.side_routes import Quality, RefusedRecord
from meshfold_mesh.protocol.declarations import SchemaNotation

__all__ = ("schema_from",)

_FIELD_TYPES: Final[dict[str, Any]] = {"float": float, "int": int, "bool": bool, "str": str, "json": Any}
_VALUE_TYPES: Final[dict[str, Any]] = _FIELD_TYPES | {
    "bytes": bytes,
    "quality": Quality,
    "refused": RefusedRecord,
}


def schema_from(notation: SchemaNotation) -> Schema[Any]:
    """Return the schema. Raises `WiringError` or `SchemaMismatch` if the notation is not valid."""
    if notation.unit is not None:
        if notation.schema != "float" or notation.nullable:
            raise WiringError("only a float that is not nullable has a unit", item="unit")
        return Schema.float(notation.unit, version=notation.version)
    if isinstance(notation.schema, str) and not notation.nullable:
        return Schema.of(_type(notation.schema, _VALUE_TYPES), version=notation.version)
    try:
        kind = _declared_type(notation.schema, "Record")
        return Schema.json(kind | None if notation.nullable else kind, version=notation.version)
    except RecursionError:
        fix = "use the type `json` for its inner parts"
        raise WiringError("the schema is nested too deeply", fix=fix, item="schema") from None


def _declared_type(declared: object, name: str) -> Any:
    match declared:
        case str(word):
            kind = _type(word.removesuffix("?"), _FIELD_TYPES)
            return kind | None if word.endswith("?") else kind
        case [item]:
            return GenericAlias(list, _declared_type(item, name))
        case dict():
            required: dict[str, Any] = {}
            optional: dict[str, Any] = {}
            for index, (field, inner) in enumerate(declared.items()):
                kind = _declared_type(inner, f"{name}_{index}")
                if field.endswith("?") or (isinstance(inner, str) and inner.endswith("?")):
                    optional[field.removesuffix("?")] = NotRequired[kind | None]
                else:
                    required[field] = kind
            return cast("Any", TypedDict)(name, required | optional)
        case _:
            fix = 'write a name such as "float", a table of fields, or a list such as ["float"]'
            raise WiringError(f"{declared!r:.80} is not a type", fix=fix, item="schema")


def _type(word: str, types: dict[str, Any]) -> Any:
    if word not in types:
        raise WiringError(f"there is no type {word!r:.100}", fix=suggestion(word, sorted(types)), item=word)
    return types[word]
