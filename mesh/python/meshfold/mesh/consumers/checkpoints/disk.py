"""`DiskCheckpoints`: the checkpoints of a task without failover, in the SQLite file of its node.

They are encrypted rows: a snapshot, and the changes after it. One transaction has a checkpoint and the outbox rows of its outputs.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

import msgspec

from meshfold.core.concurrency.scope import Scope
from meshfold.core.errors import MeshfoldError, StoreDamaged
from meshfold.mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold.mesh.consumers.checkpoints.outputs import Outputs
from meshfold.mesh.consumers.checkpoints.records import JournalRecord, JournalState, OutputBatch, SavedParts
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.member.work_names import TaskName
from meshfold.mesh.store import Origin
from meshfold.mesh.store.local_store import LocalStore, OutboxTotals
from meshfold.mesh.store.row_log import Row
from meshfold.security.at_rest import AtRestCipher

__all__ = ("DiskCheckpoints",)

#: A snapshot follows when the changes have so many bytes, and at least as many as the last snapshot.
CHANGES_BYTES: Final = 256 * 1024
#: Bytes of inputs after which a checkpoint is due. They are read again after a crash.
INPUT_BYTES: Final = 8 * 1024 * 1024
#: Bytes that are loaded at once.
LOAD_BYTES: Final = 4 * 1024 * 1024
#: Seconds between two attempts while the disk fails.
RETRY_S: Final = 0.2

_RECORD: Final = msgspec.msgpack.Decoder(JournalRecord)


class _Transaction(NamedTuple):
    record: JournalRecord
    #: those of the outputs, and then that of the record
    rows: list[Row]


class DiskCheckpoints(Checkpoints):
    """Lives as long as the declaration of its task. Call `open` before each run."""

    is_local = True

    def __init__(
        self, me: ThisNode, scope: Scope, store: LocalStore, task: TaskName, outputs: Outputs
    ) -> None:
        self._scope = scope
        self._store = store
        self._task = task
        self._outputs = outputs
        self._key = f"checkpoint of {task.text}"
        self._cipher = AtRestCipher(me.keys, self._key.encode())
        self.origin_name = task.local_origin_name(me.identity.tag)
        # The folder may be a restored backup, whose next numbers readers have already seen.
        self.needs_new_incarnation = True
        self._state: JournalState | None = None
        self._snapshot_bytes = 0
        self._changes_bytes = 0
        #: its rows already have their numbers in the outboxes, so it is repeated until it succeeds
        self._unwritten: _Transaction | None = None

    @property
    def state(self) -> JournalState:
        """The last checkpoint."""
        assert self._state is not None
        return self._state

    async def open(self) -> None:
        """Load the last checkpoint, or finish the write that the last run has begun.

        :raises MeshfoldError: as `LocalStore`
        :raises StoreDamaged: if the checkpoint cannot be decrypted
        """
        await self._outputs.open()
        if self._state is None:
            self._state = await self._load()
        await self._write_patiently()

    async def _load(self) -> JournalState:
        state = JournalState()
        while rows := await self._store.rows(self._key, state.number, LOAD_BYTES):
            for row in rows:
                data = self._cipher.decrypt(row.frames)
                if data is None or not state.apply(record := _RECORD.decode(data)):
                    raise StoreDamaged(
                        f"the checkpoint of {self._task.work} is corrupt, or from another node",
                        fix="restore the node's folder, or give the consumer a new name to begin without a state",
                        path="durable.db",
                        offset=row.number,
                    )
                self._count(record, row)
        return state

    def _count(self, record: JournalRecord, row: Row) -> None:
        if record.kind == "snapshot":
            self._snapshot_bytes = len(row.frames)
            self._changes_bytes = 0
        else:
            self._changes_bytes += len(row.frames)

    def input_bytes_max(self, committed_bytes: int) -> float:
        """See `Checkpoints.input_bytes_max`."""
        return INPUT_BYTES

    def wants_snapshot(self, parts: SavedParts | None = None) -> bool:
        """See `Checkpoints.wants_snapshot`."""
        is_due = not self.state.number or self._changes_bytes >= max(CHANGES_BYTES, self._snapshot_bytes)
        return parts is None and is_due

    async def commit(
        self, parts: SavedParts, outputs: list[OutputBatch], origin: Origin, events: int
    ) -> None:
        """See `Checkpoints.commit`. It waits while an outbox is full, and while the disk fails."""
        rows = await self._outputs.stage(outputs, origin)
        latest = [
            output
            for output in outputs
            if self._outputs.is_forwarded(output) and not self._outputs.is_live(output)
        ]
        create = self.state.snapshot if self.wants_snapshot() else self.state.change
        record = create(0, self.state.number + 1, parts, latest)
        data = self._cipher.encrypt(msgspec.msgpack.encode(record))
        self._unwritten = _Transaction(record, [*rows, Row(self._key, record.number, 0, 0, data)])
        await self._write_patiently()
        if record.kind == "snapshot":
            # After a failure, the next snapshot deletes them.
            with contextlib.suppress(MeshfoldError):
                await self._store.evict(self._key, OutboxTotals(record.number - 1), before_ms=1)

    async def _write_patiently(self) -> None:
        problem = f"the consumer {self._task.work} waits, because its checkpoint is not saved"
        while self._unwritten is not None:
            if await self._scope.attempt(self._key, partial(self._write, self._unwritten), problem=problem):
                await asyncio.sleep(RETRY_S)

    async def _write(self, transaction: _Transaction) -> None:
        await self._store.write(transaction.rows, {})
        self._unwritten = None
        self.needs_new_incarnation = False
        self.state.apply(transaction.record)
        self._count(transaction.record, transaction.rows[-1])
        self._outputs.written()

    async def send(
        self, outputs: list[OutputBatch], origin: Origin, lost: Callable[[], list[OutputBatch]]
    ) -> None:
        """Forward the outputs without an outbox. The outboxes already send what `commit` has written."""
        await self._outputs.forward(outputs, origin)

    async def close(self) -> None:
        """Finish a write that was interrupted, so that the outboxes agree with the disk."""
        if self._unwritten is not None:
            with contextlib.suppress(MeshfoldError):
                await self._write(self._unwritten)
