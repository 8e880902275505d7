"""Aggregates the rows of the flow accounting.

Everything that displays totals over several rows computes them here.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from meshfold_mesh.base.durations import duration_text
from meshfold_mesh.protocol.call import Record, Responses
from meshfold_mesh.protocol.field_types import Int64, Measure, Name, clamp
from meshfold_mesh.protocol.route_rows import FlowRow, QueueRow, Rows

__all__ = (
    "ACCOUNTING",
    "FlowAudit",
    "FlowTotals",
    "OutboxBacklog",
    "ReaderTotals",
    "Traffic",
    "audit_of",
    "backlogs_of",
    "lag_text",
    "reader_of",
    "readings_of",
    "refetched_text",
    "totals_of",
)

#: The row sections that an audit needs.
ACCOUNTING: Final = ("flow", "queues", "outboxes")
#: A reader of the store with fewer seconds of lag counts as up to date.
LAG_S_MIN: Final = 2.0
#: Reasons for which a reader skips events on purpose. Such events do not count as lost.
SKIPPED: Final = ("coalesced", "sampled")


class Traffic(Record, frozen=True, kw_only=True):
    """The incoming traffic on a set of routes."""

    routes: Int64 = 0
    rate_hz: Measure = 0.0
    pending: Int64 = 0
    lag_s: Measure = 0.0
    lag_unknown: bool = False


class FlowTotals(Traffic, frozen=True, kw_only=True):
    """The totals of one reader. Their size depends on the number of producers, not of routes."""

    lost: Int64 = 0
    unknown_tail: Int64 = 0
    unexplained: Int64 = 0
    #: by name, for each running producer
    producers: dict[Name, Traffic] = {}


class ReaderTotals(Record, frozen=True, kw_only=True):
    """The totals of one reader for one route, across all its producers. See `FlowRow`."""

    route: str
    #: None for a shared route that has no reader
    reader: str | None
    published: int = 0
    offered: int = 0
    delivered: int = 0
    dead_letters: int = 0
    pending: int = 0
    unexplained: int = 0
    unknown_tail: int = 0
    rate_hz: float = 0.0
    #: by reason, including the drops of queues inside the node as `REASON (KIND)`
    dropped: dict[str, int] = {}
    #: the same without events that were skipped on purpose or fetched later, and their sum
    losses: dict[str, int] = {}
    lost: int = 0
    latency_ms: dict[str, float] = {}
    credit: int | None = None
    #: `pending` plus the events that are queued inside the node
    lag: int = 0
    refetched: int = 0
    lag_s: float = 0.0
    lag_unknown: bool = False
    #: the names of the running producers
    producers: list[str] = []


class OutboxBacklog(Record, frozen=True):
    """Batches in a node's outbox that the broker has not stored yet, so that no reader knows about them."""

    route: str
    batches: int
    node: str

    @property
    def text(self) -> str:
        """A sentence that describes the backlog."""
        return f"{self.batches} batches of {self.route} are still waiting in the outbox of {self.node}"


class FlowAudit(Record, frozen=True):
    """The flow accounting of every route at every reader, as `NodeDiagnostics.audit_flow` returns it."""

    #: one row per reader and producer run, ordered by route
    routes: list[FlowRow]
    #: the readers inside the nodes that have dropped events or have a backlog
    local: list[QueueRow]
    outboxes: list[OutboxBacklog]
    #: the number of events for which `offered = delivered + dropped + dead_letters + pending` does not hold
    unexplained: int
    #: the nodes that did not respond, each as its name, a colon and the reason
    silent: list[str]


def audit_of(everyone: Responses[Rows]) -> FlowAudit:
    """Return the audit of the `ACCOUNTING` rows of all nodes."""
    answers = everyone.answers.values()
    flow = [row for rows in answers for row in rows.flow]
    queues = [row for rows in answers for row in rows.queues if row.dropped or row.waiting]
    return FlowAudit(
        routes=sorted(flow, key=lambda row: (row.route, row.reader)),
        local=sorted(queues, key=lambda row: (row.route, row.reader)),
        outboxes=backlogs_of(everyone.answers),
        unexplained=_unexplained(flow),
        silent=[*everyone.silent, *(f"{name}: it is offline" for name in everyone.offline)],
    )


def backlogs_of(answers: Mapping[str, Rows]) -> list[OutboxBacklog]:
    """Return the outboxes with a backlog, from the rows by node."""
    return [
        OutboxBacklog(row.route, row.backlog, node)
        for node, rows in answers.items()
        for row in rows.outboxes
        if row.backlog
    ]


def reader_of(row: FlowRow | QueueRow) -> str:
    """Return the name of a row's reader: a node, or a task on it."""
    return row.reader if row.task is None else f"{row.reader} ({row.task})"


def lag_text(row: FlowRow | ReaderTotals | Traffic) -> str:
    """Return the lag of a reader of the store, such as `19 min behind`.

    The string is empty if the reader is up to date.
    """
    if row.lag_unknown:
        return "an unknown time behind"
    return f"{duration_text(int(row.lag_s * 1000))} behind" if row.lag_s >= LAG_S_MIN else ""


