"""`DurableLog`: stores and reads the batches of durable routes, without a graph."""

import contextlib
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any, Literal

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import MeshfoldError, StoreDamaged, WiringError
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.batch_sealer import BatchSealer
from meshfold_mesh.durable.client.acknowledgement_client import AcknowledgementClient
from meshfold_mesh.durable.client.declarations import Declarations
from meshfold_mesh.durable.client.earlier_keys import EarlierKeys
from meshfold_mesh.durable.client.entry_reader import EntryReader
from meshfold_mesh.durable.client.entry_readers import EntryReaders
from meshfold_mesh.durable.client.entry_store import EntryStore
from meshfold_mesh.durable.client.jetstream import JetStream
from meshfold_mesh.durable.client.last_entries import LastEntries
from meshfold_mesh.durable.client.producer_groups import ProducerGroups
from meshfold_mesh.durable.client.route_states import RouteStates
from meshfold_mesh.durable.client.schemas import SchemaCache
from meshfold_mesh.durable.client.store_watch import StoreWatch
from meshfold_mesh.durable.client.store_watches import StoreWatches
from meshfold_mesh.durable.client.vouchers import Vouchers
from meshfold_mesh.durable.client.writers import Writers
from meshfold_mesh.durable.disk.local_rows import LocalOutboxes
from meshfold_mesh.durable.disk.resealer import Resealer
from meshfold_mesh.durable.disk.restores import Restores
from meshfold_mesh.durable.entry import (
    EntryHeader,
    ProducerId,
    Sealable,
    fill_entries,
)
from meshfold_mesh.durable.known_summaries import KnownSummaries
from meshfold_mesh.durable.offset import PassedCount, ReaderOffset
from meshfold_mesh.durable.reading.broker_batches import BrokerBatches
from meshfold_mesh.durable.reading.frame_opener import StoredFrameOpener
from meshfold_mesh.durable.reading.log_reader import LogReader, MergedBatches
from meshfold_mesh.durable.reading.reader_settings import ReaderSettings
from meshfold_mesh.durable.reading.site_frames import SiteFrames
from meshfold_mesh.durable.reading.unread_events import StoredTimes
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
from meshfold_mesh.protocol.store import (
    DURABLE_ROUTES,
    DURABLE_STATE,
    ListedRoute,
    ListRoutes,
    RouteState,
    RouteStateQuery,
    list_routes,
)
from meshfold_mesh.protocol.stored_rows import DURABLE_ROWS, StoredRowsQuery, StoredRowsResponse
from meshfold_mesh.protocol.stream_position import DURABLE_ENTRY, EntryQuery, EntryState
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.voter_client import VoterClient
from meshfold_security import Header, Identity

