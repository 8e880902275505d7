"""Creates the components for durable routes on first use, so that a node without any starts faster."""

import threading
from collections.abc import Collection
from typing import TYPE_CHECKING

from meshfold_core.concurrency.scope import Scope
from meshfold_core.imports import without_collections
from meshfold_core.model.address import Address
from meshfold_core.payloads.location import PayloadLocation
from meshfold_mesh.durable.local_client import LocalClient
from meshfold_mesh.live.bridges import Bridges
from meshfold_mesh.live.factory import BridgeFactory
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.diagnostics import Diagnostics
from meshfold_mesh.member.policy_sync import PolicySync
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.lineage import DURABLE_LOCATE, LocatedRoute, LocateRoute
from meshfold_mesh.protocol.live import ChunkPart, ChunkQuery
from meshfold_mesh.protocol.local_routes import (
    LOCAL_BATCHES,
    LOCAL_LOCATE,
    LOCAL_SUMMARIES,
    LocalPage,
    LocalRange,
    LocalRoute,
    LocalSummaries,
)
from meshfold_mesh.protocol.route_rows import OutboxRow
from meshfold_mesh.protocol.store import DURABLE_STATE, RouteState, RouteStateQuery
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.responder import Responder
from meshfold_mesh.rpc.voter_client import VoterClient
from meshfold_security import Identity

if TYPE_CHECKING:
    from meshfold_mesh.durable.history.local_queries import LocalQueries
    from meshfold_mesh.durable.routes import DurableRoutes
    from meshfold_mesh.durable.writing.attribution import RouteAttribution
    from meshfold_mesh.durable.writing.outgoing import DurablePublisher

__all__ = ("LazyLog",)


class LazyLog:
    """The store as one node uses it. Only `routes`, `resume` and `fetch_chunk` load it."""

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        sealing: Sealing,
        connection: BrokerConnection,
        diagnostics: Diagnostics,
        requester: Requester,
        responder: Responder,
        voter_client: VoterClient,
        policy_sync: PolicySync,
        bridges: Bridges,
        live: BridgeFactory,
        scope: Scope,
    ) -> None:
        self._me = me
        self._trust = trust
        self._sealing = sealing
        self._connection = connection
        self._diagnostics = diagnostics
        self._requester = requester
        self._responder = responder
        self._voter_client = voter_client
        self._policy_sync = policy_sync
        self._bridges = bridges
        self._live = live
        self._scope = scope
        self._routes: DurableRoutes | None = None
        self._creating = threading.Lock()
        self.local = LocalClient(me, requester, responder)
        responder.serve(LOCAL_LOCATE, self._on_local_locate)
        responder.serve(LOCAL_SUMMARIES, self._on_local_summaries)
        responder.serve(LOCAL_BATCHES, self._on_local_batches)

    @property
    def routes(self) -> DurableRoutes:
        """The durable routes.

        The first use loads their modules, and creates them. Any thread may be the first.
        """
        if self._routes is None:
            with self._creating:
                self._routes = self._routes or self._create()
        return self._routes

    def _create(self) -> DurableRoutes:
        with without_collections():
            from meshfold_mesh.durable.durable_log import DurableLog
            from meshfold_mesh.durable.payloads import StoredPayloads
            from meshfold_mesh.durable.routes import DurableRoutes

        log = DurableLog(
            me=self._me,
            trust=self._trust,
            sealing=self._sealing,
            connection=self._connection,
            diagnostics=self._diagnostics,
            requester=self._requester,
            voters=self._voter_client,
            policy_sync=self._policy_sync,
            rule=self._live.rule,
            scope=self._scope.child("log_readers"),
        )
        payloads = StoredPayloads(self._me.graph, self._diagnostics.refusals, self._voter_client, log)
        return DurableRoutes(
            me=self._me,
            trust=self._trust,
            keyring=self._sealing.keyring,
            diagnostics=self._diagnostics,
            scope=self._scope,
            handlers=self._responder,
            bridges=self._bridges,
            live=self._live,
            log=log,
            payloads=payloads,
            local=self.local,
        )

    def _local_queries(self) -> LocalQueries:
        from meshfold_mesh.durable.history.local_queries import LocalQueries

        return LocalQueries(self._me, self._trust.book, self.routes.log, self.routes.earlier)

    async def _on_local_locate(self, sender: Identity, query: LocateRoute) -> LocalRoute:
        return LocalRoute() if self._routes is None else await self._local_queries().locate(sender, query.tag)

    async def _on_local_summaries(self, sender: Identity, query: LocalRange) -> LocalSummaries:
        return await self._local_queries().summaries(sender, query)

    async def _on_local_batches(self, sender: Identity, query: LocalRange) -> LocalPage:
        return await self._local_queries().batches(sender, query)

    def resume(self) -> None:
        """Send what the outboxes of the last run still have.

        Call it if this process owns the node's folder.
        """
        if self._me.store.restart_state.outboxes_path.exists():
            self.routes.earlier.start()

    def shared(self, address: str) -> DurablePublisher | None:
        """See `DurableRoutes.shared`."""
        return None if self._routes is None else self._routes.shared(address)

    async def locate(self, tag: bytes) -> LocatedRoute:
        """Find the durable route with a tag. It raises the errors of `VoterClient.ask`."""
        return await self._voter_client.ask(DURABLE_LOCATE, LocateRoute(tag))

    async def state(self, address: Address) -> RouteState | None:
        """Return the state of a durable route, or None. It raises the errors of `VoterClient.ask`."""
        return (await self._voter_client.ask(DURABLE_STATE, RouteStateQuery(address.text))).state

    async def fetch_chunk(
        self, location: PayloadLocation, query: ChunkQuery, timeout_s: float
    ) -> ChunkPart | None:
        """See `StoredPayloads.fetch`."""
        return await self.routes.payloads.fetch(location, query, timeout_s)

    async def wait_for_recovered_outboxes(self) -> None:
        """See `OutboxRecovery.wait_until_confirmed`."""
        if self._routes is not None:
            await self._routes.earlier.wait_until_confirmed()

    def attributions(self) -> list[RouteAttribution]:
        """See `DurableRoutes.attributions`."""
        return [] if self._routes is None else self._routes.attributions()

    async def wait_for_outputs(self, addresses: Collection[str], *, at_broker: bool) -> None:
        """See `DurableRoutes.wait_for_outputs`."""
        if self._routes is not None:
            await self._routes.wait_for_outputs(addresses, at_broker=at_broker)

    @property
    def has_outboxes(self) -> bool:
        """Whether this node writes a durable route."""
        return self._routes is not None and bool(self._routes.committer.outputs)

    def outbox_rows(self) -> list[OutboxRow]:
        """See `DurableRoutes.outbox_rows`."""
        return [] if self._routes is None else self._routes.outbox_rows()
