"""Follows the changelog of a large state while another node runs the task, to speed up a takeover.

This is only an optimization. After any error, the standby discards what it has read, and the run reads the
changelog from the beginning. If it falls behind the trimming, it restores the state from the next round.
"""

import asyncio
from collections.abc import Coroutine
from typing import Any, Final

from meshfold_core.concurrency.tasks import Subtasks
from meshfold_core.errors import MeshfoldError
from meshfold_core.logs import get_logger
from meshfold_core.model.route import Route
from meshfold_mesh.consumers.checkpoints.changelog_state import ChangelogState
from meshfold_mesh.consumers.failover.changelog import ChangelogReader
from meshfold_mesh.durable import DurableLog

__all__ = ("Standby",)


#: Seconds after an error before it follows again.
RETRY_S: Final = 30.0

_log = get_logger("meshfold.mesh")


class Standby:
    """What this node knows of a task's state between two of its runs."""

    def __init__(self, log: DurableLog, changelog: Route[Any]) -> None:
        self._log = log
        self._changelog = changelog
        #: the last commit of this node, until another node has a later one
        self.memory = ChangelogState()
        self._is_wanted = asyncio.Event()
        self._reader: ChangelogReader | None = None

    def follow(self) -> None:
        """Follow the changelog until this node's next run."""
        self._is_wanted.set()

    async def wait_for[T](self, campaign: Coroutine[Any, Any, T]) -> T:
        """Return the result of a campaign, and follow the changelog meanwhile if that is wanted."""
        async with Subtasks() as subtasks:
            subtasks.start(self._follow())
            return await campaign

    async def _follow(self) -> None:
        while True:
            await self._is_wanted.wait()
            try:
                self._reader = await self._current_reader()
                await self._reader.follow()
            except MeshfoldError as error:
                _log.info("a standby cannot follow %s: %s", self._changelog.text, error)
                await self.close()
                await asyncio.sleep(RETRY_S)

    async def _current_reader(self) -> ChangelogReader:
        generation = await self._log.declarations.generation(self._changelog)
        if self._reader is not None and self._reader.generation == generation:
            return self._reader
        await self.close()
        return ChangelogReader(self._log.follow([self._changelog]), generation)

    async def take_reader(self) -> ChangelogReader:
        """Return a reader for a run, which has to close its log reader.

        It raises the errors of `Declarations.generation`.
        """
        reader = await self._current_reader()
        self._reader = None
        self._is_wanted.clear()
        return reader

    async def close(self) -> None:
        """Discard what was read. Idempotent."""
        reader = self._reader
        self._reader = None
        if reader is not None:
            await reader.log_reader.close()
