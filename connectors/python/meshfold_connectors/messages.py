"""Encodes events as the messages of sinks."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from meshfold_core.errors import Rejected
from meshfold_core.model.event import Event

__all__ = ("envelope_of", "name_for", "payload_of")

_JSON_SCALARS: Final = ("float", "int", "bool")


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
