"""Builds traces for the `trace` query from the records that a node retains. No collector is needed."""

from collections.abc import Iterable, Sequence
from typing import cast

from meshfold_core.kernel.tracing import SpanRecord
from meshfold_mesh.protocol.traces import Span, SpanKind, SpanLink, Trace, merge_spans
from meshfold_mesh.telemetry.spans import SpanAttributes, describe

__all__ = ("find_trace", "spans_of")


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


def spans_of(records: Iterable[SpanRecord], extra: SpanAttributes, node: str) -> list[Span]:
    """Return the spans of some records of a node, oldest first."""
    return merge_spans([Trace(None, None, [_span(record, extra, node) for record in records])])


def _span(record: SpanRecord, extra: SpanAttributes, node: str) -> Span:
    view = describe(record, extra)
    return Span(
        service=node if view.server is None else "nats",
        name=view.name,
        kind=cast("SpanKind", view.kind),
        span_id=record.span.hex(),
        parent=record.parent.hex() if record.parent else None,
        links=[SpanLink(trace.hex(), span.hex()) for trace, span in record.links],
        start_ns=record.start,
        end_ns=record.end,
        event=record.event,
        route=record.route,
        error=record.error,
        attributes=view.attributes,
    )
