"""Call-scoped tasks and reliable cancellation.

Tasks that outlive a call belong to a `Scope`.
"""

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Coroutine, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final, Self

from meshfold_core.errors import MeshfoldError
from meshfold_core.logs import get_logger

__all__ = (
    "Backoff",
    "Subtasks",
    "all_of",
    "cancel_and_wait",
    "first_of",
    "settle",
    "uninterrupted",
    "wait_despite_cancellation",
    "wait_for_event",
)


_log = get_logger("meshfold")

#: Seconds after which a cancelled task that still runs is cancelled again.
RECANCEL_S: Final = 2.0


@dataclass(frozen=True, slots=True)
class Backoff:
    """An exponential backoff for internal retries, in seconds. It grows from `first_s` to `max_s`."""

    first_s: float
    max_s: float
    factor: float = 2.0

    def delays(self) -> Iterator[float]:
        """Yield the delays indefinitely.

        Jitter shortens each by up to half, because one outage often makes many clients retry at once.
        """
        pause_s = self.first_s
        while True:
            yield pause_s * random.uniform(0.5, 1.0)
            pause_s = min(self.factor * pause_s, self.max_s)


async def wait_for_event(event: asyncio.Event, seconds: float | None) -> bool:
    """Wait up to `seconds` for an event to be set, and return whether it was."""
    try:
        async with asyncio.timeout(seconds):
            return await event.wait()
    except TimeoutError:
        return False


async def cancel_and_wait(jobs: Iterable[asyncio.Task[Any]]) -> None:
    """Cancel tasks and return when all have ended. Their exceptions are left to their owner.

    Some libraries, such as nats-py, catch CancelledError. So each task is cancelled until it has ended.

    If the caller is cancelled meanwhile, it waits for the tasks for up to 2 s more,
    and then raises CancelledError.
    """
    running = set(jobs)
    while running:
        for job in running:
            job.cancel()
        try:
            await asyncio.wait(running, timeout=RECANCEL_S)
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
    end = loop.time() + RECANCEL_S
    for job in jobs:
        job.cancel()
    while loop.time() < end and not all(job.done() for job in jobs):
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.wait(jobs, timeout=end - loop.time())


class Subtasks:
    """The tasks of one call, which takes their results itself.

    The end of `async with` cancels those that still run.

    An error that is neither a `MeshfoldError` nor leaves the block is logged.
    """

    def __init__(self) -> None:
        self._tasks: list[asyncio.Task[Any]] = []

    def start[T](self, work: Awaitable[T]) -> asyncio.Task[T]:
        """Run `work` as a task."""
        task = _named_task(work)
        self._tasks.append(task)
        return task

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, raised: BaseException | None, trace: object) -> None:
        try:
            await cancel_and_wait(task for task in self._tasks if not task.done())
        finally:
            for task in self._tasks:
                if task.done():
                    _log_lost_error(task, raised)


def _named_task[T](work: Awaitable[T]) -> asyncio.Task[T]:
    async def wait() -> T:
        return await work

    coroutine: Coroutine[Any, Any, T] = work if isinstance(work, Coroutine) else wait()
    return asyncio.create_task(coroutine, name=getattr(work, "__qualname__", type(work).__name__))


def _log_lost_error(task: asyncio.Task[Any], raised: BaseException | None = None) -> None:
    error = None if task.cancelled() else task.exception()
    if error is not None and error is not raised and not isinstance(error, MeshfoldError):
        _log.error("%s has failed", task.get_name(), exc_info=error)


async def first_of[T](*works: Awaitable[T]) -> T:
    """Run coroutines until the first completes, cancel the rest, and return or raise its outcome."""
    async with Subtasks() as subtasks:
        tasks = [subtasks.start(work) for work in works]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return next(task for task in tasks if task.done()).result()


async def all_of[T](works: Iterable[Awaitable[T]]) -> list[T]:
    """Run coroutines until all have ended.

    Return their results in order, or raise the exception of the first that has one.
    """
    async with Subtasks() as subtasks:
        tasks = [subtasks.start(work) for work in works]
        if tasks:
            await asyncio.wait(tasks)
        return [task.result() for task in tasks]


async def uninterrupted[T](work: Awaitable[T]) -> T:
    """Run an operation that must not be interrupted, such as a disk write.

    See `wait_despite_cancellation`.
    """
    task = _named_task(work)
    try:
        await wait_despite_cancellation(task)
    except asyncio.CancelledError:
        task.add_done_callback(_log_lost_error)
        raise
    return task.result()


async def wait_despite_cancellation(task: asyncio.Task[Any]) -> None:
    """Wait for a task to finish, shielding it from cancellation.

    A first cancellation of the caller is raised after the task has finished, and a second one immediately.
    """
    try:
        if not task.done():
            await asyncio.wait((task,))
    except asyncio.CancelledError:
        await asyncio.wait((task,))
        raise


def settle[T](future: asyncio.Future[T], result: T, failure: Exception | None) -> None:
    """Resolve a future with a failure or result, unless it was cancelled. Call it in the future's loop."""
    if future.cancelled():
        return
    if failure is None:
        future.set_result(result)
    else:
        future.set_exception(failure)
