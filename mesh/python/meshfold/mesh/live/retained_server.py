"""Answers readers that catch up: the newest event of every key of the routes that this node shares."""

from __future__ import annotations

import struct
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from meshfold._native import pack_newest
from meshfold.core import Address
from meshfold.core.errors import FrameRejected, MeshfoldError
from meshfold.core.model.registry import Action
from meshfold.core.ports import Decision
from meshfold.mesh.live.bridges import Bridges
from meshfold.mesh.live.outgoing import OutgoingBridge
from meshfold.mesh.live.retained_client import ROUTES_MAX
from meshfold.mesh.member.runtime import Runtime
from meshfold.mesh.rpc.responder import Responder
from meshfold.security import CaveatKind, Identity

__all__ = ("RetainedServer",)

#: Bytes of events in one answer, each counted with `EVENT_BYTES` more: as JSON they fit one control frame.
ANSWER_BYTES_MAX: Final = 480 * 1024
EVENT_BYTES: Final = 32


@dataclass(frozen=True, slots=True)
class _Query:
    """One route of a query, and where the reader wants to continue."""

    address: Address
    #: PAYLOAD_OPEN for whole events, META_READ for metadata
    action: Action
    #: number of the last event that the reader has
    after: int
    #: number of an event that the reader has in part, and how many bytes of it
    part_seq: int
    part_bytes: int

    @classmethod
    def parse(cls, row: Any) -> _Query:
        """Read a row of the query.

        :raises FrameRejected: with reason `decode` if it is malformed
        """
        try:
            text, form, *numbers = row
            after, part_seq, part_bytes = map(int, numbers)
            if min(after, part_seq, part_bytes) < 0 or max(after, part_seq, part_bytes) >= 2**63:
                raise ValueError("numbers")
            action = Action.PAYLOAD_OPEN if form == "d" else Action.META_READ
            return cls(Address.parse(str(text)), action, after, part_seq, part_bytes)
        except (TypeError, ValueError, MeshfoldError):
            raise FrameRejected("decode", "a question about retained values") from None


class _Page(NamedTuple):
    """The events of one route that fit an answer: (number, offset, size, bytes) each."""

    parts: list[list[Any]]
    more: bool
    size: int


class RetainedServer:
    """Answers the query `retained`."""

    def __init__(self, runtime: Runtime, responder: Responder, bridges: Bridges) -> None:
        self._runtime = runtime
        self._bridges = bridges
        responder.answers("retained", self.retained)

    async def retained(self, sender: Identity, args: dict[str, Any]) -> dict[str, Any]:
        """Answer `retained`: for each route the events after a number, as far as they fit.

        :raises FrameRejected: with reason `decode` if the query is malformed, `limit` for too many routes without a grant
        """
        asked = args.get("routes")
        if not isinstance(asked, list) or len(asked) > ROUTES_MAX:
            raise FrameRejected("decode", "a question about retained values")
        left = ANSWER_BYTES_MAX
        rows: list[dict[str, Any]] = []
        for one in asked:
            row, size = self._row(sender, _Query.parse(one), left)
            rows.append(row)
            left -= size
        return {"incarnation": self._runtime.graph.incarnation.hex(), "routes": rows}

    def _row(self, sender: Identity, query: _Query, left: int) -> tuple[dict[str, Any], int]:
        runtime = self._runtime
        address = query.address
        # The grant is checked first: who may not read a route does not learn whether it is shared.
        if not runtime.book.decide(sender.tag, query.action, address).allowed:
            runtime.claims.refuse(sender)
            return {"denied": f"{sender.name} may not {query.action.name} {address.short}"}, 0
        bridge = self._bridges.outgoing.get(address.text)
        if bridge is None or bridge.state == "closed":
            return {"denied": f"{runtime.name} does not share {address.short}"}, 0
        bridge.on_demand = False
        if query.action is Action.META_READ:
            bridge.metadata_requested()
        page = self._page(sender, query, bridge, left) if bridge.sends_retained else _Page([], False, 0)
        schema = bridge.route.schema.id.hex()
        row = {"schema": schema, "parts": page.parts, "next": bridge.next_seq, "more": page.more}
        return row | {"began": bridge.beginning()}, page.size

    def _page(self, sender: Identity, query: _Query, bridge: OutgoingBridge, left: int) -> _Page:
        book = self._runtime.book
        address = bridge.route.addr
        next_seq = bridge.next_seq
        decision = book.decide(sender.tag, query.action, address)
        values, more = pack_newest(
            self._runtime.graph,
            bridge.route,
            query.after,
            book.opens_since(sender.tag, query.action, address) * 1_000_000,
            max(0, left),
            query.action is Action.PAYLOAD_OPEN,
            next((limit for kind, limit in decision.limits if kind == CaveatKind.OPEN_BYTES), None),
        )
        parts: list[list[Any]] = []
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
            parts.append([seq, start, len(data), part])
            size += len(part) + EVENT_BYTES
            more |= start + len(part) < len(data)
        return _Page(parts, more, size)

    def _spend(self, decision: Decision, size_bytes: int) -> bool:
        """Take an event off the budget of the sender's grant. Return whether the budget allows it now."""
        now_ns = self._runtime.clock.mono_ns()
        try:
            self._runtime.budgets.spend(decision, events=1, size_bytes=size_bytes, now_ns=now_ns)
        except FrameRejected:
            return False
        return True
