"""Encodes events as the messages of sinks."""

import re
from collections.abc import Callable
from typing import Any, Final

import msgspec

from meshfold_core.errors import Rejected
from meshfold_core.model.event import Event
from meshfold_core.model.results import bounds_of, marks_of

__all__ = (
    "correction_headers",
    "envelope_of",
    "has_placeholder",
    "json_of",
    "name_for",
    "partial_headers",
    "payload_of",
    "window_headers",
)

_JSON_SCALARS: Final = ("float", "int", "bool")
_PLACEHOLDER: Final = re.compile(r"\{(device|key)\}")


def payload_of(event: Event[Any], *, envelope: bool) -> bytes:
    """Return the message for an event: its value as `MessageDecoder` reads it, or its `envelope_of`.

    Without an envelope, that of a withdrawal is empty.

    :raises Rejected: if another event has no value
    """
    schema = event.route.schema
    if event.withdrawn:
        return envelope_of(event) if envelope else b""
    if event.payload is None:
        raise Rejected("the event has no value")
    if envelope:
        return envelope_of(event)
    return msgspec.json.encode(schema.plain(event.value)) if schema.kind in _JSON_SCALARS else event.payload


def json_of(event: Event[Any], *, envelope: bool) -> bytes:
    """Like `payload_of`, but always one line of JSON.

    :raises Rejected: also for a withdrawal without an envelope, which would look like a value
    """
    if event.withdrawn and not envelope:
        raise Rejected("a batch can have a withdrawal only with `envelope`")
    payload = payload_of(event, envelope=envelope)
    if envelope or event.route.schema.kind in _JSON_SCALARS:
        return payload
    if event.route.schema.kind == "json":
        return msgspec.json.format(payload, indent=-1)
    return msgspec.json.encode(event.route.schema.plain(event.value))


def envelope_of(event: Event[Any]) -> bytes:
    """Return a JSON object with the `id`, `device`, `key`, `time` in ns and `value` of an event.

    That of a window's result also has `window_start` and `window_end` in ns, and that of an incomplete or
    early one has `state_partial` or `state_early`. A correction has `replaces`, and a withdrawal `withdrawn`.
    """
    schema = event.route.schema
    value: object = None
    if event.payload is not None:
        value = msgspec.json.decode(event.payload) if schema.kind == "json" else schema.plain(event.value)
    envelope = {"id": event.id, "device": event.device, "key": event.key, "time": event.time, "value": value}
    envelope |= bounds_of(event)
    if event.replaces is not None:
        envelope |= {"replaces": event.replaces} | ({"withdrawn": True} if event.withdrawn else {})
    return msgspec.json.encode(envelope | dict.fromkeys(marks_of(event), True))


def partial_headers(*events: Event[Any]) -> dict[str, str]:
    """Return the headers of a message in which any event is incomplete or early."""
    return {f"meshfold-{name.replace('_', '-')}": "true" for event in events for name in marks_of(event)}


def correction_headers(event: Event[Any]) -> dict[str, str]:
    """Return the headers `meshfold-replaces` and `meshfold-withdrawn` of a correction."""
    if event.replaces is None:
        return {}
    return {"meshfold-replaces": event.replaces} | ({"meshfold-withdrawn": "true"} if event.withdrawn else {})


def window_headers(event: Event[Any]) -> dict[str, str]:
    """Return the headers `meshfold-window-start` and `meshfold-window-end` of a result, in ns."""
    return {f"meshfold-{name.replace('_', '-')}": str(time_ns) for name, time_ns in bounds_of(event).items()}


def has_placeholder(template: str) -> bool:
    """Return whether a topic or a subject depends on the event."""
    return _PLACEHOLDER.search(template) is not None


def name_for(template: str, event: Event[Any], forbidden: str, escape: Callable[[str], str] = str) -> str:
    """Return a topic, a subject or a URL, with `{device}` and `{key}` replaced by those of an event.

    :raises Rejected: if it needs one that the event lacks, or that has a forbidden character
    """

    def part_of(placeholder: re.Match[str]) -> str:
        name = placeholder[1]
        part = event.device if name == "device" else event.key
        if not part or not part.isprintable() or not set(forbidden).isdisjoint(part):
            raise Rejected(f"the {name} {part!r:.80} cannot be a part of {template}")
        return escape(part)

    return _PLACEHOLDER.sub(part_of, template)
