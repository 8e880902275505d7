"""Runs the calls of a synchronous handler outside the event loop.

Unlike the threads of an executor, these are daemon threads, so a call that never returns does not prevent the
process from exiting.
"""

import asyncio
import contextlib
import contextvars
import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any

from meshfold_core.concurrency.tasks import settle

__all__ = ("CallThreads",)


class CallThreads:
    """A thread pool that grows to the peak number of concurrent calls. Use it from one event loop."""

    def __init__(self, name: str, function: Callable[[Any], object]) -> None:
        self._name = name
        self._function = function
        #: None stops a thread.
        self._calls: SimpleQueue[tuple[asyncio.Future[object], contextvars.Context, object] | None] = (
            SimpleQueue()
        )
        self._threads = 0
        self._running = 0

    @property
    def running(self) -> int:
        """The number of calls that have not returned, including those whose future was cancelled."""
        return self._running

    def call(self, argument: object) -> asyncio.Future[object]:
        """Call the function with the current context variables.

        Cancelling the returned future does not stop the call.
        """
        self._running += 1
        if self._running > self._threads:
            self._threads += 1
            threading.Thread(target=self._serve, name=f"meshfold handler {self._name}", daemon=True).start()
        done: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        self._calls.put((done, contextvars.copy_context(), argument))
        return done

    def _serve(self) -> None:
        while (call := self._calls.get()) is not None:
            done, context, argument = call
            result = None
            failure: Exception | None = None
            try:
                result = context.run(self._function, argument)
            except StopIteration as error:
                # A future cannot hold this exception.
                failure = RuntimeError(repr(error))
            except Exception as error:  # noqa: BLE001 - the caller raises it
                failure = error
            except BaseException as error:  # noqa: BLE001 - in a thread it would end nothing but that
                failure = RuntimeError(repr(error))
            with contextlib.suppress(RuntimeError):  # The loop is closed.
                done.get_loop().call_soon_threadsafe(self._settle, done, result, failure)

    def _settle(self, done: asyncio.Future[object], result: object, failure: Exception | None) -> None:
        self._running -= 1
        settle(done, result, failure)

    def close(self) -> None:
        """Stop each thread after its current call."""
        for _ in range(self._threads):
            self._calls.put(None)
        self._threads = 0
