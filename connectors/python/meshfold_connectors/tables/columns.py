"""Determines which columns of a table the `fields` of a source and the schema of its route use."""

from typing import Any

from meshfold_connectors.tables.header import Columns
from meshfold_core.operators.message_fields import MessageFields, conversion_shape
from meshfold_core.schema import Schema
from meshfold_core.schema.json_shape import alternatives

__all__ = ("columns_of",)


def columns_of(fields: MessageFields, schema: Schema[Any]) -> Columns:
    """Return the columns. Only one that is the whole expression of a setting has a known type."""
    shape = _not_null(conversion_shape(schema))
    shapes = {"value": shape}
    plain = dict(fields.plain_fields)
    required = ["key", "id", "time", "value"]
    if isinstance(shape, dict) and "record" in shape and schema.codec is not None:
        records = alternatives(schema.codec.shape, schema.codec.shape)
        required += (f"value.{name}" for record in records for name in record.get("required", ()))
        shapes = {f"value.{name}": _not_null(own) for name, own in shape["record"].items()}
        if "value" not in fields.settings:
            plain |= {f"value.{name}": name for name in shape["record"]}
    return Columns(
        sorted({*fields.used_fields, *plain.values()}),
        required=frozenset(plain[name] for name in required if name in plain),
        numbers=frozenset(plain[name] for name in plain if shapes.get(name) in ("number", "integer")),
        times=frozenset([plain["time"]] if "time" in plain and fields.reads_iso else []),
    )


def _not_null(shape: Any) -> Any:
    return shape.get("nullable", shape) if isinstance(shape, dict) else shape
