"""Credit-based flow control: how many events each edge accepts without blocking, and what limits a route."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Literal

from meshfold_core.errors import WiringError
from meshfold_core.flow.notes import FlowNote, RemoteReader, TapNote, notes_of
from meshfold_core.kernel.edge import sum_counters
from meshfold_core.model.policy import CREDIT_CLASSES, FlowPolicy, builtin_policy, resolve
from meshfold_core.model.registry import Overflow
from meshfold_native import credit_rows, edges, operators, room_for

if TYPE_CHECKING:
    from meshfold_core.flow.settings import FlowSettings
    from meshfold_core.model.route import Route
    from meshfold_native import GraphBase

__all__ = (
    "CreditInfo",
    "EdgeDescription",
    "FlowSnapshot",
    "credit_of_edges",
    "credit_of_graph",
    "describe_edge",
    "flow_snapshot",
)

#: Who returns the credit of an edge, by its kind.
_AUTHORITIES: Final = {"mailbox": "mailbox", "tap": "bridge"}


@dataclass(frozen=True, slots=True, kw_only=True)
class CreditInfo:
    """The current credit of one edge.

    :param authority: who returns credit: a `consumer` when it takes an event, a `mailbox` when an entry
        is acknowledged, a `window` when it fires, a `bridge` when it sends, a `reader` on another node
        when it reports
    :param gate: whether producers wait when no credit is available
    :param unit: what is counted: events on an edge, or slots of a window
    """

    edge: int
    name: str
    route: str
    authority: str
    capacity: int
    available: int
    bytes_max: int | None = None
    available_bytes: int | None = None
    gate: bool = False
    granted: int
    spent: int
    on_the_way: int = 0
    waiting: int = 0
    waits: int = 0
    rejected: int = 0
    unit: Literal["events", "slots"] = "events"


@dataclass(frozen=True, slots=True)
class EdgeDescription:
    """An edge and the flow policy that the engine uses for it."""

    id: int
    name: str
    kind: str
    route: str
    flow: FlowPolicy
    credit: CreditInfo | None


@dataclass(frozen=True, slots=True)
class FlowSnapshot:
    """The current backpressure of a route.

    :param available: events that can be published now without waiting
    :param blocked_senders: producers that are blocked
    :param largest_queue_depth: events in the deepest queue
    :param leaving: events that readers on other nodes accept now; None: no such reader limits the route
    """

    route: str
    available: int
    blocked_senders: int
    dropped: dict[str, int]
    largest_queue_depth: int
    lane: str
    policy: FlowPolicy
    leaving: int | None = None


def credit_of_graph(graph: GraphBase) -> list[CreditInfo]:
    """Return the credit of all edges with a window, of readers on other nodes,
    and of windows on event time.
    """
    edge_credits = credit_of_edges(graph)
    by_edge = {info.edge: info for info in edge_credits}
    return [*edge_credits, *_remote(graph, by_edge), *_windows(graph)]


def credit_of_edges(graph: GraphBase) -> list[CreditInfo]:
    """Return the credit of every edge of this graph that has a window."""
    at = {edge.id: edge for edge in edges(graph)}
    return [
        CreditInfo(
            edge=row.edge,
            name=at[row.edge].name,
            route=at[row.edge].route.text,
            authority=_AUTHORITIES.get(at[row.edge].kind, "consumer"),
            capacity=row.capacity,
            available=row.available,
            bytes_max=row.bytes_max,
            available_bytes=row.available_bytes,
            gate=row.gate,
            granted=row.capacity + row.returned,
            spent=row.spent,
            on_the_way=row.on_the_way,
            waiting=row.waiting,
            waits=row.waits,
            rejected=row.rejected,
        )
        for row in credit_rows(graph)
        if row.edge in at
    ]


def _remote(graph: GraphBase, taps: Mapping[int, CreditInfo]) -> Iterator[CreditInfo]:
    for number, note in notes_of(graph, TapNote).items():
        readers: Iterable[RemoteReader] = () if note.readers is None or number not in taps else note.readers()
        for reader in readers:
            yield CreditInfo(
                edge=number,
                name=reader.name,
                route=taps[number].route,
                authority="reader",
                capacity=reader.window,
                available=reader.available,
                available_bytes=reader.available_bytes,
                gate=taps[number].gate,
                granted=reader.granted,
                spent=reader.granted - reader.available,
                on_the_way=reader.on_the_way,
                waits=reader.waits,
            )


def _windows(graph: GraphBase) -> Iterator[CreditInfo]:
    for info in operators(graph):
        for stage in info.stages:
            most = stage.config.get("items_max")
            if not stage.traits.is_event_window or most is None:
                continue
            held = stage.gauges["items"]
            yield CreditInfo(
                edge=info.edges[0],
                name=info.name,
                route=info.inputs[0].route.text,
                authority="window",
                capacity=most,
                available=max(0, most - held),
                granted=most,
                spent=held,
                rejected=info.dropped.get("overflow_oldest", 0) + info.dropped.get("overflow_newest", 0),
                unit="slots",
            )


def describe_edge(graph: GraphBase, number: int) -> EdgeDescription:
    """See `Flow.describe`."""
    edge = next((row for row in edges(graph) if row.id == number), None)
    if edge is None:
        raise WiringError(
            f"no edge has the number {number}", fix="list the edges with graph.flow.edges()", item="edge"
        )
    credit = next((info for info in credit_of_edges(graph) if info.edge == number), None)
    note = notes_of(graph, FlowNote).get(number)
    flow = None if note is None else note.policy
    if flow is None:
        overflow = next((row.overflow for row in credit_rows(graph) if row.edge == number), None)
        flow = resolve([_as_built(overflow), builtin_policy(edge.route)])
    return EdgeDescription(number, edge.name, edge.kind, edge.route.text, flow, credit)


def flow_snapshot(graph: GraphBase, settings: FlowSettings, r: Route[Any]) -> FlowSnapshot:
    """See `Flow.snapshot`."""
    credits = {info.edge: info for info in credit_of_edges(graph)}
    readers = [edge for edge in edges(graph) if edge.route == r]
    dropped = sum_counters([edge.counters for edge in readers]).dropped
    depth = max((edge.counters.pending for edge in readers), default=0)
    blocked = sum(credits[edge.id].waiting for edge in readers if edge.id in credits)
    policy = settings.policy_of(r, r)
    lane = CREDIT_CLASSES[builtin_policy(r).credit_class or "default"].lane
    leaving = min((info.available for info in _remote(graph, credits) if info.route == r.text), default=None)
    return FlowSnapshot(r.text, room_for(graph, r), blocked, dropped, depth, lane, policy, leaving)


def _as_built(overflow: str | None) -> FlowPolicy | None:
    """Return the policy of a queue that was created with an overflow rule only."""
    if not overflow:
        return None
    rule = Overflow(overflow)
    held = rule in (Overflow.BLOCK, Overflow.REJECT)
    return FlowPolicy("propagate" if held else "isolate", None, None, "queued", rule)
