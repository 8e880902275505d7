"""`ReportSchedule`: when one writer reports its clock. Times are seconds of a monotonic clock.

Invariant: for any delay, a report that is at least that delay and the maximum age after an event is due
within twice the delay, 7 s, `linger` and that age.
"""

import math
from collections import deque
from typing import Final

__all__ = ("INTERVAL_S_MAX", "QUIET_S", "ReportSchedule")

#: Seconds from an event to the first report.
QUIET_S: Final = 6.0
#: The intervals double up to this, which is below the default of `idle`.
INTERVAL_S_MAX: Final = 180.0
#: Long intervals grow only by this share of the silence, because a pipeline may delay a report by an eighth.
GROWTH: Final = 3 / 4
#: Events within this many seconds count as one, and within more if the age would need too many entries.
PRECISION_S: Final = 0.5
ENTRIES_MAX: Final = 16_384
#: A report follows a batch if it is due within this many seconds, so that both share a write and an entry.
EARLY_S: Final = 1.0
#: It waits this long for a batch, if the last one with its own times was at most `BUSY_S` earlier.
LATE_S: Final = 0.5
BUSY_S: Final = 3.5


class ReportSchedule:
    """It begins as after an event."""

    def __init__(self, now_s: float, linger_s: float = 0.0, interval_s_max: float = INTERVAL_S_MAX) -> None:
        self._linger_s = linger_s
        self._interval_s_max = interval_s_max
        #: when each event with its own time reaches the maximum age, unless a report has passed that
        self._unreported: deque[float] = deque(maxlen=ENTRIES_MAX)
        #: when the silence began that the reports show
        self.quiet_since_s = now_s
        self._next_s = now_s + QUIET_S
        self._busy_until_s = -math.inf

    @property
    def due_s(self) -> float:
        """When the next report is due."""
        due_s = min(self._next_s, self._unreported[0] + QUIET_S) if self._unreported else self._next_s
        return due_s + LATE_S if due_s <= self._busy_until_s else due_s

    def record_stamped(self, now_s: float) -> None:
        """Record events that have the time of the clock, and therefore take the place of a report."""
        self.quiet_since_s = now_s
        self._next_s = now_s + QUIET_S

    def record_timed(self, now_s: float, age_s: float) -> None:
        """Record events with their own times."""
        self._busy_until_s = now_s + BUSY_S
        precision_s = max(PRECISION_S, 2 * age_s / ENTRIES_MAX)
        if not self._unreported or now_s + age_s >= self._unreported[-1] + precision_s:
            self._unreported.append(now_s + age_s)

    def record_report(self, time_s: float) -> bool:
        """Record a report of this time. Return whether it is the first to pass an event with its own time."""
        passes_event = False
        while self._unreported and self._unreported[0] <= time_s:
            self.quiet_since_s = self._unreported.popleft()
            passes_event = True
        quiet_s = time_s - self.quiet_since_s
        interval_s = min(quiet_s, GROWTH * quiet_s + QUIET_S, self._interval_s_max)
        self._next_s = time_s + max(QUIET_S, interval_s, self._linger_s)
        return passes_event
