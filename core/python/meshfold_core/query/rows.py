"""The rows that queries return, and the response that contains a page of them."""

from typing import TYPE_CHECKING, Any, TypeAlias

import msgspec

if TYPE_CHECKING:
    from meshfold_core.access.access import AuditEntry

__all__ = (
    "AuditRow",
    "BoundRow",
    "CreditRow",
    "EdgeCreditRow",
    "EdgeRow",
    "EventRow",
    "GapRow",
    "JoinRow",
    "LinkRow",
    "OperatorRow",
    "PayloadRow",
    "ProblemRow",
    "QueryResponse",
    "RouteRow",
    "Row",
    "ShadowRow",
    "TaintRow",
    "TraceRow",
    "WatermarkRow",
    "WriterRow",
)


class _Base(msgspec.Struct, frozen=True, tag_field="row", tag=True):
    pass


class RouteRow(_Base, frozen=True):
    """A route: its schema, its numbers of readers and writers, and how many events it has."""

    route: str
    address: str
    schema: dict[str, Any]
    schema_id: str
    secrecy: str
    published: int
    retained: int
    latest: str | None
    readers: int
    writers: int


class OperatorRow(_Base, frozen=True):
    """An installed operator with its stages and counters."""

    id: int
    name: str
    label: str
    stages: list[dict[str, Any]]
    inputs: list[str]
    sink: str | None
    emitted: int
    failed: int
    dropped: dict[str, int]


class LinkRow(_Base, frozen=True):
    """A connection in the topology. `source` and `target` are nodes such as `route:...` or `operator:...`."""

    source: str
    target: str
    kind: str


class EdgeRow(_Base, frozen=True):
    """An edge of a route with its counters."""

    route: str
    name: str
    kind: str
    offered: int
    delivered: int
    dropped: dict[str, int]
    pending: int
    replayed: int


class CreditRow(_Base, frozen=True):
    """The number of events that a route accepts now without waiting."""

    route: str
    available: int


class EdgeCreditRow(_Base, frozen=True):
    """The current credit of one edge; see `meshfold_core.flow.credit.CreditInfo`."""

    route: str
    edge: str
    authority: str
    unit: str
    capacity: int
    available: int
    available_bytes: int | None
    gate: bool
    granted: int
    spent: int
    on_the_way: int
    waiting: int
    waits: int
    rejected: int


class ShadowRow(_Base, frozen=True):
    """The current state of a write binding. Events are JSON documents."""

    route: str
    write: str | None
    desired: dict[str, Any] | None
    reported: dict[str, Any] | None
    effective: dict[str, Any] | None
    ack: dict[str, Any] | None
    coherence: list[str]
    by: str
    requests: int
    unmatched: int


class WriterRow(_Base, frozen=True):
    """A writer of a route: `publish` of this graph, a remote producer, an operator, or a connection."""

    route: str
    name: str
    kind: str
    last: int


class EventRow(_Base, frozen=True):
    """An event with its envelope and value, as a JSON document.

    A payload of more than 64 KiB is not decoded: `value` is None, and `omitted_bytes` has its size.
    """

    event: dict[str, Any]


class GapRow(_Base, frozen=True):
    """A range of requested sequence numbers that are no longer retained."""

    route: str
    first: int
    last: int


class TraceRow(_Base, frozen=True):
    """One cause of an event.

    `depth` is its distance from the event. `known` is False if the cause is no longer retained,
    or the reader may not see it.
    """

    event: str
    depth: int
    known: bool
    route: str | None = None
    operator: str | None = None
    time: int | None = None
    taints: list[str] = []
    parents: list[str] = []


class WatermarkRow(_Base, frozen=True):
    """The watermark of one stage of an operator, in its clock domain."""

    operator: str
    stage: int
    kind: str
    watermark: int


class TaintRow(_Base, frozen=True):
    """A taint of a route's retained events, with the first event and the number of events that have it."""

    route: str
    taint: str
    first: str
    events: int


class BoundRow(_Base, frozen=True):
    """The declared taints of a route (None: not declared), and all taints that its events have had."""

    route: str
    declared: list[str] | None
    seen: list[str]


class JoinRow(_Base, frozen=True):
    """A join plan with its reason and measurements. `runs` is True if the join is installed."""

    name: str
    kind: str
    reason: str
    routes: list[str]
    runs: bool
    items: int
    largest_partition_size: int
    hot_key_frequency: float
    skew: float


class ProblemRow(_Base, frozen=True):
    """A problem found by `validate`."""

    kind: str
    where: str
    detail: str


class PayloadRow(_Base, frozen=True):
    """The bytes of a payload."""

    event: str
    payload: bytes


class AuditRow(_Base, frozen=True):
    """One entry of the audit log."""

    number: int
    time: int
    principal: str
    action: str
    route: str
    seq: int
    allowed: bool
    because: str

    @classmethod
    def of(cls, entry: AuditEntry) -> AuditRow:
        """Create the row of an audit entry."""
        return cls(
            entry.number,
            entry.time,
            entry.principal,
            entry.action.name or str(int(entry.action)),
            entry.address.short if entry.address is not None else "",
            entry.seq,
            entry.allowed,
            entry.because,
        )


Row: TypeAlias = (
    RouteRow
    | OperatorRow
    | LinkRow
    | EdgeRow
    | CreditRow
    | EdgeCreditRow
    | ShadowRow
    | WriterRow
    | EventRow
    | GapRow
    | TraceRow
    | WatermarkRow
    | TaintRow
    | BoundRow
    | JoinRow
    | ProblemRow
    | PayloadRow
    | AuditRow
)


class QueryResponse(msgspec.Struct, frozen=True):
    """A page of rows.

    `next` is the `after` of the following page; None on the last page.
    If the query failed, `error` is the code of the error and `message` its text.
    """

    rows: list[Row] = []
    next: str | None = None
    error: str = ""
    message: str = ""

    @property
    def done(self) -> bool:
        """Whether this is the last page."""
        return self.next is None

    def _repr_html_(self) -> str | None:
        """Show a table for each kind of row in a notebook."""
        from meshfold_core.model.display import table

        kinds: dict[type[msgspec.Struct], list[tuple[Any, ...]]] = {}
        for row in self.rows:
            kinds.setdefault(type(row), []).append(msgspec.structs.astuple(row))
        tables = [
            table(kind.__name__, kind.__struct_fields__, rows, len(rows)) for kind, rows in kinds.items()
        ]
        return "".join(tables) + ("" if self.done else "<p>More pages follow.</p>") or None
