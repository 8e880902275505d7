"""Failure detection and keepalive timing for the peer of a link.

Any packet from the peer proves that it is alive. A "call" is a keepalive probe: a ping or a handshake. Probes
back off the longer the link is idle or the peer is offline.
"""

from typing import Final

__all__ = ("CALL_INTERVALS_MAX", "SILENT_INTERVALS", "Liveness")

#: The intervals of silence before a probe: directly after traffic, and at most.
CALL_INTERVALS: Final = 10
CALL_INTERVALS_MAX: Final = 60
#: The intervals of silence after traffic until the peer counts as offline. A channel with this much lag
#: counts as lagging.
SILENT_INTERVALS: Final = 30


class Liveness:
    """The keepalive timers of one end. All times are monotonic."""

    def __init__(self, interval_ms: int) -> None:
        self._interval_ms = interval_ms
        self._heard_ms: int | None = None
        #: when a segment was last sent or received
        self._active_ms = 0
        #: the time of the first unanswered probe, and of the last probe
        self._unanswered_ms: int | None = None
        self.called_ms: int | None = None

    def heard(self, now_ms: int) -> None:
        """Record that a packet arrived from the peer."""
        self._heard_ms = now_ms
        self._unanswered_ms = None

    def active(self, now_ms: int) -> None:
        """Record that a segment was sent or received."""
        self._active_ms = now_ms

    def called(self, now_ms: int) -> None:
        """Record that a probe was sent."""
        self.called_ms = now_ms
        if self._unanswered_ms is None:
            self._unanswered_ms = now_ms

    def is_overdue(self, now_ms: int, response_timeout_ms: int) -> bool:
        """Return whether the response to a probe should have arrived by now."""
        return self._unanswered_ms is not None and now_ms >= self._unanswered_ms + response_timeout_ms

    def offline_ms(self, response_timeout_ms: int) -> int | None:
        """Return the time from which the peer counts as offline, or None if no probe is unanswered.

        :param response_timeout_ms: how long a response may take on this connection
        """
        if self._unanswered_ms is None:
            return None
        intervals = SILENT_INTERVALS - CALL_INTERVALS
        return self._unanswered_ms + max(intervals * self._interval_ms, 2 * response_timeout_ms)

    def is_present(self, now_ms: int, response_timeout_ms: int) -> bool:
        """Return whether the peer has been heard from, and has not timed out since."""
        offline_ms = self.offline_ms(response_timeout_ms)
        return self._heard_ms is not None and (offline_ms is None or now_ms < offline_ms)

    def due_ms(self, wanted_ms: int | None, response_timeout_ms: int) -> int:
        """Return when the next probe is due.

        :param wanted_ms: the time from which this end needs a response, or None if it needs none
        """
        interval_ms = self._interval_ms
        longest_ms = CALL_INTERVALS_MAX * interval_ms
        if self.called_ms is None:
            return 0
        if self._unanswered_ms is not None or self._heard_ms is None:
            silent_ms = self.called_ms - (self._unanswered_ms or 0)
            return self.called_ms + min(max(silent_ms // 4, interval_ms), longest_ms)
        idle_ms = self._heard_ms - self._active_ms
        due_ms = self._heard_ms + min(max(idle_ms // 2, CALL_INTERVALS * interval_ms), longest_ms)
        return (
            due_ms if wanted_ms is None else min(due_ms, max(wanted_ms, self.called_ms + response_timeout_ms))
        )
