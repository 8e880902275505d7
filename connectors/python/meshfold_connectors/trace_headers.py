"""Reads and writes the headers `traceparent` and `tracestate` of W3C Trace Context."""

from collections.abc import Iterable, Sequence
from typing import Any, Final

from meshfold_core.kernel.active_span import TraceContext, active_span
from meshfold_core.model.event import Event
from meshfold_core.ports.connectors import Reading

__all__ = ("continue_trace", "trace_headers")

#: A longer header is ignored. Each reading of a message would store it.
HEADER_CHARS_MAX: Final = 512


def continue_trace(readings: Sequence[Reading], headers: Iterable[tuple[str, str | bytes | None]]) -> None:
    """Let the readings of a message continue the trace in its headers. Invalid headers reject no reading."""
    values = {
        name.lower(): value.decode() if isinstance(value, bytes) else value
        for name, value in headers
        if value and len(value) <= HEADER_CHARS_MAX and value.isascii()
    }
    if traceparent := values.get("traceparent"):
        for reading in readings:
            reading.traceparent = traceparent
            reading.tracestate = values.get("tracestate")


def trace_headers(*events: Event[Any]) -> dict[str, str]:
    """Return the headers for a message of a sink, which continue the trace of its first sampled event.

    Without such an event there are none. An unsampled context would turn off the tracing of the receiver,
    even if this mesh does not trace at all.
    """
    for event in events:
        context = TraceContext.parse(event.traceparent)
        if context is not None and context.is_sampled:
            writing = active_span()
            parent = writing if writing is not None and writing.trace == context.trace else context
            state = {"tracestate": event.tracestate} if event.tracestate else {}
            return {"traceparent": parent.traceparent, **state}
    return {}
