"""Tracks the calls of `reached` that are waiting on one durable route.

Invariant: each call completes exactly once, no later than its deadline. All calls share one timer, because a
timer per call would slow down single events.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import MeshfoldError, TransportTimeout
from meshfold_mesh.live.base import Level

__all__ = ("Waiter", "Waiters")


@dataclass(slots=True)
class Waiter:
    """A call of `reached`."""

    level: Level
    #: the last event, and its row as soon as it is encrypted
    seq: int
    row: int | None
    done: asyncio.Future[None]
    timeout_s: float | None
    #: by the clock of the event loop
    deadline: float


class Waiters:
    """Use it in the node's event loop.

    :param has_reached: whether the events of a waiter have come far enough;
        raises the error that it is to get
    :param late: returns the error for a level that was not reached in time
    """

    def __init__(
        self,
        scope: Scope,
        has_reached: Callable[[Waiter], bool],
        late: Callable[[Level, float | None], TransportTimeout],
    ) -> None:
        self._scope = scope
        self._loop = scope.loop
        self._has_reached = has_reached
        self._late = late
        self._waiters: list[Waiter] = []
        #: fires no later than the first deadline of the waiters
        self._timer: asyncio.TimerHandle | None = None
        #: when it fires. With uvloop, a timer that is due at once has no `when`
        self._timer_at = math.inf

    def add(self, level: Level, seq: int, timeout_s: float | None) -> asyncio.Future[None]:
        """Return a future that is done when the events up to a number have reached a level."""
        deadline = math.inf if timeout_s is None else self._loop.time() + timeout_s
        waiter = Waiter(level, seq, None, self._loop.create_future(), timeout_s, deadline)
        if not self._answer(waiter):
            self._waiters.append(waiter)
            self._time_out_at(deadline)
        return waiter.done

    def has(self, level: Level, seq: int) -> bool:
        """Return whether one waits for a level, and for no event after a number."""
        return any(waiter.level == level and waiter.seq <= seq for waiter in self._waiters)

    def answer(self) -> None:
        """Complete the waiters whose events have reached their level, or never will."""
        if self._waiters:
            self._waiters = [waiter for waiter in self._waiters if not self._answer(waiter)]

    def _answer(self, waiter: Waiter) -> bool:
        """Give a waiter its result or error. Return False if it has to wait on."""
        if not waiter.done.done():
            try:
                if not self._has_reached(waiter):
                    return False
                waiter.done.set_result(None)
            except MeshfoldError as error:
                waiter.done.set_exception(error)
        return True

    def _time_out_at(self, deadline: float) -> None:
        if deadline < self._timer_at:
            self._timer_at = deadline
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._scope.call_at(deadline, self._time_out)

    def _time_out(self) -> None:
        self._timer = None
        self._timer_at = math.inf
        now = self._loop.time()
        for waiter in self._waiters:
            if waiter.deadline <= now and not self._answer(waiter):
                waiter.done.set_exception(self._late(waiter.level, waiter.timeout_s))
        self.answer()
        self._time_out_at(min((waiter.deadline for waiter in self._waiters), default=math.inf))

    def close(self) -> None:
        """Stop the timer."""
        if self._timer is not None:
            self._timer.cancel()
