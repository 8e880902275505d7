"""`NetworkHost`: what a running node does for a network of actors, beyond sharing and reading routes."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import TYPE_CHECKING, Any

from meshfold.core import Route
from meshfold.core.concurrency.scope import Scope
from meshfold.core.model.policy import FlowPolicy
from meshfold.core.model.registry import Action
from meshfold.mesh.live import Bridge
from meshfold.mesh.live.bridges import Bridges
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.member.trust import MeshTrust
from meshfold.mesh.presence.discovery import Discovery
from meshfold.mesh.rpc.requester import Requester
from meshfold.mesh.store.window import ReaderWindow

if TYPE_CHECKING:
    from meshfold.core.actors.spec import Note
    from meshfold.mesh.store.lazy_store import LazyStore

__all__ = ("NetworkHost",)


class NetworkHost:
    """The side of a node that `NodePlacement` uses."""

    def __init__(
        self,
        me: ThisNode,
        trust: MeshTrust,
        scope: Scope,
        requester: Requester,
        discovery: Discovery,
        bridges: Bridges,
        store: LazyStore,
        *,
        share_in_cut: Callable[[Route[Any], FlowPolicy], Bridge],
        read_in_cut: Callable[[Route[Any], str], Bridge],
    ) -> None:
        #: shares a durable route whose events are stored with the node's cuts
        self.share_in_cut = share_in_cut
        #: reads a durable route, and saves the position under a name with the node's cuts
        self.read_in_cut = read_in_cut
        #: the event loop of the node, in which `attach` and `detach` must run
        self.loop = scope.loop
        #: the folder of the node's own files
        self.folder = me.store.restart_state.folder
        self._me = me
        self._trust = trust
        self._scope = scope
        self._requester = requester
        self._discovery = discovery
        self._bridges = bridges
        self._store = store

    def require(self, action: Action, route: Route[Any]) -> None:
        """Return if the node may take an action on a route.

        :raises GrantDenied: if it may not
        """
        self._trust.require(action, route)

    def withhold_retained(self, route: Route[Any]) -> None:
        """Do not send the retained values of a shared route to new readers."""
        self._bridges.outgoing[route.address].withhold_retained()

    def window(self, share: Bridge, reader: str, capacity: int) -> ReaderWindow:
        """Make the producers of a durable route wait while the node `reader` lacks `capacity` of its events."""
        scope = self._scope.child(f"window of {share.route.text} for {reader}")
        find = partial(self._discovery.find, name=reader)
        return ReaderWindow(self._me, self._trust, scope, self._requester, find, share, reader, capacity)

    def pausing_sources(self) -> AbstractAsyncContextManager[None]:
        """Return a block during which no source of the node publishes. They stay connected."""
        return self._store.routes.source_gate

    async def attach(self, network: str, note: Note, *, restore: bool) -> None:
        """Save the states of a network's actors with the node's positions from now on. See `Committer.attach`."""
        await self._store.routes.committer.attach(network, note, restore=restore)

    async def detach(self, network: str) -> None:
        """Undo `attach`. See `Committer.detach`."""
        await self._store.routes.committer.detach(network)
