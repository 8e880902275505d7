"""Measures head-of-line blocking: how long recent messages took to arrive, and so delayed later ones."""

import time
from typing import Final

__all__ = ("ArrivalTimes",)

#: The seconds for which a measurement remains relevant.
RECENT_S: Final = 60.0
#: The safety factor for a response's delay. It can queue behind several messages, and part of their transfer
#: time is not measured.
DELAY_FACTOR: Final = 4
#: Shorter transfer times are ignored.
NOTABLE_S: Final = 0.1


class ArrivalTimes:
    """Measures the transfer time of messages that arrive in several reads.

    The longest pause within each message is excluded, so that an outage or a blocked event loop is not
    mistaken for a slow connection.
    """

    def __init__(self) -> None:
        self._began_at = 0.0
        self._part_at = 0.0
        self._pause_s = 0.0
        self._longest_s = 0.0
        self._longest_at = 0.0
        self._heard_at = time.monotonic()

    def on_bytes(self) -> None:
        """Record that bytes have arrived."""
        self._heard_at = time.monotonic()

    @property
    def silent_s(self) -> float:
        """The seconds since bytes last arrived."""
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
        """The seconds for which a response may be queued behind other messages; 0 on a fast connection."""
        recent_s = self._recent_s()
        return DELAY_FACTOR * recent_s if recent_s >= NOTABLE_S else 0.0

    def _recent_s(self) -> float:
        return self._longest_s if time.monotonic() - self._longest_at < RECENT_S else 0.0
