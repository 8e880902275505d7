"""Spans around application code: handlers, sinks, functions of pipelines, ticks, served functions and calls.

If the application has a tracer provider, its tracer creates the spans, so that the function can add to them.
Otherwise the node's recorder does, if tracing is enabled. In both cases the span is active within its block,
so that `publish`, `call` and the application's own spans continue its trace.

A span has the type of an exception, but never its text, which may contain a value.
"""

import contextlib
import os
from collections.abc import Sequence
from itertools import islice
from typing import Any, Final, Protocol

from meshfold_core.kernel.active_span import TraceContext, active_span, has_opentelemetry
from meshfold_core.kernel.tracing import SpanRecord
from meshfold_core.model.clocks import SystemClock
from meshfold_core.model.envelope import Envelope
from meshfold_core.model.event import Event
from meshfold_mesh.telemetry.provider import application_tracer
from meshfold_mesh.telemetry.records import blank_record, event_record
from meshfold_mesh.telemetry.spans import SpanAttributes, describe

__all__ = ("NO_SPAN", "AppSpan", "active_traceparent", "call_span", "handler_span", "in_active_trace")

#: The maximum further events of a batch that its span links to, and the maximum further traces with a span.
LINKS_MAX: Final = 128
NO_SPAN: Final = contextlib.nullcontext()


class _SpanRecorder(Protocol):
    """The members of `Recorder` that these spans use."""

    attributes: SpanAttributes

    @property
    def is_on(self) -> bool: ...

    def follow_provider(self) -> None: ...

    def admits(self, kind: str) -> bool: ...

    def add(self, record: SpanRecord, *, is_exported: bool) -> None: ...


class AppSpan:
    """A `FunctionSpan`. If nothing records it, its parent is the active span.

    :param record: the span, without an id and times
    """

    def __init__(self, recorder: _SpanRecorder, record: SpanRecord, *, is_sampled: bool = True) -> None:
        self.error: str | None = None
        self._recorder = recorder
        self._record = record
        self._is_sampled = is_sampled
        self._exits = contextlib.ExitStack()

    def __enter__(self) -> TraceContext | None:
        record = self._record
        tracer = application_tracer() if self._is_sampled else None
        if record.parent is not None:
            context = TraceContext(record.trace, record.parent, self._is_sampled, record.state)
            if tracer is None and self._is_sampled and self._recorder.admits(record.kind):
                context = context._replace(span=os.urandom(8))
                self._exits.callback(self._add, context, SystemClock.wall_ns(), is_exported=False)
            self._exits.callback(context.activate())
        if tracer is not None:
            self._start_with(tracer)
        return active_span()

    def __exit__(self, kind: type[BaseException] | None, error: object, traceback: object, /) -> None:
        if kind is not None:
            self.error = kind.__name__
        # OpenTelemetry does not get the exception, because it would record the text.
        self._exits.close()

    def _start_with(self, tracer: Any) -> None:
        from opentelemetry.trace import Link, SpanKind

        self._recorder.follow_provider()
        view = describe(self._record, self._recorder.attributes)
        links = [Link(TraceContext(*link).span_context()) for link in self._record.links]
        span = self._exits.enter_context(
            tracer.start_as_current_span(
                view.name, kind=SpanKind[view.kind], attributes=view.attributes, links=links
            )
        )
        self._exits.callback(self._set_status, span)
        if self._recorder.is_on and (context := active_span()) is not None and context.is_sampled:
            self._exits.callback(self._add, context, SystemClock.wall_ns(), is_exported=True)

    def _set_status(self, span: Any) -> None:
        from opentelemetry.trace import StatusCode

        if self.error:
            span.set_attribute("error.type", self.error)
            span.set_status(StatusCode.ERROR, self.error)

    def _add(self, context: TraceContext, start: int, *, is_exported: bool) -> None:
        end = max(start, SystemClock.wall_ns())
        record = self._record._replace(
            trace=context.trace, span=context.span, start=start, end=end, error=self.error
        )
        self._recorder.add(record, is_exported=is_exported)


def active_traceparent() -> str | None:
    """Return the active span as a W3C `traceparent`, or None."""
    span = active_span()
    return None if span is None else span.traceparent


def in_active_trace(recorder: _SpanRecorder, envelope: Envelope) -> Envelope:
    """Return an envelope that continues the active span, unless it has a `traceparent`."""
    if envelope.get("traceparent") or (span := active_span()) is None:
        return envelope
    if span.is_sampled:
        recorder.follow_provider()
    return {**envelope, "traceparent": span.traceparent, "tracestate": span.state}


def handler_span(
    recorder: _SpanRecorder, name: str, first: Event[Any], sampled: Sequence[tuple[Event[Any], int]]
) -> contextlib.AbstractContextManager[object]:
    """Return a context manager for the span in which a handler processes events. Enter it at once.

    The span's parent is the first sampled event, and it links to the others. Each other sampled trace gets a
    span, too, because it would otherwise end before the handler.

    :param first: the first event of the call
    :param sampled: its sampled events, each with the number of its attempt
    """
    if not sampled:
        if not has_opentelemetry() and first.tracestate is None:
            return NO_SPAN
        return AppSpan(recorder, event_record("handle", first, name), is_sampled=False)
    main, *others = (
        event_record("handle", event, name)._replace(attempt=attempt) for event, attempt in sampled
    )
    links = [(record.trace, record.parent) for record in others[:LINKS_MAX] if record.parent]
    by_trace = {record.trace: record for record in others if record.trace != main.trace}
    with contextlib.ExitStack() as stack:
        for record in (*islice(by_trace.values(), LINKS_MAX), main._replace(links=links)):
            stack.enter_context(AppSpan(recorder, record))
        return stack.pop_all()


def call_span(
    recorder: _SpanRecorder, kind: str, route: str, name: str, parent: str | None
) -> contextlib.AbstractContextManager[TraceContext | None]:
    """Return a context manager for the span of a call, which yields the active span.

    :param kind: `call` or `serve`
    :param parent: a `traceparent`. An invalid one, which another node could send, is treated as None
    """
    above = TraceContext.parse(parent)
    if above is None and not has_opentelemetry():
        return NO_SPAN
    record = blank_record(kind, route)._replace(operator=name)
    if above is None:
        return AppSpan(recorder, record)
    return AppSpan(
        recorder, record._replace(trace=above.trace, parent=above.span), is_sampled=above.is_sampled
    )
