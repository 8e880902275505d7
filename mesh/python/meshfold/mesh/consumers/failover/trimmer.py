"""`Trimmer`: removes from the journal and the inbox of a task what no successor needs.

Invariant: it removes only what a commit has replaced.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from meshfold.core.errors import StoreUnavailable
from meshfold.mesh.consumers.failover.journal import TaskJournal
from meshfold.mesh.consumers.runner import TaskDefinition
from meshfold.mesh.rpc.voter_client import TRANSIENT
from meshfold.mesh.store import DurableLog

__all__ = ("Trimmer",)

#: An inbox is trimmed after so many bytes.
TRIM_BYTES: Final = 1024 * 1024


class Trimmer:
    """Trims after the commits of one term, while the stream has one generation."""

    def __init__(self, log: DurableLog, spec: TaskDefinition, journal: TaskJournal, generation: str) -> None:
        self._log = log
        self._spec = spec
        self._journal = journal
        self._generation = generation
        self._committed = asyncio.Event()
        #: the last input that a commit has, and the snapshot before which the journal was trimmed
        self._committed_seq = 0
        self._trimmed_seq = 0
        self._marked = 0
        self._untrimmed_bytes = TRIM_BYTES

    def committed(self, read_seq: int, read_bytes: int) -> None:
        """Note that a commit has the inputs up to an entry, and so many bytes more than the one before."""
        self._committed_seq = read_seq
        self._untrimmed_bytes += read_bytes
        self._committed.set()

    async def run(self) -> None:
        """Trim until cancelled. If the voters or the broker do not answer, try again after the next commit."""
        name = self._spec.name
        generation = self._generation
        while True:
            await self._committed.wait()
            self._committed.clear()
            with contextlib.suppress(*TRANSIENT, StoreUnavailable):
                if self._marked != (mark := self._journal.next_mark):
                    seq = self._journal.snapshot_seq
                    await self._log.trim(name.journal, seq, generation, mark)
                    self._marked = mark
                    self._trimmed_seq = seq
                if self._committed_seq and self._untrimmed_bytes >= TRIM_BYTES:
                    self._untrimmed_bytes = 0
                    if name.inbox in self._spec.inputs:
                        await self._log.trim(name.inbox, self._committed_seq, generation)
