"""Congestion control: limits the bytes in flight based on the recent delivery rate.

The window is the number of bytes acknowledged during one round trip plus a small margin. It grows while the
path has spare capacity. On a saturated path, only the margin is queued ahead of the next urgent message. The
socket cannot tell how much is queued, because the slow part may be behind a proxy or the relay.
"""

from collections import deque
from typing import Final

__all__ = ("WINDOW_BYTES_MAX", "LinkCongestionWindow")

WINDOW_BYTES_MIN: Final = 8 * 1024
WINDOW_BYTES_MAX: Final = 2 * 1024 * 1024
#: A segment is a quarter of the window, up to this size.
SEGMENT_BYTES_MAX: Final = 32 * 1024
#: The target queueing delay, or a quarter of the round trip if that is longer.
QUEUE_MS: Final = 250
#: Assumed until a round trip is measured.
FIRST_ROUND_TRIP_MS: Final = 1000


class LinkCongestionWindow:
    """The delivery rate and round-trip time of one direction. All times are monotonic."""

    def __init__(self) -> None:
        self._round_trip_ms: int | None = None
        #: (time, bytes) of the latest acknowledgements, and their sum
        self._delivered: deque[tuple[int, int]] = deque()
        self._delivered_bytes = 0

    @property
    def round_trip_ms(self) -> int:
        """The round-trip time without queueing delay."""
        return FIRST_ROUND_TRIP_MS if self._round_trip_ms is None else self._round_trip_ms

    def measured(self, round_trip_ms: int, *, alone: bool) -> None:
        """Record the round-trip time of a segment.

        Only a segment that was alone in flight can show that the path has become longer.
        """
        known_ms = self._round_trip_ms
        if known_ms is not None:
            round_trip_ms = min(round_trip_ms, 2 * known_ms + 10 if alone else known_ms)
        self._round_trip_ms = round_trip_ms

    def delivered(self, size_bytes: int, now_ms: int) -> None:
        """Record that `size_bytes` were acknowledged."""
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
