"""Serves the query `payload`, which returns chunks of lazy payloads on the routes that this node shares."""

import asyncio
from typing import Any, Final

from meshfold_core.errors import (
    FrameRejected,
    GrantDenied,
    MeshfoldError,
    NoQuorum,
    PayloadGone,
    TooLarge,
    WouldBlock,
)
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_core.payloads.chunks import INDEX, ChunkIndex
from meshfold_core.payloads.reference import Reference
from meshfold_core.ports.access import Decision
from meshfold_mesh.live.bridges import Bridges
from meshfold_mesh.live.sealing_rule import SealingRule
from meshfold_mesh.member.audit_log import AuditLog
from meshfold_mesh.member.policy_sync import PolicySync
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.live import PAYLOAD, ChunkPart, ChunkQuery
from meshfold_mesh.protocol.records import VALUE_BYTES_MAX
from meshfold_mesh.protocol.subjects import GROUP
from meshfold_mesh.rpc.responder import Responder
from meshfold_security import CaveatKind, GrantStore, Identity

__all__ = ("PayloadServer", "authorize")

#: Maximum number of concurrent reads. The node needs its other threads for its own files.
READS_MAX: Final = 2
#: Maximum number of queued queries. Further readers get a retryable error.
WAITING_MAX: Final = 32


def authorize(book: GrantStore, sender: Identity, address: Address, reference: Reference) -> Decision:
    """Return the decision that lets a member open a payload.

    :raises GrantDenied: if there is none
    """
    decision = book.require(sender.tag, Action.PAYLOAD_OPEN, address)
    if reference.published_ms < book.opens_since(sender.tag, Action.PAYLOAD_OPEN, address):
        raise GrantDenied(
            f"the grant of {sender.name} allows only later payloads of {address.short}",
            principal=sender.name,
            action="PAYLOAD_OPEN",
            route=address.short,
        )
    return decision


class PayloadServer:
    """Sends chunks to readers. The grant is checked for each chunk, so a revocation ends a transfer."""

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        audit: AuditLog,
        responder: Responder,
        policy_sync: PolicySync,
        bridges: Bridges,
        rule: SealingRule,
    ) -> None:
        self._me = me
        self._trust = trust
        self._audit = audit
        self._policy_sync = policy_sync
        self._bridges = bridges
        self._rule = rule
        self._reads = asyncio.Semaphore(READS_MAX)
        self._waiting = 0
        responder.serve(PAYLOAD, self._answer)

    async def _answer(self, sender: Identity, query: ChunkQuery) -> ChunkPart:
        address = Address.parse(query.route)
        self._policy_sync.require_fresh()
        decision = authorize(self._trust.book, sender, address, Reference.parse(query.reference))
        route = self._bridges.shared(address.text) or self._me.graph.payloads.included_route(address.text)
        if route is None:
            # The error is retryable, because this node may have only just started.
            raise WouldBlock(f"{self._me.name} does not share {address.short}", route=address.short)
        if not self._rule.in_grace(route):
            raise NoQuorum(
                f"no voter has confirmed the policy within the grace period of {route.text}",
                fix="start a voter",
                group=GROUP,
            )
        if self._waiting >= WAITING_MAX:
            raise WouldBlock(f"{self._me.name} is busy with other payloads", route=route.text)
        self._waiting += 1
        try:
            async with self._reads:
                data = await asyncio.to_thread(self._read, route, query, decision)
        finally:
            self._waiting -= 1
        part = self._within_budget(decision, data[query.offset :], route)
        if query.number == INDEX and not query.offset:
            self._audit.record(sender.name, "open payload", route.text, True, query.reference)
        return ChunkPart(part, query.offset + len(part) < len(data))

    def _read(self, route: Route[Any], query: ChunkQuery, decision: Decision) -> bytes:
        size_max = _limit(decision, CaveatKind.OPEN_BYTES)
        fetch = self._me.graph.payloads.chunks(route, query.reference)
        try:
            if size_max is not None and (size := ChunkIndex.parse(fetch(INDEX), route.text).size) > size_max:
                raise TooLarge(
                    f"the grant allows payloads of at most {size_max} bytes on {route.text}",
                    item=route.text,
                    size_bytes=size,
                    limit_bytes=size_max,
                )
            return fetch(query.number)
        except MeshfoldError:
            raise
        except Exception as error:  # noqa: BLE001 - a function of the application failed
            raise PayloadGone(
                f"the source of a payload of {route.text} raised {type(error).__name__}",
                event="",
                route=route.text,
            ) from None

    def _within_budget(self, decision: Decision, data: bytes, route: Route[Any]) -> bytes:
        limits = (_limit(decision, kind) for kind in (CaveatKind.BYTES_PER_S, CaveatKind.OPEN_BYTES))
        part = data[: min(limit for limit in (VALUE_BYTES_MAX, *limits) if limit is not None)]
        now_ns = self._me.clock.mono_ns()
        try:
            self._trust.grant_rates.spend(decision, events=0, size_bytes=len(part), now_ns=now_ns)
        except FrameRejected as error:
            raise WouldBlock(error.detail, route=route.text) from None
        return part


def _limit(decision: Decision, kind: CaveatKind) -> int | None:
    return min((limit for limited, limit in decision.limits if limited == kind), default=None)
