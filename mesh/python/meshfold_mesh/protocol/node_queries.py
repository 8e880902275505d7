"""Calls that every node serves, about its graph, its events, its grants and its audit log."""

from typing import Annotated, Any, Final, Literal

import msgspec

from meshfold_core.model.registry import Action
from meshfold_core.query.commands import DEADLINE_MS, PAGE_ROWS
from meshfold_core.query.rows import QueryResponse
from meshfold_core.record_codec import FIRST_LEVEL, EarlierShape
from meshfold_mesh.protocol.access import Access, Administers, Either, HoldsAnyGrant, Itself, OnRoutes
from meshfold_mesh.protocol.call import Call, Count, Empty, Record
from meshfold_mesh.protocol.field_types import Int64, Measure, Name, Text

__all__ = (
    "AUDIT",
    "DURABLE_OFFSET",
    "EXCEPTIONS",
    "EXCEPTION_ROWS_MAX",
    "EXPLAIN",
    "GRAPH",
    "LATEST",
    "PREVIEWS",
    "PREVIEW_KEYS_MAX",
    "PREVIEW_ROUTES_MAX",
    "REFUSALS",
    "WAITS_FOR_MAX",
    "AuditEntry",
    "AuditQuery",
    "AuditTail",
    "Denial",
    "ExceptionRow",
    "ExplainQuery",
    "Explanation",
    "GraphQueryRequest",
    "LatestEvent",
    "LatestQuery",
    "OffsetQuery",
    "Preview",
    "PreviewQuery",
    "Previews",
    "QueriedEvent",
    "ReadOffset",
    "RecentDenials",
    "RecentExceptions",
    "RoutePreview",
)

EXCEPTION_ROWS_MAX: Final = 32
#: The most routes in one `PreviewQuery`, and the most keys in its response.
PREVIEW_ROUTES_MAX: Final = 64
PREVIEW_KEYS_MAX: Final = 256


class GraphQueryRequest(Record, frozen=True, omit_defaults=True):
    """The arguments of `Graph.query`. The sender's grants filter the rows."""

    #: a name in `meshfold.core.query.COMMANDS`, and the fields of that command
    command: str
    fields: dict[str, str | int | None] = {}
    limit: int = PAGE_ROWS
    after: str = ""
    deadline_ms: int = DEADLINE_MS
    #: `CONSUMER/TASK` queries the graph of that task, and None the node's own graph
    task: str | None = None


class LatestQuery(Record, frozen=True):
    """Requests the latest event of a route from the node's graph and the graphs of its tasks.

    It requires PAYLOAD_OPEN.
    """

    route: str
    #: only the events with this key and device, or the retained event with this id
    key: str | None = None
    event: str | None = None
    device: str | None = None


class QueriedEvent(Record, frozen=True, kw_only=True, omit_defaults=True):
    """An event in the format of `event_document`."""

    id: Name
    route: Name
    #: plain JSON data
    value: Any
    seq: int
    seq_link: int
    producer: Name
    incarnation: Name
    time: Int64
    ingest_time: int
    device: str | None = None
    key: str | None
    correlation: str | None
    causality: Name
    trace: Name
    parents: list[Name]
    taints: list[Name]
    provisional: bool
    operator: str | None
    #: the size of a payload that is too large to show, in which case `value` is None
    omitted_bytes: Int64 | None = None


class LatestEvent(Record, frozen=True):
    """The latest event of a route; None if none is retained, or it is older than the sender's grant."""

    event: QueriedEvent | None


class PreviewQuery(Record, frozen=True):
    """Requests the latest values that a node has in memory for some routes, in a shortened form."""

    routes: Annotated[list[Name], msgspec.Meta(min_length=1, max_length=PREVIEW_ROUTES_MAX)]
    #: the most keys for each route
    keys: Annotated[int, msgspec.Meta(ge=1, le=PREVIEW_KEYS_MAX)]


class _PreviewOfLevel3(Record, frozen=True):
    key: Name | None
    value: Name
    time: Int64


class _RoutePreviewOfLevel3(Record, frozen=True):
    values: Annotated[list[_PreviewOfLevel3], msgspec.Meta(max_length=PREVIEW_KEYS_MAX)]
    keys: Int64


class _PreviewsOfLevel3(Record, frozen=True):
    routes: dict[Name, _RoutePreviewOfLevel3]


class Preview(_PreviewOfLevel3, frozen=True):
    """The latest value of a key. With a device, the key is `DEVICE/KEY`."""

    #: as in `Event`
    provisional: bool = False
    is_correction: bool = False
    taints: Annotated[list[Name], msgspec.Meta(max_length=64)] = []


class RoutePreview(Record, frozen=True):
    """The values of the first keys of a route in alphabetical order, and the number of all its keys."""

    values: Annotated[list[Preview], msgspec.Meta(max_length=PREVIEW_KEYS_MAX)]
    keys: Int64


class Previews(Record, frozen=True):
    """The routes of a `PreviewQuery` on which the sender has PAYLOAD_OPEN."""

    routes: dict[Name, RoutePreview]


def _without_states(previews: Previews) -> _PreviewsOfLevel3:
    return msgspec.convert(msgspec.to_builtins(previews), _PreviewsOfLevel3)


