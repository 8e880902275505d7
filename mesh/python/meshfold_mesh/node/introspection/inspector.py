"""`Inspector`: the client with which commands and the console query a running mesh through one node."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Final

from msgspec import structs

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import (
    ConfigError,
    FrameRejected,
    GrantDenied,
    MeshfoldError,
    TooLarge,
    TransportTimeout,
    WiringError,
)
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_mesh.durable.lazy_log import LazyLog
from meshfold_mesh.member.authorization import administers, require_admin
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.node.introspection.attribution import attribute
from meshfold_mesh.node.introspection.lineage_resolver import LineageResolver
from meshfold_mesh.presence.discovery import Discovery
from meshfold_mesh.protocol.call import Call, Responses
from meshfold_mesh.protocol.flow_totals import ACCOUNTING, FlowAudit, audit_of
from meshfold_mesh.protocol.lineage import DEPTH_MAX, WHY, Cause, LineageQuery, ProvisionalCause
from meshfold_mesh.protocol.local_routes import LocalRoute
from meshfold_mesh.protocol.node_queries import LATEST, LatestQuery
from meshfold_mesh.protocol.paging import ListingDeadline
from meshfold_mesh.protocol.problem import Problem
from meshfold_mesh.protocol.report import REPORT, Report, ReportQuery
from meshfold_mesh.protocol.route_rows import ROWS, SECTIONS, Rows, RowsQuery, join_rows
from meshfold_mesh.protocol.summary import NodeSummary
from meshfold_mesh.protocol.value_preview import preview_json
from meshfold_mesh.rpc.clock_check import ClockCheck
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.responder import Responder
from meshfold_security import Identity

if TYPE_CHECKING:
    from meshfold_core.history.gap import Gap
    from meshfold_mesh.durable.history.reader import TakeEvents
    from meshfold_mesh.durable.history.selection import Selection
    from meshfold_mesh.durable.subscriptions.latest_batches import LatestBatch

__all__ = ("Inspector", "Peer", "Peers")


#: Seconds that `why` waits for the value of a live event.
VALUE_S: Final = 1.0
#: Maximum number of pages that are accepted from one node, which could otherwise send them indefinitely.
PAGES_MAX: Final = 400


class Peer:
    """A member that can be queried, even while no voter is available to locate it."""

    def __init__(self, requester: Requester, identity: Identity, *, is_intermittent: bool = False) -> None:
        self.name = identity.name
        self._is_intermittent = is_intermittent
        self._requester = requester
        self.identity = identity

    def is_offline_after(self, error: MeshfoldError) -> bool:
        """Return whether an error only shows that it is offline, as its `offline_max` allows."""
        return self._is_intermittent and isinstance(error, TransportTimeout)

    async def ask[RequestT, ResponseT](
        self, call: Call[RequestT, ResponseT], request: RequestT, timeout_s: float | None = None
    ) -> ResponseT:
        """Send a request and return the response. It raises the errors of `NodeAdmin.query`."""
        return await self._requester.ask(self.identity, call, request, timeout_s)

    async def report(self, asked: ReportQuery, rows: RowsQuery, timeout_s: float | None = None) -> Report:
        """Return the member's report with all pages of the requested rows. It raises the errors of `rows`."""
        report = await self.ask(REPORT, asked, timeout_s)
        return structs.replace(report, rows=await self.rows(rows, timeout_s))

    async def rows(self, request: RowsQuery, timeout_s: float | None = None) -> Rows:
        """Return the rows of all pages.

        The pages are taken at different times, but the rows of one route are consistent.

        :param timeout_s: the timeout for each page
        :raises TooLarge: if there are too many pages
        :raises TransportTimeout: if the pages take longer than a `ListingDeadline` allows
        :raises MeshfoldError: the same errors as `ask`
        """
        deadline = ListingDeadline(asyncio.get_running_loop().time, timeout_s or ROWS.timeout_s)
        pages: list[Rows] = []
        while len(pages) < PAGES_MAX:
            page = await self.ask(ROWS, request, timeout_s)
            pages.append(page)
            if page.next is None:
                return join_rows(pages)
            if page.next <= request.after:
                raise FrameRejected("format", f"{self.name} sent pages that are out of order")
            deadline.check(sum(len(getattr(page, section)) for section in SECTIONS))
            request = structs.replace(request, after=page.next)
        raise TooLarge(f"its rows have more than {PAGES_MAX} pages", item=self.name)


