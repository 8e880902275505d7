"""The commands for a queue, which go to whichever node runs it."""

import asyncio
import secrets
from collections.abc import Iterable

from msgspec import structs

from meshfold_core.errors import TransportTimeout
from meshfold_core.model.address import Address
from meshfold_mesh.consumers.task_client import TaskClient
from meshfold_mesh.protocol.consumers import CONSUMER_SHOW, LETTERS_SHOWN_MAX, ShowTasks
from meshfold_mesh.protocol.queues import (
    JOBS_MAX,
    QUEUE_CANCEL,
    QUEUE_PURGE,
    TASK,
    CancelJobs,
    PurgeQueue,
    QueueSnapshot,
)

__all__ = ("HostClient",)


class HostClient(TaskClient):
    """The connection to the host of one queue."""

    async def snapshot(self, timeout_s: float) -> QueueSnapshot:
        """Return the state of the queue; see `WorkQueue.snapshot`."""
        query = ShowTasks([(self._name.consumer, TASK)], LETTERS_SHOWN_MAX)
        (task,) = (await self.ask(CONSUMER_SHOW, query, timeout_s)).tasks
        assert task.queue is not None
        return QueueSnapshot(
            name=task.name,
            node=task.node,
            route=Address.parse(task.progress.inputs[0].route).short,
            dead=task.progress.dead,
            dead_letters=tuple(task.letters),
            counters=task.counters,
            **structs.asdict(task.queue),
        )

    async def cancel(self, jobs: Iterable[str], timeout_s: float) -> int:
        """Remove jobs; see `WorkQueue.cancel`."""
        ids = [jobs] if isinstance(jobs, str) else list(jobs)
        count = 0
        for first in range(0, len(ids), JOBS_MAX):
            query = CancelJobs(self._name.consumer, secrets.token_hex(8), ids[first : first + JOBS_MAX])
            count += (await self.ask(QUEUE_CANCEL, query, timeout_s)).cancelled
        return count

    async def purge(self, timeout_s: float) -> int:
        """Empty the queue; see `WorkQueue.purge`."""
        query = PurgeQueue(self._name.consumer)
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
                    f"{self._name.consumer} has removed {answer.after - first.before} jobs,"
                    " but cannot read the rest of its route",
                    fix="see `meshfold status`, and purge it again",
                    subject=self._name.consumer,
                    timeout_s=timeout_s,
                )
            last = answer
        return last.after - first.before
