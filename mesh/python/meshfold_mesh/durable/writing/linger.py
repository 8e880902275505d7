"""Batches the events of a durable route in memory, so that they share a frame, a disk write and an entry.

Events wait for the route's `linger`. Without one, an event is sent at once, unless the route is busy. It is
then sent one interval after the last entry.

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

__all__ = ("PROMPT_INTERVAL_S", "LingerTimer")

#: Seconds between the entries of a busy route, and of one with write requests or the results of a pipeline.
INTERVAL_S: Final = 0.25
PROMPT_INTERVAL_S: Final = 0.05
#: A route is busy after this many consecutive writes that each followed the previous one within its interval.
BUSY_WRITES: Final = 4
#: Seconds without lingering after a wait that was of no use. They double with each further one.
REST_S: Final = 1.0
REST_S_MAX: Final = 8.0
#: Number of checks per wait for whether enough events have accumulated, and the maximum seconds between them.
#: A busy route is not checked after a wait with few events, because waking up costs more than they do.
LOOKS: Final = 4
LOOK_S_MAX: Final = 1.0
FEW_EVENTS: Final = 32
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
        #: Any thread may set it.
        self.interval_s = INTERVAL_S
        self._pending = pending
        self._last_seq = last_seq
        self._is_awaited = is_awaited
        self._release = release
        self._timer: asyncio.TimerHandle | None = None
        #: by the clock of the event loop
        self._released_at = self._rests_until = -math.inf
        self._rest_s = REST_S
        self._quick_writes = 0
        #: the first event of the current wait, and the number of events in the last one
        self._first_seq = 0
        self._batched = FEW_EVENTS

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
        due = self._released_at + self.interval_s
        self._quick_writes = self._quick_writes + 1 if now < due else 0
        is_busy = self._quick_writes >= BUSY_WRITES and now >= self._rests_until
        if not (self._linger_s or is_busy) or self._is_awaited():
            self._end()
        else:
            self._first_seq = self._last_seq()
            self._look(now + self._linger_s if self._linger_s else due)

    def expedite(self) -> None:
        """Flush now, because a caller is waiting for the events."""
        if self._timer is not None:
            self._timer.cancel()
            self._rests_until = self._scope.loop.time() + REST_S
            self._end()

    def _look(self, until: float) -> None:
        left_s = until - self._scope.loop.time()
        look_s = min((self._linger_s or self.interval_s) / LOOKS, LOOK_S_MAX)
        if self._pending() >= ENOUGH_EVENTS:
            self._expire()
        elif left_s > 1.5 * look_s and (self._linger_s or self._batched >= FEW_EVENTS):
            self._timer = self._scope.call_later(look_s, lambda: self._look(until))
        else:
            self._timer = self._scope.call_later(left_s, self._expire)

    def _expire(self) -> None:
        self._batched = self._last_seq() - self._first_seq + 1
        if self._batched > 1:
            self._rest_s = REST_S
        else:
            self._rests_until = self._scope.loop.time() + self._rest_s
            self._rest_s = min(2 * self._rest_s, REST_S_MAX)
        self._end()

    def _end(self) -> None:
        self._timer = None
        self._released_at = self._scope.loop.time()
        self._release()
