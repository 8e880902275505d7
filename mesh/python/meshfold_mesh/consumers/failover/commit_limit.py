"""Limits the number of input events per commit, so that a commit finishes within the lease, and fits.

A commit is sent and read back on the connection that also renews the lease, so no renewal completes in the
meantime. The size of a commit cannot be derived from its inputs, because an event can produce many times its
size in outputs or state. This module uses no network and no clock.
"""

import math
from typing import Final

__all__ = ("CommitLimit",)

#: The time that a commit may take beyond the fastest write of the run, in seconds.
TRANSFER_S: Final = 0.5
#: The bytes that the events of a commit may always add.
BYTES_MIN: Final = 4 * 1024
#: While the limit is below this size, the connection is considered slow if a write of `BYTES_MIN` takes this
#: many seconds longer than the fastest write. That verdict lasts for this many writes.
SLOW_BYTES: Final = 48 * 1024
SLOW_S: Final = 0.15
SLOW_WRITES: Final = 16
#: The initial estimate of the bytes that an event adds, and the maximum factor by which one commit lowers the
#: estimate.
FIRST_EVENT_BYTES: Final = 128.0
DECAY_MAX: Final = 4
#: The part of the space below `state_bytes` that the events of one commit may add.
FREE_PART: Final = 0.25


class CommitLimit:
    """Adapts the limit to the writes of one run."""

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

    def events(self, free_bytes: int) -> int:
        """Return the limit for the next commit; at least 1.

        :param free_bytes: by how much the state is below its limit
        """
        # On a fast connection, a large state must not reduce the throughput further.
        room_bytes = self._limit_bytes - (self._other_bytes if self.is_slow else 0)
        room_bytes = min(room_bytes, FREE_PART * free_bytes)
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
        # A small record only gives a lower bound for the throughput.
        self._limit_bytes = fitting_bytes if seconds > target_s else max(fitting_bytes, self._limit_bytes)
        was_slow = size_bytes >= BYTES_MIN and seconds > self._fastest_s + SLOW_S
        self._slow_writes_left = SLOW_WRITES if was_slow else max(0, self._slow_writes_left - 1)
