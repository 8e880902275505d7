"""Runs a node with an app until SIGTERM."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import Any, TypeVar

__all__ = ("run_node",)

N = TypeVar("N", bound=AbstractAsyncContextManager[Any])


async def run_node(
    node: N,
    app: Callable[[N, asyncio.Event], Awaitable[None]] | None,
    *,
    on_ready: Callable[[N], Awaitable[None]] | None = None,
) -> None:
    """Run a node and its app until SIGTERM, SIGINT or SIGHUP. Then flush the bridges and stop.

    A signal also interrupts a start that is waiting for the server.

    :param on_ready: called when the node is connected
    :raises MeshfoldError: the errors from entering the node, or from the app
    """
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    starting = asyncio.current_task()

    def end() -> None:
        if starting is not None and not stop.is_set():
            starting.cancel()
        stop.set()

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        loop.add_signal_handler(number, end)
    try:
        async with node:
            starting = None
            if on_ready is not None:
                await on_ready(node)
            if app is not None:
                await app(node, stop)
            await stop.wait()
    except asyncio.CancelledError:
        if starting is None or not stop.is_set():
            raise
        starting.uncancel()
