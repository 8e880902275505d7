"""Decides when the next frame of a route is due.

A single event is sent immediately. Further events are batched for a short window while that frame is in
flight. As long as events are published one at a time in the node's event loop, each is sent before `publish`
returns. Otherwise the publisher first finishes its iteration of the loop, so that a burst becomes one frame.

Invariant: there is at most one timer, and no frame is due while it runs.
"""

import asyncio
from collections.abc import Callable

from meshfold_core.concurrency.scope import Scope

__all__ = ("BATCH_WINDOW_S", "Pacer")

#: Seconds after a frame during which events are batched.
BATCH_WINDOW_S = 0.001


class Pacer:
    """The timer of one outgoing bridge. Use it in the node's event loop.

    :param pump: sends the frames that are due
    :param pending: returns the number of events that wait
    :param sends_in_publish: whether `pump` may run inside a call of `publish`
    """

    def __init__(
        self, scope: Scope, pump: Callable[[], None], pending: Callable[[], int], *, sends_in_publish: bool
    ) -> None:
        self._scope = scope
        self._pump = pump
        self._pending = pending
        self._sends_in_publish = sends_in_publish
        self._timer: asyncio.Handle | None = None
        #: no frame is sent before this time of the event loop
        self._next_s = 0.0
        #: Whether the last frame contained a single event.
        self.alone = False

    def event_arrived(self) -> None:
        """Send a new event: immediately if it is probably not part of a burst, or else in the next loop
        iteration.
        """
        if self.alone and self._sends_in_publish and self._timer is None:
            self._pump()
            self._timer = self._timer or self._scope.call_soon(self._send_burst)
        else:
            self._scope.call_soon(self._pump)

    def send_at(self, at_s: float) -> None:
        """Send at a time of the event loop. Call it only while a frame is due."""
        self._timer = self._scope.call_at(at_s, self._on_timer)

    def is_due(self, now_s: float, *, congested: bool) -> bool:
        """Whether a frame may be sent now. If not, `pump` is called later."""
        if self._timer is not None:
            return False
        if now_s < self._next_s or congested:
            self.send_at(max(self._next_s, now_s + BATCH_WINDOW_S / 2))
            return False
        return True

    def collect_until(self, at_s: float) -> None:
        """Batch events until the given event loop time."""
        self._next_s = at_s

    def _send_burst(self) -> None:
        """Send the rest of a burst whose first event was sent on its own."""
        self._timer = None
        if self._pending():
            self._on_timer()
            self.alone = False

    def _on_timer(self) -> None:
        self._timer = None
        self._next_s = 0.0
        self._pump()
