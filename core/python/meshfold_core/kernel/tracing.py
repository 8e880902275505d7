"""Span records for sampled events, which exporters turn into OpenTelemetry spans.

Sampling is head-based: the first event of a trace decides, and the decision propagates with every event of
the trace, including to other nodes. An unsampled event costs one bit test. A sampled event adds a record to a
bounded buffer in the engine.
"""

import os
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple, Protocol

from meshfold_core.model.ids import parse_event_id
from meshfold_native import event_span as native_event_span
from meshfold_native import (
    trace_bridge,
    trace_bridging,
    trace_counts,
    trace_ignored,
    trace_start,
    trace_stop,
    trace_take,
)

if TYPE_CHECKING:
    from meshfold_core.kernel.active_span import TraceContext
    from meshfold_native import Batch, GraphBase

__all__ = ("FunctionSpan", "SpanRecord", "Tracing", "event_span")

#: The lower half of the trace id is compared with a bound, as in OpenTelemetry's ratio sampler.
_HALF = 1 << 64
_UNBOUNDED = (1 << 32) - 1


class SpanRecord(NamedTuple):
    """The data of one span. Times are in ns of the wall clock."""

    #: `publish`, `operator`, `process` (one attempt at an event of another graph), `stage` (a function, or
    #: a failure in the engine) or `bridge` (sent to the broker)
    kind: str
    #: id of the event
    event: str
    #: producer id of the event
    producer: bytes
    #: route of the event, in its short form
    route: str
    #: W3C trace id, 16 bytes
    trace: bytes
    #: 8 bytes. For `publish` and `operator`, they are derived from the event id
    span: bytes
    #: the parent span; None for the root of a trace
    parent: bytes | None
    #: further causes as (trace, span), at most 128
    links: list[tuple[bytes, bytes]]
    #: number of inputs of a derived event
    inputs: int
    operator: str | None
    correlation: str | None
    taints: list[str]
    #: bytes of the payload
    size: int
    start: int
    end: int
    #: the type of the error, if it failed
    error: str | None
    #: W3C `tracestate`
    state: str | None = None
    #: device, key and time of the event
    device: str | None = None
    key: str | None = None
    time: int = 0
    #: the start and the exclusive end of the window whose result the event is
    window: tuple[int, int] | None = None
    #: the functions or the kind of a stage
    stage: str | None = None
    #: the number of the attempt, from 1, or 0
    attempt: int = 0
    #: the name of the consumer that has recorded it
    consumer: str | None = None


class FunctionSpan(Protocol):
    """A context manager for the span around a function of the application."""

    #: the type of the error. An exception in the block sets it, too
    error: str | None

    def __enter__(self) -> TraceContext | None: ...

    def __exit__(self, kind: type[BaseException] | None, error: object, traceback: object, /) -> None: ...


class Tracing:
    """The span records of one graph. Recording is off until `start`.

    Call `take` regularly: the buffer is bounded, and the oldest records are dropped.
    """

    def __init__(self, graph: GraphBase) -> None:
        self._graph = graph

    def start(
        self,
        ratio: float = 1.0,
        roots_per_s: int | None = None,
        records_per_s: int | None = None,
        *,
        open_span: Callable[[SpanRecord], FunctionSpan] | None = None,
    ) -> None:
        """Start sampling new traces, and recording the events of sampled traces.

        :param ratio: the share of new traces to sample, 0 to 1
        :param roots_per_s: the number of new sampled traces per second at a steady rate. The first second of
            a burst gets half as many again for each doubling of the rate. None means no limit
        :param records_per_s: the maximum number of sampled inputs per second, including events from other
            nodes, and also that of sampled results. Further events are counted as dropped, and are no longer
            sampled. None means no limit
        :param open_span: called before a function of a pipeline or an actor runs on a sampled event. It gets
            a record without a span id and times, and returns the context manager in which the function runs
        :raises ValueError: if `ratio` is not between 0 and 1
        """
        if not 0 <= ratio <= 1:
            raise ValueError(f"ratio is {ratio}; use a number from 0 to 1")
        bound = min(_HALF - 1, int(ratio * _HALF))
        roots, records = (_UNBOUNDED if rate is None else rate for rate in (roots_per_s, records_per_s))
        salt = int.from_bytes(os.urandom(8))
        trace_start(
            self._graph,
            bound,
            roots,
            records,
            salt,
            None if open_span is None else lambda row: open_span(SpanRecord(*row)),
        )

    def stop(self) -> None:
        """Stop recording. Events of sampled traces still carry the decision to other nodes."""
        trace_stop(self._graph)

    def take(self, limit: int = 1024) -> list[SpanRecord]:
        """Remove and return up to `limit` records, oldest first."""
        return [SpanRecord(*row) for row in trace_take(self._graph, limit)]

    def counts(self) -> tuple[int, int]:
        """Return the number of records made, and how many of these were dropped.

        Records are dropped if there are too many per second, or if they are not taken in time.
        """
        return trace_counts(self._graph)

    def ignored(self) -> int:
        """Return the number of invalid external trace contexts.

        Their events were accepted and started new traces.
        """
        return trace_ignored(self._graph)

    def bridging(self, batch: Batch, limit: int) -> list[SpanRecord]:
        """Return up to `limit` of the records that `bridged` will complete for a batch."""
        return [SpanRecord(*row) for row in trace_bridging(self._graph, batch, limit)]

    def bridged(self, batch: Batch, error: str | None = None) -> None:
        """Record that the sampled events of a batch were sent to the broker, or the error."""
        trace_bridge(self._graph, batch, error)


def event_span(event: str) -> bytes:
    """Return the span id of an event.

    :raises WiringError: if `event` is not an event id
    """
    return native_event_span(*parse_event_id(event))
