"""Tells the node that runs the links which routes have new entries, so that it can state what is complete.

The entries of different streams are ordered by their times, so the store is counted only as far as each of
the streams is. A quiet stream has no entry to show that, and its server is asked for the time instead.
"""

from typing import Final

from meshfold_mesh.durable.reading.home_position import HomePosition
from meshfold_mesh.member.enrolment.link_grants import selects
from meshfold_mesh.protocol.store import StreamOffset
from meshfold_mesh.protocol.store_changes import CHANGES_MAX, DURABLE_CHANGES, ChangesQuery, StoreChanges
from meshfold_mesh.protocol.streams import DEFAULT_STREAM
from meshfold_mesh.rpc.responder import Handlers
from meshfold_mesh.voter.store.catalog.store_catalog import StoreCatalog
from meshfold_mesh.voter.store.ledger.ledger import Ledger
from meshfold_mesh.voter.store.monitor.streams import StoreStreams
from meshfold_security import Identity

__all__ = ("ChangeHandlers",)

#: A cluster dates an entry before it replicates it, so an entry this recent may not be visible yet.
REPLICATION_NS: Final = 10**9


class ChangeHandlers:
    """Serves `durable_changes` on the leading voter."""

    def __init__(self, handlers: Handlers, catalog: StoreCatalog, streams: StoreStreams) -> None:
        self._catalog = catalog
        self._streams = streams
        #: by generation: a time up to which all entries are counted
        self._quiet_ns: dict[str, int] = {}
        handlers.serve(DURABLE_CHANGES, self._changes)

    async def _changes(self, sender: Identity, query: ChangesQuery) -> StoreChanges:
        aliases = set[str]().union(*map(self._catalog.streams.of_matches, query.patterns)) or {DEFAULT_STREAM}
        ledgers = [await self._streams.named(alias).monitor.ledger() for alias in sorted(aliases)]
        counted = await self._counted(ledgers)
        term = ledgers[0].term
        last = {ledger.head.generation: 0 for ledger in ledgers}
        if (query.term, query.changes.keys()) == (term, last.keys()):
            last |= query.changes
        newest: dict[str, StreamOffset] = {}
        for ledger in ledgers:
            for change, address in ledger.changed_since(last[ledger.head.generation]):
                if len(newest) == CHANGES_MAX:
                    return StoreChanges(term, last, newest, None)
                last[ledger.head.generation] = change
                if selects(query.patterns, address):
                    newest[address] = ledger.usage(address).messages.newest
        return StoreChanges(term, last, newest, counted)

    async def _counted(self, ledgers: list[Ledger]) -> StreamOffset:
        end = max(HomePosition.of(ledger.counted) for ledger in ledgers)
        self._quiet_ns = {own.head.generation: self._quiet_ns.get(own.head.generation, 0) for own in ledgers}
        for ledger in ledgers:
            if self._position(ledger) < end:
                stream = self._streams.named(ledger.head.alias).stream
                name = ledger.head.stream
                info = await stream.info(name)
                seq = ledger.counted.seq
                # The last messages may have been foreign, and removed before they were counted.
                if info.state.last_seq <= seq or not await stream.message(
                    name, seq=seq + 1, next_by_subj=">"
                ):
                    margin_ns = REPLICATION_NS if (info.settings.num_replicas or 1) > 1 else 0
                    self._quiet_ns[ledger.head.generation] = info.now_ns - margin_ns
        position = min(end, *map(self._position, ledgers))
        return StreamOffset(position.seq, position.time_ns)

    def _position(self, ledger: Ledger) -> HomePosition:
        return max(
            HomePosition.of(ledger.counted), HomePosition(self._quiet_ns.get(ledger.head.generation, 0))
        )
