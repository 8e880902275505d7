"""`Liveness`: whether the other end is there, and when to call it. Any packet of it proves that it is.

The longer a link is idle, or the other end away, the rarer the calls.
"""

from __future__ import annotations

from typing import Final

__all__ = ("CALL_INTERVALS_MAX", "SILENT_INTERVALS", "Liveness")

#: Intervals of silence before a call: after traffic, and at most.
CALL_INTERVALS: Final = 10
CALL_INTERVALS_MAX: Final = 60
#: Intervals of silence after traffic, after which the other end is away.
#: A channel that lags by as much is behind.
SILENT_INTERVALS: Final = 30


class Liveness:
    """The timers of one end. Times are those of a monotonic clock."""

    def __init__(self, interval_ms: int) -> None:
        self._interval_ms = interval_ms
        self._heard_ms: int | None = None
        #: when a segment last left or arrived
        self._active_ms = 0
        #: the first call since the other end was heard, and the last call
        self._unanswered_ms: int | None = None
        self.called_ms: int | None = None

    def heard(self, now_ms: int) -> None:
        """Record a packet of the other end."""
        self._heard_ms = now_ms
        self._unanswered_ms = None

    def active(self, now_ms: int) -> None:
        """Record a segment."""
        self._active_ms = now_ms

    def called(self, now_ms: int) -> None:
        """Record a call."""
        self.called_ms = now_ms
        if self._unanswered_ms is None:
            self._unanswered_ms = now_ms

    def offline_ms(self, response_timeout_ms: int) -> int | None:
        """Return from when on the other end counts as away; None if no call is unanswered.

        :param response_timeout_ms: the time that an answer may take on this line
        """
        if self._unanswered_ms is None:
            return None
        intervals = SILENT_INTERVALS - CALL_INTERVALS
        return self._unanswered_ms + max(intervals * self._interval_ms, 2 * response_timeout_ms)

    def is_present(self, now_ms: int, response_timeout_ms: int) -> bool:
        """Return whether the other end was heard, and has not failed to answer since."""
        offline_ms = self.offline_ms(response_timeout_ms)
        return self._heard_ms is not None and (offline_ms is None or now_ms < offline_ms)

    def due_ms(self, wanted_ms: int | None, response_timeout_ms: int) -> int:
        """Return when the next call is due.

        :param wanted_ms: from when on this end needs an answer, if it does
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
