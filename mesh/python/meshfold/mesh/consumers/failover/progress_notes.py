"""`ProgressNotes`: tells the voters how far a work has read, so that its lag is known while no node runs it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from meshfold.core.errors import MeshfoldError
from meshfold.mesh.protocol.store import TaskProgress
from meshfold.mesh.store import DurableLog
from meshfold.mesh.store.registration import NOTE_S, WAIT_S

__all__ = ("ProgressNotes",)

#: Seconds before the first note.
FIRST_NOTE_S: Final = 5.0


class ProgressNotes:
    """Reports for the task that reads the inputs of a work. After a crash, the last report can be a minute old.

    :param progress: returns how far the last commit of this node has read. None if that is not known
    """

    def __init__(self, log: DurableLog, progress: Callable[[], TaskProgress | None]) -> None:
        self._log = log
        self._progress = progress
        self._told: TaskProgress | None = None

    async def run(self) -> None:
        """Tell the voters of changes, until cancelled."""
        await asyncio.sleep(FIRST_NOTE_S)
        while True:
            await self._tell()
            await asyncio.sleep(NOTE_S)

    async def finish(self) -> None:
        """Tell the voters where this node has ended, if they answer at once."""
        if self._log.reachable:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(WAIT_S):
                    await self._tell()

    async def _tell(self) -> None:
        with contextlib.suppress(MeshfoldError):
            progress = self._progress()
            if progress is not None and (self._told is None or progress.inputs != self._told.inputs):
                await self._log.note_progress(progress)
                self._told = progress
