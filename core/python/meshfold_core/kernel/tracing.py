"""Span records for sampled events, which exporters turn into OpenTelemetry spans.

Sampling is head-based: the first event of a trace decides, and the decision propagates with every event of
the trace, including to other nodes. An unsampled event costs one bit test. A sampled event adds a record to a
bounded buffer in the engine.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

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
    from meshfold_native import Batch, GraphBase

__all__ = ("SpanRecord", "Tracing", "event_span")

#: The lower half of the trace id is compared with a bound, as in OpenTelemetry's ratio sampler.
_HALF = 1 << 64
_UNBOUNDED = (1 << 32) - 1


class SpanRecord(NamedTuple):
    """The data of one span. Times are in ns of the wall clock."""

    #: `publish`, `operator`, `process` (received from another node) or `bridge` (sent to the broker)
    kind: str
    #: id of the event
    event: str
    #: producer id of the event
    producer: bytes
    #: route of the event, in its short form
    route: str
    #: W3C trace id, 16 bytes
    trace: bytes
    #: 8 bytes, derived from the event id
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
    #: the error, if it failed
    error: str | None


class Tracing:
    """The span records of one graph. Recording is off until `start`.

    Call `take` regularly: the buffer is bounded, and the oldest records are dropped.
    """

    def __init__(self, graph: GraphBase) -> None:
        self._graph = graph

    def start(
        self, ratio: float = 1.0, roots_per_s: int | None = None, records_per_s: int | None = None
    ) -> None:
        """Start sampling new traces, and recording the events of sampled traces.

        :param ratio: the share of new traces to sample, 0 to 1
        :param roots_per_s: the maximum number of new sampled traces per second. None means no limit
        :param records_per_s: the maximum number of records per second, including events from other nodes.
            Further records are dropped and counted. None means no limit
        :raises ValueError: if `ratio` is not between 0 and 1
        """
        if not 0 <= ratio <= 1:
            raise ValueError(f"ratio is {ratio}; use a number from 0 to 1")
        bound = min(_HALF - 1, int(ratio * _HALF))
        roots, records = (_UNBOUNDED if rate is None else rate for rate in (roots_per_s, records_per_s))
        trace_start(self._graph, bound, roots if ratio > 0 else 0, records)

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
