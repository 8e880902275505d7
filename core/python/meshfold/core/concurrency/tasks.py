"""Helpers for asyncio tasks: background tasks that are not awaited, and reliable cancellation."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Coroutine, Iterable
from typing import Any, Final, TypeVar

from meshfold.core.errors import MeshfoldError

__all__ = ("BackgroundTasks", "end_jobs", "first_of")

T = TypeVar("T")

_log = logging.getLogger("meshfold")

#: Seconds after which a cancelled task that still runs is cancelled again.
AGAIN_S: Final = 2.0


async def end_jobs(jobs: Iterable[asyncio.Task[Any]]) -> None:
    """Cancel tasks and return when all have ended. Their exceptions are ignored.

    A single cancellation can get lost: before Python 3.12, `asyncio.wait_for` returns its result instead if both happen at
    once, and some libraries catch CancelledError. So each task is cancelled until it has ended.

    If the caller is cancelled meanwhile, it waits for the tasks for up to 2 s more, and then raises CancelledError.
    """
    running = set(jobs)
    while running:
        for job in running:
            job.cancel()
        try:
            await asyncio.wait(running, timeout=AGAIN_S)
        except asyncio.CancelledError:
            await _end_despite_cancellation({job for job in running if job is not asyncio.current_task()})
            raise
        finally:
            for job in [job for job in running if job.done()]:
                running.remove(job)
                if not job.cancelled():
                    job.exception()


async def _end_despite_cancellation(jobs: set[asyncio.Task[Any]]) -> None:
    """The time is limited, because one of the tasks may be waiting for the caller."""
    loop = asyncio.get_running_loop()
    end = loop.time() + AGAIN_S
    for job in jobs:
        job.cancel()
    while loop.time() < end and not all(job.done() for job in jobs):
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.wait(jobs, timeout=end - loop.time())


async def first_of(*works: Awaitable[T]) -> T:
    """Run coroutines until one of them ends. End the others, then return its result or raise its exception."""
    jobs = [asyncio.ensure_future(work) for work in works]
    try:
        await asyncio.wait(jobs, return_when=asyncio.FIRST_COMPLETED)
        return next(job for job in jobs if job.done()).result()
    finally:
        await end_jobs(jobs)


class BackgroundTasks:
    """Tasks that are not awaited. Their exceptions are logged: a MeshfoldError as one line, others with their traceback."""

    def __init__(self) -> None:
        self._running: set[asyncio.Task[None]] = set()

    def __len__(self) -> int:
        return len(self._running)

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` in the running event loop."""
        task = asyncio.get_running_loop().create_task(work)
        self._running.add(task)
        task.add_done_callback(self._done)

    def _done(self, task: asyncio.Task[None]) -> None:
        self._running.discard(task)
        error = None if task.cancelled() else task.exception()
        if isinstance(error, MeshfoldError):
            _log.info("%s", error)
        elif error is not None:
            _log.error("a background task failed", exc_info=error)

    async def close(self) -> None:
        """Cancel all running tasks and wait until they have ended."""
        await end_jobs(self._running)
