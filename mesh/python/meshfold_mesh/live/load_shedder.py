"""Load shedding for a slow reader, so that the broker does not disconnect it.

The broker buffers what a reader has not consumed, and disconnects the reader at 64 MiB. The reader cannot
query the size of that buffer, so it estimates it as the bytes that the producer sent during the delay of a
frame. Skipped events form a gap, which is counted like any other link loss. This module uses no network and
no clock.

Invariants:
- Only headers are read, and the broker can forge those. The only action is therefore to drop frames, which
  the broker could do anyway.
- Skipping lasts for at most `SKIPPING_MS_MAX`. If frames are still late after that, a clock has been changed,
  and the current delay becomes the baseline.
"""

import math
from collections import deque
from typing import Final

__all__ = ("LARGE_FRAME_BYTES", "LoadShedder")

#: Smaller frames are neither skipped nor recorded.
LARGE_FRAME_BYTES: Final = 64 * 1024
#: Frames are skipped while the estimated backlog at the broker exceeds this size.
WAITING_BYTES_MAX: Final = 24 * 1024 * 1024
SKIPPING_MS_MAX: Final = 1000
#: A burst that the reader consumes within this time loses nothing.
LATE_MS_MIN: Final = 150
#: The baseline delay rises by this fraction of the elapsed time, because clocks drift.
DRIFT: Final = 0.001


class LoadShedder:
    """Decides which large frames of one producer are skipped."""

    def __init__(self) -> None:
        #: The shortest delay from a frame's timestamp to its arrival, by the clocks of both nodes, and when
        #: it was recorded.
        self._usual_ms = math.inf
        self._noted_ms = 0
        #: the timestamps and sizes of the last frames, which together have just over `WAITING_BYTES_MAX`
        self._recent: deque[tuple[int, int]] = deque()
        self._recent_bytes = 0
        self._skipping_since_ms: int | None = None
        #: The first sequence number of the last batch, and whether it is skipped. The decision applies to all
        #: of its chunks.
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
