"""The active span of a thread or task. It is that of OpenTelemetry if the process has imported that."""

import re
import sys
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, NamedTuple

__all__ = ("TraceContext", "active_span", "has_opentelemetry")

_TRACEPARENT: Final = re.compile(r"00-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-([0-9a-f]{2})")

_active: ContextVar[TraceContext | None] = ContextVar("meshfold span", default=None)


def has_opentelemetry() -> bool:
    """Return whether the process has imported the API of OpenTelemetry."""
    return "opentelemetry.trace" in sys.modules


class TraceContext(NamedTuple):
    """Identifies a span, as W3C Trace Context does."""

    trace: bytes
    span: bytes
    is_sampled: bool = True
    #: the `tracestate` header
    state: str | None = None

    @classmethod
    def parse(cls, traceparent: str | None, state: str | None = None) -> TraceContext | None:
        """Parse a `traceparent` header. Return None if it is invalid."""
        match = _TRACEPARENT.fullmatch(traceparent or "")
        if match is None:
            return None
        return cls(bytes.fromhex(match[1]), bytes.fromhex(match[2]), bool(int(match[3], 16) & 1), state)

    @property
    def traceparent(self) -> str:
        """The `traceparent` header."""
        return f"00-{self.trace.hex()}-{self.span.hex()}-{self.is_sampled:02x}"

    def span_context(self, *, is_remote: bool = True) -> Any:
        """Return it as a `SpanContext` of OpenTelemetry."""
        from opentelemetry.trace import SpanContext, TraceFlags, TraceState

        state = TraceState.from_header([self.state]) if self.state else None
        flags = TraceFlags(self.is_sampled)
        return SpanContext(int.from_bytes(self.trace), int.from_bytes(self.span), is_remote, flags, state)

    def activate(self) -> Callable[[], None]:
        """Make it the active span. Return the function that restores the previous one."""
        if not has_opentelemetry():
            return partial(_active.reset, _active.set(self))
        from opentelemetry import context, trace

        span = trace.NonRecordingSpan(self.span_context())
        return partial(context.detach, context.attach(trace.set_span_in_context(span)))


def active_span() -> TraceContext | None:
    """Return the active span, if there is one."""
    if not has_opentelemetry():
        return _active.get()
    from opentelemetry.trace import get_current_span

    own = get_current_span().get_span_context()
    if not own.is_valid:
        return None
    state = own.trace_state.to_header() or None
    return TraceContext(own.trace_id.to_bytes(16), own.span_id.to_bytes(8), own.trace_flags.sampled, state)
