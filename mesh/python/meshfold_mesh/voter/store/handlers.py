"""Serves the queries about durable routes. Any voter creates consumers; the leader does everything else."""

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec

from meshfold_consensus.raft_log import RaftLog
from meshfold_core.concurrency.fair_semaphore import FairSemaphore
from meshfold_core.concurrency.scope import Scope, error_text
from meshfold_core.errors import MeshfoldError, PayloadGone, TooLarge, WiringError
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_core.payloads.chunks import INDEX
from meshfold_core.payloads.reference import Reference
from meshfold_core.schema.codec import identity_of
from meshfold_core.schema.descriptor import parse_description
from meshfold_mesh.live.payloads.server import authorize
from meshfold_mesh.member.authorization import grants_about
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.consumer_names import CHANGELOGS, TaskName
from meshfold_mesh.member.diagnostics import Diagnostics
from meshfold_mesh.member.enrolment.link_grants import carried
from meshfold_mesh.member.route_claims import parse_address
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.call import NOTHING, Call, Empty
from meshfold_mesh.protocol.commit_numbers import LEASE_COMMITS
from meshfold_mesh.protocol.consumers import ListedTask
from meshfold_mesh.protocol.latest_routes import has_snapshots
from meshfold_mesh.protocol.lineage import DURABLE_LOCATE, SITES_MAX, LocatedRoute, LocateRoute
from meshfold_mesh.protocol.purge import (
    DURABLE_PURGE,
    DURABLE_TOMBSTONE,
    PurgeRequest,
    PurgeResponse,
    TombstoneQuery,
    TombstoneResponse,
)
from meshfold_mesh.protocol.route_statements import RouteStatement
from meshfold_mesh.protocol.site_names import LINK_PREFIX, account_of
from meshfold_mesh.protocol.store import (
    DURABLE_DECLARE,
    DURABLE_DRY_RUN,
    DURABLE_FOLLOW,
    DURABLE_PULL,
    DURABLE_RELEASE,
    DURABLE_ROUTES,
    DURABLE_SCHEMA,
    DURABLE_STATE,
    DURABLE_STORE,
    DURABLE_TRIM,
    DURABLE_WRITER_ADDED,
    WRITERS_TOLD_MAX,
    DeclareResponse,
    DeclareRoute,
    FollowResponse,
    FollowRoutes,
    GenerationQuery,
    ListedRoute,
    ListRoutes,
    PullEntries,
    ReleaseConsumer,
    RoutePage,
    RouteState,
    RouteStateQuery,
    RouteStateResponse,
    SchemaQuery,
    SchemaResponse,
    StreamOffset,
    TrimRequest,
    TrimResponse,
    Writer,
)
from meshfold_mesh.protocol.store_check import (
    DURABLE_CHECK,
    CheckedStream,
    CheckResponse,
    CheckStream,
    MirrorState,
)
from meshfold_mesh.protocol.store_summary import StoreSummary
from meshfold_mesh.protocol.stored_chunks import DURABLE_CHUNK, ChunkWriter, FetchChunk, chunk_id
from meshfold_mesh.protocol.stored_rows import DURABLE_ROWS
from meshfold_mesh.protocol.stream_position import (
    DURABLE_ENTRY,
    DURABLE_GENERATION,
    EntryQuery,
    EntryState,
    Generation,
    StreamPosition,
)
from meshfold_mesh.protocol.streams import DEFAULT_STREAM
from meshfold_mesh.protocol.writers import DURABLE_WRITER, WriterQuery, WriterResponse
from meshfold_mesh.rpc.request_work import RequestWork, work_of
from meshfold_mesh.rpc.responder import Handlers
from meshfold_mesh.voter.store.capacity_probe import CapacityProbe
from meshfold_mesh.voter.store.catalog.expired_writers import ExpiredWriters, record_offline_writers
from meshfold_mesh.voter.store.catalog.listing import StoredRoutes
from meshfold_mesh.voter.store.catalog.producer_numbers import ProducerNumbers
from meshfold_mesh.voter.store.catalog.record_quotas import RecordQuotas
from meshfold_mesh.voter.store.catalog.revocation_times import RevocationTimes
from meshfold_mesh.voter.store.catalog.store_catalog import (
    ROUTE_RECORD,
    WRITER_RECORD,
    StoreCatalog,
    is_compacted,
)
from meshfold_mesh.voter.store.catalog.usage import RouteUsage
from meshfold_mesh.voter.store.change_handlers import ChangeHandlers
from meshfold_mesh.voter.store.consumers.consumer_records import ConsumerRecords
from meshfold_mesh.voter.store.consumers.supersession_records import SupersessionRecords
from meshfold_mesh.voter.store.declarations.declaration_handlers import DeclarationHandlers
from meshfold_mesh.voter.store.declarations.group_members import GroupMembers
from meshfold_mesh.voter.store.declarations.key_claims import KeyClaims
from meshfold_mesh.voter.store.declarations.schemas import description_of, has_room_for
from meshfold_mesh.voter.store.declarations.stream_changes import StreamChanges
from meshfold_mesh.voter.store.ledger.ledger import Ledger
from meshfold_mesh.voter.store.limit_handlers import LimitHandlers
from meshfold_mesh.voter.store.monitor.losses import StoreLosses
from meshfold_mesh.voter.store.monitor.stream_monitor import COUNT_S, StreamMonitor, rules_changed
from meshfold_mesh.voter.store.monitor.streams import StoreStreams
from meshfold_mesh.voter.store.readers.backlog_times import BacklogTimes
from meshfold_mesh.voter.store.readers.consumer_check import ConsumerCheck
from meshfold_mesh.voter.store.readers.consumer_creator import ConsumerCreator
from meshfold_mesh.voter.store.readers.consumer_quotas import ConsumerQuotas
from meshfold_mesh.voter.store.retention_check import check_retention
from meshfold_mesh.voter.store.retirement_gaps import RetirementGapFinder
from meshfold_security import Identity
from meshfold_security.leadership import check_leadership
from meshfold_security.stamps import Stamp

