"""A lower bound for the peer's monotonic clock.

A reading is already stale when it arrives, by however long the relay delayed it. A deadline that is converted
with it can therefore be early, but never late.
"""

from collections import deque
from typing import Final

__all__ = ("PeerClock",)

#: The number of recent readings, of which the least delayed one is used.
READINGS_MAX: Final = 3
#: The peer's clock may lose up to one millisecond in this many.
DRIFT: Final = 5000
#: A reading that is this much lower than expected was delayed, or the peer was suspended and its clock
#: stopped.
SURPRISE_MS: Final = 2000


class PeerClock:
    """The most recent readings of the peer's clock."""

    def __init__(self) -> None:
        #: (local arrival time, peer time)
        self._readings: deque[tuple[int, int]] = deque(maxlen=READINGS_MAX)
        self._is_surprised = False

    @property
    def read_ms(self) -> int | None:
        """When the last reading arrived, or None if a new reading is needed now."""
        return self._readings[-1][0] if self._readings and not self._is_surprised else None

    def take(self, theirs_ms: int, now_ms: int) -> None:
        """Record a reading that has just arrived."""
        expected_ms = self.at(now_ms)
        self._is_surprised = expected_ms is not None and theirs_ms < expected_ms - SURPRISE_MS
        if self._is_surprised:
            self._readings.clear()
        self._readings.append((now_ms, theirs_ms))

    def at(self, ours_ms: int) -> int | None:
        """Return a lower bound for the peer's clock at `ours_ms`, or None without a reading."""
        bounds = (
            theirs_ms + (ours_ms - arrived_ms) * (DRIFT - 1) // DRIFT
            for arrived_ms, theirs_ms in self._readings
        )
        return max(bounds, default=None)
