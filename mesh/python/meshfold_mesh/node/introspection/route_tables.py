"""Builds the rows of a node's routes: in pages for a requester, or all at once for the report's totals."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, Literal

import msgspec

from meshfold_core.graph import Graph
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_mesh.live.bridges import Bridges, RouteReader
from meshfold_mesh.live.outgoing import OutgoingBridge
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.node.introspection.grant_filter import GrantFilter
from meshfold_mesh.node.processing.consumer_runtime import ConsumerRuntime
from meshfold_mesh.presence.heartbeat_receiver import HeartbeatReceiver
from meshfold_mesh.protocol.field_types import clamp
from meshfold_mesh.protocol.route_rows import (
    BridgeRow,
    FlowRow,
    OutboxRow,
    QueueRow,
    RouteRow,
    Rows,
    RowsQuery,
    join_rows,
)
from meshfold_mesh.protocol.value_preview import preview_event
from meshfold_mesh.telemetry import Recorder
from meshfold_native import EdgeInfo
from meshfold_security import Identity

if TYPE_CHECKING:
    from meshfold_mesh.consumers.runner import TaskRunner

__all__ = ("RouteTables",)


#: A page ends with the route that takes it beyond this size.
PAGE_BYTES: Final = 384 * 1024
#: Number of routes whose rows are built before yielding to other tasks.
TURN_ROUTES: Final = 128


class RouteTables:
    """The rows of one node.

    :param outboxes: returns the rows of the durable routes that it shares
    """

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        recorder: Recorder,
        bridges: Bridges,
        receiver: HeartbeatReceiver,
        consumer_runtime: ConsumerRuntime,
        outboxes: Callable[[], list[OutboxRow]],
    ) -> None:
        self._me = me
        self._trust = trust
        self._recorder = recorder
        self._bridges = bridges
        self._receiver = receiver
        self._consumer_runtime = consumer_runtime
        self._outboxes = outboxes

    async def page(self, sender: Identity, asked: RowsQuery) -> Rows:
        """Handle the query `ROWS`."""
        authorizer = GrantFilter(self._me, self._trust, sender)
        parts: list[Rows] = []
        size_bytes = 0
        async for route, rows in self._by_route(authorizer, asked):
            parts.append(rows)
            size_bytes += len(msgspec.json.encode(rows))
            if size_bytes >= PAGE_BYTES:
                return join_rows(parts, route)
        return join_rows(parts)

    async def whole(self, authorizer: GrantFilter, asked: RowsQuery) -> Rows:
        """Return the rows of all pages, for use in this process."""
        return join_rows([rows async for _, rows in self._by_route(authorizer, asked)])

    async def _by_route(self, authorizer: GrantFilter, asked: RowsQuery) -> AsyncIterator[tuple[str, Rows]]:
        self._receiver.mark_silent()
        tables = _Tables(
            me=self._me,
            directory=self._trust.directory,
            recorder=self._recorder,
            bridges=self._bridges,
            consumer_runtime=self._consumer_runtime,
            outboxes=self._outboxes,
            authorizer=authorizer,
            asked=asked,
        )
        for place, route in enumerate(tables.route_names(), 1):
            if authorizer.may_read(route):
                yield route, tables.rows_of(route)
            elif (
                route
                and "routes" in asked.sections
                and authorizer.sees(Action.WRITE_REQUEST, Address.parse(route))
            ):
                yield route, tables.schema_of(route)
            if not place % TURN_ROUTES:
                await asyncio.sleep(0)


class _Tables:
    """The tables for one request, keyed by route name. Each is built when a section first needs it."""

    def __init__(
        self,
        *,
        me: ThisNode,
        directory: Directory,
        recorder: Recorder,
        bridges: Bridges,
        consumer_runtime: ConsumerRuntime,
        outboxes: Callable[[], list[OutboxRow]],
        authorizer: GrantFilter,
        asked: RowsQuery,
    ) -> None:
        self._me = me
        self._directory = directory
        self._recorder = recorder
        self._bridges = bridges
        self._authorizer = authorizer
        self._asked = asked
        #: The ids of the schemas that earlier rows have already described.
        self._described: set[str] = set()
        self._runners = consumer_runtime.runners()
        self._task_graphs = consumer_runtime.task_graphs()
        self._outboxes = {row.route: row for row in outboxes()} if "outboxes" in asked.sections else {}

    def route_names(self) -> list[str]:
        """Return the names of the routes that the request covers, in order."""
        asked = self._asked
        sources: dict[str, Callable[[], Iterable[str]]] = {
            "routes": lambda: self._routes,
            "flow": lambda: (*self._readers, *self._task_flow),
            "queues": lambda: self._edges,
            "bridges": lambda: (*self._readers, *self._outgoing),
            "outboxes": lambda: self._outboxes,
        }
        names: Collection[str] = asked.only or ()
        if asked.only is None:
            names = {name for section in sources if section in asked.sections for name in sources[section]()}
        if asked.only_plaintext:
            names = [name for name in names if name in self._routes and self._routes[name].secrecy == "none"]
        return sorted({name for name in names if name > asked.after})

    def schema_of(self, name: str) -> Rows:
        """Return only what a caller needs to know of a route, without its counters."""
        routes = [msgspec.structs.replace(row, published=0) for row in self._route_rows(name)]
        return Rows(
            routes,
            [],
            [],
            [],
            [],
            schemas={row.schema_id: self._routes[name].schema.descriptor() for row in routes},
        )

    def rows_of(self, name: str) -> Rows:
        """Return the wanted sections of one route."""
        sections = self._asked.sections
        routes = self._route_rows(name) if "routes" in sections else []
        new = [row.schema_id for row in routes if row.schema_id not in self._described]
        self._described.update(new)
        return Rows(
            routes,
            self._flow_rows(name) if "flow" in sections else [],
            self._queue_rows(name) if "queues" in sections else [],
            self._bridge_rows(name) if "bridges" in sections else [],
            [self._outboxes[name]] if name in self._outboxes else [],
            schemas={schema_id: self._routes[name].schema.descriptor() for schema_id in new},
        )

    @cached_property
    def _routes(self) -> dict[str, Route[Any]]:
        of_tasks = (
            route
            for runner in self._runners
            for route in (*runner.definition.inputs, *runner.definition.outputs)
        )
        return {route.text: route for route in (*of_tasks, *self._me.graph.routes())}

    @cached_property
    def _readers(self) -> dict[str, list[RouteReader]]:
        """The readers of each route. There can be several, because a route can be read from several sites."""
        return _grouped((bridge.route.text, bridge) for bridge in self._bridges.readers())

    @cached_property
    def _outgoing(self) -> dict[str, OutgoingBridge]:
        return {bridge.route.text: bridge for bridge in self._bridges.outgoing.values()}

    @cached_property
    def _task_directions(self) -> dict[str, Literal["read", "share"]]:
        directions: dict[str, Literal["read", "share"]] = {}
        directions |= {route.text: "read" for runner in self._runners for route in runner.definition.inputs}
        directions |= {route.text: "share" for runner in self._runners for route in runner.definition.outputs}
        return directions

    @cached_property
    def _task_flow(self) -> dict[str, list[FlowRow]]:
        return _grouped((row.route, row) for runner in self._runners for row in self._flow_of(runner))

    def _flow_of(self, runner: TaskRunner) -> list[FlowRow]:
        rows = _with_producers(self._directory, runner.flow(self._me.name))
        event = runner.latest() if self._asked.values else None
        if event is None or not self._authorizer.sees(Action.PAYLOAD_OPEN, runner.definition.inputs[0].addr):
            return rows
        return [msgspec.structs.replace(row, latest=preview_event(event)) for row in rows]

    @cached_property
    def _edges(self) -> dict[str, list[tuple[str | None, EdgeInfo]]]:
        """The readers inside the graphs, each with the name of its task."""
        graphs: dict[str | None, Graph] = {None: self._me.graph}
        graphs.update(self._task_graphs.items())
        edges = ((task, edge) for task, graph in graphs.items() for edge in graph.flow.edges())
        return _grouped(
            (edge.route.text, (task, edge)) for task, edge in edges if edge.kind not in ("tap", "placeholder")
        )

    @cached_property
    def _traces(self) -> dict[str, str]:
        return self._recorder.recent_traces()

    def _direction(self, route: Route[Any]) -> Literal["local", "share", "read"]:
        if route.local:
            return "local"
        if route.address in self._bridges.outgoing:
            return "share"
        if route.text in self._task_directions:
            return self._task_directions[route.text]
        is_matched = any(pattern.covers(route.addr) for pattern in self._read_patterns)
        return "read" if is_matched or route.text in self._readers else "local"

    @cached_property
    def _read_patterns(self) -> list[Address]:
        """The addresses of the routes with placeholders that this node reads into its graph."""
        bridges = self._bridges
        live = [bridge.route.addr for bridge in bridges.matching.values()]
        return live + [reader.route.addr for reader in bridges.stored_patterns.values()]

    def _route_rows(self, name: str) -> list[RouteRow]:
        route = self._routes.get(name)
        if route is None:
            return []
        known = (
            (graph.flow, graph.flow.route(route.tag))
            for graph in (self._me.graph, *self._task_graphs.values())
        )
        row = RouteRow(
            route=name,
            address=route.address,
            schema_id=route.schema.id.hex(),
            secrecy=route.secrecy,
            direction=self._direction(route),
            live=self._bridges.shared(route.address) is not None,
            published=sum(flow.published(own) for flow, own in known if own is not None),
            stays_on_node=route.local,
        )
        return [row]

    def _flow_rows(self, name: str) -> list[FlowRow]:
        rows: list[FlowRow] = []
        for bridge in self._readers.get(name, ()):
            own = _with_producers(self._directory, bridge.flow(self._me.name))
            if self._asked.values and self._authorizer.sees(Action.PAYLOAD_OPEN, bridge.route.addr):
                latest = preview_event(bridge.latest())
                own = [msgspec.structs.replace(row, latest=latest) for row in own]
            rows += own
        return rows + self._task_flow.get(name, [])

    def _queue_rows(self, name: str) -> list[QueueRow]:
        rows: list[QueueRow] = []
        groups = _grouped(((task, edge.kind), edge) for task, edge in self._edges.get(name, ()))
        for (task, kind), edges in groups.items():
            dropped = Counter[str]()
            for edge in edges:
                dropped.update(edge.counters.dropped)
            row = QueueRow(
                route=name,
                reader=self._me.name,
                kind=kind,
                edges=len(edges),
                offered=sum(edge.counters.offered for edge in edges),
                delivered=sum(edge.counters.delivered for edge in edges),
                dropped=dict(dropped),
                depth=sum(edge.counters.pending for edge in edges),
                waiting=sum(edge.counters.pending for edge in edges if _is_awaited(edge)),
                task=task,
            )
            rows.append(row)
        return rows

    def _bridge_rows(self, name: str) -> list[BridgeRow]:
        rows = [
            msgspec.structs.replace(self._bridge_row(bridge, "in"), latency=bridge.rate.histogram())
            for bridge in self._readers.get(name, ())
        ]
        if (outgoing := self._outgoing.get(name)) is not None:
            row = self._bridge_row(outgoing, "out")
            rows.append(msgspec.structs.replace(row, stalled_s=round(outgoing.stalled_s(), 3)))
        return rows

    def _bridge_row(self, bridge: OutgoingBridge | RouteReader, direction: Literal["in", "out"]) -> BridgeRow:
        counters = bridge.counters
        return BridgeRow(
            route=bridge.route.text,
            direction=direction,
            state=bridge.state,
            events=counters["delivered"],
            frames=counters["frames"],
            pending=counters["pending"] if direction == "out" else 0,
            dropped={reason: clamp(count) for reason, count in counters["dropped"].items()},
            keys_evicted=self._me.graph.flow.keys_evicted(bridge.route),
            trace=self._traces.get(bridge.route.text),
        )


def _is_awaited(edge: EdgeInfo) -> bool:
    """Return whether an edge's events are expected to be consumed.

    An operator holds events on purpose, and the reports of a network need no reader.
    """
    return edge.operator is None and edge.route.addr.plane != "debug"


def _grouped[K, T](pairs: Iterable[tuple[K, T]]) -> dict[K, list[T]]:
    groups: dict[K, list[T]] = {}
    for key, item in pairs:
        groups.setdefault(key, []).append(item)
    return groups


def _with_producers(directory: Directory, rows: list[FlowRow]) -> list[FlowRow]:
    """Add what only the node knows to a reader's rows: the producers' names, and whether they are running."""
    newest = {(row.route, row.producer): row for row in rows}
    return [_with_producer(directory, row, newest=newest[row.route, row.producer] is row) for row in rows]


def _with_producer(directory: Directory, row: FlowRow, *, newest: bool) -> FlowRow:
    from_store = row.sender is not None
    sender = row.sender or row.producer
    tag = bytes.fromhex(sender)
    is_last_heard = directory.incarnation(tag) == bytes.fromhex(row.incarnation)
    if not sender or sender != row.producer:
        # The reader waits for a producer, or the producer is a task, which outlives its nodes.
        runs = True
    elif from_store and directory.incarnation(tag) is None:
        # A reader of the store gets no heartbeats. It only knows that an incarnation has a successor.
        runs = newest
    else:
        runs = is_last_heard and directory.alive(tag)
    return msgspec.structs.replace(
        row,
        producer_name=directory.name_of(tag),
        ended=not runs,
        silent=bool(row.unknown_tail) if is_last_heard and directory.silent(tag) else None,
        # A producer that is still running was only silent.
        unknown_tail=0 if runs and from_store else row.unknown_tail,
        # These values are derived from what the producer claims.
        published=clamp(row.published),
        offered=clamp(row.offered),
        dropped={reason: clamp(count) for reason, count in row.dropped.items()},
        refetched=clamp(row.refetched),
        pending=clamp(row.pending),
        unexplained=clamp(row.unexplained),
    )
