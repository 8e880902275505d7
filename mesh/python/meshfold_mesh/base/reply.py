"""`Reply`: a result that can be awaited in the node's event loop, or waited for from another thread."""

import asyncio
import concurrent.futures
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from typing import Any

from meshfold_core.concurrency.blocking import reject_in_loop
from meshfold_core.durations import Duration, to_seconds
from meshfold_core.errors import MeshfoldError, TransportTimeout, WiringError
from meshfold_core.guesses import explain_guesses
from meshfold_mesh.base.pending import raise_pending
from meshfold_mesh.base.unawaited_errors import ErrorWatch

__all__ = ("DeferredReply", "Reply", "is_running_loop", "iterate_in")


def is_running_loop(loop: asyncio.AbstractEventLoop) -> bool:
    """Return whether this thread is running the given event loop."""
    try:
        return asyncio.get_running_loop() is loop
    except RuntimeError:
        return False


@explain_guesses(
    dict.fromkeys(
        ("to_pandas", "to_arrow", "save", "gaps", "items", "keys", "values", "get", "value", "id"),
        "await the reply first, or call `.result()`",
    )
)
class Reply[T]:
    """The pending result of a call that has already started.

    Use `await reply`, or `reply.result(timeout)` outside the node's event loop. If nobody does, an error is
    logged as a warning when the reply is dropped, or at the latest when the node closes.
    """

    def __init__(
        self,
        work: Coroutine[Any, Any, T] | asyncio.Future[T] | concurrent.futures.Future[T],
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        self._loop = loop
        self._task: asyncio.Future[T] | None = None
        self._future: concurrent.futures.Future[T] | None = None
        if isinstance(work, asyncio.Future):
            self._task = work
        elif isinstance(work, concurrent.futures.Future):
            self._future = work
        elif is_running_loop(loop):
            self._task = loop.create_task(work)
        else:
            self._future = asyncio.run_coroutine_threadsafe(work, loop)
        self._watch_for_error()

    def _watch_for_error(self) -> None:
        self._watch = ErrorWatch(self._loop)
        future = self._task or self._future
        assert future is not None
        future.add_done_callback(self._watch)

    def __repr__(self) -> str:
        return "<Reply: await it, or call .result()>"

    def __await__(self) -> Generator[Any, None, T]:
        self._watch.mark_awaited()
        if self._task is not None:
            self._task.remove_done_callback(self._watch)
            return self._task.__await__()
        assert self._future is not None
        return asyncio.wrap_future(self._future).__await__()

    def result(self, timeout: Duration | None = None) -> T:
        """Block until the result is available, and return it.

        :param timeout: how long to wait; None waits indefinitely
        :raises TransportTimeout: if there is no result in time; the call itself continues
        :raises WiringError: if it would block the node's event loop, or the call was made there
        """
        timeout = None if timeout is None else to_seconds(timeout, "timeout")
        if self._future is None:
            raise WiringError(
                "result() is not available for a call that was made in the node's event loop",
                fix="await the reply there. The call itself continues, so do not repeat it",
                item="reply",
            )
        if not self._future.done():
            reject_in_loop("result()", "await the reply. The call itself continues", self._loop)
        self._watch.mark_awaited()
        try:
            return self._future.result(timeout)
        except concurrent.futures.TimeoutError:
            if self._future.done():
                raise
            self._watch_for_error()
            fix = "the call itself continues, so do not repeat it"
            raise TransportTimeout(
                f"no result within {timeout} s", fix=fix, timeout_s=timeout, pending=True
            ) from None


class DeferredReply[T](Reply[T]):
    """A value that is returned after a wait for queued events, whose errors are not retryable.

    The wait begins only when somebody asks for the value.
    """

    def __init__(self, wait: Callable[[], Reply[None]], value: T, loop: asyncio.AbstractEventLoop) -> None:
        self._wait = wait
        self._value = value
        self._loop = loop

    def __await__(self) -> Generator[Any, None, T]:
        try:
            yield from self._wait().__await__()
        except MeshfoldError as error:
            raise_pending(error)
        return self._value

    def result(self, timeout: Duration | None = None) -> T:
        """See `Reply.result`."""
        reject_in_loop("result()", "await the reply. The call itself continues", self._loop)
        try:
            self._wait().result(timeout)
        except MeshfoldError as error:
            raise_pending(error)
        return self._value


async def iterate_in[T](loop: asyncio.AbstractEventLoop, items: AsyncGenerator[T]) -> AsyncGenerator[T]:
    """Run a generator in one event loop, and yield its items in any other. None of them may be None."""
    running = asyncio.Lock()

    async def step() -> T | None:
        async with running:
            return await anext(items, None)

    async def close() -> None:
        # A cancelled step may not have ended yet.
        async with running:
            await items.aclose()

    try:
        while (item := await Reply(step(), loop)) is not None:
            yield item
    finally:
        if not loop.is_closed():
            await Reply(close(), loop)