__all__ = ("DurableLog",)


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
        self._connection = connection
        self._diagnostics = diagnostics
        self.acknowledgements = AcknowledgementClient(me, trust.directory, requester)
        self._voters = voters
        self.policy_sync = policy_sync
        self._scope = scope
        self.secrecy = trust.secrecy
        self.name_of = trust.directory.name_of
        earlier_keys = self.earlier_keys = EarlierKeys(me, trust, sealing.keyring, voters)
        self.current_keys = Resealer(me, sealing, trust.secrecy, earlier_keys)
        self.jetstream = JetStream(me, connection)
        self.entry_store = EntryStore(me, trust, connection, voters, self.jetstream)
        self.writers = Writers(me.clock, trust.directory, trust.book, trust.starts, voters)
        self.route_states = RouteStates(voters, trust.wildcard_routes, self.writers)
        self.groups = ProducerGroups(trust.book, voters)
        self.readers = EntryReaders(
            me=me,
            connection=connection,
            problems=diagnostics.problems,
            voters=voters,
            jetstream=self.jetstream,
            writers=self.writers,
            route_states=self.route_states,
            scope=scope,
        )
        self.supersessions = self.readers.supersessions
        self.summaries = KnownSummaries()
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
        self.watch = StoreWatches(
            lambda: StoreWatch(
                me, trust, voters, lambda route, quota: self.entry_store.quota_tracker(route).learn(quota)
            )
        )
        self.declarations = Declarations(me, connection, voters, self.entry_store, self.watch)
        self.declare = self.declarations.declare
        self.sealer = BatchSealer(me, trust, sealing, policy_sync, rule, self.declarations.has)
        #: The outboxes of this node, which its log readers read.
        self.outboxes = LocalOutboxes(me, sealing, self.last_purge, diagnostics.problems)
        self.is_shreddable = rule.is_shreddable
        self._has_read_shreddable = False

    @property
    def uses_shreddable_route(self) -> bool:
        """Whether this node has written or read a shreddable route since it started."""
        return self._has_read_shreddable or self.sealer.has_sealed_shreddable

    @property
    def format_level(self) -> int:
        """See `ThisNode.format_level`."""
        return self._me.format_level

    @property
    def reachable(self) -> bool:
        """Whether the broker can still be reached, now or later."""
        return not self._connection.transport.closed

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

    async def append(
        self, route: Route[Any], batch: Sealable, *, producer_id: ProducerId | None = None, token: int = 0
    ) -> int:
        """Encrypt, sign and store a batch.

        Return the number of its first entry when the broker has acknowledged all of it.

        It retries until it is cancelled. No copy is kept: see `Declarations.generation` and `last_entries`.
        The payload section must not be empty.

        :param producer_id: the producer of the events, if that is not this node
        :param token: a fencing token for the readers
        :raises StoreDamaged: once, if the broker has lost its stream; the next call writes to the new one
        :raises StoreUnavailable: if the store is full, or this node is at its quota
        :raises GrantDenied: if this node no longer owns the route
        :raises TooLarge: if the batch has more than 64 MiB
        :raises WiringError: if the route was not declared, or the payload section is empty
        """
        query, declared = self.declarations.last(route)
        if not batch.payload:
            raise WiringError("a stored batch needs a payload section", item=route.text)
        stamp = await self.sealer.wait_for_stamp(route)
        entries = list(fill_entries(self.sealer.seal(route, batch, stamp, EntryHeader(token, producer_id))))
        if len(entries) > 1:
            await self.entry_store.require_room(
                route, [sum(len(frame) + 4 for frame in frames) for frames in entries]
            )
        numbers: list[int] = []
        try:
            for frames in entries:
                seq, digest = await self.entry_store.store_with_retries(route, frames, declared)
                self.last_entries.add(route, seq, digest)
                numbers.append(seq)
        except StoreDamaged:
            with contextlib.suppress(MeshfoldError):
                await self.declarations.send(query)
            raise
        return numbers[0]

    async def on_writer_added(self, sender: Identity, request: Empty) -> Empty:
        """Handle `durable_writer_added`: the readers that bypass the broker query the voters again."""
        self.outboxes.record_other_writer()
        return NOTHING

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
        self._has_read_shreddable |= any(map(self.is_shreddable, routes))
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
            return self.batches(self.readers.entries(routes, start, has_own_entries), routes, start, settings)

        if offset is None or not own:
            return LogReader(create_broker(), None)
        merged = MergedBatches(
            scope=self._scope,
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
        """Read the event times that are stored after an offset. See `scan`."""
        times = StoredTimes(input_time, since_ns)
        await self.scan(
            routes,
            offset,
            lambda batch: times.add(batch, is_own=own and batch.sender == self.opener.tag),
            own=own,
        )
        return times

    async def scan(
        self,
        routes: Sequence[Route[Any]],
        offset: ReaderOffset,
        take: Callable[[Batch], object],
        *,
        own: bool,
    ) -> None:
        """Pass on what is stored now after an offset, which it changes, ahead of the reader that needs it.

        It ends early at an error, which that reader meets as well. A node that is offline reads its outboxes.

        :param take: gets the batches, and the progress reports that have gaps
        """
        now_ns = self._me.clock.now_ms() * 10**6
        async with self.follow(routes, offset, own=own, counts_rejections=False) as reader:
            reader.include_gaps()
            with contextlib.suppress(MeshfoldError):
                while not reader.caught_up:
                    batch = await reader.poll(join=True)
                    if batch is None:
                        if reader.reads_outboxes and not (self.policy_sync.is_online or reader.has_own_rows):
                            break
                        continue
                    take(batch)
                    # The producers may be faster than this reader.
                    newest = (state.newest.time_ns for state in reader.route_states.values())
                    if (
                        batch.seq
                        and batch.stored_ns > now_ns
                        and batch.stored_ns > (now_ns := max([now_ns, *newest]))
                    ):
                        break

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
