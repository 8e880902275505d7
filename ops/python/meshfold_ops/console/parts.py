"""The structs that the poller sends to the pages.

Each `at` field is the time at which the node was queried, in seconds on the console's monotonic clock.
"""

from collections.abc import Mapping
from typing import Any, Final, TypeAlias

from meshfold_mesh.protocol.call import Record
from meshfold_mesh.protocol.flow_totals import FlowTotals, OutboxBacklog, ReaderTotals
from meshfold_mesh.protocol.leaders import GroupState
from meshfold_mesh.protocol.link_report import LinkSummary
from meshfold_mesh.protocol.members import RecordedMember
from meshfold_mesh.protocol.report import ConnectorRow, DiskSpace, TaskRow
from meshfold_mesh.protocol.route_rows import RouteRow

__all__ = (
    "CatalogPart",
    "FlowPart",
    "LinksPart",
    "MembersPart",
    "MeshPart",
    "PolledPart",
    "SitePart",
    "StatusPart",
    "StoredPart",
    "TotalsPart",
    "drops_of",
    "site_of",
)

#: The counters of a link rise in steps, so rates are averaged over this many samples.
SAMPLES_MAX: Final = 10


class MeshPart(Record, frozen=True, kw_only=True):
    """The mesh as a whole."""

    name: str
    user: str
    administers: bool
    nodes: list[str]
    silent: list[str]
    voters: list[str]
    groups: list[GroupState]
    #: the lines of the errors and of the warnings, and the nodes that have an error
    problems: list[str]
    warnings: list[str]
    troubled: list[str]
    #: by line: what follows from that problem
    consequences: dict[str, tuple[str, ...]]
    #: the nodes that are offline within the `offline_max` of their roles; they are not in `nodes`
    offline: list[str]
    #: when the console last heard its broker, if that is unreachable. All other parts are then the last known
    broker_lost_at: float | None = None


class MembersPart(Record, frozen=True):
    """What the voters know of each member, even while it is offline."""

    members: dict[str, RecordedMember]


class StatusPart(Record, frozen=True, kw_only=True):
    """What the pages show of the report of a node."""

    host: str
    site: str
    disk: DiskSpace | None
    delay_ms: int
    #: how far its clock is ahead of the console's
    ahead_ms: int
    rejected: dict[str, int]
    tasks: list[TaskRow]
    connectors: list[ConnectorRow]
    at: float


class TotalsPart(FlowTotals, frozen=True, kw_only=True):
    """The totals of a node, the number of routes that it shares, and the first routes with a backlog."""

    shared: int
    waiting: list[str]
    #: the number of its tasks, and the sums of their counters
    tasks: int
    late: int
    dropped: int
    dead_letters: int
    at: float


class FlowPart(Record, frozen=True):
    """What a node reads, and what waits in its outboxes."""

    routes: list[ReaderTotals]
    outboxes: list[OutboxBacklog]
    at: float


class CatalogPart(Record, frozen=True):
    """The routes that a node shares or stores locally, and their schemas by id."""

    routes: list[RouteRow]
    schemas: dict[str, dict[str, Any]]
    at: float


class StoredPart(Record, frozen=True):
    """The durable routes with their secrecy. The voters know them even while their owners are offline."""

    routes: dict[str, str]


class SitePart(Record, frozen=True, kw_only=True):
    """Another site, as the node that runs the links reports it."""

    link: LinkSummary
    #: the recent counts of both directions with their times, and the resulting events per second. There are
    #: no rates after the first sample
    samples: list[tuple[float, dict[str, int]]]
    rates: dict[str, float]


class LinksPart(Record, frozen=True):
    """The other sites, and the routes that are sent to them."""

    sites: list[SitePart]
    leaving: list[str]
    at: float


PolledPart: TypeAlias = (
    MeshPart | MembersPart | StatusPart | TotalsPart | FlowPart | CatalogPart | StoredPart | LinksPart
)


def drops_of(counters: Mapping[str, int]) -> dict[str, int]:
    """Return the events that a consumer has dropped, by reason. They do not include its dead letters."""
    drops = {reason: counters.get(reason, 0) for reason in ("late", "invalid", "refused", "expired")}
    drops["missed"] = counters.get("missed", 0) - counters.get("recovered", 0)
    return {reason: count for reason, count in drops.items() if count > 0}


def site_of(link: LinkSummary, before: SitePart | None, now: float) -> SitePart:
    """Return the part for a link whose node responded at `now`."""
    counts = {"in": link.incoming.delivered, "out": link.outgoing.delivered}
    samples = [*(before.samples if before else ()), (now, counts)][-SAMPLES_MAX:]
    begun, first = samples[0]
    rates = {way: max(0, counts[way] - first[way]) / (now - begun) for way in counts if now > begun}
    return SitePart(link=link, samples=samples, rates=rates)
