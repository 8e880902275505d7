"""`Linger`: holds back the events of a route with a `delay`, so that they share a frame."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from meshfold.core.concurrency.scope import Scope

__all__ = ("Linger",)

#: Seconds until the first look at how many events wait, and between two looks at most.
LOOK_S_MIN: Final = 0.01
LOOK_S_MAX: Final = 1.0


class Linger:
    """The timer of one durable route. Use it in the node's event loop.

    :param is_full: whether the waiting events fill a frame
    :param on_due: called when they should be sealed
    """

    def __init__(
        self, scope: Scope, delay_s: float, is_full: Callable[[], bool], on_due: Callable[[], None]
    ) -> None:
        self._scope = scope
        self._delay_s = delay_s
        self._is_full = is_full
        self._on_due = on_due
        self._timer: asyncio.TimerHandle | None = None
        self._is_due = False

    def holds(self) -> bool:
        """Return whether the events that wait should go on waiting. The delay begins with the first call."""
        if not self._is_due and self._timer is None:
            self._look(self._scope.loop.time() + self._delay_s, LOOK_S_MIN)
        return not self._is_due

    def release(self) -> None:
        """Let the events that wait be sealed now."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._is_due = True
        self._on_due()

    def emptied(self) -> None:
        """Note that all events were sealed, so that the next one waits again."""
        self._is_due = False

    def _look(self, due_s: float, pause_s: float) -> None:
        left_s = due_s - self._scope.loop.time()
        if left_s < LOOK_S_MIN / 10 or self._is_full():
            self.release()
        else:
            next_pause_s = min(2 * pause_s, LOOK_S_MAX)
            self._timer = self._scope.call_later(
                min(left_s, pause_s), lambda: self._look(due_s, next_pause_s)
            )
