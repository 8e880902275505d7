"""The commands for a queue, which go to whichever node runs it."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Iterable

from meshfold.core.errors import TransportTimeout
from meshfold.mesh.consumers.task_client import TaskClient
from meshfold.mesh.protocol.queues import (
    JOBS_MAX,
    QUEUE_CANCEL,
    QUEUE_PURGE,
    QUEUE_REDRIVE,
    QUEUE_SHOW,
    Cancel,
    PurgeQueue,
    QueueSnapshot,
    Redrive,
    ShowQueue,
)

__all__ = ("HostClient",)


class HostClient(TaskClient):
    """The connection to the host of one queue."""

    async def snapshot(self, timeout_s: float) -> QueueSnapshot:
        """Return the state of the queue; see `WorkQueue.snapshot`."""
        return await self.ask(QUEUE_SHOW, ShowQueue(self._name.work), timeout_s)

    async def redrive(self, jobs: Iterable[str] | None, timeout_s: float) -> int:
        """Deliver dead letters again; see `WorkQueue.redrive`."""
        query = Redrive(self._name.work, secrets.token_hex(8), None if jobs is None else list(jobs))
        return (await self.ask(QUEUE_REDRIVE, query, timeout_s)).redriven

    async def cancel(self, jobs: Iterable[str], timeout_s: float) -> int:
        """Remove jobs; see `WorkQueue.cancel`."""
        ids = [jobs] if isinstance(jobs, str) else list(jobs)
        count = 0
        for first in range(0, len(ids), JOBS_MAX):
            query = Cancel(self._name.work, secrets.token_hex(8), ids[first : first + JOBS_MAX])
            count += (await self.ask(QUEUE_CANCEL, query, timeout_s)).cancelled
        return count

    async def purge(self, timeout_s: float, *, only_dead: bool) -> int:
        """Empty the queue; see `WorkQueue.purge`."""
        query = PurgeQueue(self._name.work, only_dead)
        loop = asyncio.get_running_loop()
        first = await self.ask(QUEUE_PURGE, query, timeout_s)
        last = first
        progress_s = loop.time()
        while not last.finished:
            answer = await self.ask(QUEUE_PURGE, query, timeout_s)
            if answer.after > last.after:
                progress_s = loop.time()
            elif not answer.finished and loop.time() - progress_s > timeout_s:
                raise TransportTimeout(
                    f"{self._name.work} has removed {answer.after - first.before} jobs, but cannot read the rest of its route",
                    fix="see `meshfold status`, and purge it again",
                    subject=self._name.work,
                    timeout_s=timeout_s,
                )
            last = answer
        return last.after - first.before
