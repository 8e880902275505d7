"""Traces as documents, for the `trace` query and `meshfold up`. They need no collector."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from meshfold.core import SpanRecord
from meshfold.mesh.telemetry.spans import SpanAttributes, describe

__all__ = ("find_trace", "merge", "trace_document")


def find_trace(
    records: Sequence[SpanRecord], *, trace: bytes | None = None, event: str = "", route: str = ""
) -> SpanRecord | None:
    """Return the newest record that matches all of the given trace, event and route."""
    for record in reversed(records):
        if (
            (trace is None or record.trace == trace)
            and (not event or record.event == event)
            and (not route or record.route == route)
        ):
            return record
    return None


def trace_document(
    records: Iterable[SpanRecord],
    trace: bytes,
    extra: SpanAttributes,
    *,
    service: str,
    may_read: Callable[[str], bool],
) -> dict[str, Any]:
    """Return the spans of a trace whose routes may be read, oldest first: `{trace_id, spans[]}`."""
    spans: list[dict[str, Any]] = []
    for record in records:
        if record.trace != trace or not may_read(record.route):
            continue
        seen = describe(record, extra)
        spans.append(
            {
                "service": service if seen.server is None else "nats",
                "name": seen.name,
                "kind": seen.kind,
                "span_id": record.span.hex(),
                "parent": record.parent.hex() if record.parent else None,
                "links": [{"trace_id": of.hex(), "span_id": span.hex()} for of, span in record.links],
                "start_ns": record.start,
                "end_ns": record.end,
                "event": record.event,
                "route": record.route,
                "error": record.error,
                "attributes": seen.attributes,
            }
        )
    return merge(trace.hex(), [{"spans": spans}])


def merge(trace_id: str | None, documents: Iterable[dict[str, Any]]) -> dict[str, Any]:
    """Merge the spans that several nodes have of a trace."""
    # The spans of another site can come through several links.
    found = (span for document in documents for span in document["spans"])
    spans = list({(span["service"], span["span_id"], span["start_ns"]): span for span in found}.values())
    # The kind decides between equal times, so that a cause comes before its effect.
    order = {"PRODUCER": 0, "INTERNAL": 0, "CLIENT": 1, "SERVER": 2, "CONSUMER": 3}
    spans.sort(key=lambda span: (span["start_ns"], order[span["kind"]], span["service"]))
    return {"trace_id": trace_id, "spans": spans}
