"""`DurableLog`: stores and reads the batches of durable routes, without a graph."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, Literal

from msgspec import structs

from meshfold_consensus import Token
from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import MeshfoldError, StoreDamaged, WiringError
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_mesh.base.converters import sent_description
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.client.acknowledgement_client import AcknowledgementClient
from meshfold_mesh.durable.client.declarations import declaration_of, warn_of_other_retention
from meshfold_mesh.durable.client.earlier_keys import EarlierKeys
from meshfold_mesh.durable.client.entry_reader import RETRY_S, EntryReader
from meshfold_mesh.durable.client.jetstream import JetStream
from meshfold_mesh.durable.client.last_entries import LastEntries
from meshfold_mesh.durable.client.producer_groups import ProducerGroups
from meshfold_mesh.durable.client.puller import Downlink
from meshfold_mesh.durable.client.quota_tracker import QuotaTracker
from meshfold_mesh.durable.client.range_reader import RangeReader
from meshfold_mesh.durable.client.route_states import RouteStates
from meshfold_mesh.durable.client.schemas import SchemaCache
from meshfold_mesh.durable.client.store_watch import StoreWatch
from meshfold_mesh.durable.client.store_watches import StoreWatches
from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.durable.client.vouchers import Vouchers
from meshfold_mesh.durable.client.writers import Writers
from meshfold_mesh.durable.compression import compression_of
from meshfold_mesh.durable.disk.local_rows import LocalOutboxes
from meshfold_mesh.durable.disk.resealer import Resealer
from meshfold_mesh.durable.disk.restores import Restores
from meshfold_mesh.durable.entry import (
    EntryHeader,
    EntryRows,
    ProducerId,
    Sealable,
    events_in,
    fill_entries,
    pack,
)
from meshfold_mesh.durable.offset import PassedCount, ReaderOffset
from meshfold_mesh.durable.ranges import SeqRange
from meshfold_mesh.durable.reading.broker_batches import BrokerBatches
from meshfold_mesh.durable.reading.frame_opener import StoredFrameOpener
from meshfold_mesh.durable.reading.log_reader import LogReader, MergedBatches
from meshfold_mesh.durable.reading.reader_settings import ReaderSettings
from meshfold_mesh.durable.reading.site_frames import SiteFrames
from meshfold_mesh.durable.reading.unread_events import StoredTimes
from meshfold_mesh.durable.supersessions import KnownSupersessions
from meshfold_mesh.live.sealing_rule import SealingRule
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.diagnostics import Diagnostics
from meshfold_mesh.member.policy_sync import PolicySync
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.acknowledgements import AcknowledgeRequest, AcknowledgingPartitions
from meshfold_mesh.protocol.call import NOTHING, Empty
from meshfold_mesh.protocol.purge import DURABLE_TOMBSTONE, TombstoneQuery, TombstoneResponse
from meshfold_mesh.protocol.site_names import account_of
from meshfold_mesh.protocol.store import (
    DURABLE_DECLARE,
    DURABLE_DRY_RUN,
    DURABLE_FOLLOW,
    DURABLE_PULL,
    DURABLE_RELEASE,
    DURABLE_ROUTES,
    DURABLE_STATE,
    DURABLE_TRIM,
    DeclareResponse,
    DeclareRoute,
    FollowResponse,
    FollowRoutes,
    IndexPart,
    ListedRoute,
    ListRoutes,
    ReleaseConsumer,
    Retention,
    RouteState,
    RouteStateQuery,
    StreamOffset,
    TrimRequest,
    list_routes,
)
from meshfold_mesh.protocol.stored_rows import DURABLE_ROWS, StoredRowsQuery, StoredRowsResponse
from meshfold_mesh.protocol.stream_position import DURABLE_ENTRY, EntryQuery, EntryState
from meshfold_mesh.protocol.streams import alias_of
from meshfold_mesh.protocol.subjects import Subjects
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.voter_client import VoterClient
from meshfold_security import Header, Identity
from meshfold_security.seal import BatchFields
from meshfold_security.stamps import Stamp, stamp_ms
from meshfold_security.stored import stored_address

__all__ = ("DurableLog",)

#: A larger batch is stored in chunks.
INLINE_BYTES_MAX: Final = 640 * 1024
#: Maximum number of concurrent declarations. The voters process them sequentially, so more would only time
#: out.
DECLARING_MAX: Final = 16
#: The maximum overhead of an entry in the stream, beyond its route's address and its data.
ENTRY_OVERHEAD_BYTES: Final = 384


@dataclass
class _LocalParts:
    """The node-local components of a log."""

    #: for the tasks of log readers
    scope: Scope
    outboxes: LocalOutboxes
    declaring: asyncio.Semaphore = field(default_factory=partial(asyncio.Semaphore, DECLARING_MAX))


class DurableLog:
    """The durable routes of a mesh, as one node uses them. Call it in the node's event loop."""

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        sealing: Sealing,
        connection: BrokerConnection,
        diagnostics: Diagnostics,
        requester: Requester,
        voters: VoterClient,
        policy_sync: PolicySync,
        rule: SealingRule,
        scope: Scope,
    ) -> None:
        self._me = me
        self.restores = Restores(me)
        self._trust = trust
        self._sealing = sealing
        self._connection = connection
        self._diagnostics = diagnostics
        self.acknowledgements = AcknowledgementClient(me, trust.directory, requester)
        self._voters = voters
        self.policy_sync = policy_sync
        self._rule = rule
        self.secrecy = trust.secrecy
        self.name_of = trust.directory.name_of
        earlier_keys = self.earlier_keys = EarlierKeys(me, trust, sealing.keyring, voters)
        self.current_keys = Resealer(me, sealing, trust.secrecy, earlier_keys)
        self.jetstream = JetStream(me, connection)
        self.downlink = Downlink(connection.transport, partial(voters.ask_once, DURABLE_PULL))
        self.writers = Writers(me.clock, trust.directory, trust.book, trust.starts, voters)
        self.route_states = RouteStates(voters, trust.wildcard_routes, self.writers)
        self.groups = ProducerGroups(trust.book, voters)
        self.supersessions = KnownSupersessions()
        #: the addresses of the routes on which this run uses `node.bridge.append`
        self.appended: set[str] = set()
        #: The last entries that `append` has stored.
        self.last_entries = LastEntries(self.jetstream, voters)
        self.opener = StoredFrameOpener(
            me=me,
            trust=trust,
            sealing=sealing,
            policy_sync=policy_sync,
            writers=self.writers,
            problems=diagnostics.problems,
            schemas=SchemaCache(voters),
            earlier_keys=earlier_keys,
        )
        self._sites = SiteFrames(trust.directory, sealing, Vouchers(voters))
        #: The last `durable_declare` request of each route, and its response.
        self._declared: dict[str, tuple[DeclareRoute, DeclareResponse]] = {}
        self.watch = StoreWatches(
            lambda: StoreWatch(
                me, trust, voters, lambda route, quota: self._quota_tracker(route).learn(quota)
            )
        )
        self._local = _LocalParts(scope, LocalOutboxes(me, sealing, self.last_purge, diagnostics.problems))
        #: The tracker of this node and, on a link node, one for each site.
        #: by the address of a `latest` route: what all writers of this node have stored in this run
        self.stored_bytes = Counter[str]()
        self._quota_trackers: dict[str, QuotaTracker] = {}
        #: Whether this node has written or read a shreddable route since it started.
        self.uses_shreddable_route = False
        self.is_shreddable = self._rule.is_shreddable

    def _quota_tracker(self, address: str) -> QuotaTracker:
        account = account_of(address, self._me.name)
        if account not in self._quota_trackers:
            self._quota_trackers[account] = QuotaTracker(account, self._voters)
        return self._quota_trackers[account]

    @property
    def outboxes(self) -> LocalOutboxes:
        """The outboxes of this node, which its log readers read."""
        return self._local.outboxes

    @property
    def reachable(self) -> bool:
        """Whether the broker can still be reached, now or later."""
        return not self._connection.transport.closed

    async def declare(
        self,
        route: Route[Any],
        delivery: str,
        retention: Retention,
        token: Token | None = None,
        *,
        must_match: bool = False,
    ) -> DeclareResponse:
        """Declare to the voters that this node stores a route, and with which retention.

        A declaration never shortens its retention.

        :param must_match: whether to leave an existing declaration as it is, even if this node may change it
        :raises GrantDenied: if this node holds no grant with OWN on the route
        :raises ConfigError: if the server has no JetStream
        :raises StoreUnavailable: if it cannot create the stream
        :raises WiringError: if its storage, secrecy or election conflicts with the declaration of the voters
        :raises SchemaMismatch: if its schema does, or is not compatible with an earlier one of its version
        :raises Fenced: if a writer has presented a newer token
        :raises TooLarge: if the records of this member would exceed its quota at the voters
        :raises TransportTimeout, NoQuorum: if the voters or the broker do not respond
        """
        await self._connection.wait_for_login()
        query = declaration_of(route, delivery, retention, token, must_match=must_match)
        appends = route.address in self.appended
        return await self._declare(structs.replace(query, appends=appends, membership=self._me.membership))

    async def dry_run(self, route: Route[Any], delivery: str, retention: Retention) -> None:
        """Raise the error that `declare` would raise, and change nothing."""
        await self._voters.ask(DURABLE_DRY_RUN, declaration_of(route, delivery, retention, None))

    async def _declare(self, query: DeclareRoute) -> DeclareResponse:
        async with self._local.declaring:
            declared = await self._voters.ask(DURABLE_DECLARE, query)
        if declared.quota is not None:
            self._quota_tracker(query.route).learn(declared.quota)
        if query.route not in self._declared and not query.must_match:
            warn_of_other_retention(query, declared)
        self._declared[query.route] = structs.replace(query, must_match=True), declared
        self.watch.declared(declared.generation)
        return declared

    def _is_declared(self, route: Route[Any]) -> bool:
        declaration = self._declared.get(route.address)
        return declaration is not None and declaration[1].schema_id == route.schema.id

    def _declaration(self, route: Route[Any]) -> tuple[DeclareRoute, DeclareResponse]:
        if route.address not in self._declared:
            raise WiringError(f"{route.text} is not declared", fix="call declare first", item=route.text)
        return self._declared[route.address]

    def stamp(self, route: Route[Any]) -> Stamp | None:
        """Return a timestamp for `seal`, or None while keys are missing or the policy is too old."""
        stamp = self._me.clock.stamp()
        return stamp if self.may_seal(route, stamp) else None

    def forbids_drafts(self, route: Route[Any]) -> bool:
        """Return whether a batch must wait for its keys, because shredding does not erase a draft's key."""
        return self.is_shreddable(route) and self.policy_sync.hears_voters

    def may_seal(self, route: Route[Any], stamp: Stamp) -> bool:
        """Return whether the policy is recent enough, and the keys for a timestamp are here.

        The frames of a local route stay drafts.
        """
        return not route.local and self._rule.may_seal(route, stamp_ms(stamp))

    async def wait_for_stamp(self, route: Route[Any]) -> Stamp:
        """Return a timestamp for `seal` as soon as there is one.

        :raises GrantDenied: if this node no longer owns the route
        """
        while (stamp := self.stamp(route)) is None:
            self.require_ownership(route)
            await asyncio.sleep(RETRY_S)
        return stamp

    def require_only_copy(self) -> None:
        """Raise `FrameRejected` while this node runs twice, or if an operator has rejected this copy."""
        self._trust.require_only_copy()

    def require_ownership(self, route: Route[Any]) -> None:
        """Raise `GrantDenied` if this node no longer owns the route."""
        self._trust.require(Action.OWN, route)

    def require_local(self, route: Route[Any]) -> None:
        """Check that this node can store a route on its disk, if the route is local.

        :raises WiringError: if it belongs to other nodes, or the folder of this node is temporary
        """
        if not route.local:
            return
        if route.placeholders or not self._trust.allows(Action.OWN, route):
            raise WiringError(
                f"{route.text} is local, so only the node that publishes it can use it",
                fix="use it on that node, or declare it without local=True",
                item=route.text,
            )
        if self._me.context.temporary_state:
            raise WiringError(
                f"the events of {route.text} would be lost with the temporary folder of {self._me.name}",
                fix="give the node a persistent folder",
                item=route.text,
            )

    def seal(
        self,
        route: Route[Any],
        batch: Sealable,
        stamp: Stamp,
        envelope: EntryHeader,
        schema_id: bytes | None = None,
        address: Address | None = None,
        *,
        as_draft: bool = False,
        link: bytes = b"",
        is_of_source: bool = False,
    ) -> list[bytes]:
        """Return the frames of a batch. They are always signed, also on a route with secrecy `group`.

        :param address: what the frames are bound to, if they hold no events
        :param as_draft: encrypts them for this node alone, which is always possible.
            `current_keys` reseals them
        :param link: to the frame before it, if that is small
        :param is_of_source: whether the events are the readings of a source
        :raises TooLarge: if it has more than 64 MiB
        """
        self.uses_shreddable_route |= self.is_shreddable(route)
        is_plain = self.secrecy.of(route) == "none"
        fields: BatchFields = {
            "schema_id": schema_id or route.schema.id,
            "first_seq": batch.first_seq,
            "count": batch.count,
            "hlc": stamp,
            "policy_epoch": self._trust.policy_epoch,
            "compress": not getattr(batch, "mixed_sources", True) and compression_of(route, is_of_source),
            "secrecy": "none" if is_plain else "sealed",
        }
        is_described = route.local or self._is_declared(route)
        if address is None and fields["schema_id"] == route.schema.id and not is_described:
            # The frame may wait in the outbox until a later program, with another schema, sends it.
            envelope = envelope._replace(description=sent_description(route.schema))
        sealer = self._sealing.draft_sealer if as_draft and not is_plain else self._sealing.sealer
        address = stored_address(address or route.addr)
        meta = envelope.wrap(batch.meta)
        payload = batch.payload
        if len(meta) + len(payload) <= INLINE_BYTES_MAX:
            return [sealer.events(address, meta=meta, payload=payload, link=link, **fields).whole()]
        frames = sealer.chunks(address, meta=meta, payload=payload, **fields)
        if len(meta) <= INLINE_BYTES_MAX:
            frames.append(sealer.events(address, meta=meta, payload=b"", **fields))
        return [frame.whole() for frame in frames]

    async def require_room(self, route: Route[Any], sizes: Sequence[int]) -> None:
        """Check that entries of these sizes fit into this node's quota together.

        It raises the errors of `QuotaTracker.require`.
        """
        await self._quota_tracker(route.address).require(
            route.address, sum(_stored_bytes(route, size) for size in sizes)
        )

    async def store(
        self,
        route: Route[Any],
        data: bytes,
        events: int,
        declared: DeclareResponse,
        subject: str = "",
        *,
        rows: EntryRows | None = None,
        is_refill: bool = False,
    ) -> tuple[int, bytes]:
        """Try once to store an entry with the given number of events. Return its number and digest.

        :param rows: the rows of the outbox that this entry contains
        :param is_refill: see `Batch.is_refilled`
        :raises GrantDenied: if this node no longer owns the route
        :raises MeshfoldError: the same as for `JetStream.request` and `QuotaTracker.require`
        """
        self.require_ownership(route)
        size_bytes = _stored_bytes(route, len(data))
        quota_tracker = self._quota_tracker(route.address)
        await quota_tracker.require(route.address, size_bytes)
        subject = subject or self.subjects(declared).entries(route.address)
        seq = 0
        quota_tracker.begin(size_bytes)
        try:
            seq, digest = await self.jetstream.uplink.send(
                len(data),
                partial(
                    self.jetstream.store, subject, data, events, declared, rows=rows, is_refill=is_refill
                ),
            )
        finally:
            quota_tracker.end(route.address, size_bytes, declared.generation, seq)
        if route.latest:
            self.stored_bytes[route.address] += len(data)
        return seq, digest

    async def store_with_retries(
        self, route: Route[Any], frames: Sequence[bytes], declared: DeclareResponse, subject: str = ""
    ) -> tuple[int, bytes]:
        """Retry until the broker accepts or rejects the frames as one entry.

        See `store` for the result and errors.
        """
        while True:
            try:
                return await self.store(route, pack(frames), events_in(frames), declared, subject)
            except MeshfoldError as error:
                if not error.retryable or error.fields.get("because") in ("full", "closed"):
                    raise
                await asyncio.sleep(RETRY_S)

    async def append(
        self, route: Route[Any], batch: Sealable, *, producer_id: ProducerId | None = None, token: int = 0
    ) -> int:
        """Encrypt, sign and store a batch.

        Return the number of its first entry when the broker has acknowledged all of it.

        It retries until it is cancelled. No copy is kept: see `generation` and `last_entries`. The payload
        section must not be empty.

        :param producer_id: the producer of the events, if that is not this node
        :param token: a fencing token for the readers
        :raises StoreDamaged: once, if the broker has lost its stream; the next call writes to the new one
        :raises StoreUnavailable: if the store is full, or this node is at its quota
        :raises GrantDenied: if this node no longer owns the route
        :raises TooLarge: if the batch has more than 64 MiB
        :raises WiringError: if the route was not declared, or the payload section is empty
        """
        query, declared = self._declaration(route)
        if not batch.payload:
            raise WiringError("a stored batch needs a payload section", item=route.text)
        stamp = await self.wait_for_stamp(route)
        entries = list(fill_entries(self.seal(route, batch, stamp, EntryHeader(token, producer_id))))
        if len(entries) > 1:
            await self.require_room(route, [sum(len(frame) + 4 for frame in frames) for frames in entries])
        numbers: list[int] = []
        try:
            for frames in entries:
                seq, digest = await self.store_with_retries(route, frames, declared)
                self.last_entries.add(route, seq, digest)
                numbers.append(seq)
        except StoreDamaged:
            with contextlib.suppress(MeshfoldError):
                await self._declare(query)
            raise
        return numbers[0]

    def entries(
        self,
        routes: Sequence[Route[Any]],
        offset: ReaderOffset | None = None,
        has_own_entries: Callable[[], bool] = bool,
    ) -> EntryReader:
        """Return a reader of the entries of routes as they are stored: encrypted and unverified.

        :param has_own_entries: called before each new consumer, for `FollowRoutes.has_own_entries`
        """
        start = offset or ReaderOffset()
        routes = [route for route in routes if not route.local]
        first_after = start.stream_offset

        async def create(inbox: str, after: StreamOffset) -> FollowResponse:
            if not routes:
                return FollowResponse(0, is_bypassed=True)
            # A reader that continues has met the writers already.
            is_first = after == first_after
            matches = await self.route_states.of_matches(routes, start.partitions, writers=is_first)
            query = FollowRoutes(
                [route.address for route in routes],
                inbox,
                after,
                start.since_ns,
                pushed_max=0,
                partitions=start.partitions,
                has_own_entries=has_own_entries(),
            )
            if (puller := reader.puller) is not None:
                query = structs.replace(query, pushed_max=puller.pushed_max, replaces=puller.inbox)
            following = await self._create_consumer(query)
            start.since_ns = following.since_ns
            return structs.replace(following, routes=matches | following.routes)

        reader = EntryReader(
            self._me,
            self._connection,
            self._diagnostics.problems,
            self.jetstream,
            create,
            start.stream_offset,
            downlink=self.downlink,
        )
        return reader

    async def _create_consumer(self, query: FollowRoutes) -> FollowResponse:
        following = await self._voters.ask(DURABLE_FOLLOW, query)
        for writer in following.writers:
            self.writers.learn(writer)
        self.supersessions.learn(following.supersessions)
        return following

    async def on_writer_added(self, sender: Identity, request: Empty) -> Empty:
        """Handle `durable_writer_added`: the readers that bypass the broker query the voters again."""
        self.outboxes.record_other_writer()
        return NOTHING

    def ranges(
        self,
        route: Route[Any],
        ranges: Sequence[SeqRange],
        generation: str,
        index: IndexPart | None = None,
        accepts: Callable[[StreamMessage], bool] | None = None,
    ) -> RangeReader:
        """Return a reader of a route's entries, or of a part of its index, in some ranges of the stream.

        The reader skips what `accepts` rejects. It raises `StoreDamaged` once the stream leaves `generation`.
        """

        async def follow(inbox: str, first_seq: int) -> FollowResponse:
            query = FollowRoutes([route.address], inbox, StreamOffset(), 0, first_seq=first_seq, index=index)
            following = await self._create_consumer(query)
            if any(state.generation != generation for state in following.routes.values()):
                raise StoreDamaged("the broker has lost data during a query", path="jetstream", offset=0)
            return following

        async def release(inbox: str) -> None:
            # Otherwise the consumer expires.
            with contextlib.suppress(MeshfoldError):
                await self._voters.ask_once(DURABLE_RELEASE, ReleaseConsumer(inbox))

        return RangeReader(
            me=self._me,
            connection=self._connection,
            problems=self._diagnostics.problems,
            jetstream=self.jetstream,
            downlink=self.downlink,
            follow=follow,
            release=lambda inbox: self._local.scope.spawn("releasing a consumer", release(inbox)),
            ranges=ranges,
            accepts=accepts,
        )

    def subjects(self, declared: DeclareResponse) -> Subjects:
        """Return the subjects of the stream in which a route was declared."""
        return self._connection.subjects.in_stream(alias_of(declared.generation))

    async def layouts(self, route: Route[Any]) -> dict[str, RouteState]:
        """Return the state and layout of a durable route, or of each of its matches, by address.

        It raises the errors of `VoterClient.ask`.
        """
        query = RouteStateQuery(route.address, layout=True)
        if (state := (await self._voters.ask(DURABLE_STATE, query)).state) is None:
            return {}
        return await self.route_states.of_matches([route], {}, layouts=True) or {route.address: state}

    def follow(
        self,
        routes: Sequence[Route[Any]],
        offset: ReaderOffset | None = None,
        *,
        own: bool = True,
        progress: bool = False,
        in_home_order: bool = False,
        ordered: Collection[Route[Any]] = (),
        counts_rejections: bool = True,
        on_forged_key: Callable[[Header], object] | None = None,
    ) -> LogReader:
        """Return a reader of the batches of up to 64 routes, which may have placeholders.

        It changes `offset` as it reads.

        :param offset: None reads from the first entry at the broker, for a caller that saves no offset
            and counts no missing events
        :param own: whether this node's events are read from its outboxes, which needs neither broker nor
            voter. Each producer's events keep their order. False reads all in the order of the stream, which
            is the same for every reader
        :param progress: whether it also returns progress reports, each after the earlier events of its
            producer. A report may be repeated, but not because it is both in an outbox and at the broker.
            See also `Batch.reader_reports`
        :param in_home_order: whether the routes of another site are read in the order in which it stored them
        :param ordered: the routes that results use without waiting for them, such as tables. With
            `progress`, the events that the store has lost of these are a gap until they are refilled
        :param counts_rejections: False if another reader is going to read the same frames
        :param on_forged_key: called with the header of each frame whose key has never existed
        """
        self.uses_shreddable_route |= any(map(self.is_shreddable, routes))
        for route in routes:
            self.require_local(route)
        start = offset or ReaderOffset()
        start.began_ns = start.began_ns or self._me.clock.now_ms() * 10**6
        settings = ReaderSettings(
            lasting=offset is not None,
            own=own,
            progress=progress,
            in_home_order=in_home_order,
            ordered=ordered,
            counts_rejections=counts_rejections,
            on_forged_key=on_forged_key,
        )

        def create_broker(has_own_entries: Callable[[], bool] = bool) -> BrokerBatches:
            return self.batches(self.entries(routes, start, has_own_entries), routes, start, settings)

        if offset is None or not own:
            return LogReader(create_broker(), None)
        merged = MergedBatches(
            scope=self._local.scope,
            outboxes=self.outboxes,
            opener=self.opener,
            create_broker=create_broker,
            routes=routes,
            hears_voters=lambda: self.policy_sync.hears_voters,
            now_ms=self._me.clock.now_ms,
            check_s=lambda: self._me.reporting.query_s,
        )
        return LogReader(merged.broker, merged)

    @property
    def is_connected(self) -> bool:
        """Whether the node has a connection to its broker."""
        return self._connection.transport.connected

    async def stored_times(
        self,
        routes: Sequence[Route[Any]],
        offset: ReaderOffset,
        input_time: Callable[[Batch], int],
        *,
        own: bool,
        since_ns: int = 0,
    ) -> StoredTimes:
        """Read the event times that are stored after an offset, which it changes. See `StoredTimes.read`."""
        reader = self.follow(routes, offset, own=own, counts_rejections=False)
        return await StoredTimes.read(
            reader, self._me.clock.now_ms() * 10**6, lambda: self.policy_sync.is_online, input_time, since_ns
        )

    def batches(
        self,
        entries: EntryReader,
        routes: Sequence[Route[Any]],
        offset: ReaderOffset,
        settings: ReaderSettings,
    ) -> BrokerBatches:
        """Return a reader that verifies, decrypts and deduplicates entries. See `follow`."""
        return BrokerBatches(
            opener=self.opener,
            sites=self._sites,
            groups=self.groups,
            route_states=self.route_states,
            reject=self._diagnostics.refusals.reject if settings.counts_rejections else lambda *_: None,
            entries=entries,
            routes=routes,
            offset=offset,
            settings=settings,
        )

    async def state(self, route: Route[Any]) -> RouteState | None:
        """Return what the voters know of a route; None if it is not durable.

        It raises the errors of `VoterClient.ask`.
        """
        return (await self._voters.ask(DURABLE_STATE, RouteStateQuery(route.address))).state

    async def last_purge(self, address: Address) -> TombstoneResponse:
        """Return what was purged of this node's events. It raises the errors of `VoterClient.ask`."""
        return await self._voters.ask(DURABLE_TOMBSTONE, TombstoneQuery(address.text))

    async def stored_rows(self, address: Address, outbox: int, *, is_refill: bool) -> StoredRowsResponse:
        """Return which rows of an outbox the stream has. It raises the errors of `VoterClient.ask`."""
        query = StoredRowsQuery(address.text, outbox.to_bytes(8), is_refill)
        return await self._voters.ask(DURABLE_ROWS, query)

    async def entry_state(self, query: EntryQuery) -> EntryState:
        """Return whether the stream has an entry of this node. It raises the errors of `VoterClient.ask`."""
        state = await self._voters.ask(DURABLE_ENTRY, query)
        self.watch.learn(state.position)
        return state

    async def first_offset_for(self, site: str, route: Route[Any]) -> ReaderOffset:
        """Return an offset that counts as missed what has expired since the rules send a route to a site.

        It raises the errors of `VoterClient.ask`.
        """
        response = await self._voters.ask(DURABLE_STATE, RouteStateQuery(route.address, site=site))
        generation = "" if response.state is None else response.state.generation
        return ReaderOffset(passed={route.address: PassedCount(generation, 0, response.expired_before_link)})

    async def awaits_newer_program(self, batch: Batch) -> bool:
        """Return whether a reader should wait before a batch whose schema it cannot read, instead of
        discarding it.

        It should while the producers have a higher version, and the writer of the batch is still one of them.
        It raises the errors of `state`.
        """
        route = batch.route
        if batch.sender == self._me.identity.tag and not self.policy_sync.hears_voters:
            # The writer runs this program now.
            return False
        state = await self.state(route)
        return (
            state is not None
            and state.is_newer_than(route.schema.version)
            and (route.addr.site is not None or self.writers.owns(route.addr, batch.sender))
        )

    async def routes(self, patterns: Sequence[str] = (">",)) -> list[ListedRoute]:
        """Return the durable routes that match patterns, and that this node may read.

        It raises the errors of `VoterClient.ask`.
        """
        ask = partial(self._voters.ask, DURABLE_ROUTES)
        return [
            listed for pattern in patterns for listed in await list_routes(ask, ListRoutes(pattern=pattern))
        ]

    async def generation(self, route: Route[Any]) -> str:
        """Return a string that changes when the voters find that the broker has lost data.

        The route must be a changelog, or declared. It raises the errors of `VoterClient.ask`.
        """
        declared = self._declared.get(route.address)
        return (
            await self.watch.current(route.address, declared[1].generation if declared else "")
        ).generation

    async def trim(
        self,
        route: Route[Any],
        before_seq: int,
        generation: str | None = None,
        mark: int = 0,
        *,
        stored_ns: int = 0,
        key_epochs: tuple[int, ...] = (),
    ) -> bool:
        """Remove the entries of a `latest` route or a changelog before a number. See `TrimRequest`.

        Return False, and remove none, if the broker has lost data.

        :param generation: the one that the number is from; None takes that of the last declaration
        :param mark: see `RouteState.mark`
        :raises MeshfoldError: the same as for `declare`
        """
        query, declared = self._declaration(route)
        trim = TrimRequest(
            route.address, before_seq, generation or declared.generation, mark, stored_ns, key_epochs
        )
        done = (await self._voters.ask(DURABLE_TRIM, trim)).done
        if not done:
            await self._declare(query)
        return done

    async def acknowledge(
        self,
        route: Route[Any],
        producer: bytes,
        incarnation: bytes,
        seq: int,
        level: Literal["read", "processed", "replicated"],
        snapshot: int = 0,
        partitions: AcknowledgingPartitions | None = None,
    ) -> bool:
        """Notify a producer that its events up to a number have reached a level.

        Nothing happens if it is not a node.

        :param snapshot, partitions: see `AcknowledgeRequest`
        :returns: `AcknowledgeResponse.is_awaited`
        :raises TransportTimeout: if it does not respond
        """
        query = AcknowledgeRequest(route.address, incarnation, seq, level, snapshot, partitions)
        return (await self.acknowledgements.send(producer, query)).is_awaited


def _stored_bytes(route: Route[Any], size_bytes: int) -> int:
    return ENTRY_OVERHEAD_BYTES + len(route.address) + size_bytes