@dataclass(frozen=True, slots=True)
class Peers:
    """The online members and the voters, by name."""

    by_name: dict[str, Peer]
    #: The names of the members whose heartbeats the voters no longer receive.
    silent: list[str]
    #: False if no voter responded, in which case members may be missing.
    complete: bool
    #: See `Responses.offline`.
    offline: Sequence[str] = ()
    #: See `Membership.healthy`.
    healthy: Mapping[str, NodeSummary] = field(default_factory=dict[str, NodeSummary])

    def without_healthy(self) -> Peers:
        """Return the peers whose heartbeats do not show that they are healthy."""
        others = {name: peer for name, peer in self.by_name.items() if name not in self.healthy}
        return replace(self, by_name=others)

    async def each[T](self, ask: Callable[[Peer], Awaitable[T]]) -> Responses[T]:
        """Query all peers concurrently.

        Those for which `ask` raises a `MeshfoldError` are listed in `silent`.
        """
        fallen = [f"{name}: it fell silent" for name in self.silent if name not in self.by_name]
        return await _each(self.by_name.values(), ask, fallen, self.offline)


async def _each[T](
    peers: Iterable[Peer], ask: Callable[[Peer], Awaitable[T]], missing: Iterable[str], absent: Iterable[str]
) -> Responses[T]:
    answers: dict[str, T] = {}
    silent = list(missing)
    offline = list(absent)

    async def note(peer: Peer) -> None:
        try:
            answers[peer.name] = await ask(peer)
        except MeshfoldError as error:
            if peer.is_offline_after(error):
                offline.append(peer.name)
            else:
                silent.append(f"{peer.name}: {error}")

    await all_of(map(note, peers))
    in_order = {name: answers[name] for name in sorted(answers)}
    return Responses(in_order, tuple(sorted(silent)), tuple(sorted(set(offline) - answers.keys())))


