"""Polls for a condition that has no notification, such as one that other threads change."""

import asyncio
from collections.abc import Callable
from typing import Final

__all__ = ("poll_until",)

#: Seconds between checks. The interval doubles from the minimum up to the maximum.
POLL_MIN_S: Final = 0.001
POLL_MAX_S: Final = 0.1


async def poll_until(condition: Callable[[], object]) -> None:
    """Wait until a condition is true."""
    pause_s = POLL_MIN_S
    while not condition():
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, POLL_MAX_S)
