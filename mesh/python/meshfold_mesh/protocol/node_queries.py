"""Further calls that every node answers: about its graph, its events, its grants and its audit log."""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

import msgspec

from meshfold_core.query.commands import DEADLINE_MS, PAGE_ROWS
from meshfold_core.query.rows import QueryResponse
from meshfold_mesh.protocol.call import Call, Empty, Record
from meshfold_mesh.protocol.field_types import Int64, Measure, Name, Text

__all__ = (
    "AUDIT",
    "DURABLE_OFFSET",
    "EXCEPTIONS",
    "EXCEPTION_ROWS_MAX",
    "EXPLAIN",
    "GRAPH",
    "LATEST",
    "REFUSALS",
    "WAITS_FOR_MAX",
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
    "QueriedEvent",
    "ReadOffset",
    "RecentDenials",
    "RecentExceptions",
)

EXCEPTION_ROWS_MAX: Final = 32


class GraphQueryRequest(Record, frozen=True, omit_defaults=True):
    """The arguments of `Graph.query`. The sender's grants filter the rows."""

    #: a name in `meshfold.core.query.COMMANDS`, and the fields of that command
    command: str
    fields: dict[str, str | int | None] = {}
    limit: int = PAGE_ROWS
    after: str = ""
    deadline_ms: int = DEADLINE_MS
    #: `CONSUMER/TASK` asks the graph of that task, and None the node's own
    task: str | None = None


class LatestQuery(Record, frozen=True):
    """Asks for the latest event of a route, in the node's graph and those of its tasks.

    It needs PAYLOAD_OPEN.
    """

    route: str


class QueriedEvent(Record, frozen=True, kw_only=True, omit_defaults=True):
    """An event as `event_document` has it."""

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
    key: str | None
    correlation: str | None
    causality: Name
    trace: Name
    parents: list[Name]
    taints: list[Name]
    operator: str | None
    #: the size of a payload that is too large to be shown. `value` is None then
    omitted_bytes: Int64 | None = None


class LatestEvent(Record, frozen=True):
    """The latest event of a route; None if none is retained, or it is older than the sender's grant."""

    event: QueriedEvent | None


class ExplainQuery(Record, frozen=True):
    """Asks which grant allows or denies a member an action.

    About another member it needs KEY_ADMIN on the route.
    """

    route: str
    action: str = "META_READ"
    #: None: the sender
    who: str | None = None


class Explanation(Record, frozen=True):
    """A decision, with the grant or the lack of one that it follows from."""

    decision: Literal["allowed", "denied"]
    because: str
    node: Name
    action: Name
    route: Name


class Denial(Record, frozen=True):
    """An action that a node was denied. The route is empty if the broker has refused."""

    node: Name
    route: str
    action: Name
    error: str


class RecentDenials(Record, frozen=True):
    """The last refusals on routes that the sender may read. KEY_ADMIN on `>` shows all."""

    refused: list[Denial]


class ExceptionRow(Record, frozen=True):
    """Exceptions of one class that one source has raised at one line.

    Of observers and operators, only the texts are known.
    """

    source: Text
    text: Text
    traceback: Annotated[str, msgspec.Meta(max_length=8192)] = ""
    #: since the node was started, and how long ago the last one was
    count: Int64 | None = None
    age_s: Measure | None = None


class RecentExceptions(Record, frozen=True):
    """The last exceptions of a node, the newest first.

    They can hold any value, so the asker must be allowed to read everything.
    """

    exceptions: Annotated[list[ExceptionRow], msgspec.Meta(max_length=EXCEPTION_ROWS_MAX)]


class AuditQuery(Record, frozen=True):
    """Asks for the last lines of the audit log. It needs KEY_ADMIN."""

    count: int = 200


class AuditTail(Record, frozen=True):
    """The last lines of an audit log. The asker verifies them itself."""

    node: Name
    #: the key that signs the log, in hex
    node_pub: Name
    lines: list[str]
    #: whether they begin with the first line ever
    first: bool
    #: whether the whole current file verifies at the node, and otherwise why not
    holds: bool
    broken: str


#: The most names in `ReadOffset.waits_for`.
WAITS_FOR_MAX: Final = 64


class OffsetQuery(Record, frozen=True):
    """Asks a reader how far it has read what an incarnation of a producer has stored on a route."""

    route: str
    producer: bytes
    incarnation: bytes


class ReadOffset(Record, frozen=True):
    """The number of the last event that a node has read, and whether it finds nothing more.

    None if it does not read.
    """

    seq: Int64 | None
    idle: bool
    #: the nodes that hold it up, also through others
    waits_for: Annotated[list[Name], msgspec.Meta(max_length=WAITS_FOR_MAX)] = []


GRAPH: Final = Call(
    "graph",
    GraphQueryRequest,
    QueryResponse,
    answered_by="node",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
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
)
#: A node answers it from the grants that it knows. A voter knows all.
EXPLAIN: Final = Call(
    "explain",
    ExplainQuery,
    Explanation,
    answered_by="node",
    timeout_s=10.0,
    repeatable=True,
    changes_mesh=False,
)
REFUSALS: Final = Call(
    "refusals",
    Empty,
    RecentDenials,
    answered_by="node",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
)
EXCEPTIONS: Final = Call(
    "exceptions",
    Empty,
    RecentExceptions,
    answered_by="node",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
)
AUDIT: Final = Call(
    "audit", AuditQuery, AuditTail, answered_by="node", timeout_s=5.0, repeatable=True, changes_mesh=False
)
DURABLE_OFFSET: Final = Call(
    "durable_offset",
    OffsetQuery,
    ReadOffset,
    answered_by="node",
    timeout_s=2.0,
    repeatable=True,
    changes_mesh=False,
)
