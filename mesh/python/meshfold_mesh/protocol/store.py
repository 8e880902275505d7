"""The messages about durable routes that nodes and voters exchange."""

from collections.abc import Awaitable, Callable, Mapping
from typing import Annotated, Any, Final, Literal, cast

import msgspec

from meshfold_core.errors import MeshfoldError
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_core.model.route import LAZY_BYTES_MAX, Route, Secrecy
from meshfold_core.schema import Schema
from meshfold_mesh.base.converters import DESCRIPTION_BYTES_MAX
from meshfold_mesh.base.durations import duration_text
from meshfold_mesh.protocol.access import Access, Administers, Holds, OnRoutes, UsesStore, Voter
from meshfold_mesh.protocol.call import Call, ChangeRequest, Count, Empty, Record
from meshfold_mesh.protocol.expired_run import ExpiredRun
from meshfold_mesh.protocol.paging import Page, RouteName
from meshfold_mesh.protocol.partition import Partition
from meshfold_mesh.protocol.store_summary import StoreSummary
from meshfold_mesh.protocol.supersessions import Supersessions
from meshfold_security.capacity import MESH_ROUTES_MAX

__all__ = (
    "CREDIT_BYTES",
    "DURABLE_DECLARE",
    "DURABLE_DRY_RUN",
    "DURABLE_FOLLOW",
    "DURABLE_PULL",
    "DURABLE_QUOTA",
    "DURABLE_RELEASE",
    "DURABLE_RETENTION",
    "DURABLE_ROUTES",
    "DURABLE_SCHEMA",
    "DURABLE_SET_QUOTA",
    "DURABLE_STATE",
    "DURABLE_STORE",
    "DURABLE_TRIM",
    "DURABLE_USAGE",
    "DURABLE_WRITER_ADDED",
    "EXPIRED_WRITERS_MAX",
    "FOLLOWED_MAX",
    "PARTS_MAX",
    "PULL_BYTES_MAX",
    "PULL_ENTRIES_MAX",
    "PULL_UNUSED_S",
    "SIZE_BYTES",
    "SIZE_BYTES_MAX",
    "SIZE_BYTES_MIN",
    "STREAM_REPLICAS",
    "WRITERS_TOLD_MAX",
    "ConsumerPart",
    "DeclareResponse",
    "DeclareRoute",
    "ExpiredWriter",
    "FollowResponse",
    "FollowRoutes",
    "GenerationQuery",
    "IndexPart",
    "LazyBytes",
    "ListRoutes",
    "ListedRoute",
    "LostRange",
    "NodeUsage",
    "PullEntries",
    "Quota",
    "ReleaseConsumer",
    "Retention",
    "RouteLayout",
    "RoutePage",
    "RouteState",
    "RouteStateQuery",
    "RouteStateResponse",
    "SchemaQuery",
    "SchemaResponse",
    "SetQuota",
    "SetRetention",
    "StoreUsage",
    "StreamOffset",
    "TrimRequest",
    "TrimResponse",
    "WantedRetention",
    "Writer",
    "is_clustered",
    "list_routes",
)


#: The default size of an outbox, of a route with only latest values, and of a route in a link's journal.
SIZE_BYTES: Final = 256 * 1024 * 1024
SIZE_BYTES_MIN: Final = 1024 * 1024
#: With this limit, only quotas restrict the size of a route.
SIZE_BYTES_MAX: Final = 2**50
#: Copies of the stream on a cluster.
STREAM_REPLICAS: Final = 3
#: The bytes that a node may store before it has received its quota.
CREDIT_BYTES: Final = 4 * 1024 * 1024
#: The maximum routes that one consumer reads.
FOLLOWED_MAX: Final = 64
#: The maximum writers that are sent to a new reader up front.
WRITERS_TOLD_MAX: Final = 16
#: The maximum writers without a retained entry that the state of a route lists.
EXPIRED_WRITERS_MAX: Final = 32
#: The largest batch of a pull consumer, and the seconds without a request after which the server
#: removes the consumer.
PULL_ENTRIES_MAX: Final = 8192
#: The limit of `FollowResponse.parts`.
PARTS_MAX: Final = 15
PULL_BYTES_MAX: Final = 64 * 1024 * 1024
PULL_UNUSED_S: Final = 60

