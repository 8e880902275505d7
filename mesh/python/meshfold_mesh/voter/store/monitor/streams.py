"""The streams of the store on one voter. Each has its own monitor, ledger, generation and scrubber.

The stream of a route follows from the rules alone. `StreamChanges` keeps that constant while it is stored.
"""

import asyncio
from typing import Final, NamedTuple

from msgspec import structs

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import all_of, wait_for_event
from meshfold_core.errors import MeshfoldError, NotLeader
from meshfold_mesh.durable.client.jetstream import JetStream
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.diagnostics import Diagnostics
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.store import Quota
from meshfold_mesh.protocol.store_summary import StoreSummary, StreamSummary
from meshfold_mesh.protocol.streams import DEFAULT_STREAM
from meshfold_mesh.voter.store.catalog.expired_writers import ExpiredWriters
from meshfold_mesh.voter.store.catalog.revocation_times import RevocationTimes
from meshfold_mesh.voter.store.catalog.store_catalog import StoreCatalog
from meshfold_mesh.voter.store.consumers.supersession_records import SupersessionRecords
from meshfold_mesh.voter.store.jetstream.leader_balancer import LeaderBalancer
from meshfold_mesh.voter.store.jetstream.stream import StoreStream
from meshfold_mesh.voter.store.ledger.ledger import Ledger
from meshfold_mesh.voter.store.ledger.retirements import RetirementWriter
from meshfold_mesh.voter.store.ledger.statement_writer import StatementWriter
from meshfold_mesh.voter.store.ledger.voter_entries import VoterEntries
from meshfold_mesh.voter.store.monitor.scrubber import Scrubber
from meshfold_mesh.voter.store.monitor.stream_monitor import StreamMonitor
from meshfold_mesh.voter.store.retention.quotas import Quotas

__all__ = ("ManagedStream", "StoreStreams")

#: Seconds between two attempts to delete a stream that the rules no longer have.
DELETE_S: Final = 5.0
PROBLEM: Final = "unused stream"


class ManagedStream(NamedTuple):
    """The parts that exist once for each stream."""

    stream: StoreStream
    monitor: StreamMonitor
    scrubber: Scrubber


class StoreStreams:
    """Creates the parts of a stream when they are first needed, and owns their tasks."""

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        sealing: Sealing,
        connection: BrokerConnection,
        diagnostics: Diagnostics,
        catalog: StoreCatalog,
        revocations: RevocationTimes,
        supersessions: SupersessionRecords,
        writers: ExpiredWriters,
    ) -> None:
        self._me = me
        self._trust = trust
        self._sealing = sealing
        self._connection = connection
        self._diagnostics = diagnostics
        self._catalog = catalog
        self._revocations = revocations
        self._supersessions = supersessions
        self._writers = writers
        self._jetstream = JetStream(me, connection)
        self._streams: dict[str, ManagedStream] = {}
        self._tasks: dict[str, list[asyncio.Task[None]]] = {}
        self._changed = asyncio.Event()
        self._balancer = LeaderBalancer(
            lambda: [self.named(alias).stream for alias in catalog.streams.aliases]
        )
        self.quotas = Quotas(catalog.rules.store_limit_bytes)

    def named(self, alias: str) -> ManagedStream:
        """Return the stream with an alias."""
        if alias not in self._streams:
            self._streams[alias] = self._create(alias)
        return self._streams[alias]

    def of(self, address: str) -> ManagedStream:
        """Return the stream of a route."""
        return self.named(self._catalog.streams.of(address))

    def in_use(self, pattern: str = ">") -> list[ManagedStream]:
        """Return the streams that exist and can have matches of a pattern, or else one that could."""
        aliases = self._catalog.streams.of_matches(pattern)
        created = sorted(filter(self._catalog.head, aliases))
        return list(map(self.named, created)) or [self.of(pattern)]

    @property
    def ledgers(self) -> list[Ledger]:
        """The ledgers that are open."""
        return [ledger for own in self._streams.values() if (ledger := own.monitor.current) is not None]

    def quota(self, ledger: Ledger, node: str) -> Quota:
        """Return `Ledger.quota`, with how far the other streams are counted."""
        others = {other.head.generation: other.counted.seq for other in self.ledgers if other is not ledger}
        return structs.replace(ledger.quota(node), other_streams=others)

    def _create(self, alias: str) -> ManagedStream:
        me = self._me
        catalog = self._catalog
        stream = StoreStream(me, self._connection, self._jetstream, alias)
        entries = VoterEntries(me, self._trust, self._sealing, catalog, stream)
        monitor = StreamMonitor(
            me=me,
            trust=self._trust,
            connection=self._connection,
            diagnostics=self._diagnostics,
            catalog=catalog,
            stream=stream,
            balancer=self._balancer,
            quotas=self.quotas,
            revocations=self._revocations,
            retirements=RetirementWriter(me, self._trust, catalog, entries, self._revocations),
            statements=StatementWriter(me, catalog, self._supersessions, self._writers, entries),
        )
        scrubber = Scrubber(me, self._connection, self._diagnostics.problems, monitor, stream)
        return ManagedStream(stream, monitor, scrubber)

    async def run(self, scope: Scope) -> None:
        """Run the tasks of the streams that the rules have, and delete the others, until cancelled."""
        self._catalog.observe_rules(self._changed.set)
        problems = self._diagnostics.problems
        while True:
            self._changed.clear()
            aliases = self._catalog.streams.aliases
            self._update_tasks(scope, aliases)
            unused = [head.alias for head in self._catalog.heads() if head.alias not in aliases]
            try:
                for alias in unused if self._catalog.leading_term() is not None else ():
                    await self.named(alias).monitor.delete_unused()
                problems.clear(PROBLEM)
            except MeshfoldError as error:
                if not isinstance(error, NotLeader):
                    problems.report(PROBLEM, f"a stream that the rules do not have is not deleted: {error}")
            await (wait_for_event(self._changed, DELETE_S) if unused else self._changed.wait())

    def _update_tasks(self, scope: Scope, aliases: list[str]) -> None:
        for alias in sorted(self._tasks.keys() - aliases):
            for task in self._tasks.pop(alias):
                task.cancel()
        for alias in aliases:
            if alias not in self._tasks:
                stream, monitor, scrubber = self.named(alias)
                self._tasks[alias] = [
                    scope.spawn(stream.problem("keeping durable routes"), monitor.run()),
                    scope.spawn(stream.problem("checking stored entries"), scrubber.run()),
                ]

    async def leave(self) -> None:
        """See `StreamMonitor.leave`."""
        await all_of([own.monitor.leave() for own in self._streams.values()])

    async def summary(self) -> StoreSummary:
        """Return the settings and sizes of all streams. It raises the errors of `StoreStream`."""
        aliases = self._catalog.streams.aliases
        named = dict(zip(aliases, await all_of(map(self._summary, aliases)), strict=True))
        return StoreSummary(
            **structs.asdict(named.pop(DEFAULT_STREAM)),
            routes=len(self._catalog.index),
            losses=sum(head.losses for head in self._catalog.heads()),
            other_streams=named,
        )

    async def _summary(self, alias: str) -> StreamSummary:
        stream = self.named(alias).stream
        if (name := await stream.find()) is None:
            return StreamSummary()
        info = await stream.info(name)
        return StreamSummary(
            stream=name,
            replicas=info.settings.num_replicas,
            max_bytes=info.settings.max_bytes,
            size_bytes=info.state.size_bytes,
            offline=tuple(info.offline_replicas),
        )
