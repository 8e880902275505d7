"""Stores the checkpoints of a task without failover in its node's SQLite file.

The records of a changelog are encrypted rows. One transaction contains a checkpoint and
the outbox rows of its outputs. The committer shares that transaction with the node's other consumers, sources
and routes.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

import msgspec

from meshfold_core.errors import MeshfoldError, StoreDamaged
from meshfold_core.operators.layers import Rewrite
from meshfold_core.ports.invariants import register_invariants
from meshfold_core.record_codec import Codec
from meshfold_mesh.consumers.checkpoints.changelog_state import ChangelogState
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.checkpoints.outputs import Outputs
from meshfold_mesh.consumers.checkpoints.records import (
    CHANGELOG_RECORD,
    ChangelogRecord,
    Commit,
    OutputBatch,
    SavedParts,
)
from meshfold_mesh.consumers.checkpoints.round_schedule import RoundSchedule
from meshfold_mesh.durable import ProducerId
from meshfold_mesh.durable.disk.committer import Committer
from meshfold_mesh.durable.disk.local_store import OutboxTotals
from meshfold_mesh.durable.disk.write_ahead_log import Row
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.member.this_node import ThisNode
from meshfold_security.at_rest import AtRestCipher

__all__ = ("DiskCheckpoints", "FailoverMarker")

#: The bytes between two rounds.
PAUSE_BYTES: Final = 256 * 1024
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
        self.rounds = RoundSchedule(PAUSE_BYTES, math.inf)
        #: the number of the last row
        self._last_row = 0
        register_invariants(self)

    def check_invariants(self) -> None:
        """Assert that the state results from consecutive commits."""
        if (state := self._state) is None:
            return
        state.check_invariants()
        assert not state.token, "a checkpoint on disk has a fencing token"
        assert not state.after_gap, "a change was written without the checkpoint before it"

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
        last_row = 0
        while rows := await self._committer.store.rows(self._key, last_row, LOAD_BYTES):
            for row in rows:
                if (data := self._cipher.decrypt(row.frames)) is None:
                    raise self._damaged(row.number)
                self._apply(state, CHANGELOG_RECORD.decode(data), row)
                last_row = row.number
        if state.unreachable > state.number:
            raise self._damaged(last_row)
        return state

    def _damaged(self, row: int) -> StoreDamaged:
        return StoreDamaged(
            f"the checkpoint of {self._task.consumer} is corrupt, or from another node",
            fix="restore the node's folder, or give the consumer a new name to start with empty state",
            path="durable.db",
            offset=row,
        )

    def _apply(self, state: ChangelogState, record: ChangelogRecord, row: Row) -> None:
        counts = state.apply(record, row.number)
        self.rounds.record_stored(len(row.frames), ends_round=counts and record.ends_round)
        self._last_row = row.number

    def input_bytes_max(self, committed_bytes: int) -> float:
        """See `Checkpoints.input_bytes_max`."""
        return INPUT_BYTES

    async def commit(
        self,
        parts: SavedParts,
        outputs: list[OutputBatch],
        producer_id: ProducerId,
        events: int,
        rewrite: Rewrite,
    ) -> None:
        """See `Checkpoints.commit`. It waits while an outbox is full, and while the disk fails."""
        rows = await self.outputs.stage(outputs, producer_id)
        latest = [
            output
            for output in outputs
            if self.outputs.is_forwarded(output) and not self.outputs.is_live(output)
        ]
        is_first = not self.state.number
        commit = self.state.change(0, self.state.number + 1, parts, latest, rewrite)
        size_bytes = await self._write(commit, rows, {}, self._committed)
        self.rounds.record_commit(rewrite, size_bytes, is_copy=is_first)

    def _committed(self) -> None:
        self.needs_new_incarnation = False
        self.outputs.written()

    async def replace(self, parts: Mapping[str, bytes], marker: FailoverMarker, size_bytes: int = 0) -> None:
        """Store a checkpoint that does not come from a run, together with a marker.

        It waits while the disk fails.

        :param size_bytes: `ChangelogState.size_bytes` of the state from which the parts come
        """
        commit = self.state.copy(0, self.state.number + 1, parts, [])
        commit.size_bytes = min(commit.size_bytes, size_bytes)
        values = {self._marker_key: _MARKER.encode(marker)}
        await self._write(commit, [], values, partial(self._marked, marker))

    def set_marker(self, marker: FailoverMarker) -> asyncio.Event:
        """Start storing a marker. Return an event that is set once the marker is on disk."""
        values = {self._marker_key: _MARKER.encode(marker)}
        return self._committer.write([], values, partial(self._marked, marker))

    def _marked(self, marker: FailoverMarker) -> None:
        self.marker = marker

    async def _write(
        self, commit: Commit, rows: list[Row], values: Mapping[str, bytes], then: Callable[[], None]
    ) -> int:
        """Return the size of its rows."""
        records = list(commit.records())
        own = [
            Row(self._key, number, 0, 0, self._cipher.encrypt(CHANGELOG_RECORD.encode(record)))
            for number, record in enumerate(records, self._last_row + 1)
        ]

        def written() -> None:
            for record, row in zip(records, own, strict=True):
                self._apply(self.state, record, row)
            then()

        await self._committer.write([*rows, *own], values, written).wait()
        self.state.parts.compress()
        if commit.ends_round:
            # After a failure, the next round deletes them.
            with contextlib.suppress(MeshfoldError):
                replaced = OutboxTotals(self.state.first_position - 1)
                await self._committer.store.evict(self._key, replaced, before_ms=1)
        return sum(len(row.frames) for row in own)

    async def send(self, outputs: list[OutputBatch], producer_id: ProducerId) -> None:
        """Forward the outputs without an outbox. The outboxes already send what `commit` has written."""
        await self.outputs.forward(outputs, producer_id)

    def storage_check(self) -> Callable[[], bool]:
        """See `Checkpoints.storage_check`."""
        writers = self.outputs.writers.values()
        rows = [(writer.outbox, writer.outbox.written) for writer in writers if not writer.route.local]
        return lambda: all(outbox.sent >= last for outbox, last in rows)

    async def wait_until_stored(self) -> None:
        """See `Checkpoints.wait_until_stored`."""
        await self.outputs.wait_until_sent()
