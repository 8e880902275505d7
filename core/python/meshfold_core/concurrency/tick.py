"""`Tick`: lets the periodic work of a program share its wake-ups.

Waking a process costs as much as fifty Python calls. So periodic work does not sleep from the end of its last
run, but until a multiple of a common period, like the rounded timers of Linux (`round_jiffies`).
"""

import asyncio
import math
from typing import Final

__all__ = ("Tick",)

#: Each is a multiple of those after it. Work with a shorter period is not aligned.
_PERIODS_S: Final = (5.0, 1.0, 0.5)
#: The part of such a period by which a timer may be late.
_LATE_PART: Final = 0.25


class Tick:
    """The common times of one tree of scopes. Each tree has its own, so a fleet does not act at once."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._origin_s = loop.time()

    def after(self, seconds: float) -> float:
        """Return the common time that is about `seconds` from now, by the clock of the event loop.

        The result is at least a quarter of that time away. Work that runs at such a time, and asks again,
        gets exactly its period, rounded down to a common one.
        """
        due_s = self._loop.time() + seconds
        for period_s in _PERIODS_S:
            if period_s <= seconds < math.inf:
                return self._origin_s + period_s * math.floor(
                    (due_s - self._origin_s) / period_s + _LATE_PART
                )
        return due_s

    async def sleep(self, seconds: float) -> None:
        """Sleep until `after(seconds)`."""
        woken: asyncio.Future[None] = self._loop.create_future()
        timer = self._loop.call_at(self.after(seconds), _wake, woken)
        try:
            await woken
        finally:
            timer.cancel()


def _wake(woken: asyncio.Future[None]) -> None:
    if not woken.done():
        woken.set_result(None)
