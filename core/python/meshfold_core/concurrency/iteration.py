"""Sync and async iterators over items that other threads produce.

Breaking out of a loop, a timeout or a cancellation only ends the wait. No item is lost, and a later loop or
call resumes at the next item.
"""

import contextlib
import time
from abc import abstractmethod
from collections.abc import AsyncIterator, Callable, Iterator
from typing import TYPE_CHECKING

from meshfold_core.concurrency.blocking import reject_in_loop
from meshfold_core.concurrency.closing import Closing
from meshfold_core.durations import Duration, to_seconds

if TYPE_CHECKING:
    import asyncio

__all__ = ("Blocking", "Stream", "Wake")

#: The result of a poll: one item, `()` at the end, or None if there is no item yet.
type PollResult[T] = tuple[T] | tuple[()] | None


class Wake:
    """Wakes tasks that wait for a condition. May be called from any thread, signal handler or finalizer."""

    def __init__(self) -> None:
        # Each step is one atomic dict operation, so no lock is needed that a signal handler or finalizer
        # could find held.
        self._waiting: dict[asyncio.Event, asyncio.AbstractEventLoop] = {}

    def __call__(self) -> None:
        for event in list(self._waiting):
            loop = self._waiting.pop(event, None)
            if loop is not None:
                # A closed loop has no waiting tasks.
                with contextlib.suppress(RuntimeError):
                    loop.call_soon_threadsafe(event.set)

    async def until[T](self, look: Callable[[], T | None]) -> T:
        """Call `look` after each wake-up until it returns something other than None, and return that.

        If the call is cancelled, no item is consumed.
        """
        import asyncio

        while True:
            event = asyncio.Event()
            self._waiting[event] = asyncio.get_running_loop()
            try:
                # The event is already registered, so an item that arrives after this call sets it.
                if (result := look()) is not None:
                    return result
                await event.wait()
            finally:
                self._waiting.pop(event, None)


class Blocking[T](Iterator[T]):
    """An iterator that blocks its thread until an item is available.

    It ends after the timeout, or at the end of the items.

    :param poll: takes the next item
    :param wait: sleeps until an item may be available, at most the given number of seconds (None:
        without limit)
    :param timeout: seconds without an item. None means no limit
    """

    def __init__(
        self, poll: Callable[[], PollResult[T]], wait: Callable[[float | None], object], timeout: float | None
    ) -> None:
        self._poll = poll
        self._wait = wait
        self._timeout = timeout
        self._over = False

    def __next__(self) -> T:
        item = None if self._over else self._poll() or self._later()
        if not item:
            self._over = True
            raise StopIteration
        return item[0]

    def _later(self) -> PollResult[T]:
        """Wait for the next item until the timeout."""
        end = None if self._timeout is None else time.monotonic() + self._timeout
        while (item := self._poll()) is None:
            left = None if end is None else end - time.monotonic()
            if left is not None and left <= 0:
                return None
            self._wait(left)
        return item


class Stream[T](Closing):
    """The events of a route or the results of a pipeline, in order. Returned by the `stream` methods.

    Read it with `async for`, or with `for` outside an event loop. It closes when it is garbage-collected. Any
    number of loops, tasks and threads may read it concurrently, and each item goes to exactly one of them.
    """

    wake: Wake

    @property
    @abstractmethod
    def dropped(self) -> int:
        """The number of items that were dropped, for example because the reader was too slow."""

    @abstractmethod
    def poll(self) -> PollResult[T]:
        """Return `(item,)` without blocking, None if no item is available, or `()` at the end."""

    @abstractmethod
    def wait(self, timeout: float | None) -> object:
        """Block until an item may be available or the stream ends."""

    async def aclose(self) -> None:
        """Call `close`. For `contextlib.aclosing`."""
        self.close()

    def __aiter__(self) -> AsyncIterator[T]:
        return self

    async def __anext__(self) -> T:
        item = self.poll()
        if item is None:
            item = await self.wake.until(self.poll)
        if not item:
            raise StopAsyncIteration
        return item[0]

    def __iter__(self) -> Iterator[T]:
        """Iterate as `blocking()` does. Raises `WiringError` in an event loop, which it would block."""
        reject_in_loop("`for`", "write `async for`")
        return self.blocking()

    def blocking(self, timeout: Duration | None = None) -> Iterator[T]:
        """Return a blocking iterator, for code without asyncio.

        :param timeout: end after this many seconds without an item. None waits indefinitely
        :raises KeyboardInterrupt: if the wait is interrupted; the iterator can still be used
        """
        timeout = None if timeout is None else to_seconds(timeout, "timeout")
        return Blocking(self.poll, self.wait, timeout)