_Tag = Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]
#: The option `lazy_bytes` of a route.
LazyBytes = Annotated[int, msgspec.Meta(ge=1, le=LAZY_BYTES_MAX)]
#: The summaries of a route, and the copies of those whose key lists are too long to be included.
IndexPart = Literal["summaries", "keys"]


class Retention(Record, frozen=True):
    """The retention limits of a durable route.

    When any limit is exceeded, the oldest entries are removed. None means no limit.
    """

    age_s: Annotated[float, msgspec.Meta(gt=0, le=1e10)] | None = None
    size_bytes: Annotated[int, msgspec.Meta(ge=SIZE_BYTES_MIN, le=SIZE_BYTES_MAX)] = SIZE_BYTES
    events: Annotated[int, msgspec.Meta(ge=1, le=2**63 - 1)] | None = None

    def longest(self, other: Retention) -> Retention:
        """Return the retention that has the higher of each limit."""
        return Retention(
            None if self.age_s is None or other.age_s is None else max(self.age_s, other.age_s),
            max(self.size_bytes, other.size_bytes),
            None if self.events is None or other.events is None else max(self.events, other.events),
        )

    @property
    def text(self) -> str:
        """A human-readable description of the limits."""
        age = "for ever" if self.age_s is None else f"for {duration_text(int(self.age_s * 1000))}"
        limits = [] if self.size_bytes == SIZE_BYTES_MAX else [f"{self.size_bytes / 2**20:g} MiB"]
        limits += [] if self.events is None else [f"{self.events} events"]
        return f"{age}, up to {' and '.join(limits)}" if limits else age


class WantedRetention(Retention, frozen=True, forbid_unknown_fields=True):
    """The retention that a writer requests. The voters reject a limit that they do not know."""


class StreamOffset(Record, frozen=True, array_like=True):
    """Identifies a stream message. A broker that lost data reuses numbers, but with different times."""

    seq: Count = 0
    time_ns: Count = 0


class Writer(Record, frozen=True):
    """A node that declared a route, and its grants for it."""

    identity: bytes
    grants: list[bytes]
    #: see `DeclareRoute.membership`
    membership: bytes = b""


class DeclareRoute(ChangeRequest, frozen=True):
    """The query `durable_declare`: the sender is going to store a route."""

    route: RouteName
    delivery: Annotated[
        str, msgspec.Meta(pattern=r"\A(at_least_once|effectively_once|latest|history_and_latest)\Z")
    ]
    retention: WantedRetention
    #: the description of its schema; with `large_schema_id`, only the schema's kind, name and version
    description: Annotated[bytes, msgspec.Meta(max_length=DESCRIPTION_BYTES_MAX)]
    secrecy: Literal["sealed", "group", "none"]
    #: `election:number` of the sender's leadership, and a voter's signature of it
    token: str = ""
    proof: bytes = b""
    #: the id of a schema whose description is too large to be sent
    large_schema_id: _Tag | None = None
    #: whether to leave an existing declaration as it is, even if the sender may change it
    must_match: bool = False
    #: whether the sender uses `node.bridge.append`
    appends: bool = False
    #: the sender's result of `sign_membership`, without which other sites reject its frames
    membership: Annotated[bytes, msgspec.Meta(max_length=64)] = b""
    lazy_bytes: LazyBytes | None = None


class Quota(Record, frozen=True):
    """A node's usage of the store up to one message of one generation, and its quota."""

    generation: str
    counted_seq: Count
    used_bytes: Count
    limit_bytes: Count
    #: the bytes that it may store after that message before it must query again
    credit_bytes: Count
    #: by generation: `counted_seq` of the other streams, which share the usage, the limit and the credit
    other_streams: dict[str, Count] = {}


