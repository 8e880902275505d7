"""What links and their readers use of a running node."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Protocol

from meshfold.mesh.member.policy_sync import PolicySync
from meshfold.mesh.member.records import Records
from meshfold.mesh.member.sealing import Sealing
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.member.trust import MeshTrust
from meshfold.mesh.protocol.call import Answers, AnswerT, Call, RequestT
from meshfold.mesh.protocol.link_report import LinkReport
from meshfold.mesh.rpc.responder import Handlers
from meshfold.mesh.rpc.voter_client import VoterClient
from meshfold.mesh.store.routes import DurableRoutes
from meshfold.security import Identity

__all__ = ("LinkNode", "Parts")


@dataclass(frozen=True, slots=True)
class Parts:
    """The parts of a node that links and their readers call."""

    me: ThisNode
    trust: MeshTrust
    sealing: Sealing
    records: Records
    #: says whether the node would hear of a revocation
    policy_sync: PolicySync
    voter_client: VoterClient
    responder: Handlers
    durable: DurableRoutes
    #: adds a link to the reports of the node; its argument returns what an asker may see
    show_link: Callable[[Callable[[Identity], LinkReport | None]], None]


class _HasParts(Protocol):
    def site_parts(self) -> Parts: ...


class LinkNode(Protocol):
    """A connected `Node`."""

    @property
    def session(self) -> _HasParts:
        """Its parts."""
        ...

    def query(
        self,
        call: Call[RequestT, AnswerT],
        request: RequestT,
        /,
        *,
        node: str | None = None,
        timeout: float | None = None,
    ) -> Awaitable[AnswerT]:
        """See `Node.query`."""
        ...

    def query_all(
        self, call: Call[RequestT, AnswerT], request: RequestT, /, *, timeout: float | None = None
    ) -> Awaitable[Answers[AnswerT]]:
        """See `Node.query_all`."""
        ...
