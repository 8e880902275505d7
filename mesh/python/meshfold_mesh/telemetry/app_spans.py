"""Spans around application code: handlers, served functions and calls.

If the application has configured OpenTelemetry, its tracer creates the spans. Otherwise the node's recorder
does, if tracing is enabled. In both cases the span is active within its block, so that `publish`, `call` and
the application's own spans continue its trace.

OpenTelemetry is used only if the process has already imported it.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
from collections.abc import Generator, Sequence
from contextvars import ContextVar
from itertools import islice
from typing import Any, Final, NamedTuple

from meshfold_core.kernel.tracing import SpanRecord
from meshfold_core.model.clocks import SystemClock
from meshfold_core.model.event import Event
from meshfold_mesh.telemetry.recorder import Recorder
from meshfold_mesh.telemetry.spans import SpanAttributes, describe

__all__ = ("active_traceparent", "app_span", "handler_span")

_API: Final = "opentelemetry.trace"
_TRACEPARENT: Final = re.compile(r"00-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-([0-9a-f]{2})")
#: The maximum further events of a batch that its span links to, and the maximum further traces with a span.
LINKS_MAX: Final = 128
_NO_SPAN: Final = contextlib.nullcontext()

#: The active span of a process without OpenTelemetry.
_active: ContextVar[str | None] = ContextVar("meshfold span", default=None)


class _SpanId(NamedTuple):
    trace: bytes
    span: bytes
    is_sampled: bool

    @classmethod
    def parse(cls, traceparent: str | None) -> _SpanId | None:
        """Parse a W3C `traceparent`. Return None if it is invalid."""
        match = _TRACEPARENT.fullmatch(traceparent or "")
        if match is None:
            return None
        return cls(bytes.fromhex(match[1]), bytes.fromhex(match[2]), bool(int(match[3], 16) & 1))

    @property
    def traceparent(self) -> str:
        return f"00-{self.trace.hex()}-{self.span.hex()}-{self.is_sampled:02x}"

    def context(self) -> Any:
        from opentelemetry.trace import SpanContext, TraceFlags

        return SpanContext(
            int.from_bytes(self.trace), int.from_bytes(self.span), True, TraceFlags(self.is_sampled)
        )


def active_traceparent() -> str | None:
    """Return the active span as a W3C `traceparent`, or None."""
    if _API not in sys.modules:
        return _active.get()
    from opentelemetry.trace import get_current_span

    context = get_current_span().get_span_context()
    if not context.is_valid:
        return None
    return f"00-{context.trace_id:032x}-{context.span_id:016x}-{context.trace_flags.sampled:02x}"


def handler_span(
    recorder: Recorder, name: str, events: Sequence[Event[Any]]
) -> contextlib.AbstractContextManager[object]:
    """Return a context manager for the span in which a handler processes events.

    The span's parent is the first sampled event, and it links to the others. Each other sampled trace gets a
    span, too, because it would otherwise end before the handler.
    """
    sampled = [event for event in events if event.sampled]
    if not sampled and _API not in sys.modules:
        return _NO_SPAN
    return _batch_spans(recorder, name, sampled or events[:1])


@contextlib.contextmanager
def _batch_spans(recorder: Recorder, name: str, events: Sequence[Event[Any]]) -> Generator[None]:
    first, *others = events
    links = [event.traceparent for event in others[:LINKS_MAX]]
    by_trace = {event.trace: event for event in others if event.trace != first.trace}
    with contextlib.ExitStack() as stack:
        for event in islice(by_trace.values(), LINKS_MAX):
            stack.enter_context(
                app_span(recorder, "handle", event.route.text, name, event.traceparent, event.id)
            )
        with app_span(recorder, "handle", first.route.text, name, first.traceparent, first.id, links):
            yield


@contextlib.contextmanager
def app_span(
    recorder: Recorder,
    kind: str,
    route: str,
    name: str,
    parent: str | None,
    event: str = "",
    links: Sequence[str] = (),
) -> Generator[str | None]:
    """Run a block in a new span, and yield the span's `traceparent`.

    If nothing records the span, the parent remains the active span.

    :param kind: `call`, `serve` or `handle`
    :param name: the name of the call or the handler
    :param parent: a `traceparent`. An invalid one, which another node could send, is treated as None
    """
    above = _SpanId.parse(parent)
    if above is None and _API not in sys.modules:
        yield None
        return
    record = SpanRecord(
        kind=kind,
        event=event,
        producer=b"",
        route=route,
        trace=b"" if above is None else above.trace,
        span=b"",
        parent=None if above is None else above.span,
        links=[(link.trace, link.span) for link in map(_SpanId.parse, links) if link is not None],
        inputs=1 + len(links),
        operator=name,
        correlation=None,
        taints=[],
        size=0,
        start=0,
        end=0,
        error=None,
    )
    with contextlib.ExitStack() as stack:
        if above is not None:
            stack.enter_context(_activated(above))
        if above is None or above.is_sampled:
            stack.enter_context(_span_of_app(record) or _span_of_node(recorder, record))
        yield active_traceparent()


@contextlib.contextmanager
def _activated(span: _SpanId) -> Generator[None]:
    if _API in sys.modules:
        from opentelemetry.trace import NonRecordingSpan, use_span

        with use_span(NonRecordingSpan(span.context())):
            yield
        return
    token = _active.set(span.traceparent)
    try:
        yield
    finally:
        _active.reset(token)


def _span_of_app(record: SpanRecord) -> contextlib.AbstractContextManager[object] | None:
    """Return a span from the application's tracer, or None if it has no tracer."""
    if _API not in sys.modules:
        return None
    from opentelemetry import trace

    if isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider | trace.NoOpTracerProvider):
        return None
    view = describe(record, SpanAttributes())
    return trace.get_tracer("meshfold").start_as_current_span(
        view.name,
        kind=trace.SpanKind[view.kind],
        attributes=view.attributes,
        links=[trace.Link(_SpanId(*link, is_sampled=True).context()) for link in record.links],
    )


@contextlib.contextmanager
def _span_of_node(recorder: Recorder, record: SpanRecord) -> Generator[None]:
    """Record a span with the node's recorder, which continues traces but never starts one."""
    if record.parent is None or not recorder.is_on:
        yield
        return
    record = record._replace(span=os.urandom(8), start=SystemClock.wall_ns())
    try:
        with _activated(_SpanId(record.trace, record.span, is_sampled=True)):
            yield
    except BaseException as error:
        record = record._replace(error=type(error).__name__)
        raise
    finally:
        recorder.add(record._replace(end=SystemClock.wall_ns()))