class ExplainQuery(Record, frozen=True):
    """Queries which grant allows or denies an action for a member.

    A query about another member requires KEY_ADMIN on the route.
    """

    route: str
    action: str = "META_READ"
    #: None means the sender
    who: str | None = None


class Explanation(Record, frozen=True):
    """An access decision, with the grant that allowed it or the grant that is missing."""

    decision: Literal["allowed", "denied"]
    because: str
    node: Name
    action: Name
    route: Name


class Denial(Record, frozen=True):
    """An action that a node was denied. The route is empty if the broker denied it."""

    node: Name
    route: str
    action: Name
    error: str


class RecentDenials(Record, frozen=True):
    """The most recent denials on routes that the sender may read. KEY_ADMIN on `>` shows all of them."""

    refused: list[Denial]


class ExceptionRow(Record, frozen=True):
    """The exceptions of one class that one source raised at one line.

    For observers and operators, only the messages are known.
    """

    source: Text
    text: Text
    traceback: Annotated[str, msgspec.Meta(max_length=8192)] = ""
    #: the count since the node started, and how long ago the last one occurred
    count: Int64 | None = None
    age_s: Measure | None = None


class RecentExceptions(Record, frozen=True):
    """The most recent exceptions of a node, newest first.

    They can contain any value, so the requester must be allowed to read everything.
    """

    exceptions: Annotated[list[ExceptionRow], msgspec.Meta(max_length=EXCEPTION_ROWS_MAX)]


class AuditQuery(Record, frozen=True):
    """Requests the last entries of the audit log. It requires KEY_ADMIN."""

    count: int = 200


class AuditEntry(Record, frozen=True):
    """One decision of a node, and one line of its audit log."""

    #: when it was first made, as Unix time in milliseconds
    at_ms: Count
    who: Name
    action: Name
    route: Name
    allowed: bool
    because: Name
    #: the hash of the grant that decided, in hex, if there is one
    grant: Name
    #: how often it was made between two writes of the log
    count: Count

    def text(self) -> str:
        """Return the entry without its time, for people."""
        what = f"{self.who or '-'} {self.action} {self.route}".rstrip()
        times = f" x{self.count}" if self.count > 1 else ""
        because = f": {self.because}" if self.because else ""
        return f"{'allowed' if self.allowed else 'DENIED '} {what}{times}{because}"


class AuditTail(Record, frozen=True):
    """The last entries of an audit log, as its node reports them."""

    node: Name
    entries: list[AuditEntry]
    #: the lines among them that are not entries, as after a power failure
    unreadable: Count = 0


#: The most names in `ReadOffset.waits_for`.
WAITS_FOR_MAX: Final = 64


class OffsetQuery(Record, frozen=True):
    """Queries how far a reader has read the events that one producer incarnation stored on a route."""

    route: str
    producer: bytes
    incarnation: bytes


class ReadOffset(Record, frozen=True):
    """The number of the last event that a node has read, and whether it has caught up.

    The number is None if the node does not read the route.
    """

    seq: Int64 | None
    idle: bool
    #: the nodes that block it, directly or indirectly
    waits_for: Annotated[list[Name], msgspec.Meta(max_length=WAITS_FOR_MAX)] = []


GRAPH: Final = Call(
    "graph",
    GraphQueryRequest,
    QueryResponse,
    answered_by="node",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(
        scope="Each command needs the action that it declares. The response has only what the sender may read"
    ),
)
LATEST: Final = Call(
    "latest",
    LatestQuery,
    LatestEvent,
    answered_by="node",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    about_routes=True,
    access=Access(
        Either(Itself(), OnRoutes(Action.PAYLOAD_OPEN, "route")), scope="The limits of the grant apply"
    ),
)
PREVIEWS: Final = Call(
    "previews",
    PreviewQuery,
    Previews,
    answered_by="node",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    about_routes=True,
    work=1000,
    response_since=5,
    earlier_responses=[EarlierShape(FIRST_LEVEL, _PreviewsOfLevel3, downgrade=_without_states)],
    access=Access(HoldsAnyGrant("query this mesh"), scope="The response has only what the sender may read"),
)
#: A node responds based on the grants that it knows. A voter knows all grants.
EXPLAIN: Final = Call(
    "explain",
    ExplainQuery,
    Explanation,
    answered_by="node",
    timeout_s=10.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(
        HoldsAnyGrant("query this mesh"), scope="A query about another member needs `KEY_ADMIN` on `route`"
    ),
)
REFUSALS: Final = Call(
    "refusals",
    Empty,
    RecentDenials,
    answered_by="node",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(HoldsAnyGrant("query this mesh"), scope="The response has only what the sender may read"),
)
EXCEPTIONS: Final = Call(
    "exceptions",
    Empty,
    RecentExceptions,
    answered_by="node",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(
        HoldsAnyGrant("query this mesh"),
        scope="It is denied unless the sender may read the values of all routes",
    ),
)
AUDIT: Final = Call(
    "audit",
    AuditQuery,
    AuditTail,
    answered_by="node",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(Either(Itself(), Administers("read the audit log"))),
)
DURABLE_OFFSET: Final = Call(
    "durable_offset",
    OffsetQuery,
    ReadOffset,
    answered_by="node",
    timeout_s=2.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(scope="The response is empty unless the sender holds `OWN` on `route`"),
)
