"""Creates the span records that the engine does not."""

from __future__ import annotations

from typing import Any

from meshfold_core.kernel.tracing import SpanRecord, event_span
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event
from meshfold_core.model.ids import event_id, parse_event_id
from meshfold_native import trace_event

__all__ = ("blank_record", "event_record", "with_parent_at_home")


def blank_record(kind: str, route: str) -> SpanRecord:
    """Return a record that is about no event, without ids and times."""
    return SpanRecord(kind, "", b"", route, b"", b"", None, [], 0, None, None, [], 0, 0, 0, None)


def event_record(kind: str, event: Event[Any], consumer: str | None) -> SpanRecord:
    """Return the record of a child of an event's span, without an id and times."""
    return with_parent_at_home(SpanRecord._make((kind, *trace_event(event)[1:], consumer)))


def with_parent_at_home(record: SpanRecord) -> SpanRecord:
    """Correct a parent that is the span in which another site has published the event.

    The event had a different id at its own site, and the id of that span is derived from it.
    """
    if "@" not in record.route or not record.event or record.parent != event_span(record.event):
        return record
    producer, incarnation, _, seq = parse_event_id(record.event)
    at_home = event_id(producer, incarnation, Address.parse(record.route).home_tag, seq)
    return record._replace(parent=event_span(at_home))
