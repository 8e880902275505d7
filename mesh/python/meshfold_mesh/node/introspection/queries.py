"""Serves the queries about events, grants and the audit log that every node supports.

`reporter.py` builds the node's report, and `graph_queries.py` serves queries about its graph. Each response
contains only what the sender's grants allow it to see.
"""

import asyncio
import heapq
from collections.abc import Callable
from typing import Any

import msgspec

from meshfold_core.concurrency.exception_log import clipped
from meshfold_core.errors import WiringError
from meshfold_core.graph import Graph
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event, queried_event
from meshfold_core.model.ids import parse_event_id
from meshfold_core.model.keys import FullKey, is_selected, key_path
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_mesh.member.authorization import administers, missing_grant, require_admin
from meshfold_mesh.member.diagnostics import Diagnostics
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.node.introspection.grant_filter import GrantFilter
from meshfold_mesh.node.introspection.lineage_resolver import LineageResolver
from meshfold_mesh.node.processing.consumer_runtime import ConsumerRuntime
from meshfold_mesh.protocol.call import Empty
from meshfold_mesh.protocol.gateway_outline import GATEWAY_OUTLINE, GatewayOutline, RunningGateway
from meshfold_mesh.protocol.lineage import WHY, Cause, LineageQuery, filter_causes
from meshfold_mesh.protocol.node_queries import (
    AUDIT,
    DURABLE_OFFSET,
    EXCEPTION_ROWS_MAX,
    EXCEPTIONS,
    EXPLAIN,
    LATEST,
    PREVIEW_KEYS_MAX,
    PREVIEWS,
    REFUSALS,
    AuditQuery,
    AuditTail,
    ExceptionRow,
    ExplainQuery,
    Explanation,
    LatestEvent,
    LatestQuery,
    OffsetQuery,
    Preview,
    PreviewQuery,
    Previews,
    QueriedEvent,
    ReadOffset,
    RecentDenials,
    RecentExceptions,
    RoutePreview,
)
from meshfold_mesh.protocol.traces import (
    NO_TRACE,
    TRACE,
    Trace,
    TraceQuery,
)
from meshfold_mesh.protocol.value_preview import preview_event
from meshfold_mesh.rpc.responder import Responder
from meshfold_mesh.telemetry import find_trace, spans_of
from meshfold_native import find_event
from meshfold_security import Identity

__all__ = ("NodeQueries",)

#: A preview has this much of a key.
KEY_CHARS_MAX = 200


