"""`CallThreads`: runs the calls of a plain handler outside the event loop.

The threads are daemons, unlike those of an executor, so that a call that never returns does not keep the
process from ending.
"""

from __future__ import annotations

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
    """Has as many threads as calls have run at once. Use it in one event loop."""

    def __init__(self, name: str, function: Callable[[Any], object]) -> None:
        self._name = name
        self._function = function
        #: None ends a thread
        self._calls: SimpleQueue[tuple[asyncio.Future[object], contextvars.Context, object] | None] = (
            SimpleQueue()
        )
        self._threads = 0
        self._running = 0

    def call(self, argument: object) -> asyncio.Future[object]:
        """Call the function with the present context variables.

        Cancelling the result does not end the call.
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
                # A future cannot have this exception.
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
        """Let each thread end after its call."""
        for _ in range(self._threads):
            self._calls.put(None)
        self._threads = 0
