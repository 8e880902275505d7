"""`LoopThread`: the event loop of a node that is entered with a plain `with`."""

import asyncio
import concurrent.futures
import threading
from collections.abc import Callable, Coroutine
from typing import Any, Final

from meshfold_core.concurrency.tasks import cancel_and_wait
from meshfold_core.errors import TransportTimeout

__all__ = ("LoopThread",)

#: Seconds until a graceful close is forced, and seconds to wait after that.
STOP_S: Final = 15.0


class LoopThread:
    """Runs an event loop in a new thread.

    The thread itself cancels the remaining tasks and closes the loop, so an interrupt cannot prevent that.
    """

    def __init__(self, name: str) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        try:
            self._loop.run_forever()
            self._loop.run_until_complete(_cancel_all())
        finally:
            self._loop.close()

    def begin(self, opening: Coroutine[Any, Any, object]) -> None:
        """Run `opening`. If it raises or is interrupted, the thread stops."""
        try:
            # No timeout: each step of the start has its own, and a voter may wait for its server.
            asyncio.run_coroutine_threadsafe(opening, self._loop).result()
        except BaseException:
            self._stop_soon()
            self._thread.join(STOP_S)
            raise

    def end(
        self,
        closing: Coroutine[Any, Any, None],
        hurry: Callable[[], Coroutine[Any, Any, None]],
        finish_s: float,
    ) -> None:
        """Run `closing`, and stop the thread.

        Ctrl-C runs `hurry`, and is re-raised after the thread has stopped. A second Ctrl-C is raised
        immediately.

        :param finish_s: the additional seconds that `closing` may wait for application code
        :raises TransportTimeout: if the thread does not stop in time. It keeps running, as it does after a
            second Ctrl-C
        """
        closed = asyncio.run_coroutine_threadsafe(closing, self._loop)
        try:
            # Avoid `join`, which does not wait again once it has been interrupted.
            concurrent.futures.wait((closed,), finish_s + STOP_S)
        finally:
            if not closed.done():
                asyncio.run_coroutine_threadsafe(hurry(), self._loop)
            closed.add_done_callback(lambda _: self._stop_soon())
            self._thread.join(STOP_S)
        if not closed.done():
            raise TransportTimeout(
                f"{self._thread.name} has not stopped within {finish_s + 2 * STOP_S} s",
                fix="look for an observer that blocks its event loop",
                timeout_s=finish_s + 2 * STOP_S,
            )
        closed.result()

    def _stop_soon(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)


async def _cancel_all() -> None:
    """Cancel every other task of this loop, so that an interrupted start releases what it holds."""
    await cancel_and_wait(task for task in asyncio.all_tasks() if task is not asyncio.current_task())
