"""What links and their readers use of a running node."""

from __future__ import annotations

from collections.abc import Awaitable
from functools import cached_property
from typing import Any, Protocol

from meshfold.mesh.durable.routes import DurableRoutes
from meshfold.mesh.rpc.responder import Handlers
from meshfold.mesh.rpc.voter_client import VoterClient
from meshfold.mesh.runtime.policy_sync import PolicySync
from meshfold.mesh.runtime.runtime import Runtime

__all__ = ("LinkNode", "Parts")


class Parts(Protocol):
    """The parts of a node."""

    @property
    def runtime(self) -> Runtime:
        """Its identity, grants and clock."""
        ...

    @property
    def policy_sync(self) -> PolicySync:
        """Says whether it would hear of a revocation."""
        ...

    @property
    def voter_client(self) -> VoterClient:
        """Asks the voters."""
        ...

    @property
    def responder(self) -> Handlers:
        """Answers queries."""
        ...

    @cached_property
    def durable(self) -> DurableRoutes:
        """Its durable routes."""
        ...


class LinkNode(Protocol):
    """A connected `Node`."""

    @property
    def session(self) -> Parts:
        """Its parts."""
        ...

    def query(
        self, command: str, *, node: str | None = None, timeout: float = 5.0, **args: Any
    ) -> Awaitable[dict[str, Any]]:
        """See `Node.query`."""
        ...
