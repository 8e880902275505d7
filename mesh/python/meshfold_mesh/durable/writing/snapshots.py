"""Compacts a `latest` route: its owner replaces the stored entries with a snapshot of their result.

A snapshot is built from the store, not from the graph, so it also contains the values of earlier runs and of
other owners. If the route also has a retention, the entries stay until that ends, and readers of the values
begin after them. The voters cannot compact a route, because they cannot read its keys. Only entries that a
snapshot includes may expire, or values would vanish silently.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable
from typing import Any, Final

from meshfold_core.errors import FrameRejected, TooLarge
from meshfold_core.model.route import Route
from meshfold_mesh.base.producer_keys import run_key, source_key
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.client.entry_reader import RETRY_S
from meshfold_mesh.durable.disk.outbox import Outbox
from meshfold_mesh.durable.durable_log import DurableLog
from meshfold_mesh.durable.entry import SNAPSHOT_SCHEMA, EntryHeader, Sections
from meshfold_mesh.durable.latest_order import fencing_token
from meshfold_mesh.durable.reading.latest_table import FENCE, PART_BYTES, LatestTable
from meshfold_mesh.durable.reading.log_reader import LogReader
from meshfold_mesh.durable.writing.sender import OutboxSender
from meshfold_mesh.member.refusals import Refusals
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.store import Retention
from meshfold_mesh.rpc.voter_client import TRANSIENT
from meshfold_security import Keyring
from meshfold_security.stamps import Stamp

__all__ = ("SnapshotWriter", "check_token", "load_values")

#: A snapshot is due when the entries after the last one are as large as it, and at least this large.
GROWTH_BYTES_MIN: Final = 64 * 1024
#: With any new entries, it is also due after this share of the retention time, so that they can expire.
AGE_SHARE: Final = 0.25


async def check_token(log: DurableLog, log_reader: LogReader, batch: Batch) -> None:
    """Check with the voters that a writer has presented the batch's token, or a higher one.

    :raises FrameRejected: with reason `fence` if none has, because an invented token must not lock out the
        leader
    """
    if batch.route.addr.site is not None:
        # Its voucher has shown that.
        return
    state = log_reader.entries.following.routes.get(batch.route.address)
    while state is None or batch.token > state.token:
        try:
            state = await log.state(batch.route)
        except TRANSIENT:
            await asyncio.sleep(RETRY_S)
            continue
        if state is None or batch.token > state.token:
            raise FrameRejected("fence", f"no election has issued the token {batch.token}")


async def load_values(
    refusals: Refusals,
    log: DurableLog,
    log_reader: LogReader,
    tables: defaultdict[str, LatestTable] | None = None,
    on_progress: Callable[[], object] = int,
) -> defaultdict[str, LatestTable]:
    """Return the stored values by the address of their route. It raises the errors of `LogReader.next`.

    :param tables: the values from before the reader's position, to which it adds
    """
    if tables is None:
        tables = defaultdict[str, LatestTable](lambda: LatestTable(log_reader.offset))
    log_reader.include_snapshots()
    async for batch in log_reader.backlog():
        on_progress()
        values = tables[batch.route.address]
        try:
            if fencing_token(batch) > values.token:
                await check_token(log, log_reader, batch)
            values.apply(batch, log.supersessions.superseded_ns(batch))
        except FrameRejected as error:
            refusals.reject(error.reason, batch.route.text)
        await asyncio.sleep(0)
    return tables


class SnapshotWriter:
    """Writes the snapshots of one route: at the start, after a key rotation, and as its entries grow.

    :param add: queues the frames of each part in the outbox
    """

    def __init__(
        self,
        *,
        me: ThisNode,
        keyring: Keyring,
        refusals: Refusals,
        log: DurableLog,
        route: Route[Any],
        outbox: Outbox,
        sender: OutboxSender,
        envelope: EntryHeader,
        retention: Retention,
        add: Callable[[list[list[bytes]]], Awaitable[None]],
    ) -> None:
        self._me = me
        self._keyring = keyring
        self._refusals = refusals
        self._log = log
        self._route = route
        self._outbox = outbox
        self._sender = sender
        self._token = envelope.token
        self._retention = retention
        self._add = add
        #: `EntryStore.stored_bytes` with the last snapshot, and when that was written
        self._stored_bytes = self._written_ms = 0
        #: size and key epochs of the last snapshot
        self._size_bytes = 0
        self._epochs: tuple[int, ...] = ()
        #: its timestamp and number of parts, and the last event of this incarnation in it
        self._last = (0, 0), 0

    def replaced(self, stamp: Stamp, parts: int) -> int:
        """Return the last event of this incarnation in the last snapshot,
        if these are all its parts; else 0.
        """
        return self._last[1] if self._last[0] == (stamp, parts) else 0

    async def write_if_due(self) -> None:
        """Write a snapshot.

        Once it is confirmed, remove what it replaces from the store and the outbox.

        :raises TooLarge: if the values need more than an eighth of the route's size
        :raises MeshfoldError: the same as for `LogReader.next` and `Declarations.trim`
        """
        me = self._me
        outbox = self._outbox
        epochs = self._keyring.epochs.vector(self._route.addr.tokens, me.clock.now_ms())
        if epochs == self._epochs and not self._has_grown():
            return
        if self._token and not self._epochs:
            await self._queue([FENCE], self._token)
        stored_bytes = self._log.entry_store.stored_bytes[self._route.address]
        # The snapshot has the rows up to here, because they are in the store when it is read.
        replaced = await self._confirmed()
        declared = outbox.declared
        assert declared is not None
        has_history = self._route.has_history
        state = await self._log.state(self._route) if has_history else None
        async with self._log.follow([self._route]) as log_reader:
            if state is not None:
                log_reader.entries.skip_to(state.compacted)
            values = (await load_values(self._refusals, self._log, log_reader))[self._route.address]
        if log_reader.deduplicator.entry_seq:
            own = log_reader.offset.sources.get(
                source_key(self._route.addr.tag, run_key(me.graph.producer, me.graph.incarnation))
            )
            self._size_bytes = await self._queue(values.snapshot(), values.token, own.last if own else 0)
            # Until then, each query also reads what a large snapshot replaces.
            self._sender.is_urgent = self._size_bytes > PART_BYTES
            await self._confirmed()
            self._sender.is_urgent = False
            last = log_reader.offset.stream_offset
            before_seq = (last.seq if has_history else log_reader.deduplicator.entry_seq) + 1
            if not await self._log.declarations.trim(
                self._route, before_seq, declared.generation, stored_ns=last.time_ns, key_epochs=epochs
            ):
                return
            if has_history:
                outbox.compacted = replaced
            else:
                await outbox.evict_up_to(replaced)
        self._epochs = epochs
        self._stored_bytes = stored_bytes + self._size_bytes
        self._written_ms = me.clock.mono_ms()

    def _has_grown(self) -> bool:
        new_bytes = self._log.entry_store.stored_bytes[self._route.address] - self._stored_bytes
        age_s = self._retention.age_s
        is_old = age_s is not None and self._me.clock.mono_ms() - self._written_ms >= AGE_SHARE * age_s * 1000
        return new_bytes >= (1 if is_old else max(self._size_bytes, GROWTH_BYTES_MIN))

    async def _confirmed(self) -> int:
        last = self._outbox.last
        await self._outbox.until(lambda: min(self._outbox.confirmed, self._outbox.written) >= last)
        return last

    async def _queue(self, parts: list[Sections], token: int, last_seq: int = 0) -> int:
        """Encrypt and queue the parts of a snapshot. Return their size."""
        while (stamp := self._log.sealer.stamp(self._route)) is None:  # noqa: ASYNC110 - until the keys are here
            await asyncio.sleep(RETRY_S)
        sealed = [
            self._log.sealer.seal(self._route, part, stamp, EntryHeader(token), SNAPSHOT_SCHEMA)
            for part in parts
        ]
        size_bytes = sum(len(frame) + 4 for frames in sealed for frame in frames)
        limit = min(self._outbox.limit_bytes // 2, self._retention.size_bytes // 8)
        if size_bytes > limit:
            raise TooLarge(
                f"the values of {self._route.text} have {size_bytes} bytes",
                fix=f"share it with retention_bytes above {8 * size_bytes}"
                if size_bytes > self._retention.size_bytes // 8
                else f"share it with outbox_bytes above {2 * size_bytes}",
                size_bytes=size_bytes,
                limit_bytes=limit,
                item=self._route.text,
            )
        self._last = (stamp, len(parts)), last_seq
        await self._add(sealed)
        return size_bytes
