"""The per-route rows of a node's report. Their number grows with the routes, so they come in pages."""

from collections.abc import Iterable
from typing import Annotated, Any, Final, Literal, get_args

import msgspec

from meshfold_core.model.route import Secrecy
from meshfold_mesh.protocol.access import Access, HoldsAnyGrant
from meshfold_mesh.protocol.call import Call, Record
from meshfold_mesh.protocol.field_types import Counts, Int64, Measure, Name

__all__ = (
    "ONLY_MAX",
    "ROWS",
    "SECTIONS",
    "BridgeRow",
    "FlowRow",
    "Latencies",
    "OutboxRow",
    "QueueRow",
    "RouteRow",
    "Rows",
    "RowsQuery",
    "Section",
    "join_rows",
)

#: The name of a list in `Rows`.
Section = Literal["routes", "flow", "queues", "bridges", "outboxes"]
SECTIONS: Final[tuple[Section, ...]] = get_args(Section)
#: The maximum routes that one request may name.
ONLY_MAX: Final = 256


class RouteRow(Record, frozen=True, kw_only=True):
    """A route that a node knows."""

    route: Name
    address: Name
    #: a key of `Rows.schemas`
    schema_id: Name
    secrecy: Secrecy
    direction: Literal["local", "share", "read"]
    #: whether the node sends it to live readers
    live: bool
    published: Int64
    #: whether it is declared with `local=True`, so that its events never leave the node
    stays_on_node: bool = False


class FlowRow(Record, frozen=True, kw_only=True, omit_defaults=True):
    """The flow accounting of one reader for one producer run.

    The invariant is `offered = delivered + dropped + dead_letters + pending + unexplained`.

    A reader that has not heard from any producer has a single row, in which `producer` and `incarnation` are
    empty. So does a consumer of a route with placeholders.
    """

    route: Name
    #: the name of the reading node
    reader: Name
    #: the producer's id in hex, and its name
    producer: Name
    producer_name: Name
    incarnation: Name
    #: whether the producer's run has ended. If the producer is only `silent`, it may still be running
    ended: bool
    published: Int64
    offered: Int64
    delivered: Int64
    #: latest values that were delivered when the reader attached
    replayed: Int64
    #: by reason
    dropped: Counts
    #: dropped events that a live reader later fetched as latest values
    refetched: Int64
    pending: Int64
    unexplained: Int64
    #: how many more events a producer that did not stop cleanly may have published
    unknown_tail: Int64
    #: measured for the whole route, so every row of a reader has the same values
    rate_hz: Measure
    latency_ms: dict[Name, Measure]
    #: for a reader of the store: the age of its next event, which is unknown while the store does not respond
    lag_s: Measure
    lag_unknown: bool
    silent: bool | None = None
    #: for a reader of the store: the id of the node that stored the newest batch, and whether a clean stop
    #: was observed
    sender: Name | None = None
    stopped_cleanly: bool | None = None
    #: `CONSUMER/TASK`, if a task reads the route
    task: Name | None = None
    #: how many more events the reader accepts, if that is known
    credit: Int64 | None = None
    #: a short preview of the latest value, if it was requested and the requester may decrypt it
    latest: Name | None = None

    @property
    def dead_letters(self) -> int:
        """The events that a task holds as dead letters. They count as dropped only when they are discarded.

        It is not sent, because it follows from the other terms of the invariant.
        """
        others = self.delivered + sum(self.dropped.values()) + self.pending + self.unexplained
        return 0 if self.task is None else max(0, self.offered - others)


class QueueRow(Record, frozen=True, kw_only=True, omit_defaults=True):
    """The readers of one kind inside a node, such as streams or windows.

    They are aggregated, because their number is unbounded.
    """

    route: Name
    #: the name of the node
    reader: Name
    kind: Name
    edges: Int64
    offered: Int64
    delivered: Int64
    dropped: Counts
    depth: Int64
    #: the part of `depth` that is a backlog, as opposed to events that an operator holds on purpose
    waiting: Int64
    task: Name | None = None


class Latencies(Record, frozen=True):
    """A histogram of all latencies since the start. The last entry of `counts` is the overflow bucket."""

    bounds_s: Annotated[list[Measure], msgspec.Meta(max_length=64)]
    counts: Annotated[list[Int64], msgspec.Meta(max_length=65)]
    sum_s: Measure


class BridgeRow(Record, frozen=True, kw_only=True, omit_defaults=True):
    """A bridge that sends or receives a route."""

    route: Name
    direction: Literal["in", "out"]
    state: Name
    events: Int64
    frames: Int64
    pending: Int64
    dropped: Counts
    keys_evicted: Int64
    #: how long events have been waiting without any being sent
    stalled_s: Measure = 0.0
    latency: Latencies | None = None
    #: the id of the trace of a recent event
    trace: Name | None = None


class OutboxRow(Record, frozen=True, kw_only=True):
    """The outboxes of a durable route at its producer.

    `backlog`, `unsent` and `unconfirmed` count batches.
    """

    route: Name
    events: Int64
    backlog: Int64
    unsent: Int64
    unconfirmed: Int64
    entries: Int64
    #: events that were stored again, because the broker had lost them
    refilled: Int64
    outbox_bytes: Int64
    outbox_limit_bytes: Int64


class Rows(Record, frozen=True, omit_defaults=True):
    """The rows of some routes, ordered by route name. All rows of a route are on the same page."""

    routes: list[RouteRow] = []
    flow: list[FlowRow] = []
    queues: list[QueueRow] = []
    bridges: list[BridgeRow] = []
    outboxes: list[OutboxRow] = []
    #: the `after` of the next page; None on the last one
    next: Name | None = None
    #: the `Schema.descriptor` for each id in `routes`, stored separately because many routes share a schema
    schemas: dict[Name, dict[str, Any]] = {}


class RowsQuery(Record, frozen=True, omit_defaults=True):
    """Requests one page, which contains only routes whose metadata the sender may read."""

    #: a node ignores sections that it does not know
    sections: Annotated[tuple[str, ...], msgspec.Meta(max_length=16)]
    #: the routes, as `Route.text`; None for all
    only: Annotated[list[Name], msgspec.Meta(max_length=ONLY_MAX)] | None = None
    #: whether to return only unencrypted routes
    only_plaintext: bool = False
    #: whether to include `FlowRow.latest`
    values: bool = False
    after: Name = ""


def join_rows(parts: Iterable[Rows], following: str | None = None) -> Rows:
    """Merge the rows of several pages into one page whose `next` is `following`."""
    joined = Rows([], [], [], [], [], following, {})
    for part in parts:
        joined.schemas.update(part.schemas)
        for section in SECTIONS:
            getattr(joined, section).extend(getattr(part, section))
    return joined


ROWS: Final = Call(
    "rows",
    RowsQuery,
    Rows,
    answered_by="node",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    about_routes=True,
    access=Access(HoldsAnyGrant("query this mesh"), scope="The response has only what the sender may read"),
)
