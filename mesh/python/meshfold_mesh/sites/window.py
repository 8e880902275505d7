"""`LinkCongestionWindow`: how many bytes may be on their way, from what the line has delivered lately.

It is what was acknowledged during one round trip and a little more. So it grows while the line has room, and
on a full line only that little more waits in the queues of the path, ahead of the next urgent message.
"""

from __future__ import annotations

from collections import deque
from typing import Final

__all__ = ("WINDOW_BYTES_MAX", "LinkCongestionWindow")

WINDOW_BYTES_MIN: Final = 8 * 1024
WINDOW_BYTES_MAX: Final = 2 * 1024 * 1024
#: A segment is a quarter of the window, and at most so large.
SEGMENT_BYTES_MAX: Final = 32 * 1024
#: The time that bytes may wait in the queues of the path, or a quarter of a round trip if that is more.
QUEUE_MS: Final = 250
#: Assumed until a round trip is measured.
FIRST_ROUND_TRIP_MS: Final = 1000


class LinkCongestionWindow:
    """The rate and the round trip of one direction. Times are those of a monotonic clock."""

    def __init__(self) -> None:
        self._round_trip_ms: int | None = None
        #: (time, bytes) of the latest acknowledgements, and their sum
        self._delivered: deque[tuple[int, int]] = deque()
        self._delivered_bytes = 0

    @property
    def round_trip_ms(self) -> int:
        """The time until a segment is acknowledged, if it waits in no queue."""
        return FIRST_ROUND_TRIP_MS if self._round_trip_ms is None else self._round_trip_ms

    def measured(self, round_trip_ms: int, *, alone: bool) -> None:
        """Take the round trip of a segment.

        Only one that was alone on the line can show that the path has become longer.
        """
        known_ms = self._round_trip_ms
        if known_ms is not None:
            round_trip_ms = min(round_trip_ms, 2 * known_ms + 10 if alone else known_ms)
        self._round_trip_ms = round_trip_ms

    def delivered(self, size_bytes: int, now_ms: int) -> None:
        """Record that so many bytes were acknowledged."""
        self._delivered.append((now_ms, size_bytes))
        self._delivered_bytes += size_bytes
        self._forget(now_ms)

    def _forget(self, now_ms: int) -> None:
        since_ms = now_ms - self.round_trip_ms - max(QUEUE_MS, self.round_trip_ms // 4)
        while self._delivered and self._delivered[0][0] < since_ms:
            self._delivered_bytes -= self._delivered.popleft()[1]

    def size_bytes(self, now_ms: int) -> int:
        """Return how many bytes may be unacknowledged."""
        self._forget(now_ms)
        return min(max(self._delivered_bytes, WINDOW_BYTES_MIN), WINDOW_BYTES_MAX)

    def segment_bytes(self, now_ms: int) -> int:
        """Return how large a segment should be."""
        return min(self.size_bytes(now_ms) // 4, SEGMENT_BYTES_MAX)
