"""`Lateness`: decides which frames a slow reader skips, so that the broker does not end its connection.

No network, no clock.

A broker holds what a reader has not taken, and disconnects it at 64 MiB. A reader cannot ask how much that
is. It estimates it as the bytes that the producer sent in as much time as a frame is late. Skipped events are
a gap, which is counted as any loss on a link.

Invariants
- It reads only headers, which the broker can forge.
  So it only ever drops frames, which the broker could do itself.
- Skipping goes on for at most `SKIPPING_MS_MAX`. If frames are still late then, a clock was changed, and that
  delay is the usual one.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final

__all__ = ("LARGE_FRAME_BYTES", "Lateness")

#: Smaller frames are neither skipped nor noted.
LARGE_FRAME_BYTES: Final = 64 * 1024
#: Frames are skipped while more than this seems to wait at the broker.
WAITING_BYTES_MAX: Final = 24 * 1024 * 1024
SKIPPING_MS_MAX: Final = 1000
#: A burst that a reader takes within this time loses nothing.
LATE_MS_MIN: Final = 150
#: The usual delay rises by this part of the time that passes, because clocks drift.
DRIFT: Final = 0.001


class Lateness:
    """The large frames of one producer."""

    def __init__(self) -> None:
        #: the shortest time from a frame's timestamp to its arrival, by the clocks of both nodes,
        #: and when that was noted
        self._usual_ms = math.inf
        self._noted_ms = 0
        #: the timestamps and sizes of the last frames, which together have just over `WAITING_BYTES_MAX`
        self._recent: deque[tuple[int, int]] = deque()
        self._recent_bytes = 0
        self._skipping_since_ms: int | None = None
        #: the first number of the last batch, and whether it is skipped. That holds for all its chunks
        self._batch = 0, False

    def skips(self, first_seq: int, sent_ms: int, size_bytes: int, now_ms: int) -> bool:
        """Return whether to skip a frame, by the fields of its header."""
        self._recent.append((sent_ms, size_bytes))
        self._recent_bytes += size_bytes
        while self._recent_bytes - self._recent[0][1] >= WAITING_BYTES_MAX:
            self._recent_bytes -= self._recent.popleft()[1]
        if first_seq != self._batch[0]:
            self._batch = first_seq, self._is_lagging(sent_ms, now_ms)
        return self._batch[1]

    def _is_lagging(self, sent_ms: int, now_ms: int) -> bool:
        delay_ms = now_ms - sent_ms
        self._usual_ms = min(delay_ms, self._usual_ms + DRIFT * (now_ms - self._noted_ms))
        self._noted_ms = now_ms
        span_ms = sent_ms - self._recent[0][0]
        if self._recent_bytes >= WAITING_BYTES_MAX and delay_ms - self._usual_ms > max(span_ms, LATE_MS_MIN):
            if self._skipping_since_ms is None:
                self._skipping_since_ms = now_ms
            if now_ms - self._skipping_since_ms < SKIPPING_MS_MAX:
                return True
            self._usual_ms = delay_ms
        self._skipping_since_ms = None
        return False
