"""Creates the span records that the engine does not."""

from typing import Any

from meshfold_core.kernel.tracing import SpanRecord
from meshfold_core.model.event import Event
from meshfold_native import trace_event

__all__ = ("blank_record", "event_record")


def blank_record(kind: str, route: str) -> SpanRecord:
    """Return a record that is about no event, without ids and times."""
    return SpanRecord(kind, "", b"", route, b"", b"", None, [], 0, None, None, [], 0, 0, 0, None)


def event_record(kind: str, event: Event[Any], consumer: str | None) -> SpanRecord:
    """Return the record of a child of an event's span, without an id and times."""
    return SpanRecord._make((kind, *trace_event(event)[1:], consumer))
