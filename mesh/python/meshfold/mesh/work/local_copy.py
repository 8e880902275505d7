"""`LocalCopy`: the last commits of a task on the disk of the node that made them, in case the broker loses them."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any, Final

import msgspec

from meshfold.core import Route
from meshfold.core.concurrency.scope import Scope
from meshfold.core.concurrency.tasks import end_jobs
from meshfold.core.errors import FrameRejected, GrantDenied
from meshfold.core.logs import get_logger
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.store import DurableLog, Sections
from meshfold.mesh.store.entry import EntryHeader, pack, unpack
from meshfold.mesh.store.local_store import LocalStore, OutboxTotals
from meshfold.mesh.store.row_log import Row
from meshfold.mesh.work.records import JournalRecord, JournalState

__all__ = ("LocalCopy",)

#: Seconds that a commit waits for the disk. After that the work goes on, and a later commit brings the copy up to date.
DISK_S: Final = 0.5
#: Seconds without writing after an error.
RETRY_S: Final = 1.0
#: Bytes of a record in one frame.
PART_BYTES: Final = 512 * 1024

_log = get_logger("meshfold.mesh")


class LocalCopy:
    """A snapshot and the changes after it, as rows with the numbers of their commits. They are sealed as the journal is."""

    def __init__(
        self, me: ThisNode, scope: Scope, log: DurableLog, store: LocalStore, journal: Route[Any]
    ) -> None:
        self._me = me
        self._scope = scope
        self._log = log
        self._store = store
        self._journal = journal
        self._key = f"copy of {journal.address}"
        self._last = 0
        self._writing: asyncio.Task[object] | None = None
        self._retry_at = 0.0

    async def load(self) -> JournalState:
        """Return the last commit, or an empty state if it is outdated or unreadable. Raises as `LocalStore` and `VoterClient.ask`."""
        state = JournalState()
        last = (await self._store.totals(self._key)).last
        known = await self._log.state(self._journal) if last else None
        # A journal without a mark was purged.
        if known is None or not 0 < known.mark <= last:
            return state
        after = 0
        try:
            while rows := await self._store.rows(self._key, after, PART_BYTES):
                for row in rows:
                    state.apply(await self._open(row))
                after = rows[-1].number
        except (FrameRejected, GrantDenied, msgspec.MsgspecError) as error:
            _log.warning("this node's copy of %s is not used: %s", self._journal.text, error)
            return JournalState()
        return state

    async def _open(self, row: Row) -> JournalRecord:
        route = self._journal
        writer = self._me.identity
        parts = [
            await self._log.opener.open_bound(route, route.addr, frame, writer)
            for frame in unpack(row.frames)
        ]
        return msgspec.msgpack.decode(
            b"".join(part.payload or b"" for part in parts if part), type=JournalRecord
        )

    async def add(self, record: JournalRecord, state: JournalState) -> None:
        """Write a commit that counts, and has led to this state. An error of the disk is shown as a problem of the node."""
        loop = self._scope.loop
        if (self._writing is not None and not self._writing.done()) or loop.time() < self._retry_at:
            return
        if record.number != self._last + 1:
            record = JournalRecord("snapshot", record.token, record.number, dict(state.parts), record.outputs)
        self._writing = self._scope.spawn(f"writing the {self._key}", self._try_write(record))
        await asyncio.wait([self._writing], timeout=DISK_S)

    async def _try_write(self, record: JournalRecord) -> None:
        problem = f"only the broker has the state in {self._journal.text}"
        if await self._scope.attempt(self._key, partial(self._write, record), problem=problem):
            self._retry_at = self._scope.loop.time() + RETRY_S

    async def _write(self, record: JournalRecord) -> None:
        route = self._journal
        data = msgspec.msgpack.encode(record)
        stamp = await self._log.wait_for_stamp(route)
        parts = (Sections(1, 1, b"", data[at : at + PART_BYTES]) for at in range(0, len(data), PART_BYTES))
        frames = pack(frame for part in parts for frame in self._log.seal(route, part, stamp, EntryHeader()))
        await self._store.write([Row(self._key, record.number, 0, 0, frames)], {})
        self._last = record.number
        if record.kind == "snapshot":
            await self._store.evict(self._key, OutboxTotals(record.number - 1), before_ms=1)

    async def stop(self) -> None:
        """Stop writing, at the end of a term."""
        await end_jobs([self._writing] if self._writing else [])
        self._scope.clear(self._key)
