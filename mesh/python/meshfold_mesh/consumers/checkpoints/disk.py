"""Stores the checkpoints of a task without failover in its node's SQLite file.

The checkpoints are encrypted rows: a snapshot, followed by changes. One transaction contains a checkpoint and
the outbox rows of its outputs. The committer shares that transaction with the node's other consumers, sources
and routes.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

import msgspec

from meshfold_core.errors import MeshfoldError, StoreDamaged
from meshfold_core.ports.invariants import register_invariants
from meshfold_core.record_codec import Codec
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.checkpoints.outputs import Outputs
from meshfold_mesh.consumers.checkpoints.records import (
    CHANGELOG_RECORD,
    ChangelogRecord,
    ChangelogState,
    OutputBatch,
    SavedParts,
)
from meshfold_mesh.durable import ProducerId
from meshfold_mesh.durable.disk.committer import Committer
from meshfold_mesh.durable.disk.local_store import OutboxTotals
from meshfold_mesh.durable.disk.write_ahead_log import Row
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.member.this_node import ThisNode
from meshfold_security.at_rest import AtRestCipher

__all__ = ("DiskCheckpoints", "FailoverMarker")

#: A snapshot is taken when the changes reach this size and are at least as large as the last snapshot.
CHANGES_BYTES: Final = 256 * 1024
#: Input bytes after which a checkpoint is due. Up to this much is read again after a crash.
INPUT_BYTES: Final = 8 * 1024 * 1024
#: Bytes that are loaded at once.
LOAD_BYTES: Final = 4 * 1024 * 1024


class FailoverMarker(msgspec.Struct, array_like=True, frozen=True):
    """What a node knows locally about a consumer's checkpoints at the broker."""

    #: Whether the node has declared the consumer with failover, in which case the broker may have a newer
    #: checkpoint than the disk.
    has_failover: bool = False
    #: The token of the lease under which the checkpoint last moved to a disk, or 0 if it never did.
    token: int = 0


_MARKER: Final = Codec("consumer.failover_marker", FailoverMarker)


class DiskCheckpoints(Checkpoints):
    """The disk checkpoints of one task, for as long as it is declared. Call `open` before each run."""

    is_local = True

    def __init__(self, me: ThisNode, committer: Committer, task: TaskName, outputs: Outputs) -> None:
        self._committer = committer
        self._task = task
        self.outputs = outputs
        self._key = f"checkpoint of {task.text}"
        self._cipher = AtRestCipher(me.keys, self._key.encode())
        self.producer_id = ProducerId.of_task(task)
        self.producer = self.producer_id.producer(me.identity.tag)
        # The folder may be a restored backup, whose next numbers readers have already seen.
        self.needs_new_incarnation = True
        self._marker_key = f"failover of {task.text}"
        self.marker = FailoverMarker()
        self._state: ChangelogState | None = None
        self._snapshot_bytes = 0
        self._changes_bytes = 0
        register_invariants(self)

    def check_invariants(self) -> None:
        """Assert that the state results from a snapshot and consecutive changes."""
        if (state := self._state) is None:
            return
        state.check_invariants()
        assert not state.token, "a checkpoint on disk has a fencing token"
        assert not state.unreachable, "a change was written without the checkpoint before it"
        assert self._snapshot_bytes or not state.number, "the first checkpoint is not a snapshot"
        assert state.size_bytes <= self._snapshot_bytes + self._changes_bytes, "the state is not all on disk"

    @property
    def state(self) -> ChangelogState:
        """The last checkpoint."""
        assert self._state is not None
        return self._state

    async def open(self) -> None:
        """Load the last checkpoint. First wait for any write that an earlier run has submitted.

        :raises MeshfoldError: the same as for `LocalStore`
        :raises StoreDamaged: if the checkpoint cannot be decrypted
        """
        await self._committer.wait_for_writes()
        await self.outputs.open()
        if self._state is None:
            if (marker := await self._committer.store.get(self._marker_key)) is not None:
                self.marker = _MARKER.decode(marker)
            self._state = await self._load()

    async def _load(self) -> ChangelogState:
        state = ChangelogState()
        while rows := await self._committer.store.rows(self._key, state.number, LOAD_BYTES):
            for row in rows:
                data = self._cipher.decrypt(row.frames)
                if data is None or not state.apply(record := CHANGELOG_RECORD.decode(data)):
                    raise StoreDamaged(
                        f"the checkpoint of {self._task.consumer} is corrupt, or from another node",
                        fix="restore the node's folder, or give the consumer a new name to start with"
                        " empty state",
                        path="durable.db",
                        offset=row.number,
                    )
                self._count(record, row)
        return state

    def _count(self, record: ChangelogRecord, row: Row) -> None:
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
        self, parts: SavedParts, outputs: list[OutputBatch], producer_id: ProducerId, events: int
    ) -> None:
        """See `Checkpoints.commit`. It waits while an outbox is full, and while the disk fails."""
        rows = await self.outputs.stage(outputs, producer_id)
        latest = [
            output
            for output in outputs
            if self.outputs.is_forwarded(output) and not self.outputs.is_live(output)
        ]
        create = self.state.snapshot if self.wants_snapshot() else self.state.change
        record = create(0, self.state.number + 1, parts, latest)
        await self._write(record, rows, {}, self._committed)

    def _committed(self) -> None:
        self.needs_new_incarnation = False
        self.outputs.written()

    async def replace(self, parts: Mapping[str, bytes], marker: FailoverMarker) -> None:
        """Store a checkpoint that does not come from a run, together with a marker.

        It waits while the disk fails.
        """
        record = self.state.snapshot(0, self.state.number + 1, parts, [])
        values = {self._marker_key: _MARKER.encode(marker)}
        await self._write(record, [], values, partial(self._marked, marker))

    def set_marker(self, marker: FailoverMarker) -> asyncio.Event:
        """Start storing a marker. Return an event that is set once the marker is on disk."""
        values = {self._marker_key: _MARKER.encode(marker)}
        return self._committer.write([], values, partial(self._marked, marker))

    def _marked(self, marker: FailoverMarker) -> None:
        self.marker = marker

    async def _write(
        self, record: ChangelogRecord, rows: list[Row], values: Mapping[str, bytes], then: Callable[[], None]
    ) -> None:
        row = Row(self._key, record.number, 0, 0, self._cipher.encrypt(CHANGELOG_RECORD.encode(record)))

        def written() -> None:
            self.state.apply(record)
            self._count(record, row)
            then()

        await self._committer.write([*rows, row], values, written).wait()
        if record.kind == "snapshot":
            # After a failure, the next snapshot deletes them.
            with contextlib.suppress(MeshfoldError):
                await self._committer.store.evict(self._key, OutboxTotals(record.number - 1), before_ms=1)

    async def send(self, outputs: list[OutputBatch], producer_id: ProducerId) -> None:
        """Forward the outputs without an outbox. The outboxes already send what `commit` has written."""
        await self.outputs.forward(outputs, producer_id)

    async def wait_until_stored(self) -> None:
        """See `Checkpoints.wait_until_stored`."""
        await self.outputs.wait_until_sent()