class DeclareResponse(Record, frozen=True):
    """What a writer needs to store entries."""

    stream: str
    #: changes whenever the voters find that the broker has lost data
    generation: str
    #: authenticates the labels of this writer
    ticket: bytes
    #: the schema that the voters have admitted
    schema_id: bytes = b""
    #: the effective retention, and the writer's quota
    retention: Retention | None = None
    quota: Quota | None = None
    #: the current epochs of the route's key, so that a writer that was offline does not use a replaced key
    key_epochs: tuple[int, ...] = ()
    #: the epoch of the voters' policy
    policy_epoch: int = 0
    #: the highest run in the labels of this writer
    last_run: int = 0
    #: the secrecy that the voters have admitted
    secrecy: str = ""
    #: the time of the newest row of this writer that has not expired, by its own clock
    last_row_ms: int = 0
    #: `last_run` and `last_row_ms` before the first entry of that run
    previous_run: tuple[int, int] = (0, 0)

    def admits(self, route: Route[Any]) -> bool:
        """Return whether the voters have admitted the schema and the secrecy of a route."""
        return (self.schema_id, self.secrecy) == (route.schema.id, route.secrecy)


class FollowRoutes(Record, frozen=True):
    """The query `durable_follow`: deliver routes to a subject in the sender's inbox.

    The routes may have placeholders.
    """

    routes: Annotated[list[str], msgspec.Meta(min_length=1, max_length=FOLLOWED_MAX)]
    #: the last token of that subject
    inbox: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{32}\Z")]
    after: StreamOffset
    #: where to start if `after` is not in the stream, on the broker's clock; 0 means the first entry, and
    #: None the newest
    since_ns: Count | None
    #: a larger backlog gets a pull consumer; with None, it is always a push consumer
    pushed_max: Count | None = None
    #: the `inbox` of an earlier query of the sender, whose pull consumer is no longer needed
    replaces: Annotated[str, msgspec.Meta(pattern=r"\A([0-9a-f]{32})?\Z")] = ""
    #: if set, the consumer starts at this message instead of `after`, and is a pull consumer if possible
    first_seq: Count = 0
    #: if set, the consumer delivers this part of the routes' index instead of their entries
    index: IndexPart | None = None
    #: by route with placeholders: the only matches that the sender needs. It may get others, too
    partitions: Annotated[dict[str, Partition], msgspec.Meta(max_length=FOLLOWED_MAX)] = {}
    #: whether the sender has its own entries, and so needs no consumer unless the routes have another writer
    has_own_entries: bool = False


class ReleaseConsumer(Record, frozen=True):
    """The query `durable_release`: delete the sender's pull consumer."""

    #: the same as in the query that created the consumer
    inbox: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{32}\Z")]


class PullEntries(Record, frozen=True):
    """The query `durable_pull`: have the sender's pull consumer deliver a batch.

    The batch goes to the subject `inbox.batch` in the sender's inbox.
    """

    stream: Annotated[str, msgspec.Meta(pattern=r"\A[A-Za-z0-9_-]{1,255}\Z")]
    #: the same as in the query that created the consumer
    inbox: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{32}\Z")]
    batch: Count
    entries: Annotated[int, msgspec.Meta(ge=1, le=PULL_ENTRIES_MAX)]
    size_bytes: Annotated[int, msgspec.Meta(ge=1, le=PULL_BYTES_MAX)]


class RouteLayout(Record, frozen=True):
    """Where the entries of each writer of a route are in the stream."""

    stream: str
    #: the last message that the voters have counted
    counted_seq: Count
    #: (writer, first, last): every counted entry is in a range of its writer, or in one with an empty writer
    extents: list[tuple[bytes, Count, Count]]


class ExpiredWriter(Record, frozen=True, array_like=True):
    """A writer whose entries have all expired."""

    tag: _Tag
    producer: _Tag
    last: StreamOffset
    #: `offline_max` of its roles, or 0, if it is offline and expected to return
    offline_max_ns: Count | None = None


