"""An election timeout that adapts to the delays of this machine.

A leader whose process or disk stalls briefly has not failed, and replacing it would only cause churn. Each
voter therefore measures how late its timer fires and how long its disk writes take. Its election timeout is a
multiple of these delays, within the limits of `RaftTiming`.
"""

import heapq
from collections import deque
from typing import Final

from meshfold_consensus.timing import RaftTiming

__all__ = ("AdaptiveTimeout",)

#: The election timeout is this multiple of one tick plus the typical worst delay.
TIMEOUT_FACTOR: Final = 4
#: Delays of the last minute count, except for the two longest ones:
#: a single stall does not predict the next minute.
WINDOW_NS: Final = 60_000_000_000
OUTLIERS: Final = 2
#: How many delays are kept; the oldest are dropped first.
DELAYS_MAX: Final = 1024


class AdaptiveTimeout:
    """The delays of one voter. Times are nanoseconds of the monotonic clock."""

    def __init__(self, timing: RaftTiming) -> None:
        self._timing = timing
        self._delays: deque[tuple[int, int]] = deque()
        #: the longest of them, longest first
        self._worst: list[int] = []

    def record(self, delay_ns: int, now_ns: int) -> None:
        """Record a delay, relative to an idle machine."""
        while self._delays and self._delays[0][0] < now_ns - WINDOW_NS:
            self._evict_oldest()
        # Shorter delays fit into the smallest timeout and change nothing.
        if delay_ns * TIMEOUT_FACTOR > self._timing.election_ns // 4:
            if len(self._delays) == DELAYS_MAX:
                self._evict_oldest()
            self._delays.append((now_ns, delay_ns))
            self._worst = heapq.nlargest(OUTLIERS + 1, (*self._worst, delay_ns))

    def _evict_oldest(self) -> None:
        if self._delays.popleft()[1] in self._worst:
            self._worst = heapq.nlargest(OUTLIERS + 1, (delay_ns for _, delay_ns in self._delays))

    @property
    def election_ticks(self) -> int:
        """The smallest election timeout at the moment, in ticks."""
        usual_ns = self._worst[OUTLIERS] if len(self._worst) > OUTLIERS else 0
        timing = self._timing
        ticks = TIMEOUT_FACTOR * (timing.tick_ns + usual_ns) // timing.tick_ns
        return min(max(ticks, timing.election_ticks), timing.election_ticks_max)
