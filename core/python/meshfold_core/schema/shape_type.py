"""Builds a type with which msgspec validates the values of a JSON shape whose Python type is unknown.

The type accepts every value of the shape. It does not check formats, patterns, tuples, recursive parts, or
the members of a union that msgspec cannot tell apart.
Readers check those with their own types.
"""

from types import GenericAlias
from typing import Annotated, Any, Final, Literal, NotRequired, TypedDict, Union, cast

import msgspec

from meshfold_core.schema.json_shape import Shape, resolve

__all__ = ("type_of_shape",)

_SCALARS: Final[dict[str, Any]] = {
    "integer": int,
    "number": float,
    "string": str,
    "boolean": bool,
    "null": type(None),
}
#: The keywords of JSON Schema, and their names in `msgspec.Meta`.
_CONSTRAINTS: Final = {
    "minimum": "ge",
    "exclusiveMinimum": "gt",
    "maximum": "le",
    "exclusiveMaximum": "lt",
    **dict.fromkeys(("minLength", "minItems", "minProperties"), "min_length"),
    **dict.fromkeys(("maxLength", "maxItems", "maxProperties"), "max_length"),
}


def type_of_shape(shape: Shape) -> Any:
    """Return the type for a shape in normal form."""
    return _Builder(shape).type_of({"$ref": "#"})


class _Builder:
    def __init__(self, root: Shape) -> None:
        self._root = root
        self._references: dict[str, Any] = {}

    def type_of(self, shape: Shape) -> Any:
        if (reference := shape.get("$ref")) is not None:
            if reference not in self._references:
                self._references[reference] = Any
                self._references[reference] = self.type_of(resolve(shape, self._root))
            return self._references[reference]
        try:
            kind = self._unconstrained(shape)
            limits = {name: shape[keyword] for keyword, name in _CONSTRAINTS.items() if keyword in shape}
            if limits and "prefixItems" not in shape:
                kind = cast("Any", Annotated)[kind, msgspec.Meta(**limits)]
            msgspec.json.Decoder(kind)
        except TypeError, ValueError:
            return Any
        return kind

    def _unconstrained(self, shape: Shape) -> Any:
        if "anyOf" in shape:
            return cast("Any", Union)[tuple(map(self.type_of, shape["anyOf"]))]
        if "enum" in shape:
            return cast("Any", Literal)[tuple(shape["enum"])]
        if "prefixItems" in shape:
            return list
        if shape.get("type") == "array":
            return GenericAlias(list, self.type_of(shape.get("items", {})))
        if shape.get("type") == "object":
            return self._object(shape)
        return _SCALARS.get(shape.get("type", ""), Any)

    def _object(self, shape: Shape) -> Any:
        if "properties" not in shape:
            return GenericAlias(dict, (str, self.type_of(shape.get("additionalProperties", {}))))
        fields = {name: self.type_of(field) for name, field in shape["properties"].items()}
        required = set(shape.get("required", ()))
        optional = {
            name: cast("Any", NotRequired)[kind] for name, kind in fields.items() if name not in required
        }
        return cast("Any", TypedDict)("Record", fields | optional)
