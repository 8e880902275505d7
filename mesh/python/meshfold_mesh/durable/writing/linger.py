"""Batches the events of a durable route in memory, so that they share a frame, a disk write and an entry.

Events wait for the route's `linger`. Without one, single events are sent immediately, and only the events of
a busy route wait briefly.

Invariants:
- Events never linger while a caller waits for them to be sent, or once there are enough for a frame. If it
  waits only for the disk, they are written at once, and linger in an open batch (`SealingQueue`).
- A route whose next event depends on the previous one is rarely delayed: after a wait that batched nothing,
  the route does not linger for a while.

Only the producer can make fewer frames, because a link passes them on as they were signed. `linger` has no
default, because a crash loses the events that wait.
"""

import asyncio
import math
from collections.abc import Callable
from typing import Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.durations import to_seconds

__all__ = ("LingerTimer",)

#: Seconds that the events of a busy route linger. A route is busy after this many consecutive writes that
#: each followed the previous one within `BUSY_S`.
LINGER_S: Final = 0.08
BUSY_S: Final = 0.05
BUSY_WRITES: Final = 4
#: Seconds without lingering after a wait that was of no use.
REST_S: Final = 1.0
#: Number of checks per wait for whether enough events have accumulated, and the maximum seconds between them.
LOOKS: Final = 4
LOOK_S_MAX: Final = 1.0
ENOUGH_EVENTS: Final = 2048


class LingerTimer:
    """The timer of one route. Use it in the node's event loop.

    :param linger: the route's `linger`
    :param pending: returns the number of pending events
    :param last_seq: returns the number of the last event
    :param is_awaited: returns whether a caller is waiting for one of them
    :param release: flushes them
    """

    def __init__(
        self,
        scope: Scope,
        linger: str | None,
        pending: Callable[[], int],
        last_seq: Callable[[], int],
        is_awaited: Callable[[], bool],
        release: Callable[[], None],
    ) -> None:
        self._scope = scope
        self._linger_s = 0.0 if linger is None else to_seconds(linger, "linger")
        self._pending = pending
        self._last_seq = last_seq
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

    @property
    def is_busy(self) -> bool:
        """Whether events linger only because the route is busy."""
        return self._timer is not None and not self._linger_s

    def arrived(self) -> None:
        """Record that an event has come to the empty queue."""
        if self._timer is not None:
            return
        now = self._scope.loop.time()
        self._quick_writes = self._quick_writes + 1 if now - self._released_at < BUSY_S else 0
        is_busy = self._quick_writes >= BUSY_WRITES and now >= self._rests_until
        if (self._linger_s or is_busy) and not self._is_awaited():
            self._look(now + (self._linger_s or LINGER_S), self._last_seq())
        else:
            self._end()

    def expedite(self) -> None:
        """Flush now, because a caller is waiting for the events."""
        if self._timer is not None:
            self._timer.cancel()
            self._rest()
            self._end()

    def _look(self, until: float, first_seq: int) -> None:
        pending = self._pending()
        left_s = until - self._scope.loop.time()
        look_s = min((self._linger_s or LINGER_S) / LOOKS, LOOK_S_MAX)
        if pending >= ENOUGH_EVENTS:
            self._end()
        elif left_s > look_s / 2:
            self._timer = self._scope.call_later(min(left_s, look_s), lambda: self._look(until, first_seq))
        else:
            if self._last_seq() == first_seq:
                self._rest()
            self._end()

    def _rest(self) -> None:
        self._rests_until = self._scope.loop.time() + REST_S

    def _end(self) -> None:
        self._timer = None
        self._released_at = self._scope.loop.time()
        self._release()