class Inspector:
    """The mesh as one node sees it. Use it in the event loop of that node."""

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        connection: BrokerConnection,
        requester: Requester,
        responder: Responder,
        discovery: Discovery,
        clock_check: ClockCheck,
        lineage: LineageResolver,
        store: LazyLog,
    ) -> None:
        self._me = me
        self._trust = trust
        self._connection = connection
        self._requester = requester
        self._responder = responder
        self._discovery = discovery
        self._clock_check = clock_check
        self._lineage = lineage
        self._store = store

    # Local state

    @property
    def voters(self) -> list[str]:
        """The names of the voters, from their signed identities."""
        return [voter.name for voter in self._trust.voters]

    @property
    def administers(self) -> bool:
        """Whether the node holds KEY_ADMIN on `>`."""
        return administers(self._trust.book, self._me.identity)

    def require_admin(self, to: str) -> None:
        """See `require_admin`."""
        require_admin(self._trust.book, self._me.identity, to)

    def require(self, action: Action, route: Route[Any]) -> None:
        """Check that the node may perform an action on a route.

        :raises GrantDenied: if it may not
        """
        self._trust.require(action, route)

    async def compare_clocks(self) -> dict[str, int]:
        """Return how many milliseconds the node's clock is ahead of each responding voter's clock."""
        await self._clock_check.compare()
        return dict(self._clock_check.offsets)

    def clock_problems(self) -> list[Problem]:
        """Return the problems that the last comparison found with the node's clock."""
        return self._clock_check.problems()

    async def is_fenced(self) -> bool:
        """Return whether the server denies this node a subscription to another node's inbox."""
        subject = f"{self._connection.subjects.inbox(bytes(8))}.>"
        try:
            probe = await self._connection.transport.subscribe(subject, lambda message: None)
        except GrantDenied:
            return True
        await probe.close()
        return False

    # Queries to other nodes

    async def peers(self, *, follow: bool = False) -> Peers:
        """Return the nodes to query.

        This node is not included unless it is quiet, in which case another process may run under its name.

        :param follow: keep the member list up to date from now on, for callers that need it repeatedly
        """
        if follow:
            self._discovery.member_list.subscribe()
        everyone = await self._discovery.everyone()
        peers = {
            member.name: Peer(self._requester, member, is_intermittent=member.name in everyone.intermittent)
            for member in (*everyone.living, *self._trust.voters)
            if self._me.quiet or not self._me.is_ours(member)
        }
        return Peers(peers, list(everyone.silent), everyone.complete, everyone.offline, everyone.healthy)

    async def ask[RequestT, ResponseT](
        self,
        name: str | None,
        call: Call[RequestT, ResponseT],
        request: RequestT,
        timeout_s: float | None = None,
    ) -> ResponseT:
        """Query a node by name, or this node for None. It raises the errors of `NodeAdmin.query`."""
        if name is None or (name == self._me.name and not self._me.quiet):
            return await self._responder.answer_self(call, request)
        identity = next((voter for voter in self._trust.voters if voter.name == name), None)
        identity = identity or await self._discovery.find(name=name)
        if identity is None:
            names = ", ".join(sorted(member.name for member in (await self._discovery.everyone()).living))
            raise ConfigError(
                f"no node named {name!r} in this mesh", fix=f"the known nodes are: {names}", item=name
            )
        return await self._requester.ask(identity, call, request, timeout_s)

    async def ask_all[RequestT, ResponseT](
        self, call: Call[RequestT, ResponseT], request: RequestT, timeout_s: float | None = None
    ) -> Responses[ResponseT]:
        """See `NodeAdmin.query_all`."""
        return await (await self.peers()).each(lambda peer: peer.ask(call, request, timeout_s))

    async def reports(self, peers: Peers | None = None) -> Responses[Report]:
        """Return the reports of some or all `peers`, without rows.

        The leader can change while waiting for a node that does not respond, so the other nodes are queried
        again after such a wait.
        """

        def report(peer: Peer) -> Awaitable[Report]:
            return peer.ask(REPORT, ReportQuery())

        peers = peers or await self.peers()
        first = await peers.each(report)
        if not first.silent:
            return first
        return await _each(
            (peers.by_name[name] for name in first.answers), report, first.silent, first.offline
        )

    async def rows(self, request: RowsQuery) -> Responses[Rows]:
        """Return the rows of all `peers`, each with all its pages."""
        return await (await self.peers()).each(lambda peer: peer.rows(request))

    async def audit_flow(self, *, values: bool) -> FlowAudit:
        """See `NodeDiagnostics.audit_flow`."""
        return audit_of(await self.rows(RowsQuery(ACCOUNTING, values=values)))

    async def read_history(
        self,
        route: Route[Any],
        selection: Selection,
        take: TakeEvents,
        timeout_s: float,
        *,
        replaced: bool = False,
    ) -> list[Gap]:
        """Pass the events of `Node.history` to a function in chunks, and return the gaps.

        It raises the same errors as that method.
        """
        from meshfold_mesh.durable.history.cursor import Cursor
        from meshfold_mesh.durable.history.reader import HistoryReader

        scanner = await self._store.routes.value_scanner(route, timeout_s)
        return await HistoryReader(scanner, selection, Cursor(), replaced=replaced).run(take) or []

    def follow_latest(
        self,
        route: Route[Any],
        timeout_s: float,
        *,
        device: str | None = None,
        key: str | None = None,
        offline: bool = False,
    ) -> AsyncGenerator[LatestBatch]:
        """Yield the events of `Node.latest` as one batch, and then the events that replace them.

        It includes provisional results, drops nothing, and raises the same errors as that method. Close the
        iterator before the node stops.

        :param timeout_s: how long loading the values may make no progress
        :param offline: if this node shares the route and cannot reach the store, use its outboxes
        """
        from meshfold_mesh.durable.history.selection import Selection

        selection = Selection(key=key, device=device)
        return self._store.routes.follow_latest(route, selection, timeout_s, offline=offline)

    async def own_local_route(self, address: Address) -> LocalRoute:
        """See `LocalClient.locate`."""
        return await self._store.local.locate(address.tag)

    async def local_routes(self, address: Address) -> Responses[LocalRoute]:
        """Query all `peers` with `LocalClient.locate_at`."""
        return await (await self.peers()).each(
            lambda peer: self._store.local.locate_at(peer.identity, address.tag)
        )

    async def why(self, event: str, offset: int = 0) -> Cause:
        """See `NodeDiagnostics.why`."""
        from meshfold_mesh.node.introspection.cause_tree import CauseTree
        from meshfold_mesh.node.introspection.stored_causes import StoredCauses

        if type(offset) is not int or offset < 0:
            raise WiringError(f"offset cannot be {offset!r}", fix="use an int from 0", item="offset")
        tree = CauseTree(StoredCauses(self._store, self._discovery), self._query_nodes, self._with_value)
        return await self._lineage.complete(await tree.build(event, offset), tree.with_stored_causes)

    async def newest_stored(self, address: Address, count: int) -> dict[str, int]:
        """See `StoredCauses.newest`."""
        from meshfold_mesh.node.introspection.stored_causes import StoredCauses

        return await StoredCauses(self._store, self._discovery).newest(address, count)

    async def causes_at_this_site(self, event: str, depth: int) -> Cause:
        """Return what the store and the producers know about an event, without querying other sites."""
        from meshfold_mesh.node.introspection.cause_tree import CauseTree
        from meshfold_mesh.node.introspection.stored_causes import StoredCauses

        tree = CauseTree(StoredCauses(self._store, self._discovery), self._lineage.causes)
        return await tree.build(event, depth=depth)

    async def _query_nodes(self, event: str, depth: int) -> Cause:
        """Return what running nodes know about an event. For the root of a query, any node may know it."""
        tree = await self._lineage.causes(event, depth)
        if not tree.known and depth == DEPTH_MAX:
            everyone = await self.ask_all(WHY, LineageQuery(event))
            tree = structs.replace(tree, silent=list(everyone.silent))
            for name, answer in everyone.answers.items():
                try:
                    if answer.known:
                        return attribute(answer, event, name, {})
                except FrameRejected as error:
                    tree.silent.append(f"{name}: {error}")
        return tree

    async def _with_value(self, cause: Cause) -> Cause:
        """Add the key and the value of an event, if its producer retains it and this node may read it."""
        with contextlib.suppress(MeshfoldError, TimeoutError):
            address = Address.parse(cause.route or "")
            may_open = self._trust.book.probe(self._me.identity.tag, Action.PAYLOAD_OPEN, address).allowed
            if may_open and address.site is None:
                async with asyncio.timeout(VALUE_S):
                    event = (
                        await self.ask(cause.node, LATEST, LatestQuery(address.text, event=cause.event))
                    ).event
                if event is not None and event.id == cause.event:
                    value = (
                        f"({event.omitted_bytes} bytes)" if event.omitted_bytes else preview_json(event.value)
                    )
                    if event.provisional:
                        cause = ProvisionalCause(**structs.asdict(cause))
                    return structs.replace(cause, device=event.device, key=event.key, value=value)
        return cause
