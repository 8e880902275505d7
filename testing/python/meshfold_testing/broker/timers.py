"""A restartable one-shot timer that tolerates jumps of the simulated clock.

A timeout that waits for a client restarts after a jump, because the client had no chance to act.
"""

import asyncio
from collections.abc import Callable
from typing import Final

__all__ = ("Timer",)

#: If a timer is this many seconds late, the clock has jumped.
LATE_S: Final = 1.0


class Timer:
    """Calls `callback` once after a delay.

    :param restart_after_jump: whether to restart the delay if the clock jumped past it. Set it for timeouts
        that wait for a client
    """

    def __init__(self, callback: Callable[[], None], *, restart_after_jump: bool = False) -> None:
        self._callback = callback
        self._restart_after_jump = restart_after_jump
        self._loop = asyncio.get_running_loop()
        self._handle: asyncio.TimerHandle | None = None

    @property
    def running(self) -> bool:
        """Whether the callback is still to come."""
        return self._handle is not None

    def start(self, delay_s: float) -> None:
        """Set the time, in place of an earlier one."""
        self.stop()
        due_at = self._loop.time() + delay_s
        self._handle = self._loop.call_at(due_at, self._fire, due_at, delay_s)

    def stop(self) -> None:
        """Do not call the callback. Idempotent."""
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None

    def _fire(self, due_at: float, delay_s: float) -> None:
        self._handle = None
        if self._restart_after_jump and self._loop.time() - due_at > LATE_S:
            self.start(delay_s)
        else:
            self._callback()
