"""The spans of a trace, as the nodes retain them. Querying them needs no collector."""

from collections.abc import Iterable
from typing import Annotated, Final, Literal

import msgspec

from meshfold_mesh.protocol.access import Access, HoldsAnyGrant
from meshfold_mesh.protocol.call import Call, Record
from meshfold_mesh.protocol.field_types import Int64, Name
from meshfold_mesh.protocol.lineage import DEPTH_MAX

__all__ = (
    "NO_TRACE",
    "TRACE",
    "Span",
    "SpanKind",
    "SpanLink",
    "Trace",
    "TraceQuery",
    "merge_spans",
)

SpanKind = Literal["PRODUCER", "INTERNAL", "CLIENT", "SERVER", "CONSUMER"]
#: The span kind breaks ties between equal times, so that a cause sorts before its effect.
_ORDER: Final = {"PRODUCER": 0, "INTERNAL": 0, "CLIENT": 1, "SERVER": 2, "CONSUMER": 3}


class SpanLink(Record, frozen=True):
    """An additional cause of a span."""

    trace_id: Name
    span_id: Name


class Span(Record, frozen=True, kw_only=True):
    """One step of an event, at the node or server `service`. Ids are in hex."""

    service: Name
    name: str
    kind: SpanKind
    span_id: Name
    parent: Name | None
    links: list[SpanLink]
    start_ns: Int64
    end_ns: Int64
    event: Name | None
    route: Name
    error: str | None
    attributes: dict[Name, str | bool | int | tuple[str, ...]]


class Trace(Record, frozen=True):
    """The spans of a trace, oldest first, and the event by which it was found.

    `trace_id` is None if the trace is unknown.
    """

    trace_id: Name | None
    event: Name | None
    spans: list[Span]


NO_TRACE: Final = Trace(None, None, [])


class TraceQuery(Record, frozen=True, omit_defaults=True):
    """Requests the newest trace that matches the given id, event and route."""

    trace: str = ""
    event: str = ""
    route: str = ""
    #: how many more links may forward the query
    depth: Annotated[int, msgspec.Meta(ge=0, le=DEPTH_MAX)] = DEPTH_MAX


TRACE: Final = Call(
    "trace",
    TraceQuery,
    Trace,
    answered_by="node",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    about_routes=True,
    access=Access(HoldsAnyGrant("query this mesh"), scope="The response has only what the sender may read"),
)


def merge_spans(traces: Iterable[Trace]) -> list[Span]:
    """Return the spans that several nodes have of a trace, oldest first."""
    # Deduplicate, because the spans of another site can arrive through several links.
    spans = {(span.service, span.span_id, span.start_ns): span for trace in traces for span in trace.spans}
    return sorted(spans.values(), key=lambda span: (span.start_ns, _ORDER[span.kind], span.service))
