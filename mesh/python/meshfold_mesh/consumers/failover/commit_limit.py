"""`CommitLimit`: how many input events one commit may have, so that the lease outlasts it.

No network, no clock.

A commit is sent and read back on the connection that also renews the lease, so no renewal is answered
meanwhile. Its size does not follow from that of its inputs: an event may become many times its size in
outputs or state.
"""

from __future__ import annotations

import math
from typing import Final

__all__ = ("CommitLimit",)

#: The time that a commit may take beyond the fastest write of the run, in seconds.
TRANSFER_S: Final = 0.5
#: The bytes that the events of a commit may always add.
BYTES_MIN: Final = 4 * 1024
#: While the limit is below so many bytes, a write of `BYTES_MIN` that takes so many seconds longer than the
#: fastest shows a slow connection. That counts for so many writes.
SLOW_BYTES: Final = 48 * 1024
SLOW_S: Final = 0.15
SLOW_WRITES: Final = 16
#: What an event is assumed to add before that is measured,
#: and the factor by which one commit lowers the estimate at most.
FIRST_EVENT_BYTES: Final = 128.0
DECAY_MAX: Final = 4


class CommitLimit:
    """Learns from the writes of one run."""

    def __init__(self) -> None:
        self._fastest_s = math.inf
        self._limit_bytes: float = BYTES_MIN
        self._event_bytes = FIRST_EVENT_BYTES
        #: what the events of the last commit have added, and the rest of its record
        self._added_bytes = 0
        self._other_bytes = 0
        self._slow_writes_left = 0

    @property
    def is_slow(self) -> bool:
        """Whether the connection is slow."""
        return self._slow_writes_left > 0 and self._limit_bytes < SLOW_BYTES

    @property
    def events(self) -> int:
        """The limit for the next commit; at least 1."""
        # On a fast connection, a large state must not reduce the throughput further.
        room_bytes = self._limit_bytes - (self._other_bytes if self.is_slow else 0)
        return max(1, int(max(room_bytes, BYTES_MIN) / self._event_bytes))

    def record_events(self, events: int, added_bytes: int) -> None:
        """Record the outputs and the new state that the events of a commit have caused,
        before it is written.
        """
        self._added_bytes = added_bytes
        if events:
            self._event_bytes = max(added_bytes / events, self._event_bytes / DECAY_MAX, 1.0)

    def record_write(self, size_bytes: int, seconds: float) -> None:
        """Record how long it has taken to store a record and read it back."""
        self._fastest_s = min(self._fastest_s, seconds)
        self._other_bytes = max(0, size_bytes - self._added_bytes)
        target_s = self._fastest_s + TRANSFER_S
        fitting_bytes = size_bytes * target_s / max(seconds, 1e-6)
        # A small record shows only that the throughput is at least so high.
        self._limit_bytes = fitting_bytes if seconds > target_s else max(fitting_bytes, self._limit_bytes)
        was_slow = size_bytes >= BYTES_MIN and seconds > self._fastest_s + SLOW_S
        self._slow_writes_left = SLOW_WRITES if was_slow else max(0, self._slow_writes_left - 1)
