"""Serves the retained values of the routes that this node shares: the newest event of every key."""

import struct
from typing import Final, NamedTuple

from meshfold_core.errors import FrameRejected, WiringError
from meshfold_core.model.registry import Action
from meshfold_core.ports.access import Decision
from meshfold_mesh.base.converters import sent_description
from meshfold_mesh.live.bridges import Bridges
from meshfold_mesh.live.outgoing import OutgoingBridge
from meshfold_mesh.member.route_claims import USES, parse_address
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.live import (
    RETAINED,
    EventPart,
    RetainedQuery,
    RetainedResponse,
    RetainedRoute,
    WantedRoute,
)
from meshfold_mesh.rpc.responder import Responder
from meshfold_native import pack_newest
from meshfold_security import CaveatKind, Identity

__all__ = ("RetainedServer",)

#: Maximum bytes of events per response, with `EVENT_BYTES` of overhead per event, so that the JSON fits into
#: one control frame.
ANSWER_BYTES_MAX: Final = 480 * 1024
EVENT_BYTES: Final = 64


class _Page(NamedTuple):
    """The events of one route that fit into a response."""

    parts: list[EventPart]
    more: bool
    size: int


class RetainedServer:
    """Serves the query `retained`."""

    def __init__(self, me: ThisNode, trust: MeshTrust, responder: Responder, bridges: Bridges) -> None:
        self._me = me
        self._trust = trust
        self._bridges = bridges
        responder.serve(RETAINED, self.retained)

    async def retained(self, sender: Identity, query: RetainedQuery) -> RetainedResponse:
        """Return the events of each route after a sequence number, as many as fit into the response.

        :raises FrameRejected: with reason `decode` if the query names something that is not a route, or
            `limit` if it names too many routes without a grant
        """
        left = ANSWER_BYTES_MAX
        rows: list[RetainedRoute] = []
        for wanted in query.routes:
            row, size = self._row(sender, wanted, left)
            rows.append(row)
            left -= size
        return RetainedResponse(self._me.graph.incarnation, rows)

    def _row(self, sender: Identity, query: WantedRoute, left: int) -> tuple[RetainedRoute, int]:
        action = USES[query.form]
        try:
            address = parse_address(query.address)
        except WiringError:
            raise FrameRejected("decode", "a query for retained values has an invalid address") from None
        # Check the grant first, so that a node without read permission cannot learn whether the route is
        # shared.
        if not self._trust.book.decide(sender.tag, action, address).allowed:
            self._trust.claims.refuse(sender)
            return RetainedRoute(denied=f"{sender.name} may not {action.name} {address.short}"), 0
        bridge = self._bridges.outgoing.get(address.text)
        if bridge is None or bridge.state == "closed":
            return RetainedRoute(denied=f"{self._me.name} does not share {address.short}"), 0
        bridge.reader_asked(metadata=action is Action.META_READ)
        schema = bridge.route.schema
        description = b"" if query.schema_id == schema.id else sent_description(schema)
        if description and left <= 0:
            return RetainedRoute(more=True), 0
        page = self._page(sender, query, bridge, left) if bridge.sends_retained else _Page([], False, 0)
        row = RetainedRoute(
            schema_id=schema.id,
            description=description,
            parts=page.parts,
            next_seq=bridge.next_seq,
            more=page.more,
            began=bridge.beginning(),
            recent=bridge.recent_frames() if page.parts else (),
        )
        return row, page.size + len(description) + EVENT_BYTES * len(row.recent)

    def _page(self, sender: Identity, query: WantedRoute, bridge: OutgoingBridge, left: int) -> _Page:
        action = USES[query.form]
        book = self._trust.book
        address = bridge.route.addr
        next_seq = bridge.next_seq
        decision = book.decide(sender.tag, action, address)
        values, more = pack_newest(
            self._me.graph,
            bridge.route,
            query.after,
            book.opens_since(sender.tag, action, address) * 1_000_000,
            max(0, left),
            action is Action.PAYLOAD_OPEN,
            next((limit for kind, limit in decision.limits if kind == CaveatKind.OPEN_BYTES), None),
        )
        parts: list[EventPart] = []
        size = 0
        for seq, meta, payload in values:
            if seq >= next_seq:
                # The bridge still has to send this event, so the reader gets it live.
                return _Page(parts, False, size)
            data = struct.pack(">I", len(meta)) + meta + payload
            start = query.part_bytes if seq == query.part_seq and query.part_bytes < len(data) else 0
            if start == 0 and not self._spend(decision, len(payload)):
                return _Page(parts, True, size)
            part = data[start : start + max(1, left - size)]
            parts.append(EventPart(seq, start, len(data), part))
            size += len(part) + EVENT_BYTES
            more |= start + len(part) < len(data)
        return _Page(parts, more, size)

    def _spend(self, decision: Decision, size_bytes: int) -> bool:
        """Charge an event to the rate limit of the sender's grant. Return whether the limit allows it now."""
        now_ns = self._me.clock.mono_ns()
        try:
            self._trust.grant_rates.spend(decision, events=1, size_bytes=size_bytes, now_ns=now_ns)
        except FrameRejected:
            return False
        return True
