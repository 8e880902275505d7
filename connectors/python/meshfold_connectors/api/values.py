"""The JSON form of values. Bytes, Protobuf, NumPy, tensor and Arrow values are their encoding in base64."""

import base64
from datetime import datetime
from typing import Any, Final

import msgspec
from msgspec import UNSET, UnsetType

from meshfold_connectors.api import messages
from meshfold_core.durations import instant_ns
from meshfold_core.errors import DecodeError, EncodeError
from meshfold_core.history.gap import time_text
from meshfold_core.model.event import Event
from meshfold_core.schema import Schema

__all__ = ("event_message", "from_json", "json_schema", "or_none", "or_unset", "time_ns", "to_json")


_NOT_FINITE: Final = ("NaN", "Infinity", "-Infinity")
_SCALARS: Final[dict[str, dict[str, Any]]] = {
    "float": {"anyOf": [{"type": "number"}, {"enum": _NOT_FINITE}]},
    "int": {"type": "integer", "format": "int64"},
    "bool": {"type": "boolean"},
    "str": {"type": "string"},
}


def or_none[T](value: T | UnsetType) -> T | None:
    """Return None for an omitted field."""
    return None if isinstance(value, UnsetType) else value


def or_unset[T](value: T | None) -> T | UnsetType:
    """Omit a field that is None."""
    return UNSET if value is None else value


def time_ns(time: datetime | UnsetType) -> int | None:
    """Return a time in nanoseconds. Raises `WiringError` if that exceeds 64 bits."""
    return None if isinstance(time, UnsetType) else instant_ns(time, "time")


def json_schema(descriptor: dict[str, Any]) -> dict[str, Any]:
    """Return the JSON Schema of the values that a `Schema.descriptor` describes."""
    kind = str(descriptor.get("kind"))
    if kind == "json":
        shape = descriptor.get("shape")
        return shape if isinstance(shape, dict) else {}
    return _SCALARS.get(kind) or {
        "type": "string",
        "contentEncoding": "base64",
        "x-meshfold-schema": descriptor,
    }


def from_json(schema: Schema[Any], value: Any) -> Any:
    """Return the value for parsed JSON. Publishing validates it.

    :raises EncodeError: if it cannot be converted to the type of the schema
    """
    if schema.kind == "float" and value in _NOT_FINITE:
        return float(value)
    if schema.kind in _SCALARS or (schema.kind == "json" and getattr(schema.codec, "declared", None) is None):
        return value
    try:
        return schema.decode(
            msgspec.json.encode(value) if schema.kind == "json" else base64.b64decode(value, validate=True)
        )
    except (DecodeError, TypeError, ValueError) as error:
        raise EncodeError(
            f"the value is invalid: {error}", fix="see the JSON Schema of the route", schema=schema.name
        ) from None


def to_json(schema: Schema[Any], data: bytes) -> Any:
    """Return an encoded value as something that msgspec writes as JSON."""
    if schema.kind == "json":
        return msgspec.json.decode(data)
    return schema.plain(schema.decode(data)) if schema.kind in _SCALARS else base64.b64encode(data).decode()


def event_message(event: Event[Any], *, is_valid: bool = False) -> messages.Event:
    """Return an event as the API sends it.

    :param is_valid: whether its payload has passed validation, so that JSON is sent as it is
    """
    schema = event.route.schema
    value = None
    if (payload := event.payload) is not None:
        value = msgspec.Raw(payload) if is_valid and schema.kind == "json" else to_json(schema, payload)
    return messages.Event(
        event.id,
        time_text(event.time),
        value,
        list(event.taints),
        event.traceparent,
        event.provisional,
        UNSET if (key := event.key) is None else key,
        UNSET if (device := event.device) is None else device,
        UNSET if (result_id := event.result_id) is None else str(result_id),
        event.labels or UNSET,
        UNSET if (start_ns := event.window_start) is None else time_text(start_ns),
        UNSET if (end_ns := event.window_end) is None else time_text(end_ns),
        event.replaces or UNSET,
        event.withdrawn or UNSET,
    )