class RouteState(Record, frozen=True):
    """A route as the voters know it."""

    delivery: str
    retention: Retention
    schema: dict[str, object]
    secrecy: str
    #: the highest fencing token that a writer has presented
    token: int
    events: int
    size_bytes: int
    #: the number of the newest entry that was removed because of the retention
    expired_seq: int
    #: the highest number that an owner has passed when trimming the route; it survives data loss at the
    #: broker
    mark: int = 0
    #: the events that were removed in this generation of the stream,
    #: and the last entry that `events` includes
    expired_events: Count = 0
    newest: StreamOffset = StreamOffset()
    generation: str = ""
    #: only on request
    layout: RouteLayout | None = None
    expired_run: ExpiredRun | None = None
    #: the events that were stored and have not expired, but that the stream no longer has. They count until
    #: they are stored again, or an administrator accepts their loss
    lost_events: Count = 0
    #: whether there are such events, even if their loss has been accepted. For a mirror, whose losses are
    #: not counted: whether it lacks any, and its link has not begun to refill it
    is_incomplete: bool = False
    #: when the newest of the expired events had been stored, at the latest
    expired_ns: Count = 0
    #: how many nodes have stored entries
    writers: Count = 0
    expired_writers: Annotated[list[ExpiredWriter], msgspec.Meta(max_length=EXPIRED_WRITERS_MAX)] = []
    #: whether a writer has used `node.bridge.append`, or has lost events that its later frames do not follow
    lacks_positions: bool = False
    #: with `HISTORY_AND_LATEST`: the last entry that a snapshot includes. The values are in the later ones
    compacted: StreamOffset = StreamOffset()
    #: with latest values: the last entry that they do not need. Unlike `compacted`, a mirror has it too
    replaced_seq: Count = 0
    #: whether `expired_events` omits events that have expired in an earlier generation, or while lost
    has_uncounted_expiry: bool = False

    @property
    def has_expired_events(self) -> bool:
        """Whether any events have expired, in whichever generation."""
        return self.expired_events > 0 or self.has_uncounted_expiry

    def declare(self, route: Route[Any]) -> Route[Any]:
        """Return a route with the options that a reader needs. A reader does not use the retention."""
        return (
            route.with_options(latest=True)
            if self.delivery == "latest"
            else route.with_options(retention="forever")
        )

    def route_at(self, address: Address) -> Route[Any]:
        """Return the route with its most recent schema, for a reader that fetches no lazy payloads."""
        try:
            schema = Schema.from_descriptor(self.schema)
        except MeshfoldError:
            # A package for the schema is not installed. The metadata can still be read.
            schema = Schema.bytes()
        route = Route(address, schema, cast("Secrecy", self.secrecy))
        return self.declare(route.with_options(lazy_bytes=LAZY_BYTES_MAX))

    def is_newer_than(self, version: int) -> bool:
        """Return whether the most recently declared schema has a higher version."""
        declared = self.schema.get("version")
        return isinstance(declared, int) and declared > version

    def events_after(self, passed: int, generation: str) -> int | None:
        """Return the number of events after the first `passed`, including expired ones.

        Return None if `passed` was counted in a different generation.
        """
        if generation not in ("", self.generation):
            return None
        return max(0, self.expired_events + self.events - passed)


class RouteStateQuery(Record, frozen=True):
    """The query `durable_state`."""

    route: str
    #: the sender is missing events after this entry, so the voters should check the route
    gap_after: int | None = None
    #: the linked site for which the sender exports the route
    site: RouteName = ""
    #: whether to include the `layout` of a route without placeholders
    layout: bool = False
    #: whether to check the stream first, and include `losses`
    losses: bool = False


class LostRange(Record, frozen=True, array_like=True):
    """The times between which a writer has stored events that the stream no longer has."""

    route: str
    writer: _Tag
    since_ns: Count
    until_ns: Count
    #: `appended`: the writer has used `node.bridge.append`. `abandoned`: it continued from an earlier row.
    #: `accepted`: they are its last events, and their loss is accepted
    kind: Literal["published", "appended", "abandoned", "accepted"]


class RouteStateResponse(Record, frozen=True):
    """Delivery guarantee, retention and usage of a route; None if it is not durable."""

    state: RouteState | None
    #: the part of `expired_events` from before the rules sent the route to the query's `site`
    expired_before_link: Count = 0
    #: what the stream lacks, even if its loss has been accepted
    losses: list[LostRange] = []
    #: whether the matches of a route with placeholders have too many of those to be listed
    has_more_losses: bool = False


class SchemaQuery(Record, frozen=True):
    """The query `durable_schema`."""

    route: str
    schema_id: _Tag


