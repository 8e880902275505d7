"""`Revisions`: a node's side of the gateway files that the rules assign."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, cast

from meshfold_core.model.route import Route
from meshfold_mesh.durable.lazy_log import LazyLog
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.node.introspection.reporter import Reporter
from meshfold_mesh.protocol.call import Empty
from meshfold_mesh.protocol.gateways import (
    GATEWAY_CHANGED,
    GATEWAY_CHECK,
    GatewayCheck,
    GatewayFiles,
    GatewayMode,
    NeededPermission,
)
from meshfold_mesh.protocol.replicas import member_of
from meshfold_mesh.rpc.responder import Responder
from meshfold_mesh.rules.roles import Permission
from meshfold_mesh.rules.verbs import Verb
from meshfold_security import Identity
from meshfold_security.capability import Capability, covers

__all__ = ("Revisions",)


class Revisions:
    """Use it in the event loop of its node."""

    def __init__(
        self, me: ThisNode, trust: MeshTrust, responder: Responder, reporter: Reporter, store: LazyLog
    ) -> None:
        self._me = me
        self._trust = trust
        self._reporter = reporter
        self._store = store
        #: Handles `gateway_check`. Setting it opts this node in.
        self.check: Callable[[GatewayFiles], Awaitable[GatewayCheck]] | None = None
        #: set when the leader announces a revision
        self.changed = asyncio.Event()
        responder.serve(GATEWAY_CHANGED, self._answer_changed)
        responder.serve(GATEWAY_CHECK, self._answer_check)

    async def _answer_changed(self, sender: Identity, request: Empty) -> GatewayMode:
        self.changed.set()
        return GatewayMode(self.check is not None)

    async def _answer_check(self, sender: Identity, content: GatewayFiles) -> GatewayCheck:
        return GatewayCheck(is_enabled=False) if self.check is None else await self.check(content)

    def is_in_force(self, files: GatewayFiles) -> bool:
        """Return whether files are assigned to this node, and its policy record has their digest."""
        from meshfold_mesh.rules.gateways import is_for

        return files.digest in self._trust.policy.record.gateways and is_for(files, self._me.name)

    @property
    def running(self) -> int | None:
        """The revision that runs, for the reports of this node."""
        return self._reporter.revision

    @running.setter
    def running(self, revision: int | None) -> None:
        self._reporter.revision = revision

    @property
    def capabilities(self) -> frozenset[Capability]:
        """What this node may do now."""
        grants = self._trust.book.grants_of(self._me.identity.tag)
        return frozenset(capability for grant in grants for capability in grant.capabilities)

    def permission(self, verb: str, target: str) -> NeededPermission:
        """Look up a permission of `rules.toml` in the grants of this node."""
        needed = Permission(cast("Verb", verb), target).capabilities(member_of(self._me.name))[0]
        return NeededPermission(verb, target, any(covers(held, needed) for held in self.capabilities))

    async def dry_run(self, route: Route[Any]) -> None:
        """Raise the error with which a durable route would be rejected if this node published on it."""
        from meshfold_mesh.durable.options import ShareOptions

        if not route.local:
            options = ShareOptions.of(route)
            await self._store.routes.log.declarations.dry_run(route, options.delivery, options.retention)
