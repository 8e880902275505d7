"""`LatestReader`: delivers the latest value of every key, and then the events that replace one."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import cached_property
from typing import Final

from meshfold_core.errors import FrameRejected, GrantDenied
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.log.entry import SNAPSHOT_SCHEMA
from meshfold_mesh.log.latest_order import fencing_token
from meshfold_mesh.log.offset import ReaderOffset
from meshfold_mesh.log.reading.latest_table import LatestTable, LatestValue, SnapshotPart
from meshfold_mesh.log.reading.log_reader import LogReader
from meshfold_mesh.log.subscriptions.incoming import DurableReader
from meshfold_mesh.log.writing.outgoing import DurablePublisher
from meshfold_mesh.log.writing.snapshots import check_token, load_values
from meshfold_native import batch_keys, split_key

__all__ = ("LatestReader",)

#: Values after which other tasks get a turn.
TURN_VALUES: Final = 256
#: Loads that may meet a replaced key before the reader fails.
#: A running owner encrypts the values again meanwhile.
LOADS_MAX: Final = 4
#: The keys of a route whose values it keeps, in order to compare new events with them.
KEYS_MAX: Final = 262_144


class LatestReader(DurableReader):
    """A reader of the latest values of a route. It is ready when the graph has all stored values.

    If it has missed events, it loads all values again, and delivers those that it does not have.
    """

    #: For a reader into the node's graph: returns the node's own bridge of a route, by its address.
    shared: Callable[[str], DurablePublisher | None] | None = None

    @cached_property
    def _tables(self) -> defaultdict[str, LatestTable]:
        """The latest values that it has read, by the address of their route."""
        return defaultdict(lambda: LatestTable(ReaderOffset()))

    @cached_property
    def _applied(self) -> ReaderOffset:
        """The events whose effect the graph has."""
        return ReaderOffset()

    async def _read(self) -> None:
        for attempt in range(1, LOADS_MAX + 1):
            try:
                return await self._load_and_follow()
            except GrantDenied as error:
                if attempt == LOADS_MAX or error.fields.get("action") != "REPLAY_READ":
                    raise

    async def _load_and_follow(self) -> None:
        async with self._log.follow([self.route]) as log_reader:
            self._log_reader = log_reader
            await self._open(log_reader)
            loaded = await load_values(self._refusals, self._log, log_reader)
            # This reader waits for no queue. So only one load, whose size is limited,
            # may exceed their capacity.
            keep = not self._queues.full()
            while loaded:
                await self._include(*loaded.popitem(), log_reader.offset, keep=keep)
            self._applied.merge(log_reader.offset)
            log_reader.offset.merge(self._applied)
            self._working()
            async for batch in log_reader:
                try:
                    if not await self._take(log_reader, batch):
                        return
                except FrameRejected as error:
                    self._refusals.reject(error.reason, self.route.text)

    async def _include(self, address: str, loaded: LatestTable, read: ReaderOffset, *, keep: bool) -> None:
        table = self._tables[address]

        def add_if_new(value: LatestValue) -> bool:
            rank = value.rank
            is_applied = self._applied.has(value.frame.batch.source, rank.seq, rank.seq, rank.hlc)
            return value.frame.entry_token >= table.token and not is_applied and table.add(value)

        await self._deliver_values(address, filter(add_if_new, loaded), read, keep=keep)
        table.token = max(table.token, loaded.token)

    async def _take(self, log_reader: LogReader, batch: Batch) -> bool:
        """Apply a new batch. Return False if the values have to be loaded again."""
        if batch.late or batch.missed:
            self._drop(batch, "coalesced", batch.missed)
            return False
        table = self._tables[batch.route.address]
        if fencing_token(batch) > table.token:
            await check_token(self._log, log_reader, batch)
            table.token = batch.token
        if batch.schema_id == SNAPSHOT_SCHEMA:
            part, _ = SnapshotPart.of(batch)
            ranges = ((source, *span) for source, seen in part.offset.sources.items() for span in seen.ranges)
            return part.index + 1 < part.count or all(self._applied.has(*span) for span in ranges)
        await self._take_events(table, batch, log_reader.offset)
        table.limit(KEYS_MAX)
        applied = self._applied.touch(batch.source)
        if applied.snapshot_ms:
            applied.correct_snapshot(batch.first_seq, batch.hlc)
        applied.add(batch.first_seq, batch.last_seq)
        return True

    async def _take_events(self, table: LatestTable, batch: Batch, read: ReaderOffset) -> None:
        address = batch.route.address
        changes = table.apply(batch)
        is_own = (batch.producer, batch.incarnation) == (self._graph.producer, self._graph.incarnation)
        if changes is None and (is_own or not self._unread_keys(address, read)):
            await self._deliver(batch, batch.seen, keep=False)
            return
        if changes is None or is_own:
            # The graph has got its own events when they were published, even those that have now lost.
            changes = list(filter(None, map(table.get, batch_keys(batch.meta)[0])))
        delivered = await self._deliver_values(address, changes, read, keep=False)
        if not is_own:
            self._drop(batch, "late", max(0, batch.count - batch.seen - delivered))

    async def _deliver_values(
        self, address: str, values: Iterable[LatestValue], read: ReaderOffset, *, keep: bool
    ) -> int:
        """Deliver the values that no unread event of this node is going to replace. Return their number."""
        unread = self._unread_keys(address, read)
        delivered = 0
        for count, value in enumerate(values, 1):
            if not count % TURN_VALUES:
                await asyncio.sleep(0)
            own = unread.get(split_key(value.key)) if unread else None
            if not own or (value.rank.token, value.rank.hlc) > own:
                await self._deliver(value.batch(), keep=keep)
                delivered += 1
        return delivered

    def _unread_keys(
        self, address: str, read: ReaderOffset
    ) -> dict[tuple[str | None, str | None], tuple[int, int]]:
        """Return the devices and keys whose value in the graph is still on its way to the store.

        Each has its fencing token, and an upper bound of its timestamp.
        """
        if self.shared is None or (share := self.shared(address)) is None:
            return {}
        graph = self._graph
        ids = graph.producer, graph.incarnation
        seen = read.sources.get(share.route.tag + b"".join(ids))
        last_seq = seen.last if seen else 0
        if graph.flow.published(share.route) <= last_seq:
            return {}
        token = share.options.token
        bound = token.number if token else 0, self._clock.stamp() if share.pending else share.outbox.stamp
        return {
            (event.device, event.key): bound
            for event in graph.latest_by_key(share.route).values()
            if (event.producer, event.incarnation) == ids and event.seq > last_seq
        }
