"""Describes span records by the OpenTelemetry conventions for messaging: name, kind and attributes.

| record | span | kind | parent |
|---|---|---|---|
| publish | `publish ROUTE` | PRODUCER | the causing event's span here; none at a root |
| operator | `OPERATOR ROUTE` | INTERNAL | the same |
| bridge | `send ROUTE` | CLIENT | the event's span here |
| broker | `forward ROUTE` | SERVER | the `send` span, or that of the server before |
| process | `process ROUTE` | CONSUMER | the event's span where it was made |
| handle | `handle ROUTE` | CONSUMER | the event's span where it was made |
| stage | `map FUNCTION`, `tick ACTOR` | INTERNAL | the event's span here |
| wait | `wait PLACE ROUTE` | INTERNAL | the event's span where it was made |
| dead_letter | `dead letter ROUTE` | INTERNAL, error | the same |
| call | `call NAME` | CLIENT | the application's active span |
| serve | `serve NAME` | SERVER | the `call` span |
| denied | `deny ACTION` | INTERNAL, error | none |
| rejected | `reject frame` | INTERNAL, error | none |

Span names contain routes, never subjects or ids, so that there are few different names.
"""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Final

import msgspec

from meshfold_core.kernel.tracing import SpanRecord

__all__ = ("SpanAttributes", "SpanView", "describe", "iso_time")

#: kind of record -> (kind of span, messaging.operation.name, messaging.operation.type)
_KINDS: Final = {
    "publish": ("PRODUCER", "publish", "create"),
    "bridge": ("CLIENT", "send", "send"),
    "process": ("CONSUMER", "process", "process"),
    "handle": ("CONSUMER", "handle", "process"),
}
Value = str | bool | int | tuple[str, ...]


def _nothing(*_: Any) -> dict[str, Value]:
    return {}


@dataclass(frozen=True)
class SpanAttributes:
    """What a node adds to the attributes."""

    #: for a route: its subject and cipher
    of_route: Callable[[str], dict[str, Value]] = _nothing
    #: for a sender's tag and a route: the sender's name and grant
    of_sender: Callable[[bytes, str], dict[str, Value]] = _nothing
    #: the name of the node, because several nodes can share the resource of one process
    node: str | None = None
    #: whether spans have the keys of events
    keys: bool = False


class SpanView(msgspec.Struct, frozen=True):
    """A span for exporters and the `trace` query."""

    name: str
    kind: str
    attributes: dict[str, Value]
    error: str | None
    #: the NATS server that reported the span; None for a span of this node
    server: str | None = None


def describe(record: SpanRecord, extra: SpanAttributes) -> SpanView:
    """Return the span of a record, with the node's extra attributes."""
    if record.kind in ("denied", "rejected"):
        return _refusal(record)
    if record.kind in ("call", "serve"):
        return _call(record)
    attributes = _of_event(record, keys=extra.keys)
    kind = "INTERNAL"
    name = _internal_name(record)
    if record.kind == "broker":
        return SpanView(f"forward {record.route}", "SERVER", attributes, record.error, record.operator)
    if record.kind in _KINDS:
        kind, operation, operation_type = _KINDS[record.kind]
        name = f"{operation} {record.route}"
        attributes |= {
            "messaging.system": "nats",
            "messaging.operation.name": operation,
            "messaging.operation.type": operation_type,
            "messaging.destination.template": record.route,
            "messaging.message.id": record.event,
            "messaging.message.body.size": record.size,
        }
    if record.kind in ("bridge", "process", "handle"):
        attributes |= extra.of_route(record.route)
    if kind == "CONSUMER":
        attributes |= extra.of_sender(record.producer, record.route)
    optional: dict[str, Value | None] = {
        "meshfold.node": extra.node,
        "meshfold.operator": record.operator,
        "meshfold.wait" if record.kind == "wait" else "meshfold.stage": record.stage,
        "meshfold.attempt": record.attempt,
        "meshfold.dead_letter": record.kind == "dead_letter",
        "messaging.consumer.group.name": record.consumer,
        "messaging.message.conversation_id": record.correlation,
        "error.type": record.error,
    }
    attributes |= {key: value for key, value in optional.items() if value}
    if record.inputs > 1:
        attributes["meshfold.inputs"] = record.inputs
    return SpanView(name, kind, attributes, record.error)


def _call(record: SpanRecord) -> SpanView:
    """Describe a call. The record's `operator` holds the name of the call."""
    attributes: dict[str, Value] = {"rpc.system": "meshfold", "rpc.method": record.operator or ""}
    kind = "CLIENT" if record.kind == "call" else "SERVER"
    return SpanView(f"{record.kind} {record.operator}", kind, attributes, record.error)


def _of_event(record: SpanRecord, *, keys: bool) -> dict[str, Value]:
    attributes: dict[str, Value] = {
        "meshfold.event.id": record.event,
        "meshfold.event.time": iso_time(record.time),
        "meshfold.route": record.route,
        "meshfold.taints": tuple(record.taints),
    }
    if record.device is not None:
        attributes["meshfold.device"] = record.device
    if keys and record.key is not None:
        attributes["meshfold.key"] = record.key
    if record.window is not None:
        attributes["meshfold.window.start"] = iso_time(record.window[0])
        attributes["meshfold.window.end"] = iso_time(record.window[1])
    return attributes


def iso_time(time_ns: int) -> str:
    """Return a Unix time in the format of attributes."""
    return (datetime(1970, 1, 1, tzinfo=UTC) + timedelta(microseconds=time_ns // 1000)).isoformat()


def _refusal(record: SpanRecord) -> SpanView:
    """Describe a denial or a rejected frame.

    The record has the action in `operator` and the principal in `correlation`.
    """
    named = (
        ("meshfold.route", record.route),
        ("meshfold.action", record.operator),
        ("meshfold.principal", record.correlation),
    )
    attributes: dict[str, Value] = {key: value for key, value in named if value}
    attributes["error.type"] = record.error or "refused"
    name = f"deny {record.operator}" if record.kind == "denied" else "reject frame"
    return SpanView(name, "INTERNAL", attributes, record.error or "refused")


def _internal_name(record: SpanRecord) -> str:
    if record.kind == "wait":
        return f"wait {record.stage} {record.route}"
    if record.kind == "dead_letter":
        return f"dead letter {record.route}"
    # The full name of an operator may contain routes, and is an attribute.
    return record.stage or f"{(record.operator or record.kind).partition(' ')[0]} {record.route}"