class NodeQueries:
    """The query handlers of one node."""

    def __init__(
        self,
        me: ThisNode,
        trust: MeshTrust,
        diagnostics: Diagnostics,
        responder: Responder,
        consumer_runtime: ConsumerRuntime,
        lineage: LineageResolver,
    ) -> None:
        self._me = me
        self._trust = trust
        self._diagnostics = diagnostics
        self._consumer_runtime = consumer_runtime
        self._lineage = lineage
        #: returns the outline of the gateway file, if the node runs one
        self.gateway: Callable[[], GatewayOutline] | None = None
        responder.serve(GATEWAY_OUTLINE, self._gateway_outline)
        responder.serve(LATEST, self._latest)
        responder.serve(PREVIEWS, self._previews)
        responder.serve(WHY, self._why)
        responder.serve(TRACE, self._trace)
        responder.serve(REFUSALS, self._refusals)
        responder.serve(EXCEPTIONS, self._exceptions)
        responder.serve(EXPLAIN, self._explain)
        responder.serve(AUDIT, self._audit)
        responder.serve(DURABLE_OFFSET, self._durable_offset)

    async def _durable_offset(self, sender: Identity, asked: OffsetQuery) -> ReadOffset:
        if self._trust.book.probe(sender.tag, Action.OWN, Address.parse(asked.route)).allowed:
            for runner in self._consumer_runtime.runners():
                if (offset := runner.read_offset(asked)) is not None:
                    return offset
        return ReadOffset(None, False)

    async def _latest(self, sender: Identity, asked: LatestQuery) -> LatestEvent:
        authorizer = GrantFilter(self._me, self._trust, sender)
        address = Address.parse(asked.route)
        event = self._newest(address, asked)
        if event is None or not authorizer.opens(event):
            return LatestEvent(None)
        return LatestEvent(msgspec.convert(queried_event(event), QueriedEvent))

    def _newest(self, address: Address, asked: LatestQuery) -> Event[Any] | None:
        graphs = self._consumer_runtime.graphs()
        latest = [
            _select(graph, route, asked) for graph in graphs if (route := graph.flow.route(address.tag))
        ]
        if not latest:
            raise WiringError(
                f"{self._me.name} does not know route {address.short}",
                fix="`meshfold route ls` lists them",
                item=address.short,
            )
        events = (event for event in latest if event is not None)
        return max(events, key=lambda event: event.ingest_time, default=None)

    async def _previews(self, sender: Identity, asked: PreviewQuery) -> Previews:
        authorizer = GrantFilter(self._me, self._trust, sender)
        keys_max = min(asked.keys, PREVIEW_KEYS_MAX // len(asked.routes))
        routes: dict[str, RoutePreview] = {}
        for text in dict.fromkeys(asked.routes):
            address = Address.parse(text)
            if not authorizer.sees(Action.PAYLOAD_OPEN, address):
                continue
            events = self._latest_by_key(address)
            first = heapq.nsmallest(keys_max, events, key=lambda event: key_path(event) or "")
            routes[text] = RoutePreview(
                [_preview(event) for event in first if authorizer.opens(event)], len(events)
            )
            await asyncio.sleep(0)
        return Previews(routes)

    def _latest_by_key(self, address: Address) -> list[Event[Any]]:
        """Return the newest event of each key in any graph. A handler or a sink keeps only its last event."""
        events = [
            event
            for graph in self._consumer_runtime.graphs()
            if (route := graph.flow.route(address.tag))
            for event in graph.latest_by_key(route).values()
        ]
        events += (
            event
            for runner in self._consumer_runtime.runners()
            if (event := runner.latest()) is not None and runner.definition.inputs[0].addr == address
        )
        events.sort(key=lambda event: event.time)
        newest: dict[FullKey, Event[Any]] = {event.full_key: event for event in events}
        return list(newest.values())

    async def _gateway_outline(self, sender: Identity, asked: Empty) -> RunningGateway:
        authorizer = GrantFilter(self._me, self._trust, sender)
        if self.gateway is None:
            return RunningGateway(None)
        outline = self.gateway()
        visible = {name for name, text in outline.routes.items() if authorizer.may_read(text)}
        return RunningGateway(outline.limited_to(visible) if visible else None)

    async def _why(self, sender: Identity, asked: LineageQuery) -> Cause:
        authorizer = GrantFilter(self._me, self._trust, sender)
        tree = await self._lineage.causes(asked.event, asked.depth)
        return filter_causes(tree, authorizer.may_read)

    async def _trace(self, sender: Identity, asked: TraceQuery) -> Trace:
        authorizer = GrantFilter(self._me, self._trust, sender)
        recorder = self._diagnostics.recorder
        try:
            wanted = bytes.fromhex(asked.trace) or None
        except ValueError:
            raise WiringError(
                f"{asked.trace!r:.80} is not a trace id", fix="give 32 hex digits", item="trace"
            ) from None
        span_records = recorder.kept()
        newest = find_trace(span_records, trace=wanted, event=asked.event, route=asked.route)
        if newest is None:
            return NO_TRACE
        shown = (
            record
            for record in span_records
            if record.trace == newest.trace and authorizer.may_read(record.route)
        )
        return Trace(newest.trace.hex(), newest.event, spans_of(shown, recorder.attributes, self._me.name))

    async def _audit(self, sender: Identity, asked: AuditQuery) -> AuditTail:
        await self._diagnostics.audit.flush()
        return await asyncio.to_thread(self._diagnostics.audit.tail, asked.count)

    async def _refusals(self, sender: Identity, asked: Empty) -> RecentDenials:
        authorizer = GrantFilter(self._me, self._trust, sender)
        everything = self._me.is_ours(sender) or administers(self._trust.book, sender)
        return RecentDenials(
            [row for row in self._diagnostics.refusals.recent if everything or authorizer.may_read(row.route)]
        )

    async def _exceptions(self, sender: Identity, asked: Empty) -> RecentExceptions:
        if not GrantFilter(self._me, self._trust, sender).may_read_free_text():
            raise missing_grant(sender, Action.PAYLOAD_OPEN, ">", "see exceptions, which can hold any value")
        now_s = asyncio.get_running_loop().time()
        rows = [
            ExceptionRow(
                noted.source, noted.text, noted.traceback, noted.count, round(now_s - noted.raised_s, 1)
            )
            for noted in self._diagnostics.exceptions.newest_first()
        ]
        # A graph also counts the failures of handlers, with their source in the text, and those of its task.
        sources = tuple(f"{row.source}: " for row in rows)
        of_tasks = {row.source.rpartition("/")[0] for row in rows}
        for graph in self._consumer_runtime.graphs():
            newest = dict(graph.failures()[1])
            rows += (
                ExceptionRow(clipped(name or "its graph"), clipped(text))
                for name, text in newest.items()
                if not text.startswith(sources) and f"{name} in {graph.name}" not in of_tasks
            )
        return RecentExceptions(rows[:EXCEPTION_ROWS_MAX])

    async def _explain(self, sender: Identity, asked: ExplainQuery) -> Explanation:
        book = self._trust.book
        address = Address.parse(asked.route)
        name = sender.name if asked.who is None else asked.who
        if name != sender.name and not self._me.is_ours(sender):
            require_admin(book, sender, f"see what {name} may do", (address.text,))
        if asked.action not in Action.__members__:
            raise WiringError(
                f"unknown action {asked.action!r:.80}", fix=f"one of {', '.join(Action.__members__)}"
            )
        identity = self._trust.directory.by_name(name, book.policy.revoked)
        if identity is None:
            raise WiringError(f"no member named {name!r}", fix="`meshfold status` lists them", item=name)
        decision = book.probe(identity.tag, Action[asked.action], address)
        return Explanation(
            "allowed" if decision.allowed else "denied", decision.because, name, asked.action, address.short
        )


def _select(graph: Graph, route: Route[Any], asked: LatestQuery) -> Event[Any] | None:
    if asked.event is not None:
        event = find_event(graph, *parse_event_id(asked.event))
        return event if event is not None and event.route.addr == route.addr else None
    if asked.key is None and asked.device is None:
        return graph.latest(route)
    newest_first = reversed(graph.latest_by_key(route).values())
    return next((event for event in newest_first if is_selected(event, asked.device, asked.key)), None)


def _preview(event: Event[Any]) -> Preview:
    key = key_path(event)
    state = event.provisional, event.is_correction, event.taints
    return Preview(key and key[:KEY_CHARS_MAX], preview_event(event), event.time, *state)
