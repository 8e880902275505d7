"""Waiting for queue capacity without blocking the event loop."""

import asyncio
import contextlib
import time
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from meshfold_native import task_goes_on, task_waits, when_room

if TYPE_CHECKING:
    from meshfold_core.model.route import Route
    from meshfold_native import GraphBase

__all__ = ("wait_for_capacity",)

#: How often a waiting task checks for a deadlock, in seconds.
_POLL_S: Final = 1.0


async def wait_for_capacity(graph: GraphBase, r: Route[Any], since: float) -> None:
    """Wait until a route may have capacity for another event.

    :param since: when the task began to wait, by `time.monotonic`
    :raises Deadlock: if the wait could never end, because the code that would drain the queue is blocked too
    :raises QueueFull: if the wait exceeds the timeout of the full queue
    """
    loop = asyncio.get_running_loop()
    room = asyncio.Event()
    when_room(graph, partial(_set, loop, room), r)
    try:
        while not room.is_set():
            task_waits(graph, r, time.monotonic() - since)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_POLL_S):
                    await room.wait()
    finally:
        task_goes_on(graph)


def _set(loop: asyncio.AbstractEventLoop, event: asyncio.Event) -> None:
    """Set an event from any thread. Does nothing if its loop is closed."""
    with contextlib.suppress(RuntimeError):
        loop.call_soon_threadsafe(event.set)
