"""What links and their readers use of a running node."""

from __future__ import annotations

from collections.abc import Awaitable
from dataclasses import dataclass
from typing import Any, Protocol

from meshfold.mesh.member.policy_sync import PolicySync
from meshfold.mesh.member.runtime import Runtime
from meshfold.mesh.rpc.responder import Handlers
from meshfold.mesh.rpc.voter_client import VoterClient
from meshfold.mesh.store.routes import DurableRoutes

__all__ = ("LinkNode", "Parts")


@dataclass(frozen=True, slots=True)
class Parts:
    """The parts of a node that links and their readers call."""

    runtime: Runtime
    #: says whether the node would hear of a revocation
    policy_sync: PolicySync
    voter_client: VoterClient
    responder: Handlers
    durable: DurableRoutes


class _HasParts(Protocol):
    def site_parts(self) -> Parts: ...


class LinkNode(Protocol):
    """A connected `Node`."""

    @property
    def session(self) -> _HasParts:
        """Its parts."""
        ...

    def query(
        self, command: str, /, *, node: str | None = None, timeout: float = 5.0, **args: Any
    ) -> Awaitable[dict[str, Any]]:
        """See `Node.query`."""
        ...
