"""`CommitInterval`: the minimum time between two checkpoints of a task.

The first result after a quiet period is committed at once. Results that follow within the interval share a
checkpoint. The interval grows with what a round of checkpoints costs the node: the partitions of the consumer
that are committing, and the producers that have changed in an offset.

This module uses no network and no clock.
"""

from typing import Final

__all__ = ("CommitInterval",)

#: Seconds that each further partition adds, if it has committed within `ACTIVE_S`.
PARTITION_S: Final = 0.06
ACTIVE_S: Final = 1.5
#: The bytes of offsets that a task may write in a second, and the most that this adds.
OFFSET_BYTES_PER_S: Final = 32 * 1024
OFFSET_S_MAX: Final = 0.5
#: An offset up to this size adds nothing.
FREE_BYTES: Final = 2048
ADDED_S_MAX: Final = 0.98


class CommitInterval:
    """Shared by the tasks of one consumer on one node."""

    def __init__(self) -> None:
        self._committed_at: dict[str, float] = {}

    def added_s(self, task: str, now_s: float, offset_bytes: int) -> float:
        """Record a checkpoint of a task. Return the seconds that are added to its shortest interval."""
        self._committed_at[task] = now_s
        others = sum(now_s - at_s < ACTIVE_S for at_s in self._committed_at.values()) - 1
        offset_s = min(max(0, offset_bytes - FREE_BYTES) / OFFSET_BYTES_PER_S, OFFSET_S_MAX)
        return min(others * PARTITION_S + offset_s, ADDED_S_MAX)
