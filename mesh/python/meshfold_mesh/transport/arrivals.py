"""`ArrivalTimes`: how long single messages have lately taken to arrive,
and so have delayed everything behind them.
"""

from __future__ import annotations

import time
from typing import Final

__all__ = ("ArrivalTimes",)

#: Seconds for which a measurement counts.
RECENT_S: Final = 60.0
#: An answer may wait so many times as long: behind several messages,
#: and for the parts of their times that are not measured.
DELAY_FACTOR: Final = 4
#: A shorter time is of no concern.
NOTABLE_S: Final = 0.1


class ArrivalTimes:
    """Measures the messages that arrive in parts.

    The longest pause of each does not count, so an outage or a blocked event loop is not mistaken for a
    slow connection.
    """

    def __init__(self) -> None:
        self._began_at = 0.0
        self._part_at = 0.0
        self._pause_s = 0.0
        self._longest_s = 0.0
        self._longest_at = 0.0
        self._heard_at = time.monotonic()

    def on_bytes(self) -> None:
        """Record that anything has arrived."""
        self._heard_at = time.monotonic()

    @property
    def silent_s(self) -> float:
        """The seconds since then."""
        return time.monotonic() - self._heard_at

    def begin(self) -> None:
        """Record that the first part of a message has arrived."""
        self._began_at = self._part_at = time.monotonic()
        self._pause_s = 0.0

    def on_part(self) -> None:
        """Record that a further part has arrived."""
        now = time.monotonic()
        self._pause_s = max(self._pause_s, now - self._part_at)
        self._part_at = now
        if (taken_s := now - self._began_at - self._pause_s) >= self._recent_s():
            self._longest_s = taken_s
            self._longest_at = now

    @property
    def delay_s(self) -> float:
        """The seconds for which an answer may be queued behind other messages; 0 on a fast connection."""
        recent_s = self._recent_s()
        return DELAY_FACTOR * recent_s if recent_s >= NOTABLE_S else 0.0

    def _recent_s(self) -> float:
        return self._longest_s if time.monotonic() - self._longest_at < RECENT_S else 0.0