__all__ = ("StoreHandlers",)

#: The writers of one route.
WRITERS_MAX: Final = 4096
#: Grants that are recorded of a writer.
GRANTS_MAX: Final = 4
#: Declarations that wait for the lock of the ledger. Further ones wait for the turn of their member.
DECLARING_MAX: Final = 16
#: A larger record of a writer is left out of a page of routes.
LISTED_WRITER_BYTES_MAX: Final = 2048


class StoreHandlers:
    """The durable routes on one voter.

    :param notify: sends a request to the member with a tag, without waiting
    """

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        sealing: Sealing,
        connection: BrokerConnection,
        diagnostics: Diagnostics,
        handlers: Handlers,
        notify: Callable[[bytes, Call[Any, Any], object], object],
        log: RaftLog,
        catalog: StoreCatalog,
    ) -> None:
        self._me = me
        self._trust = trust
        self._notify = notify
        self._connection = connection
        self._diagnostics = diagnostics
        self._catalog = catalog
        rules = catalog.rules
        self._quotas = RecordQuotas(log, rules, me.budgets)
        self._request_work = RequestWork(me, trust)
        self._declaring = FairSemaphore(DECLARING_MAX, slots_per_party=2)
        writers = ExpiredWriters(trust, self._catalog)
        self._stored = StoredRoutes(
            self._catalog, self._usage, self._counted_seq, self._request_work, writers
        )
        self._supersessions = SupersessionRecords(log, self._quotas, self._stored.expired_ns)
        self._revocations = RevocationTimes(me.clock, trust.book, self._catalog)
        self._streams = StoreStreams(
            me=me,
            trust=trust,
            sealing=sealing,
            connection=connection,
            diagnostics=diagnostics,
            catalog=self._catalog,
            revocations=self._revocations,
            supersessions=self._supersessions,
            writers=writers,
        )
        self.backlog_times = BacklogTimes(self._catalog, self._streams, self._stored)
        self.retirement_gaps = RetirementGapFinder(self._catalog, self._streams, self._revocations)
        self.losses = StoreLosses(self._catalog, self._streams, self._usage)
        self.consumer_check = ConsumerCheck(me.clock, trust.book, log, self._catalog, self._streams)
        self._consumers = ConsumerQuotas(self._catalog, self._streams, trust.directory, me.budgets)
        self._gauge = CapacityProbe(diagnostics.problems, self._catalog, self._streams)
        self._declarations = DeclarationHandlers(
            book=trust.book,
            directory=trust.directory,
            handlers=handlers,
            log=log,
            catalog=self._catalog,
            quotas=self._quotas,
            request_work=self._request_work,
        )
        self.stream_changes = StreamChanges(self._catalog, self._declarations.changing)
        LimitHandlers(handlers, self._catalog, self._streams, self._gauge)
        ChangeHandlers(handlers, self._catalog, self._streams)
        KeyClaims(handlers, trust, log, self._quotas, self._request_work)
        handlers.serve(DURABLE_DECLARE, self.declare)
        handlers.serve(DURABLE_DRY_RUN, self.dry_run)
        handlers.serve(DURABLE_FOLLOW, self.follow)
        handlers.serve(DURABLE_PULL, self.pull)
        handlers.serve(DURABLE_RELEASE, self.release)
        handlers.serve(DURABLE_CHUNK, self.chunk)
        handlers.serve(DURABLE_WRITER, self.writer)
        handlers.serve(DURABLE_ENTRY, self.entry)
        handlers.serve(DURABLE_STATE, self.state)
        handlers.serve(DURABLE_SCHEMA, self.schema)
        handlers.serve(DURABLE_ROUTES, self.routes)
        handlers.serve(DURABLE_LOCATE, self.locate)
        handlers.serve(DURABLE_GENERATION, self.generation)
        handlers.serve(DURABLE_CHECK, self.check)
        handlers.serve(DURABLE_TRIM, self.trim)
        handlers.serve(DURABLE_PURGE, self.purge)
        handlers.serve(DURABLE_ROWS, self.losses.rows)
        handlers.serve(DURABLE_TOMBSTONE, self.tombstone)
        handlers.serve(DURABLE_STORE, self.store)
        ProducerNumbers(handlers, self._catalog, self._quotas)
        self._groups = GroupMembers(
            fingerprint=me.mesh_fingerprint,
            clock=me.clock,
            book=trust.book,
            handlers=handlers,
            log=log,
            catalog=self._catalog,
            streams=self._streams,
            quotas=self._quotas,
        )
        self._tasks = ConsumerRecords(
            fingerprint=me.mesh_fingerprint,
            trust=trust,
            audit=diagnostics.audit,
            handlers=handlers,
            log=log,
            rules=rules,
            quotas=self._quotas,
            stored=self._stored,
            catalog=self._catalog,
            on_rewound=self._groups.due.set,
            is_behind=lambda address: self._monitor(address).is_behind,
            count_until_now=self._count_until_now,
            request_work=self._request_work,
            format_level=lambda: me.format_level,
        )

    def _monitor(self, address: str) -> StreamMonitor:
        return self._streams.of(address).monitor

    async def _count_until_now(self, addresses: Sequence[str]) -> None:
        """An operator can still control a consumer if the store does not respond."""
        with contextlib.suppress(MeshfoldError, TimeoutError):
            async with asyncio.timeout(COUNT_S):
                for monitor in dict.fromkeys(map(self._monitor, addresses)):
                    if monitor.current is not None:
                        await monitor.count_until_now()

    async def tasks(self) -> list[ListedTask]:
        """See `ConsumerRecords.all`."""
        return await self._tasks.all()

    async def record_statement(self, mirror: Address, statement: RouteStatement, hlc: Stamp) -> None:
        """Record a verified statement of another site.

        :param hlc: its timestamp
        :raises WiringError: if the mirror is not declared
        :raises TooLarge: see `SupersessionRecords.add`
        """
        async with self._monitor(mirror.text).checked(mirror.text) as ledger:
            if mirror.text not in ledger.routes:
                raise WiringError(f"{mirror.short} has no declaration", item=mirror.short)
            now_ns = self._me.clock.now_ms() * 10**6
            usage = ledger.usage(mirror.text)
            if record_offline_writers(usage, statement.writers, hlc, now_ns):
                await ledger.save_usage(mirror.text)
            await self._supersessions.add(mirror.text, statement.supersessions)

    def changelogs(self) -> list[str]:
        """Return the addresses of the changelogs of all tasks that consumers have.

        Empty unless this voter leads.
        """
        if self._catalog.leading_term() is None:
            return []
        tasks = {address: TaskName.of_changelog(address) for address in self._catalog.addresses(CHANGELOGS)}
        return [address for address, task in tasks.items() if task is not None and self._tasks.has_task(task)]

    def positions(self) -> tuple[StreamPosition, ...]:
        """Return the positions of the streams. Empty unless this voter leads."""
        return tuple(ledger.positions.position for ledger in self._streams.ledgers)

    def start(self, scope: Scope) -> None:
        """From now on, manage the streams whenever this voter leads."""

        def on_failure(name: str, error: BaseException) -> None:
            scope.report(name, f"{name} has failed: {error_text(error)}; see the log, and restart this voter")

        scope.defer(self._streams.leave)
        self._revocations.start(scope)
        self._groups.start(scope)
        # These tasks read whatever any writer has stored. If their failure stopped the node, a single entry
        # could crash every voter on every start.
        reading = scope.child("stream", on_failure=on_failure)
        reading.spawn("managing the streams", self._streams.run(reading))
        reading.spawn("measuring the store", self._gauge.run())
        reading.spawn(
            "checking retention", check_retention(self._me.clock, self._diagnostics.problems, self._streams)
        )

    def on_policy(self) -> None:
        """Record the time of new revocations, and where the stream ends at that time."""
        for own in self._streams.in_use():
            own.monitor.is_check_due = True
        self._revocations.notice()
        self._groups.due.set()

    async def declare(self, sender: Identity, query: DeclareRoute) -> DeclareResponse:
        """Handle `durable_declare`. See `Declarations.declare`."""
        async with self._declaring.slot(self._me.budgets.party_of(sender.name)):
            await self._request_work.acquire(sender, work_of(query.description))
            return await self._declare(sender, query)

    async def dry_run(self, sender: Identity, query: DeclareRoute) -> Empty:
        """Handle `durable_dry_run`."""
        address = Address.parse(query.route)
        await self._request_work.acquire(sender, work_of(query.description))
        self._declarations.rules.record(sender, address, query, self._catalog.declaration(address.text))
        return NOTHING

    async def _declare(self, sender: Identity, query: DeclareRoute) -> DeclareResponse:
        address = Address.parse(query.route)
        text = address.text
        if address.placeholders:
            raise WiringError(f"{address.short} has placeholders, so nobody can store it", item=address.short)
        # A schema is evicted only if the ledger is recent enough to tell that no entry uses it.
        stored = self._catalog.route(text)
        is_full = stored is not None and not has_room_for({*stored.schemas, query.description})
        may_evict = is_full and await self._monitor(text).count_until_now()
        async with self._monitor(text).checked(text) as ledger, self._declarations.changing:
            known = self._catalog.declaration(text)
            if known is not None:
                self._check_writers(sender, text)
            record = self._declarations.rules.record(
                sender,
                address,
                query,
                known,
                lambda schema_id: not may_evict or ledger.usage(text).uses_schema(schema_id),
            )
            if query.token and (known is None or record.token > known.token):
                check_leadership(query.proof, self._trust.voters, sender.tag, record.election, record.token)
            writer = msgspec.structs.replace(self._writer(sender, address), membership=query.membership)
            with self._quotas.reserved(
                (f"route/{text}", ROUTE_RECORD.encode(record)),
                (f"writer/{text}/{sender.tag.hex()}", WRITER_RECORD.encode(writer)),
            ):
                await self._catalog.put_route(text, record)
                # Checked after the write, which follows any rules that were still being saved.
                if self._catalog.streams.of(text) != ledger.head.alias:
                    raise rules_changed()
                ledger.set_route(text, record)
                earlier = list(self._catalog.writers(text))
                await self._catalog.put_writer(text, sender.tag, writer)
            if query.appends:
                await ledger.add_appender(text, sender.tag)
            ledger.begin_refill(text)
            if len(earlier) == 1 and earlier != [sender.tag.hex()]:
                self._notify(bytes.fromhex(earlier[0]), DURABLE_WRITER_ADDED, NOTHING)
            return msgspec.structs.replace(
                ledger.declared(text, sender.tag),
                schema_id=query.large_schema_id or identity_of(parse_description(query.description)),
                secrecy=record.secrecy,
                retention=record.retention,
                quota=self._streams.quota(ledger, account_of(text, sender.name)),
                last_row_ms=ledger.usage(text).recorded.last_row(sender.tag)[1],
                last_run=ledger.last_run(text, sender.tag),
                previous_run=ledger.usage(text).writers.previous_runs.get(sender.tag, (0, 0)),
                policy_epoch=self._trust.policy_epoch,
                key_epochs=self._trust.policy.record.epochs.vector(address.tokens, self._me.clock.now_ms()),
            )

    def _writer(self, identity: Identity, address: Address) -> Writer:
        grants = sorted(self._trust.book.grants_of(identity.tag), key=lambda grant: -grant.not_after_ms)
        owning = [
            grant
            for grant in grants
            if any(capability.actions & Action.OWN for capability in grant.capabilities)
        ]
        return Writer(identity.raw, grants_about(owning, (address,))[:GRANTS_MAX])

    def _check_writers(self, sender: Identity, address: str) -> None:
        is_new = self._catalog.writer(address, sender.tag) is None
        if is_new and len(self._catalog.writers(address)) >= WRITERS_MAX:
            raise TooLarge(
                f"a durable route can have at most {WRITERS_MAX} writers, including former ones",
                fix="use another route, or remove this one with `meshfold route purge`",
                item=address,
            )

    async def follow(self, sender: Identity, query: FollowRoutes) -> FollowResponse:
        """Handle `durable_follow`: create a consumer for a node that owns the routes or may read them."""
        addresses = {Address.parse(route) for route in query.routes}
        stream, monitor, _ = self._streams.named(self._catalog.streams.require_one(addresses))
        head = self._catalog.head(stream.alias)
        name = await stream.find_promptly(None if head is None else head.stream)
        if name is None or (head is not None and name != head.stream):
            async with monitor.checked(None) as ledger:
                name = ledger.head.stream
        if query.replaces:
            await stream.discard_pull_consumer(name, sender.tag, query.replaces)
        states: dict[str, RouteState] = {}
        for address in sorted(addresses, key=str):
            await self._stored.charge(sender, address)
            partition = query.partitions.get(address.text)
            if (state := self._stored.state(address.text, partition=partition)) is not None:
                states[address.text] = state
        since_ns = query.since_ns
        if since_ns is None:
            # Use the newest entry that was counted, because the subject's last message could be a foreign
            # one.
            since_ns = min(map(self._stored.last_events_ns, addresses))
        for action in (Action.META_READ, Action.PAYLOAD_OPEN):
            since_ns = max(
                since_ns,
                *(self._trust.book.opens_since(sender.tag, action, address) * 10**6 for address in addresses),
            )
        if query.has_own_entries and all(self._is_only_writer(sender, address) for address in addresses):
            supersessions = self._supersessions.of(addresses)
            return FollowResponse(0, since_ns, states, supersessions=supersessions, is_bypassed=True)
        consumers = ConsumerCreator(stream, name, self._consumers, sender, query)
        await self._request_work.throttle(sender, len(consumers.subjects))
        fleet_routes = max(len(self._catalog.index.matching(address.pattern)) for address in addresses)
        created = await consumers.create(since_ns, fleet_routes)
        writers = [writer for address in states for writer in self._catalog.writers(address).values()]
        return msgspec.structs.replace(
            created,
            routes=states,
            is_temporary=not states and not stream.can_pull,
            writers=writers[-WRITERS_TOLD_MAX:],
            confirmed=self._stored.confirmed_writers(addresses),
            supersessions=self._supersessions.of(addresses),
        )

    def _is_only_writer(self, node: Identity, address: Address) -> bool:
        """Only the leader is sure to know all writers."""
        is_known = self._catalog.leading_term() is not None and not address.placeholders
        return is_known and self._catalog.writers(address.text).keys() <= {node.tag.hex()}

    async def release(self, sender: Identity, query: ReleaseConsumer) -> Empty:
        """Handle `durable_release`. As with `pull`, a node reaches only its own consumers."""
        for head in self._catalog.heads():
            stream = self._streams.named(head.alias).stream
            await stream.discard_pull_consumer(head.stream, sender.tag, query.inbox)
        return NOTHING

    async def pull(self, sender: Identity, query: PullEntries) -> Empty:
        """Handle `durable_pull`.

        The name of a consumer has the tag of its reader, so a node reaches only its own.
        """
        await self._streams.named(DEFAULT_STREAM).stream.pull(sender.tag, query)
        return NOTHING

    async def chunk(self, sender: Identity, query: FetchChunk) -> ChunkWriter:
        """Handle `durable_chunk` with the identity of the producer. The broker sends the chunk.

        :raises PayloadGone: if the producer has stored nothing of the route, or the grant has limits, which
            only the owner enforces
        """
        address = Address.parse(query.chunk.route)
        chunk = query.chunk
        decision = authorize(self._trust.book, sender, address, Reference.parse(chunk.reference))
        head = self._catalog.head_of(address.text)
        writer = self._catalog.writer(address.text, query.producer)
        if head is None or writer is None or decision.limits:
            raise PayloadGone(f"the store has no payload for {sender.name}", event="", route=address.short)
        if chunk.number == INDEX and not chunk.offset:
            self._diagnostics.audit.record(sender.name, "open payload", address.short, True, chunk.reference)
        stream = self._streams.named(head.alias).stream
        subject = stream.subjects.chunk(chunk_id(query.producer, chunk), address)
        await stream.send_message(
            head.stream, subject, query.after, f"{self._connection.subjects.inbox(sender.tag)}.{query.inbox}"
        )
        return ChunkWriter(writer.identity)

    def _usage(self, address: str) -> RouteUsage:
        if (ledger := self._monitor(address).current) is not None and address in ledger.routes:
            return ledger.usage(address)
        head = self._catalog.head_of(address)
        return self._catalog.usage(address, "" if head is None else head.generation)

    def _counted_seq(self, address: str) -> int:
        progress = self._monitor(address).current or self._catalog.head_of(address)
        return 0 if progress is None else progress.counted.seq

    async def state(self, sender: Identity, query: RouteStateQuery) -> RouteStateResponse:
        """Handle `durable_state`: delivery guarantee, retention and usage of a route."""
        address = Address.parse(query.route)
        await self._stored.charge(sender, address)
        await self._catalog.lead()
        if query.losses:
            await self.losses.require_counted(address.pattern)
            return self._stored.with_losses(address)
        if query.layout:
            self._catalog.streams.require_one([address])
        state = self._stored.state(address.text, layout=query.layout)
        if query.layout and state is not None and state.is_incomplete:
            # A history should not report a gap for entries that have only not been counted again yet.
            await self._monitor(address.pattern).wait_until_counted()
            state = self._stored.state(address.text, layout=True)
        gap_after = None if address.placeholders else query.gap_after
        if state is not None and gap_after is not None and gap_after >= state.expired_seq:
            self._streams.of(address.text).scrubber.suspect(address.text)
        if state is None or not query.site or address.placeholders:
            return RouteStateResponse(state)
        usage = self._usage(address.text)
        return RouteStateResponse(state, usage.expired.before_link.get(query.site, usage.expired.events))

    async def schema(self, sender: Identity, query: SchemaQuery) -> SchemaResponse:
        """Handle `durable_schema`."""
        address = Address.parse(query.route)
        await self._catalog.lead()
        record = self._catalog.route(address.text)
        return SchemaResponse(description_of(query.schema_id, () if record is None else record.schemas))

    async def routes(self, sender: Identity, query: ListRoutes) -> RoutePage:
        """Handle `durable_routes`: the durable routes that the sender may read."""
        book = self._trust.book
        held = (capability for grant in book.grants_of(sender.tag) for capability in grant.capabilities)
        patterns = {capability.pattern for capability in held if capability.actions & Action.META_READ}
        patterns.update(carried(book.grants_of(sender.tag)))
        page = self._stored.page(query, patterns)
        if query.writers and query.states:
            return RoutePage([self._with_writer(listed) for listed in page.routes], page.more)
        return page

    def _with_writer(self, listed: ListedRoute) -> ListedRoute:
        tag = next(reversed(self._usage(listed.address).index.extents), b"")
        writer = self._known_writer(parse_address(listed.address), tag)
        if writer is None or len(writer.identity) + sum(map(len, writer.grants)) > LISTED_WRITER_BYTES_MAX:
            return listed
        return msgspec.structs.replace(listed, writer=writer)

    def _known_writer(self, address: Address, tag: bytes) -> Writer | None:
        """Return a writer with its present grants, which may be newer than its declaration."""
        if (writer := self._catalog.writer(address.text, tag)) is None:
            return None
        renewed = self._writer(Identity.parse(writer.identity), address)
        return renewed if renewed.grants else writer

    async def locate(self, sender: Identity, query: LocateRoute) -> LocatedRoute:
        """Handle `durable_locate`."""
        book = self._trust.book

        def may_read(address: Address) -> bool:
            return any(
                book.probe(sender.tag, action, address).allowed for action in (Action.META_READ, Action.OWN)
            )

        # The end of a link gets no keys of other sites.
        mirrors = {} if sender.name.startswith(LINK_PREFIX) else self._catalog.mirrors.get(query.tag, {})
        sites = sorted(site for site, mirror in mirrors.items() if may_read(mirror))
        purge = self._catalog.last_purge(query.tag)
        located = LocatedRoute(
            purged_ms=purge[1] if purge is not None and may_read(purge[0]) else 0,
            mirror=mirrors[sites[0]].text if sites else "",
            sites=sites[:SITES_MAX],
            has_denied_mirror=len(sites) < len(mirrors),
        )
        if (address := self._catalog.by_tag.get(query.tag)) is None:
            return located
        if not may_read(address):
            return msgspec.structs.replace(located, is_denied=True)
        return msgspec.structs.replace(located, address=address.text, state=self._stored.state(address.text))

    async def generation(self, sender: Identity, query: GenerationQuery) -> Generation:
        """Handle `durable_generation`."""
        ledger = await self._monitor(query.route).ledger()
        quota = self._streams.quota(ledger, account_of(query.route, sender.name))
        return Generation(ledger.positions.position, quota)

    async def check(self, sender: Identity, query: CheckStream) -> CheckResponse:
        """Handle `durable_check`.

        A link lists its last entries, because the ledger detects the loss only of entries that it has
        counted.
        """
        lost = list[str]()
        streams: dict[str, CheckedStream] = {}
        ledgers: dict[str, Ledger] = {}
        await self._catalog.lead()
        rules = self._catalog.streams
        aliases = {own.stream.alias for own in self._streams.in_use()}
        aliases.update(map(rules.of, [*query.mirrors, *(entry.route for entry in query.entries)]))
        for alias in sorted(aliases):
            monitor = self._streams.named(alias).monitor
            await monitor.check()
            ledger = ledgers[alias] = await monitor.ledger()
            streams[ledger.head.generation] = CheckedStream(ledger.counted.seq, ledger.saved_seq)
        for entry in query.entries:
            ledger = ledgers[rules.of(entry.route)]
            if entry.route not in lost and await ledger.lacks(entry.route, entry.seq, entry.digest):
                lost.append(entry.route)
        routes = [entry.route for entry in query.entries] + [
            route
            for route in query.mirrors
            if self._trust.book.probe(sender.tag, Action.OWN, parse_address(route)).allowed
        ]
        mirrors = {
            route: self._mirror_state(ledgers[rules.of(route)], route, sender)
            for route in dict.fromkeys(routes)
        }
        return CheckResponse(streams, lost, mirrors)

    def _mirror_state(self, ledger: Ledger, address: str, writer: Identity) -> MirrorState:
        tombstone = self._catalog.tombstone(address, writer.tag)
        purged_seq = 0 if tombstone is None else tombstone.end_seq_in(ledger.head.generation)
        if (record := ledger.routes.get(address)) is None:
            return MirrorState(None, 0, purged_seq)
        return MirrorState(record.retention, ledger.usage(address).messages.floor_seq, purged_seq)

    async def writer(self, sender: Identity, query: WriterQuery) -> WriterResponse:
        """Handle `durable_writer`."""
        address = Address.parse(query.route)
        await self._catalog.lead()
        voter = self._catalog.voter(query.writer)
        writer = self._known_writer(address, query.writer)
        response = WriterResponse(writer, b"" if voter is None else voter.identity)
        if writer is None or (entry := query.entry) is None:
            return response
        monitor = self._monitor(address.text)
        if (await monitor.ledger()).may_have_reused(address.text, query.writer, entry):
            await monitor.check()
        ledger = await monitor.ledger()
        is_pending = ledger.counted.seq < entry.seq and entry.seq < await ledger.end_seq()
        if is_pending or address.text not in ledger.routes:
            return msgspec.structs.replace(response, is_pending=is_pending)
        # The clock of the broker may have been set back since it stored the entry.
        counted = StreamOffset(ledger.counted.seq, max(ledger.counted.time_ns, entry.time_ns))
        cut_offs = ledger.cut_offs(address.text, query.writer)
        return msgspec.structs.replace(response, cut_offs=cut_offs, counted=counted)

    async def entry(self, sender: Identity, query: EntryQuery) -> EntryState:
        """Handle `durable_entry`."""
        address = Address.parse(query.route).text
        await self._catalog.lead()
        monitor = self._monitor(address)
        ledger = await monitor.ledger()
        is_stored = await ledger.has_entry(address, sender.tag, query.seq, query.digest)
        # An earlier save would not include the entry, and would delay a voter that is behind even more.
        is_unsaved = ledger.positions.position.saved_seq < query.seq <= ledger.counted.seq
        monitor.is_save_due |= query.is_urgent and is_unsaved
        return EntryState(is_stored, ledger.positions.position)

    async def trim(self, sender: Identity, query: TrimRequest) -> TrimResponse:
        """Handle `durable_trim`: an owner removes the entries of a state that it has replaced.

        :raises WiringError: if the route holds events, which only its retention removes
        """
        address = Address.parse(query.route).text
        async with self._monitor(address).checked(address) as ledger:
            record = ledger.routes.get(address)
            is_latest = record is not None and has_snapshots(record.delivery)
            if record is not None and not (is_latest or is_compacted(address, record)):
                raise WiringError(
                    f"events of {query.route} are removed only by its retention",
                    fix="see `meshfold route retention`",
                    item=query.route,
                )
            end = await ledger.end_seq()
            valid = (
                address in ledger.routes
                and query.generation == ledger.head.generation
                and query.before_seq <= end
            )
            if valid and is_latest:
                # Any writer can state any number, and the ledger keeps the highest. A lower one is harmless.
                tokens = parse_address(address).tokens
                epochs = self._trust.policy.record.epochs.vector(tokens, self._me.clock.now_ms())
                await ledger.record_snapshot(query, address, epochs)
            elif valid:
                # The commits of the next lease begin above this.
                mark_max = (self._catalog.applied_index + 1) * LEASE_COMMITS
                await ledger.trim(address, query.before_seq, min(query.mark, mark_max))
            return TrimResponse(valid)

    async def purge(self, sender: Identity, query: PurgeRequest) -> PurgeResponse:
        """Handle `durable_purge`: an administrator removes everything of a route, and frees its space.

        With `lost`, see `StoreLosses.accept`.

        :raises WiringError: if the route has placeholders, or no declaration
        """
        if query.lost:
            route = Address.parse(query.route) if query.route else None
            return await self.losses.accept(route)
        address = Address.parse(query.route)
        await self._catalog.lead()
        if await self._declarations.remove_live(address):
            return PurgeResponse(address.short, 0, 0)
        if address.placeholders:
            raise WiringError(
                f"{address.short} has placeholders, but a purge takes one route at a time",
                fix="purge each matching route by its name; `meshfold route ls` lists them",
                item=address.short,
            )
        if (state := self._stored.state(address.text)) is None:
            raise WiringError(f"{address.short} has no declaration", item=address.short)
        await self._monitor(address.text).remove_route(address.text)
        return PurgeResponse(address.short, state.events, state.size_bytes)

    async def tombstone(self, sender: Identity, query: TombstoneQuery) -> TombstoneResponse:
        """Handle `durable_tombstone`."""
        address = Address.parse(query.route).text
        await self._catalog.lead()
        is_declared = self._catalog.route(address) is not None
        return TombstoneResponse(self._catalog.tombstone(address, sender.tag), is_declared)

    async def store(self, sender: Identity, query: Empty) -> StoreSummary:
        """Handle `durable_store`: the settings and sizes of the streams."""
        return await self._streams.summary()
