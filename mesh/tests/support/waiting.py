"""Waits in the process of a test."""

import asyncio
from collections.abc import Awaitable, Callable

from meshfold_core.errors import MeshfoldError

WAIT_S = 60.0
#: Pause between two checks. Other processes need the processor, too.
POLL_S = 0.001


async def until(condition: Callable[..., object]) -> None:
    """Let the event loop run until the condition is true."""
    async with asyncio.timeout(WAIT_S):
        while not condition():  # noqa: ASYNC110 - the condition depends on other nodes
            await asyncio.sleep(POLL_S)


async def insist[T](call: Callable[[], Awaitable[T]]) -> T:
    """Repeat a call until it succeeds. Voters and NATS clusters reject or drop calls during an election."""
    async with asyncio.timeout(WAIT_S):
        while True:
            try:
                return await call()
            except MeshfoldError:
                await asyncio.sleep(10 * POLL_S)
