"""Runs a node with an app until SIGTERM."""

import asyncio
import math
import signal
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import Any, Final, Protocol

from meshfold_core.concurrency.tasks import Subtasks
from meshfold_core.errors import WiringError
from meshfold_mesh.base.shutdown import Shutdown

__all__ = ("run_node",)

#: Seconds in which a second SIGINT counts as a copy of the first, which a parent process has forwarded.
FORWARDED_S: Final = 0.25


class _Node(AbstractAsyncContextManager[Any], Protocol):
    @property
    def _shutdown(self) -> Shutdown: ...


async def run_node[N: _Node](
    node: N,
    app: Callable[[N, asyncio.Event], Awaitable[None]] | None,
    *,
    on_ready: Callable[[N], Awaitable[None]] | None = None,
    on_signal: Callable[[], object] = int,
) -> None:
    """Run a node and its app until SIGTERM, SIGINT or SIGHUP, which begins the node's shutdown.

    A signal also interrupts a start that is waiting for the server. A second SIGINT ends the wait for the
    application code.

    :param on_ready: called when the node is connected
    :param on_signal: called when a signal begins the shutdown
    :raises MeshfoldError: the errors from entering the node, or from the app
    """
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    task = asyncio.current_task()
    assert task is not None
    shutdown: Shutdown | None = None
    interrupted_s = math.inf

    def end(number: int) -> None:
        nonlocal interrupted_s
        if shutdown is None and not stop.is_set():
            task.cancel()
        elif shutdown is not None and not shutdown.has_begun:
            interrupted_s = loop.time()
            shutdown.begin()
            on_signal()
        elif shutdown is not None and number == signal.SIGINT and loop.time() > interrupted_s + FORWARDED_S:
            shutdown.begin(0.0)
        stop.set()

    _handle_signals(loop, end)
    try:
        async with node:
            shutdown = node._shutdown  # pyright: ignore[reportPrivateUsage] - it is not public API
            if on_ready is not None:
                await on_ready(node)
            if app is not None:
                await _run_app(app(node, stop), shutdown)
            await stop.wait()
    except asyncio.CancelledError:
        if shutdown is not None or not stop.is_set():
            raise
        task.uncancel()


def _handle_signals(loop: asyncio.AbstractEventLoop, end: Callable[[int], None]) -> None:
    try:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            loop.add_signal_handler(number, end, number)
    except RuntimeError, ValueError:
        raise WiringError(
            "node.run() waits for a signal, which only the main thread receives",
            fix="in another thread, write `with node:`",
            item="node",
        ) from None


async def _run_app(app: Awaitable[None], shutdown: Shutdown) -> None:
    """Await the app, and cancel it at the deadline of the shutdown."""
    deadline = asyncio.timeout(None)

    async def cut_off() -> None:
        await shutdown.wait_until_begun()
        await shutdown.finish(lambda: ["the app, which must return when `stop` is set"])
        deadline.reschedule(0)

    try:
        async with deadline, Subtasks() as subtasks:
            subtasks.start(cut_off())
            await app
    except TimeoutError:
        if not deadline.expired():
            raise
