"""`Deadlines`: one timer for many waits, most of which end in time."""

import asyncio
import math
from collections.abc import Callable, Iterator

from meshfold_core.concurrency.scope import Scope

__all__ = ("Deadlines",)


class Deadlines[T]:
    """Items that each have a deadline, by the clock of the event loop. Use it in that loop.

    :param expire: called with an item at its deadline, after it was removed
    """

    def __init__(self, scope: Scope, expire: Callable[[T], object]) -> None:
        self._scope = scope
        self._expire = expire
        self._items: dict[T, float] = {}
        #: fires no later than the first deadline
        self._timer: asyncio.TimerHandle | None = None
        #: when it fires. With uvloop, a timer that is due at once has no `when`
        self._timer_s = math.inf

    def __iter__(self) -> Iterator[T]:
        return iter(list(self._items))

    def __len__(self) -> int:
        return len(self._items)

    def add(self, item: T, deadline_s: float) -> None:
        """Add an item."""
        self._items[item] = deadline_s
        if deadline_s < self._timer_s:
            self._set_timer(deadline_s)

    def discard(self, item: T) -> None:
        """Remove an item, if it is there."""
        self._items.pop(item, None)

    def _set_timer(self, at_s: float) -> None:
        self.stop()
        if at_s < math.inf:
            self._timer_s = at_s
            self._timer = self._scope.call_at(at_s, self._on_timer)

    def _on_timer(self) -> None:
        now_s = max(self._scope.loop.time(), self._timer_s)
        for item in [item for item, deadline_s in self._items.items() if deadline_s <= now_s]:
            if self._items.pop(item, None) is not None:
                self._expire(item)
        self._set_timer(min(self._items.values(), default=math.inf))

    def stop(self) -> None:
        """Cancel the timer."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self._timer_s = math.inf
