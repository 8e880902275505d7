"""`DurableRoutes`: creates and closes the durable bridges of a node."""

import contextlib
import itertools
from collections import Counter
from collections.abc import AsyncGenerator, Collection, Mapping, Sequence
from functools import partial
from typing import Any, Final

from meshfold_consensus import Fence
from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import all_of, first_of
from meshfold_core.errors import Fenced, WiringError
from meshfold_core.graph import Graph
from meshfold_core.logs import get_logger
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event
from meshfold_core.model.policy import FlowPolicy
from meshfold_core.model.position import ParsedPosition
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_mesh.base.polling import poll_until
from meshfold_mesh.base.reply import iterate_in
from meshfold_mesh.base.shutdown import listed
from meshfold_mesh.durable.disk.committer import Committer
from meshfold_mesh.durable.disk.local_store import LocalStore
from meshfold_mesh.durable.durable_log import DurableLog
from meshfold_mesh.durable.history.scanner import Scanner
from meshfold_mesh.durable.history.selection import Selection
from meshfold_mesh.durable.local_client import LocalClient
from meshfold_mesh.durable.options import ReadOptions, ShareOptions
from meshfold_mesh.durable.payloads import StoredPayloads
from meshfold_mesh.durable.subscriptions.graph_reader import GraphReader, ReplayReader, StreamReader
from meshfold_mesh.durable.subscriptions.incoming import DurableReader
from meshfold_mesh.durable.subscriptions.latest import LatestReader
from meshfold_mesh.durable.subscriptions.latest_batches import LatestBatch, OwnLatestFollower, latest_batches
from meshfold_mesh.durable.subscriptions.latest_follower import LatestFollower
from meshfold_mesh.durable.subscriptions.outbox_values import OutboxValues
from meshfold_mesh.durable.subscriptions.store_order import StoreOrder
from meshfold_mesh.durable.writing.attribution import RouteAttribution
from meshfold_mesh.durable.writing.indexer import Indexer
from meshfold_mesh.durable.writing.outbox_recovery import OutboxRecovery
from meshfold_mesh.durable.writing.outgoing import DurablePublisher
from meshfold_mesh.durable.writing.writer import RouteWriter
from meshfold_mesh.live import Bridge, Subscriber
from meshfold_mesh.live.bridges import Bridges
from meshfold_mesh.live.factory import BridgeFactory
from meshfold_mesh.member.diagnostics import Diagnostics
from meshfold_mesh.member.enrolment.link_grants import carries
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.acknowledgements import (
    DURABLE_ACKNOWLEDGE,
    DURABLE_RESUME,
    AcknowledgeRequest,
    AcknowledgeResponse,
)
from meshfold_mesh.protocol.route_rows import OutboxRow
from meshfold_mesh.protocol.store import DURABLE_WRITER_ADDED
from meshfold_mesh.rpc.responder import Handlers
from meshfold_security import Identity, Keyring

__all__ = ("DurableRoutes",)

#: Live readers never apply backpressure to a durable route.
LIVE_FLOW: Final = FlowPolicy("isolate", None, "none", "queued", "drop_oldest")
#: The seconds that `follow_latest` waits for the store, before it reads the outboxes.
STORE_S: Final = 5.0

_log = get_logger("meshfold.mesh")


