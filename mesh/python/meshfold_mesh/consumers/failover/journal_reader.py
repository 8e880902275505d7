"""`JournalReader`: reads the journal of a task.

A standby keeps one open, so that it has a large state before it needs it.
"""

from __future__ import annotations

from typing import Final

import msgspec

from meshfold_mesh.consumers.checkpoints.records import FRAME_BYTES, JournalRecord, JournalState
from meshfold_mesh.live.batch import Batch
from meshfold_mesh.store import Follower

__all__ = ("JournalReader",)

_RECORD: Final = msgspec.msgpack.Decoder(JournalRecord)


class JournalReader:
    """The state after the records that were read so far.

    :param follower: reads the journal from its first record
    :param generation: of the store, before the follower was made
    """

    def __init__(self, follower: Follower, generation: str) -> None:
        self.follower = follower
        self.generation = generation
        self.state = JournalState()
        #: the records since the last snapshot, and the bytes that they take in the store
        self.changes = 0
        self.changes_bytes = 0

    def apply(self, batch: Batch) -> bool:
        """Take the next batch of the follower. Return whether it is a record that counts."""
        data = batch.payload or b""
        self.changes += 1
        self.changes_bytes += len(data) + FRAME_BYTES
        try:
            record = _RECORD.decode(data)
        except msgspec.MsgspecError:
            return False  # Not a record, for any term. If it was a commit, the next one is unreachable.
        counts = self.state.apply(record)
        if counts and record.kind == "snapshot":
            self.changes = 0
            self.changes_bytes = 0
        return counts

    async def follow(self) -> None:
        """Read until cancelled. Raises as `Follower.next`."""
        async for batch in self.follower:
            self.apply(batch)
