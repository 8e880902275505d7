"""`PeerClock`: what the monotonic clock of the other end shows at least.

A reading is older than its arrival, by however long the relay has held it.
So a deadline that is converted with it can only be early.
"""

from __future__ import annotations

from collections import deque
from typing import Final

__all__ = ("PeerClock",)

#: Readings of which the least delayed one counts.
READINGS_MAX: Final = 3
#: The other clock may lose a millisecond in so many.
DRIFT: Final = 5000
#: A reading that is so much lower than expected was held back,
#: or the other machine has slept and its clock has stood still.
SURPRISE_MS: Final = 2000


class PeerClock:
    """The last readings of the other end's clock."""

    def __init__(self) -> None:
        #: (our time of arrival, their time)
        self._readings: deque[tuple[int, int]] = deque(maxlen=READINGS_MAX)
        self._is_surprised = False

    @property
    def read_ms(self) -> int | None:
        """When the last reading arrived; None if another one is needed now."""
        return self._readings[-1][0] if self._readings and not self._is_surprised else None

    def take(self, theirs_ms: int, now_ms: int) -> None:
        """Record a reading that has just arrived."""
        expected_ms = self.at(now_ms)
        self._is_surprised = expected_ms is not None and theirs_ms < expected_ms - SURPRISE_MS
        if self._is_surprised:
            self._readings.clear()
        self._readings.append((now_ms, theirs_ms))

    def at(self, ours_ms: int) -> int | None:
        """Return a time that their clock has reached when ours shows `ours_ms`; None without a reading."""
        bounds = (
            theirs_ms + (ours_ms - arrived_ms) * (DRIFT - 1) // DRIFT
            for arrived_ms, theirs_ms in self._readings
        )
        return max(bounds, default=None)
