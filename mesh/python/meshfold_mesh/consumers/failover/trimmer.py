"""`Trimmer`: removes from the journal of a task what no successor needs.

Invariant: it removes only what a commit has replaced.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

from meshfold_core.errors import StoreUnavailable
from meshfold_core.model.route import Route
from meshfold_mesh.consumers.failover.journal import TaskJournal
from meshfold_mesh.rpc.voter_client import TRANSIENT
from meshfold_mesh.store import DurableLog

__all__ = ("Trimmer",)


class Trimmer:
    """Trims after the commits of one term, while the stream has one generation."""

    def __init__(self, log: DurableLog, route: Route[Any], journal: TaskJournal) -> None:
        self._log = log
        self._route = route
        self._journal = journal
        self._committed = asyncio.Event()
        self._marked = 0

    def committed(self) -> None:
        """Learn of a commit."""
        self._committed.set()

    async def run(self) -> None:
        """Trim until cancelled.

        If the voters or the broker do not answer, try again after the next commit.
        """
        while True:
            await self._committed.wait()
            self._committed.clear()
            await self.trim()

    async def trim(self) -> None:
        """Try once to remove what is before the last snapshot."""
        journal = self._journal
        with contextlib.suppress(*TRANSIENT, StoreUnavailable):
            if self._marked != (mark := journal.next_mark):
                await self._log.trim(self._route, journal.snapshot_seq, journal.generation, mark)
                self._marked = mark
