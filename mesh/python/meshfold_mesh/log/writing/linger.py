"""`LingerTimer`: lets the events of a durable route wait in memory, so that they share a frame,
a write and an entry.

They wait for the route's `linger`. Without one, single events go at once,
and only those of a busy route wait for a moment.

Invariants
- Nothing waits while somebody waits for it, or while enough for a frame has gathered.
- A route whose next event depends on the last one is seldom held up:
  after a wait that has gathered nothing, it does not linger for a while.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.durations import to_seconds

__all__ = ("LingerTimer",)

#: Seconds that the events of a busy route wait. It is busy after so many writes that each followed the last
#: within that time.
LINGER_S: Final = 0.05
BUSY_WRITES: Final = 4
#: Seconds without lingering after a wait that was of no use.
REST_S: Final = 1.0
#: How often in a wait, and at least after how many seconds, it looks whether enough has gathered.
LOOKS: Final = 4
LOOK_S_MAX: Final = 1.0
ENOUGH_EVENTS: Final = 2048


class LingerTimer:
    """The timer of one route. Use it in the node's event loop.

    :param linger: that of the route
    :param pending: returns the number of events that wait
    :param is_awaited: returns whether somebody waits for one of them
    :param release: has them written
    """

    def __init__(
        self,
        scope: Scope,
        linger: str | None,
        pending: Callable[[], int],
        is_awaited: Callable[[], bool],
        release: Callable[[], None],
    ) -> None:
        self._scope = scope
        self._linger_s = 0.0 if linger is None else to_seconds(linger, "linger")
        self._pending = pending
        self._is_awaited = is_awaited
        self._release = release
        self._timer: asyncio.TimerHandle | None = None
        #: by the clock of the event loop
        self._released_at = self._rests_until = -math.inf
        self._quick_writes = 0

    @property
    def holds(self) -> bool:
        """Whether the events should stay out of a write that happens anyway."""
        return self._timer is not None and self._linger_s > 0

    def arrived(self) -> None:
        """Record that an event has come to the empty queue."""
        if self._timer is not None:
            return
        now = self._scope.loop.time()
        self._quick_writes = self._quick_writes + 1 if now - self._released_at < LINGER_S else 0
        is_busy = self._quick_writes >= BUSY_WRITES and now >= self._rests_until
        if (self._linger_s or is_busy) and not self._is_awaited():
            self._look(now + (self._linger_s or LINGER_S), self._pending())
        else:
            self._end()

    def expedite(self) -> None:
        """End the wait, because somebody waits for the events."""
        if self._timer is not None:
            self._timer.cancel()
            self._rest()
            self._end()

    def _look(self, until: float, first_events: int) -> None:
        pending = self._pending()
        left_s = until - self._scope.loop.time()
        look_s = min((self._linger_s or LINGER_S) / LOOKS, LOOK_S_MAX)
        if pending >= ENOUGH_EVENTS:
            self._end()
        elif left_s > look_s / 2:
            self._timer = self._scope.call_later(min(left_s, look_s), lambda: self._look(until, first_events))
        else:
            if pending == first_events:
                self._rest()
            self._end()

    def _rest(self) -> None:
        self._rests_until = self._scope.loop.time() + REST_S

    def _end(self) -> None:
        self._timer = None
        self._released_at = self._scope.loop.time()
        self._release()
