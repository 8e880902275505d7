"""Compacts a `latest` route: its owner replaces the stored entries with a snapshot of their result.

A snapshot is built from the store, not from the graph, so it also contains the values of earlier runs and of
other owners.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable
from typing import Any, Final

from meshfold_core.errors import FrameRejected, TooLarge
from meshfold_core.model.route import Route
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.log.client.entry_reader import RETRY_S
from meshfold_mesh.log.disk.outbox import Outbox
from meshfold_mesh.log.durable_log import DurableLog
from meshfold_mesh.log.entry import SNAPSHOT_SCHEMA, EntryHeader, Sections
from meshfold_mesh.log.latest_order import fencing_token
from meshfold_mesh.log.reading.latest_table import FENCE, LatestTable
from meshfold_mesh.log.reading.log_reader import LogReader
from meshfold_mesh.member.refusals import Refusals
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.rpc.voter_client import TRANSIENT
from meshfold_security import Keyring

__all__ = ("SnapshotWriter", "check_token", "load_values")

#: A snapshot is due when the entries after the last one are as large as it, and at least this large.
GROWTH_BYTES_MIN: Final = 64 * 1024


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
    refusals: Refusals, log: DurableLog, log_reader: LogReader
) -> defaultdict[str, LatestTable]:
    """Return the stored values by the address of their route. It raises the errors of `LogReader.next`."""
    tables = defaultdict[str, LatestTable](lambda: LatestTable(log_reader.offset))
    async for batch in log_reader.backlog():
        values = tables[batch.route.address]
        try:
            if fencing_token(batch) > values.token:
                await check_token(log, log_reader, batch)
            values.apply(batch)
        except FrameRejected as error:
            refusals.reject(error.reason, batch.route.text)
        await asyncio.sleep(0)
    return tables


class SnapshotWriter:
    """Writes the snapshots of one route: at the start, after a key rotation, and as its entries grow.

    :param add: queues frames in the outbox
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
        envelope: EntryHeader,
        add: Callable[[list[bytes]], None],
    ) -> None:
        self._me = me
        self._keyring = keyring
        self._refusals = refusals
        self._log = log
        self._route = route
        self._outbox = outbox
        self._token = envelope.token
        self._add = add
        #: size and key epochs of the last snapshot
        self._size_bytes = 0
        self._epochs: tuple[int, ...] = ()
        #: its timestamp and number of parts, and the last event of this incarnation in it
        self._last = (0, 0), 0

    def replaced(self, stamp: int, parts: int) -> int:
        """Return the last event of this incarnation in the last snapshot,
        if these are all its parts; else 0.
        """
        return self._last[1] if self._last[0] == (stamp, parts) else 0

    async def write_if_due(self) -> None:
        """Write a snapshot.

        When an attestation confirms it, remove what it replaces from the store and the outbox.

        :raises TooLarge: if the values need more than an eighth of the route's size
        :raises MeshfoldError: the same as for `LogReader.next` and `DurableLog.trim`
        """
        me = self._me
        outbox = self._outbox
        epochs = self._keyring.epochs.vector(self._route.addr.tokens, me.clock.now_ms())
        grown = outbox.size_bytes - self._size_bytes >= max(self._size_bytes, GROWTH_BYTES_MIN)
        if epochs == self._epochs and not grown:
            return
        if self._token and not self._epochs:
            await self._queue([FENCE], self._token)
        # The snapshot has the rows up to here, because they are in the store when it is read.
        replaced = await self._confirmed()
        declared = outbox.declared
        assert declared is not None
        async with self._log.follow([self._route]) as log_reader:
            values = (await load_values(self._refusals, self._log, log_reader))[self._route.address]
        if log_reader.deduplicator.entry_seq:
            own = log_reader.offset.sources.get(
                self._route.addr.tag + me.graph.producer + me.graph.incarnation
            )
            self._size_bytes = await self._queue(values.snapshot(), values.token, own.last if own else 0)
            await self._confirmed()
            if not await self._log.trim(
                self._route, log_reader.deduplicator.entry_seq + 1, declared.generation
            ):
                return
            await outbox.evict_up_to(replaced)
        self._epochs = epochs

    async def _confirmed(self) -> int:
        last = self._outbox.last
        await self._outbox.until(lambda: min(self._outbox.confirmed, self._outbox.written) >= last)
        return last

    async def _queue(self, parts: list[Sections], token: int, last_seq: int = 0) -> int:
        """Encrypt and queue the parts of a snapshot. Return their size."""
        while (stamp := self._log.stamp(self._route)) is None:  # noqa: ASYNC110 - until the keys are here
            await asyncio.sleep(RETRY_S)
        sealed = [
            self._log.seal(self._route, part, stamp, EntryHeader(token), SNAPSHOT_SCHEMA) for part in parts
        ]
        size_bytes = sum(len(frame) + 4 for frames in sealed for frame in frames)
        limit = self._outbox.limit_bytes // 2
        if size_bytes > limit:
            raise TooLarge(
                f"the values of {self._route.text} have {size_bytes} bytes",
                fix=f"share it with retention_bytes above {8 * size_bytes}",
                size_bytes=size_bytes,
                limit_bytes=limit,
                item=self._route.text,
            )
        self._last = (stamp, len(parts)), last_seq
        for frames in sealed:
            self._add(frames)
        return size_bytes
