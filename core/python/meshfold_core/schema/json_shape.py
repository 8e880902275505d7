"""The normal form of a JSON type: a canonical subset of JSON Schema.

Libraries, and their versions, describe the same type differently. The normal form omits documentation, class
names and default values, so none of these affect a schema's identity. docs/reference/schemas.md lists its
keywords.
"""

import json
from typing import Any, Final

__all__ = ("LOWER_LIMITS", "UPPER_LIMITS", "Shape", "alternatives", "normal_form", "resolve")

Shape = dict[str, Any]

LOWER_LIMITS: Final = ("minimum", "exclusiveMinimum", "minLength", "minItems", "minProperties")
UPPER_LIMITS: Final = ("maximum", "exclusiveMaximum", "maxLength", "maxItems", "maxProperties")
_RULES: Final = (*LOWER_LIMITS, *UPPER_LIMITS, "multipleOf", "pattern", "uniqueItems")
_DEFINITIONS: Final = "#/$defs/"


def normal_form(schema: Shape) -> Shape:
    """Return the normal form of the JSON Schema that msgspec or pydantic has made of a type."""
    return _Normaliser(schema).whole()


def resolve(shape: Shape, root: Shape) -> Shape:
    """Return what a part of a normal form refers to, or the part itself."""
    reference = shape.get("$ref")
    if reference is None:
        return shape
    return root if reference == "#" else root["$defs"][reference.removeprefix(_DEFINITIONS)]


def alternatives(shape: Shape, root: Shape) -> list[Shape]:
    """Return the members of a union in a normal form. Any other type is its only member."""
    shape = resolve(shape, root)
    return [resolve(member, root) for member in shape.get("anyOf", (shape,))]


def _text(shape: Any) -> str:
    return json.dumps(shape, sort_keys=True)


class _Normaliser:
    """Records are numbered in the order in which a walk through the sorted fields meets them.

    The outermost one is `#`.
    """

    def __init__(self, schema: Shape) -> None:
        self._schema = schema
        self._given: dict[str, Shape] = schema.get("$defs", {})
        self._references: dict[str, str] = {}
        self._definitions: dict[str, Shape] = {}

    def whole(self) -> Shape:
        root = _unwrapped(self._schema)
        if "$ref" in root:
            self._references[root["$ref"]] = "#"
            root = self._target(root)
        shape = self._part(root)
        return shape | {"$defs": self._definitions} if self._definitions else shape

    def _target(self, node: Shape) -> Shape:
        return self._given.get(node["$ref"].removeprefix(_DEFINITIONS), {})

    def _part(self, given: Shape | bool) -> Shape:
        node = _unwrapped(given)
        if "$ref" in node:
            return self._reference(node)
        if "const" in node or "enum" in node:
            return {"enum": _values(node)}
        if members := _members(node):
            return self._union(members)
        if "type" not in node:
            return {}
        shape: Shape = {"type": node["type"]}
        if form := node.get("contentEncoding") or node.get("format"):
            # The rules of a date or a URL are the library's own, and change with it.
            return shape | {"format": form}
        shape |= {rule: _whole_if_exact(node[rule]) for rule in _RULES if rule in node}
        shape = {rule: limit for rule, limit in shape.items() if limit or rule not in _ZERO_IS_NO_RULE}
        if node["type"] == "object":
            return shape | self._object(node)
        return shape | self._array(node) if node["type"] == "array" else shape

    def _reference(self, node: Shape) -> Shape:
        name = node["$ref"]
        target = self._target(node)
        if name not in self._references:
            if "properties" not in target and '"$ref"' not in _text(target):
                return self._part(target)
            number = str(len(self._definitions))
            self._references[name] = _DEFINITIONS + number
            self._definitions[number] = {}
            self._definitions[number] = self._part(target)
        return {"$ref": self._references[name]}

    def _union(self, members: list[Shape]) -> Shape:
        parts = [self._part(member) for member in sorted(members, key=self._outline)]
        flat = [member for part in parts for member in part.get("anyOf", (part,))]
        if {} in flat:
            return {}
        values = [value for member in flat for value in member.get("enum", ())]
        flat = [member for member in flat if "enum" not in member]
        if None in values:
            flat.append({"type": "null"})
        if values := [value for value in values if value is not None]:
            flat.append({"enum": _values({"enum": values})})
        unique = [member for _, member in sorted({_text(member): member for member in flat}.items())]
        return unique[0] if len(unique) == 1 else {"anyOf": unique}

    def _outline(self, member: Shape) -> str:
        """Return a string that orders the members of a union, whatever their classes are called."""
        node = _unwrapped(member)
        node = self._target(node) if "$ref" in node else node
        fields = sorted(node.get("properties", {}).items())
        return _text([node.get("type"), [(name, _values(_unwrapped(field))) for name, field in fields]])

    def _object(self, node: Shape) -> Shape:
        if "properties" in node:
            fields = {name: self._part(field) for name, field in sorted(node["properties"].items())}
            required = sorted(node.get("required", ()))
            return {"properties": fields, "required": required} if required else {"properties": fields}
        values = next(iter(node.get("patternProperties", {}).values()), node.get("additionalProperties", {}))
        return {"additionalProperties": shape} if (shape := self._part(values)) else {}

    def _array(self, node: Shape) -> Shape:
        if "prefixItems" in node:
            return {"prefixItems": [self._part(item) for item in node["prefixItems"]]}
        return {"items": shape} if (shape := self._part(node.get("items", {}))) else {}


_ZERO_IS_NO_RULE: Final = ("minLength", "minItems", "minProperties", "uniqueItems")


def _unwrapped(node: Shape | bool) -> Shape:
    if isinstance(node, bool):
        return {}
    return _unwrapped(node["allOf"][0]) if len(node.get("allOf", ())) == 1 else node


def _members(node: Shape) -> list[Shape]:
    if isinstance(node.get("type"), list):
        return [node | {"type": kind} for kind in node["type"]]
    return [*node.get("anyOf", ()), *node.get("oneOf", ())]


def _values(node: Shape) -> list[Any]:
    values = [node["const"]] if "const" in node else node.get("enum", ())
    return [value for _, value in sorted({_text(value): value for value in values}.items())]


def _whole_if_exact(limit: Any) -> Any:
    return int(limit) if isinstance(limit, float) and limit.is_integer() else limit
