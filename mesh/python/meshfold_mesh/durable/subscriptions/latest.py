"""`LatestReader`: delivers the latest value of every key, and then the events that replace one."""

import asyncio
import contextlib
from collections.abc import Callable, Iterable
from functools import cached_property
from itertools import groupby

from msgspec.structs import replace

from meshfold_mesh.base.producer_keys import run_key, source_key
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.history.scanner import Scanner
from meshfold_mesh.durable.history.selection import Selection
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.durable.reading.latest_table import LatestValue
from meshfold_mesh.durable.reading.log_reader import LogReader
from meshfold_mesh.durable.subscriptions.incoming import DurableReader
from meshfold_mesh.durable.subscriptions.latest_follower import TURN_VALUES, LatestFollower
from meshfold_mesh.durable.writing.outgoing import DurablePublisher
from meshfold_native import as_first_versions, batch_keys, split_key

__all__ = ("LatestReader",)


def _for_graph(value: LatestValue) -> Batch:
    """The readers of a graph get no corrections, but these follow the current value of each key."""
    batch = value.batch()
    return batch if value.correction is None else replace(batch, meta=as_first_versions(batch.meta))


class LatestReader(DurableReader):
    """Delivers what a `LatestFollower` finds. It is ready when the graph has all stored values."""

    #: For a reader into the node's graph: returns the node's own bridge of a route, by its address.
    shared: Callable[[str], DurablePublisher | None] | None = None

    @cached_property
    def _follower(self) -> LatestFollower:
        return LatestFollower(
            Scanner(self._log, self._refusals, self.route, None),
            Selection(),
            on_reader=self._on_reader,
            on_missed=lambda batch: self._drop(batch, "coalesced", batch.findings.missed),
            may_use_index=lambda: not self._has_own_events(),
        )

    def _has_own_events(self) -> bool:
        """Return whether `_unread_keys` needs to know which events of this node are stored."""
        outboxes = self._log.outboxes.readable
        return self.shared is not None and any(self.route.addr.covers(rows.address) for rows in outboxes)

    def _on_reader(self, log_reader: LogReader) -> None:
        self._log_reader = log_reader

    async def _read(self) -> None:
        async with contextlib.aclosing(self._follower.updates()) as updates:
            async for values, batch in updates:
                assert self._log_reader is not None
                read = self._log_reader.offset
                if batch is not None:
                    await self._take_events(batch, values, read)
                    continue
                # This reader waits for no queue. So only one load, whose size is limited,
                # may exceed their capacity.
                keep = not self._queues.full()
                for address, loaded in groupby(values or (), lambda value: value.frame.batch.route.address):
                    self._fence(address)
                    await self._deliver_values(address, loaded, read, keep=keep)
                self._working()

    def _fence(self, address: str) -> None:
        """Keep `Node.publish` with a lower token from replacing the values in the graph."""
        if self.shared is not None and (share := self.shared(address)) is not None:
            share.highest_token = max(share.highest_token, self._follower.tables[address].token)

    async def _take_events(self, batch: Batch, changes: list[LatestValue] | None, read: ReaderOffset) -> None:
        address = batch.route.address
        table = self._follower.tables[address]
        self._fence(address)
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
                await self._deliver(_for_graph(value), keep=keep)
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
        seen = read.sources.get(source_key(share.route.tag, run_key(*ids)))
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