def refetched_text(row: FlowRow | ReaderTotals) -> str:
    """Return a suffix such as `, of which 2 came later`.

    It counts dropped events that were later fetched as latest values.
    """
    return f", of which {row.refetched} came later" if row.refetched else ""


def readings_of(
    flow: Iterable[FlowRow], queues: Iterable[QueueRow], *, by_task: bool = True
) -> list[ReaderTotals]:
    """Add up the rows of each route and reader.

    :param queues: queue rows, which are added to the readers that have rows in `flow`
    :param by_task: whether each task counts as a separate reader, instead of as part of its node
    """

    def key(row: FlowRow | QueueRow) -> tuple[str, str]:
        return row.route, reader_of(row) if by_task else row.reader

    groups: defaultdict[tuple[str, str], tuple[list[FlowRow], list[QueueRow]]] = defaultdict(lambda: ([], []))
    for row in flow:
        groups[key(row)][0].append(row)
    for queue in queues:
        if key(queue) in groups:
            groups[key(queue)][1].append(queue)
    return [_reading(reader, *rows) for (_, reader), rows in groups.items()]


def _reading(reader: str, flow: Sequence[FlowRow], queues: Sequence[QueueRow]) -> ReaderTotals:
    losses = _losses(flow, queues)
    credits = [row.credit for row in flow if row.credit is not None]
    return ReaderTotals(
        route=flow[0].route,
        reader=reader,
        published=sum(row.published for row in flow),
        offered=sum(row.offered for row in flow),
        delivered=sum(row.delivered for row in flow),
        dead_letters=sum(row.dead_letters for row in flow),
        pending=sum(row.pending for row in flow),
        unexplained=_unexplained(flow),
        unknown_tail=sum(row.unknown_tail for row in flow),
        rate_hz=flow[-1].rate_hz,
        dropped=_dropped(flow, queues),
        losses=losses,
        lost=sum(losses.values()),
        latency_ms=flow[-1].latency_ms,
        credit=sum(credits) if credits else None,
        lag=_waiting(flow, queues),
        refetched=sum(row.refetched for row in flow),
        lag_s=_lag_s(flow),
        lag_unknown=any(row.lag_unknown for row in flow),
        producers=list(_by_running_producer(flow)),
    )


def totals_of(flow: Sequence[FlowRow], queues: Sequence[QueueRow] = ()) -> FlowTotals:
    """Add up the rows of one reader.

    A reader measures only the rate of a whole route, so that rate is divided equally among the running
    producers.

    :param queues: queue rows, whose backlogs and losses are added
    """
    rates = {row.route: row.rate_hz for row in flow}
    running = _by_running_producer(flow)
    routes = {name: {row.route for row in rows} for name, rows in running.items()}
    sharing = Counter(route for own in routes.values() for route in own)
    producers = {
        name: Traffic(
            routes=len(routes[name]),
            rate_hz=sum(rates[route] / sharing[route] for route in sorted(routes[name])),
            pending=clamp(_waiting(rows, ())),
            lag_s=_lag_s(rows),
            lag_unknown=any(row.lag_unknown for row in rows),
        )
        for name, rows in running.items()
    }
    return FlowTotals(
        routes=len(rates),
        rate_hz=sum(rates.values()),
        pending=clamp(_waiting(flow, queues)),
        lag_s=_lag_s(flow),
        lag_unknown=any(row.lag_unknown for row in flow),
        lost=clamp(sum(_losses(flow, queues).values())),
        unknown_tail=clamp(sum(row.unknown_tail for row in flow)),
        unexplained=clamp(_unexplained(flow)),
        producers=producers,
    )


def _by_running_producer(flow: Sequence[FlowRow]) -> dict[str, list[FlowRow]]:
    running: dict[str, list[FlowRow]] = {}
    for row in flow:
        if row.producer_name and not row.ended:
            running.setdefault(row.producer_name, []).append(row)
    return running


def _dropped(flow: Sequence[FlowRow], queues: Sequence[QueueRow]) -> dict[str, int]:
    counts = [item for row in flow for item in row.dropped.items()]
    counts += [(f"{reason} ({row.kind})", count) for row in queues for reason, count in row.dropped.items()]
    dropped: dict[str, int] = {}
    for reason, count in counts:
        dropped[reason] = dropped.get(reason, 0) + count
    return dropped


def _losses(flow: Sequence[FlowRow], queues: Sequence[QueueRow]) -> dict[str, int]:
    dropped = _dropped(flow, queues)
    if "link_loss" in dropped:
        dropped["link_loss"] -= sum(row.refetched for row in flow)
    return {
        reason: count
        for reason, count in dropped.items()
        if count and reason.partition(" ")[0] not in SKIPPED
    }


def _waiting(flow: Sequence[FlowRow], queues: Sequence[QueueRow]) -> int:
    return sum(row.pending for row in flow) + sum(row.waiting for row in queues)


def _unexplained(flow: Sequence[FlowRow]) -> int:
    return sum(abs(row.unexplained) for row in flow)


def _lag_s(flow: Sequence[FlowRow]) -> float:
    return max((row.lag_s for row in flow), default=0.0)