class DurableRoutes:
    """The durable routes of one node. It is created when the first one is used."""

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        keyring: Keyring,
        diagnostics: Diagnostics,
        scope: Scope,
        handlers: Handlers,
        bridges: Bridges,
        live: BridgeFactory,
        log: DurableLog,
        payloads: StoredPayloads,
        local: LocalClient,
    ) -> None:
        self._me = me
        self._trust = trust
        self._keyring = keyring
        self._diagnostics = diagnostics
        self._bridges = bridges
        self._live = live
        self.log = log
        self.payloads = payloads
        self._local = local
        store = LocalStore(me.store.restart_state.database_path, lambda: log.uses_shreddable_route)
        scope.defer(self._log_unsent)
        self.committer = Committer(scope, store)
        self.indexer = Indexer(log, scope)
        self.earlier = OutboxRecovery(me, scope.child("earlier outboxes"), log, self.committer, self.indexer)
        self._shares: dict[str, DurablePublisher] = {}
        self._reads: dict[str, DurableReader] = {}
        self._outbox_values: dict[str, OutboxValues] = {}
        self._replays = itertools.count()
        self._scope = scope.child("bridges")
        scope.defer(self.earlier.stop)
        # The readers close first, and then what they have caused is stored.
        scope.defer(partial(_close_together, self._shares))
        scope.defer(self._send_outboxes)
        scope.defer(partial(_close_together, self._reads))
        log.acknowledgements.on_own = lambda query: self._respond(me.identity, query)
        handlers.serve(DURABLE_RESUME, log.acknowledgements.on_resume)
        handlers.serve(DURABLE_ACKNOWLEDGE, self._acknowledge)
        handlers.serve(DURABLE_WRITER_ADDED, log.on_writer_added)

    def share(
        self,
        route: Route[Any],
        options: ShareOptions,
        flow: FlowPolicy | None,
        *,
        express: bool,
        fence: Fence | None,
    ) -> DurablePublisher:
        """Share a route, or return its open bridge. See `node.bridge.share`."""
        known = self._shares.get(route.address)
        if known is not None and known.state != "closed":
            if known.options != options or known.route.local != route.local:
                raise _in_use(route, "shared")
            return known
        self.require_folder(route)
        overflow = (flow and flow.overflow) or "reject"
        if overflow not in ("block", "reject") or (flow is not None and flow.backpressure == "isolate"):
            raise WiringError(
                "a durable route cannot use an overflow policy that drops events",
                fix="use the overflow policy block or reject",
                item=route.text,
            )
        policy = FlowPolicy("propagate", flow.credit_class if flow else None, "none", "queued", overflow)
        # Readers of an earlier bridge do not request the route again.
        is_first = route.address not in self._bridges.outgoing
        if route.local and self.log.is_shreddable(route):
            what = f"{route.text} is shreddable, but a local route is encrypted with a key of its node"
            raise WiringError(what, fix="omit local=", item="local")
        if route.local:
            self.log.require_local(route)
            beside = None
        else:
            # This also checks the grant.
            beside = self._live.share(route, express, fence, LIVE_FLOW, on_demand=is_first, stored=True)
        bridge = DurablePublisher(
            me=self._me,
            keyring=self._keyring,
            refusals=self._diagnostics.refusals,
            scope=self._scope,
            log=self.log,
            committer=self.committer,
            earlier=self.earlier,
            indexer=self.indexer,
            route=route,
            options=options,
            flow=policy,
            live=beside,
        )
        if known is not None:
            bridge.paused_readers.inherit(known.paused_readers)
        self._shares[route.address] = bridge
        return bridge

    def shared(self, address: str) -> DurablePublisher | None:
        """Return the open bridge of a route that is shared durably."""
        known = self._shares.get(address)
        return None if known is None or known.state == "closed" else known

    def tail(self, route: Route[Any], graph: Graph, now: ParsedPosition) -> Bridge | None:
        """Read a route into a graph that has only streams.

        Return None if that is done already. Call it in the node's event loop.
        """
        key = f"{route.address} for streams"
        known = self._bridges.stored.get(key)
        if not self._scope.closing and (not isinstance(known, StreamReader) or known.is_closing):
            options = ReadOptions("at_least_once", now)
            bridge = self._bridges.stored[key] = StreamReader(
                graph=graph,
                clock=self._me.clock,
                refusals=self._diagnostics.refusals,
                scope=self._scope,
                log=self.log,
                route=route,
                options=options,
            )
            bridge.start()
            return bridge
        return None

    def replay(
        self, scope: Scope, routes: Sequence[Route[Any]], graph: Graph, options: ReadOptions
    ) -> list[ReplayReader]:
        """Read routes into a graph that has one stream or one pipeline, until the scope closes."""
        order = StoreOrder()
        return [self._replay(scope, route, graph, options, order) for route in routes]

    def _replay(
        self, scope: Scope, route: Route[Any], graph: Graph, options: ReadOptions, order: StoreOrder
    ) -> ReplayReader:
        key = f"{route.address} for pipeline {next(self._replays)}"
        scope.defer(partial(self._bridges.stored.pop, key, None))
        bridge = self._bridges.stored[key] = ReplayReader(
            graph=graph,
            clock=self._me.clock,
            refusals=self._diagnostics.refusals,
            scope=self._scope,
            log=self.log,
            route=route,
            options=options,
        )
        scope.defer(bridge.close)
        bridge.join(order)
        bridge.start()
        return bridge

    def read_latest(self, scope: Scope, route: Route[Any], graph: Graph) -> Bridge:
        """Read the latest values of a route into a graph of one pipeline, until the scope closes."""
        options = ReadOptions("latest")
        bridge = LatestReader(
            graph=graph,
            clock=self._me.clock,
            refusals=self._diagnostics.refusals,
            scope=scope,
            log=self.log,
            route=route,
            options=options,
        )
        bridge.start()
        return bridge

    def read(self, route: Route[Any], options: ReadOptions) -> Subscriber:
        """Read a route from the store, or return its open bridge. See `node.bridge.read`."""
        me = self._me
        key = route.address
        known = self._reads.get(key)
        live = self._bridges.incoming.get(key) or self._bridges.matching.get(key)
        if known is not None and known.state != "closed":
            if known.options != options:
                raise _in_use(route, "read")
            return known
        if live is not None and live.state != "closed":
            raise _in_use(route, "read")
        self._bridges.require_no_overlap(route, from_store=True)
        self._trust.require(Action.META_READ, route)
        self.log.require_local(route)
        bridge = self._bridges.stored[key] = self._reads[key] = (
            LatestReader(
                graph=me.graph,
                clock=me.clock,
                refusals=self._diagnostics.refusals,
                scope=self._scope,
                log=self.log,
                route=route,
                options=options,
            )
            if options.delivery == "latest"
            else GraphReader(
                graph=me.graph,
                clock=me.clock,
                refusals=self._diagnostics.refusals,
                scope=self._scope,
                log=self.log,
                route=route,
                options=options,
            )
        )
        if isinstance(bridge, LatestReader):
            bridge.shared = self.shared
        if route.placeholders:
            self._bridges.stored_patterns[key] = bridge
        bridge.start()
        return bridge

    def scanner(self, route: Route[Any], timeout_s: float) -> Scanner:
        """Return a scanner for one query about a route."""
        from meshfold_mesh.durable.history.local_scanner import LocalScanner

        if not route.local:
            return Scanner(self.log, self._diagnostics.refusals, route, timeout_s)
        if self._me.is_ours(self._local.holder(route.addr.tag)):
            self.log.require_local(route)
        return LocalScanner(self.log, self._diagnostics.refusals, route, timeout_s, self._local)

    async def value_scanner(self, route: Route[Any], timeout_s: float) -> Scanner:
        """Return a scanner that finds values, including those that this node has just published.

        It raises the errors of `Node.history`.
        """
        self._require_values(route)
        await self._flush(route, timeout_s)
        return self.scanner(route, timeout_s)

    def _require_values(self, route: Route[Any]) -> None:
        if not self._trust.allows(Action.OWN, route):
            self._trust.require(Action.PAYLOAD_OPEN, route)

    async def _flush(self, route: Route[Any], timeout_s: float) -> None:
        """Wait until the store has what this node has published, unless it never will."""
        for share in list(self._shares.values()):
            if share.state != "closed" and route.addr.covers(share.route.addr):
                with contextlib.suppress(Fenced):
                    await share.wait_for_published("local" if share.route.local else "broker", timeout_s)()

    def follow_latest(
        self, route: Route[Any], selection: Selection, timeout_s: float, *, offline: bool
    ) -> AsyncGenerator[LatestBatch]:
        """See `Inspector.follow_latest`."""
        self._require_values(route)
        if route.local or (offline and route.has_history and self.shared(route.address) is not None):
            store_s = timeout_s if route.local else min(timeout_s, STORE_S)
            scanner = self.scanner(route, store_s)
            follower: LatestFollower = OwnLatestFollower(
                scanner=scanner,
                selection=selection,
                outboxes=self._outbox_values.setdefault(route.address, OutboxValues(self.log, route)),
                flush=partial(self._flush, route, store_s),
                now_ms=self._me.clock.now_ms,
                timeout_s=timeout_s,
            )
        else:
            scanner = self.scanner(route, timeout_s)
            follower = LatestFollower(scanner, selection)
        return iterate_in(self._scope.loop, latest_batches(follower, scanner, selection))

    def attributions(self) -> list[RouteAttribution]:
        """Return the attributions of the shared routes. Thread-safe."""
        return [share.attribution for share in list(self._shares.values())]

    async def wait_for_outputs(self, addresses: Collection[str], *, at_broker: bool) -> None:
        """Wait until the events published on these routes before the call are on disk and, optionally, at the
        broker.
        """
        shares = [self._shares[address] for address in addresses if address in self._shares]
        for share in shares:
            if share.pending or share.staged:
                await share.wait_until_written()
        if at_broker:
            rows = {share: share.outbox.last_batch for share in shares}
            await poll_until(
                lambda: all(
                    share.state == "closed" or share.outbox.sent >= row for share, row in rows.items()
                )
            )

    async def _send_outboxes(self) -> None:
        """Wait until the broker has the events of all outboxes, or until the deadline of the shutdown.

        An outbox that cannot be sent now is not waited for.
        """
        shares = [share for share in self._shares.values() if share.state != "closed"]
        for share in self._shares.values():
            if share.state == "closed" and share.outbox.unsent and share.options.token is None:
                self.earlier.take_back(share.outbox.rows.name)

        async def send() -> None:
            await all_of([self.earlier.wait_until_sent(), *(share.wait_until_sent() for share in shares)])

        await first_of(send(), self._me.shutdown.wait_until_overdue())

    def _log_unsent(self) -> None:
        # The bridges report what is lost with a temporary folder.
        if (unsent := self.log.outboxes.unsent()) and not self._me.context.temporary_state:
            _log.warning(
                "%s has closed, and keeps unsent batches on its disk for its next run: %s",
                self._me.name,
                listed([f"{count} of {address.short}" for address, count in unsent.items()]),
            )

    async def store_payload(self, event: Event[Any], timeout_s: float) -> None:
        """See `node.bridge.store_payload`."""
        shared = self._shares.get(event.route.address)
        if (
            shared is None
            or shared.state == "closed"
            or shared.options.delivery == "latest"
            or shared.route.local
        ):
            raise WiringError(
                f"{event.route.text} does not store its events at the broker",
                fix='declare the route with retention="7d", and share it',
                item=event.route.text,
            )
        await shared.wait_for_published("broker", timeout_s)()
        await self.payloads.store(event, shared.options, timeout_s)

    def writer(
        self, scope: Scope, route: Route[Any], options: ShareOptions, key: str, *, send_early: bool = True
    ) -> RouteWriter:
        """Return a writer for batches that do not come from the node's graph.

        :raises WiringError: if this process does not own the node's folder
        """
        self.require_folder(route)
        if (shared := self.shared(route.address)) is not None:
            # These batches have other producers, so they would not end the wait for this node's first event.
            shared.withdraw_writer()
        elif route.latest:
            # That bridge writes the snapshots.
            self.share(route, options, None, express=False, fence=None)
        return RouteWriter(
            me=self._me,
            scope=scope,
            log=self.log,
            indexer=self.indexer,
            committer=self.committer,
            route=route,
            options=options,
            key=key,
            send_early=send_early,
        )

    def outbox_rows(self) -> list[OutboxRow]:
        """Return the counters of the open outboxes, with one row for each route."""
        sums: dict[str, Counter[str]] = {}
        for output in self.committer.outputs.values():
            writer = output.writer if isinstance(output, DurablePublisher) else output
            if isinstance(writer, RouteWriter):
                backlog = writer.outbox.backlog(self._me.clock.now_ms())
                sums.setdefault(writer.route.text, Counter()).update(
                    writer.counters, events=writer.events, backlog=backlog
                )
        return [OutboxRow(route=route, **counters) for route, counters in sums.items()]

    def require_folder(self, route: Route[Any]) -> None:
        """Raise `WiringError` if this process does not own the node's folder, which the route needs."""
        if self._me.start_record is None:
            raise WiringError(
                f"{route.text} needs the folder of {self._me.name}, which this process does not own",
                fix="open a node with a name of its own",
                item=route.text,
            )

    async def _acknowledge(self, sender: Identity, query: AcknowledgeRequest) -> AcknowledgeResponse:
        # A reader of metadata does not have the events, and only a link knows what another site has.
        book = self._trust.book
        address = Address.parse(query.route)
        allowed = carries(book.grants_of(sender.tag), address.text) or (
            query.level != "replicated" and book.probe(sender.tag, Action.PAYLOAD_OPEN, address).allowed
        )
        if not allowed:
            return AcknowledgeResponse()
        return self._respond(sender, query)

    def _respond(self, sender: Identity, query: AcknowledgeRequest) -> AcknowledgeResponse:
        share = self.shared(query.route)
        may_pause = query.level != "replicated" and query.incarnation == self._me.graph.incarnation
        pause = may_pause and share is not None and share.paused_readers.pause(sender)
        return AcknowledgeResponse(self._on_acknowledged(sender, query), pause)

    def _on_acknowledged(self, sender: Identity, query: AcknowledgeRequest) -> bool:
        """Return `AcknowledgeResponse.is_awaited`."""
        share = self._shares.get(query.route)
        if share is None or query.incarnation != self._me.graph.incarnation:
            return False
        if query.level == "read":
            is_awaited = share.awaits_stored(query.seq)
            if not is_awaited:
                # The reader now postpones its checkpoint, perhaps for longer than a later wait lasts.
                share.paused_readers.remember(sender)
            return is_awaited
        share.acknowledged(query.level, query.seq, query.snapshot, query.partitions)
        return False


async def _close_together(bridges: Mapping[str, Bridge]) -> None:
    """Close the bridges concurrently, because each may wait several seconds for the broker."""
    await all_of([bridge.close() for bridge in list(bridges.values())])


def _in_use(route: Route[Any], how: str) -> WiringError:
    return WiringError(
        f"{route.text} is already {how} with different options",
        fix="close that bridge first",
        item=route.text,
    )