class SchemaResponse(Record, frozen=True):
    """The description of a schema that a route was declared with; empty if the voters have none."""

    description: bytes


class ListRoutes(Record, frozen=True):
    """The query `durable_routes`: list the durable routes that the sender may read, after an address."""

    after: str = ""
    #: list only the routes that match this grant pattern
    pattern: RouteName = ">"
    #: whether to include each route's `state`
    states: bool = False
    #: whether each state includes its `layout`
    layouts: bool = False
    #: list only the routes of this partition
    partition: Partition | None = None
    #: whether to include each route's `writer`. It needs `states`
    writers: bool = False


class ListedRoute(Record, frozen=True):
    """A durable route."""

    address: str
    delivery: str
    secrecy: Literal["sealed", "group", "none"]
    state: RouteState | None = None
    #: for a mirror, that of the route at its own site
    home_retention: Retention = Retention()
    #: the one that has stored the newest entry, unless its record is unusually large
    writer: Writer | None = None


class RoutePage(Record, frozen=True):
    """Durable routes in the order of their addresses."""

    routes: Page[ListedRoute]
    #: whether more pages follow
    more: bool


class GenerationQuery(Record, frozen=True):
    """The queries `durable_generation` and `durable_quota`.

    Both name a route that the sender owns. For `durable_generation`, permission to read it is enough.
    """

    route: str


class ConsumerPart(Record, frozen=True):
    """A pull consumer of one of the routes of a query."""

    #: takes the place of the query's `inbox`
    inbox: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{32}\Z")]
    backlog: int
    #: the last message that the stream's leader had for it
    end_seq: Count


class FollowResponse(Record, frozen=True):
    """A new JetStream consumer."""

    #: the number of messages that were pending when it was created
    backlog: int
    since_ns: int = 0
    routes: dict[str, RouteState] = msgspec.field(default_factory=dict[str, RouteState])
    #: some of the writers; `durable_writer` names the others
    writers: list[Writer] = msgspec.field(default_factory=list[Writer])
    #: the stream for `durable_pull`; empty for a push consumer
    pull_from: str = ""
    supersessions: Supersessions = {}
    #: True if no consumer was created, because the reader has all entries. See `DURABLE_WRITER_ADDED`
    is_bypassed: bool = False
    #: The last message that the stream's leader had for it, or 0. A cluster may have placed it on a replica
    #: that lags, so the reader has not caught up before this message.
    end_seq: Count = 0
    #: True if new rules can still move its routes to another stream, and the voters could not delete it then,
    #: because a degraded cluster does not list it. While it delivers nothing, the reader replaces it
    is_temporary: bool = False
    #: the retired writers of which an operator has confirmed that they have no unsent events
    confirmed: list[_Tag] = []
    #: If there are any, the reader merges these in place of one pull consumer, up to the message `end_seq`.
    parts: Annotated[list[ConsumerPart], msgspec.Meta(max_length=PARTS_MAX)] = []


class TrimRequest(ChangeRequest, frozen=True):
    """The query `durable_trim`: remove a state route's entries before a number.

    It has no effect if the generation has changed. With `HISTORY_AND_LATEST`, and for a mirror, it only lets
    them expire.
    """

    route: str
    before_seq: Count
    generation: str
    mark: Count = 0
    #: for a snapshot of latest values: when the entry before `before_seq` was stored
    stored_ns: Count = 0
    #: and the epochs of the route's key before the snapshot was built
    key_epochs: Annotated[tuple[Count, ...], msgspec.Meta(max_length=16)] = ()


class TrimResponse(Record, frozen=True):
    """Whether the entries were removed."""

    done: bool


class SetRetention(ChangeRequest, frozen=True):
    """The query `durable_retention`: set the retention of a route, and pin it. None unpins it."""

    route: str
    retention: WantedRetention | None


class SetQuota(ChangeRequest, frozen=True):
    """The query `durable_set_quota`: set a fixed quota for a node. None restores the shared quota."""

    node: Annotated[str, msgspec.Meta(min_length=1, max_length=256)]
    size_bytes: Count | None


class NodeUsage(Record, frozen=True):
    """A node's usage of the store, and its quota."""

    node: str
    used_bytes: int
    limit_bytes: int
    #: whether an operator has set it
    fixed: bool


