"""Lets the tasks of a node take turns on its event loop, and leaves time for other work."""

import asyncio
from collections.abc import Callable
from typing import Final

__all__ = ("STEP_S", "FairScheduler")

#: Seconds that a step should take.
STEP_S: Final = 0.02
#: Seconds without steps after `STEP_S` of steps. Renewing a lease takes many iterations of the event loop, so
#: yielding once is not enough.
REST_S: Final = 0.001


class FairScheduler:
    """Shared by all tasks of a node."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._busy_s = 0.0

    async def run(self, step: Callable[[], object]) -> None:
        """Call a function after the tasks that were queued earlier have had their turn."""
        loop = asyncio.get_running_loop()
        async with self._lock:
            if self._busy_s >= STEP_S:
                self._busy_s = 0.0
                await asyncio.sleep(REST_S)
            begun_s = loop.time()
            step()
            self._busy_s += loop.time() - begun_s
