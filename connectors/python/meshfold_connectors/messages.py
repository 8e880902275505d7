"""Message encoding shared by the connectors.

Sources use `MessageDecoder` to turn messages into readings. Sinks use `payload_of` and `name_for` to turn
events into messages.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from decimal import Decimal
from typing import Any, Final

import msgspec

from meshfold_core.errors import ConfigError, DecodeError, Rejected
from meshfold_core.model.event import Event
from meshfold_core.ports.connectors import Reading
from meshfold_core.schema import Schema

__all__ = ("MessageDecoder", "envelope_of", "name_for", "payload_of", "tag_value")

_FIELDS: Final = ("value", "key", "time", "id")
_UNIT_NS: Final = {"s": 10**9, "ms": 10**6, "us": 10**3, "ns": 1}
_JSON_SCALARS: Final = ("float", "int", "bool")


class MessageDecoder:
    """Decodes messages into readings. A message that cannot be decoded gets the quality `refused`.

    Without `fields`, the whole message is the value. It is used as is for bytes and strings, parsed as JSON
    for numbers and records, and otherwise decoded with the schema.

    :param fields: for JSON messages, the fields that contain the `value`, `key`, `time` and `id`. Use dots
        for nested fields. A time is either ISO 8601 with a time zone, or a number in the `time_unit` `s`,
        `ms`, `us` or `ns`
    :raises ConfigError: if `fields` has an unknown key or unit
    """

    def __init__(self, fields: Mapping[str, str] | None) -> None:
        given = dict(fields or {})
        unit = given.pop("time_unit", None)
        if given.keys() - _FIELDS or unit not in (None, *_UNIT_NS):
            raise ConfigError(
                "fields is not valid",
                fix="name fields for value, key, time and id, and use s, ms, us or ns as time_unit",
                item="fields",
            )
        self._unit_ns = None if unit is None else _UNIT_NS[unit]
        self._paths = {name: path.split(".") for name, path in given.items()}

    def decode(
        self, schema: Schema[Any], payload: bytes, key: str | None, time_ns: int | None = None
    ) -> Reading:
        """Return the reading of a message. `key` and `time_ns` are those that its protocol gives it."""
        reading = Reading(key=key, time=time_ns, raw=payload)
        try:
            if self._paths:
                self._fill(reading, schema, payload)
            else:
                reading.value = _value_of(schema, payload)
        except (ValueError, ArithmeticError, RecursionError, msgspec.MsgspecError, DecodeError) as error:
            reading.quality = "refused"
            reading.reason = str(error)
        return reading

    def _fill(self, reading: Reading, schema: Schema[Any], payload: bytes) -> None:
        document = msgspec.json.decode(payload)
        paths = self._paths
        if "key" in paths:
            reading.key = str(_name_at(document, paths["key"]))
        if "id" in paths:
            reading.id = _name_at(document, paths["id"])
        if "time" in paths:
            reading.time = self._time(_at(document, paths["time"]))
        if "value" not in paths:
            reading.value = _value_of(schema, payload)
        elif schema.kind == "json":
            reading.value = schema.decode(msgspec.json.encode(_at(document, paths["value"])))
        else:
            reading.value = _at(document, paths["value"])

    def _time(self, given: object) -> datetime | int:
        if isinstance(given, str):
            return datetime.fromisoformat(given)
        if type(given) not in (int, float):
            raise ValueError("its time is neither a string nor a number")
        if self._unit_ns is None:
            raise ValueError("its time is a number, and fields has no time_unit")
        return given * self._unit_ns if isinstance(given, int) else int(Decimal(repr(given)) * self._unit_ns)


def _at(document: Any, path: list[str]) -> Any:
    try:
        for name in path:
            document = document[name]
    except (KeyError, TypeError):
        raise ValueError(f"it has no field {'.'.join(path)}") from None
    return document


def _name_at(document: Any, path: list[str]) -> str | int:
    name = _at(document, path)
    if not isinstance(name, str | int):
        raise ValueError(f"its field {'.'.join(path)} is neither a string nor an integer")  # noqa: TRY004 - bad data
    return name


def _value_of(schema: Schema[Any], payload: bytes) -> Any:
    return msgspec.json.decode(payload) if schema.kind in _JSON_SCALARS else schema.decode(payload)


def tag_value(schema: Schema[Any], value: Any) -> Any:
    """Return the value of a tag for a route.

    A bit becomes 0 or 1 on a route of numbers, which may have other tags, too.
    """
    return int(value) if isinstance(value, bool) and schema.kind in ("float", "int") else value


def payload_of(event: Event[Any], *, envelope: bool) -> bytes:
    """Return the message for an event: its value as `MessageDecoder` reads it, or its `envelope_of`.

    :raises Rejected: if the event has no value
    """
    schema = event.route.schema
    if event.payload is None:
        raise Rejected("the event has no value")
    if envelope:
        return envelope_of(event)
    return msgspec.json.encode(schema.plain(event.value)) if schema.kind in _JSON_SCALARS else event.payload


def envelope_of(event: Event[Any]) -> bytes:
    """Return a JSON object with the `id`, `key`, `time` in ns and `value` of an event."""
    schema = event.route.schema
    value: object = None
    if event.payload is not None:
        value = msgspec.json.decode(event.payload) if schema.kind == "json" else schema.plain(event.value)
    return msgspec.json.encode({"id": event.id, "key": event.key, "time": event.time, "value": value})


def name_for(template: str, event: Event[Any], forbidden: str) -> str:
    """Return a topic or a subject, with the key of an event in the place of `{key}`.

    :raises Rejected: if it needs a key, and the event has none, or one with a forbidden character
    """
    if "{key}" not in template:
        return template
    key = event.key
    if not key or not key.isprintable() or not set(forbidden).isdisjoint(key):
        raise Rejected(f"the key {key!r:.80} cannot be a part of {template}")
    return template.replace("{key}", key)
