"""Limits the rate of rounds that write a record for each active route, such as saving."""

from typing import Final

__all__ = ("RoundLimiter",)

#: The rounds that may follow each other at once after a quiet period.
BURST: Final = 6
#: The records a second that rounds before their interval may write. One node that waits for such rounds
#: therefore cannot keep the voter busy with the routes of a whole fleet.
EARLY_RECORDS_PER_S: Final = 200


class RoundLimiter:
    """A token bucket that gets one token in each `interval_s`. Times are those of the event loop."""

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._full_at = 0.0
        self._next_at = 0.0

    def allows(self, now_s: float, *, is_awaited: bool = False) -> bool:
        """Return whether a round may begin. One that a node waits for needs no token."""
        return now_s >= self._next_at and (is_awaited or self._has_token(now_s))

    def record(self, now_s: float, records: int) -> None:
        """Record a round. It is free if it has written nothing."""
        if records and self._has_token(now_s):
            self._full_at = max(self._full_at, now_s) + self._interval_s
        self._next_at = now_s + min(self._interval_s, records / EARLY_RECORDS_PER_S)

    def _has_token(self, now_s: float) -> bool:
        return self._full_at - now_s <= (BURST - 1) * self._interval_s
