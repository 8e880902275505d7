"""Combines the fields of two JSON shapes, so that one reader gets all fields of both."""

from __future__ import annotations

from typing import Any

from meshfold_core.schema.json_shape import Shape, normal_form, resolve

__all__ = ("with_fields_of",)


def with_fields_of(ours: Shape, theirs: Shape) -> tuple[Shape, list[str]]:
    """Return a shape with the further fields of another one, and their names. They are optional in it.

    No type changes. Both shapes must have passed `check_expanded_size`.

    :raises ValueError: if a shape is recursive
    """
    added: list[str] = []
    return normal_form(_united(_expanded(ours, ours, ()), _expanded(theirs, theirs, ()), added)), added


def _expanded(shape: Shape, root: Shape, references: tuple[str, ...]) -> Shape:
    if "$ref" in shape:
        if shape["$ref"] in references:
            raise ValueError("the shape is recursive")
        return _expanded(resolve(shape, root), root, (*references, shape["$ref"]))
    parts: dict[str, Any] = {key: part for key, part in shape.items() if key != "$defs"}
    for key in parts.keys() & ("items", "additionalProperties"):
        parts[key] = _expanded(parts[key], root, references)
    for key in parts.keys() & ("anyOf", "prefixItems"):
        parts[key] = [_expanded(part, root, references) for part in parts[key]]
    if "properties" in parts:
        parts["properties"] = {
            name: _expanded(part, root, references) for name, part in parts["properties"].items()
        }
    return parts


def _united(ours: Shape, theirs: Shape, added: list[str]) -> Shape:
    if "anyOf" in ours:
        return {**ours, "anyOf": [_united(member, theirs, added) for member in ours["anyOf"]]}
    alike = [member for member in theirs.get("anyOf", [theirs]) if member.get("type") == ours.get("type")]
    if len(alike) != 1:
        return ours
    if "items" in ours and "items" in alike[0]:
        return {**ours, "items": _united(ours["items"], alike[0]["items"], added)}
    if "properties" not in ours:
        return ours
    fields = dict(ours["properties"])
    for name, field in alike[0].get("properties", {}).items():
        if name not in fields:
            added.append(name)
        fields[name] = _united(fields[name], field, added) if name in fields else field
    return {**ours, "properties": fields}
