"""Tracks the calls of `reached` that are waiting on one durable route.

Invariant: each call completes exactly once, no later than its deadline. All calls share one timer, because a
timer per call would slow down single events.
"""

import asyncio
import math
from collections.abc import Callable

import msgspec

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import MeshfoldError, TransportTimeout
from meshfold_mesh.base.deadlines import Deadlines
from meshfold_mesh.live.base import Level

__all__ = ("Waiter", "Waiters")


class Waiter(msgspec.Struct, eq=False):
    """A call of `reached`."""

    level: Level
    #: the last event, and its row as soon as it is encrypted
    seq: int
    row: int | None = None
    timeout_s: float | None = None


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
        self._loop = scope.loop
        self._has_reached = has_reached
        self._late = late
        self._waiting = Deadlines[tuple[Waiter, asyncio.Future[None]]](scope, self._time_out)

    def add(self, level: Level, seq: int, timeout_s: float | None) -> asyncio.Future[None]:
        """Return a future that is done when the events up to a number have reached a level."""
        call = Waiter(level, seq, timeout_s=timeout_s), self._loop.create_future()
        if not self._answer(*call):
            self._waiting.add(call, math.inf if timeout_s is None else self._loop.time() + timeout_s)
        return call[1]

    def has(self, level: Level, seq: int) -> bool:
        """Return whether one waits for a level, and for no event after a number."""
        return any(waiter.level == level and waiter.seq <= seq for waiter, _ in self._waiting)

    def answer(self) -> None:
        """Complete the waiters whose events have reached their level, or never will."""
        for call in self._waiting:
            if self._answer(*call):
                self._waiting.discard(call)

    def _answer(self, waiter: Waiter, done: asyncio.Future[None]) -> bool:
        """Give a waiter its result or error. Return False if it has to wait on."""
        if not done.done():
            try:
                if not self._has_reached(waiter):
                    return False
                done.set_result(None)
            except MeshfoldError as error:
                done.set_exception(error)
        return True

    def _time_out(self, call: tuple[Waiter, asyncio.Future[None]]) -> None:
        waiter, done = call
        if not self._answer(waiter, done):
            done.set_exception(self._late(waiter.level, waiter.timeout_s))

    def close(self) -> None:
        """Stop the timer."""
        self._waiting.stop()