class StoreUsage(Record, frozen=True):
    """The total space and usage, and the nodes that use the most or have a fixed quota."""

    pool_bytes: int
    used_bytes: int
    nodes: list[NodeUsage]


async def list_routes(
    ask: Callable[[ListRoutes], Awaitable[RoutePage]], query: ListRoutes
) -> list[ListedRoute]:
    """Return the routes from all pages of `durable_routes`. Errors of `ask` propagate."""
    listed: list[ListedRoute] = []
    while len(listed) < MESH_ROUTES_MAX:
        page = await ask(msgspec.structs.replace(query, after=listed[-1].address) if listed else query)
        listed += page.routes
        if not page.more or not page.routes:
            break
    return listed


DURABLE_DECLARE: Final = Call(
    "durable_declare",
    DeclareRoute,
    DeclareResponse,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(OnRoutes(Action.OWN, "route")),
)
#: Raises the error that `durable_declare` would raise, and changes nothing.
DURABLE_DRY_RUN: Final = Call(
    "durable_dry_run",
    DeclareRoute,
    Empty,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(OnRoutes(Action.OWN, "route")),
)
DURABLE_FOLLOW: Final = Call(
    "durable_follow",
    FollowRoutes,
    FollowResponse,
    answered_by="voter",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    work=500,
    access=Access(UsesStore("routes"), scope="Only entries from the time of the sender's permission"),
)
DURABLE_PULL: Final = Call(
    "durable_pull",
    PullEntries,
    Empty,
    answered_by="voter",
    timeout_s=5.0,
    repeatable=False,
    changes_mesh=False,
    access=Access(scope="Only the sender's own readers"),
)
DURABLE_RELEASE: Final = Call(
    "durable_release",
    ReleaseConsumer,
    Empty,
    answered_by="voter",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(scope="Only the sender's own readers"),
)
DURABLE_STATE: Final = Call(
    "durable_state",
    RouteStateQuery,
    RouteStateResponse,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(UsesStore("route")),
)
DURABLE_SCHEMA: Final = Call(
    "durable_schema",
    SchemaQuery,
    SchemaResponse,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(UsesStore("route")),
)
DURABLE_ROUTES: Final = Call(
    "durable_routes",
    ListRoutes,
    RoutePage,
    answered_by="voter",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(scope="Only routes that the sender may read or carry"),
)
DURABLE_TRIM: Final = Call(
    "durable_trim",
    TrimRequest,
    TrimResponse,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(OnRoutes(Action.OWN, "route")),
)
DURABLE_QUOTA: Final = Call(
    "durable_quota",
    GenerationQuery,
    Quota,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(OnRoutes(Action.OWN, "route")),
)
DURABLE_USAGE: Final = Call(
    "durable_usage",
    Empty,
    StoreUsage,
    answered_by="leader",
    timeout_s=15.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(Administers("see who uses the store")),
)
DURABLE_SET_QUOTA: Final = Call(
    "durable_set_quota",
    SetQuota,
    NodeUsage,
    answered_by="leader",
    timeout_s=15.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(Administers("set a quota")),
)
DURABLE_RETENTION: Final = Call(
    "durable_retention",
    SetRetention,
    Retention,
    answered_by="leader",
    timeout_s=15.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(Administers("set the retention of a route", "route")),
)
DURABLE_STORE: Final = Call(
    "durable_store",
    Empty,
    StoreSummary,
    answered_by="voter",
    timeout_s=3.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(Holds(Action.META_READ, "see the store")),
)
#: A voter notifies the only writer of a route that it has got a second one. A node that misses this finds
#: out when it repeats `durable_follow`.
DURABLE_WRITER_ADDED: Final = Call(
    "durable_writer_added",
    Empty,
    Empty,
    answered_by="node",
    timeout_s=1.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(Voter()),
)


def is_clustered(server: Mapping[str, object]) -> bool:
    """Return whether a server with this `INFO` is in a cluster. A single leaf names one after itself."""
    cluster = server.get("cluster")
    return bool(cluster) and (cluster != server.get("server_name") or bool(server.get("connect_urls")))
