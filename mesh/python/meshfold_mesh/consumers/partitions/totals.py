"""Avoids double counting of what every partition sees: missed and skipped events, and shared dead letters.

Each partition keeps its own full count, but reports only the amount that exceeds the last reported counts of
all lower-numbered partitions. The sum over the partitions is therefore the highest count, except briefly
after a change.

If the broker filters an input, each partition has a reader of its own, and reports all that it has missed.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from meshfold_mesh.consumers.dead_letters import DeadLetterRecord
from meshfold_mesh.consumers.partitions.keys import Partitioner
from meshfold_mesh.consumers.recent_losses import LOSS_TIMES
from meshfold_mesh.consumers.skipped_corrections import STALE_SINCE
from meshfold_mesh.protocol.route_rows import FlowRow

__all__ = ("SHARED_LETTERS", "SKIPPED_BY_TIME", "ConsumerTotals")

#: The counter with the events in the shared dead letters of a partition.
SHARED_LETTERS: Final = "shared_dead_letters"
#: The part of `skipped` in which a partition counts only the events of its own keys.
SKIPPED_BY_TIME: Final = "skipped_by_time"
_HIDDEN: Final = (SHARED_LETTERS, STALE_SINCE, *LOSS_TIMES.values())
_SEEN_BY_ALL: Final = ("missed", "recovered", "skipped", "invalid")
_MISSED_REASONS: Final = ("link_loss", "expired", "epoch_unknown")


class ConsumerTotals:
    """One task's contribution to the totals of its consumer. An unpartitioned task reports its full counts.

    :param counters_of: returns the last reported counters of another task
    """

    def __init__(
        self, task: str, counters_of: Callable[[str], Mapping[str, int]], partitioner: Partitioner | None
    ) -> None:
        self._lower = [str(number) for number in range(int(task))] if task.isdigit() else []
        self._counters_of = counters_of
        self._has_own_reader = partitioner is not None and bool(partitioner.filtered)

    def _shown_elsewhere(self, counter: str) -> int:
        return max((self._counters_of(task).get(counter, 0) for task in self._lower), default=0)

    def counters(self, counters: Mapping[str, int]) -> dict[str, int]:
        """Return its counters as they are shown."""
        shown = {name: count for name, count in counters.items() if name not in _HIDDEN}
        for name in () if self._has_own_reader else _SEEN_BY_ALL:
            if shown.get(name):
                shown[name] = max(0, shown[name] - self._shown_elsewhere(name))
        if own := shown.pop(SKIPPED_BY_TIME, 0):
            shown["skipped"] = shown.get("skipped", 0) + own
        return shown

    def missed(self, missed: int, recovered: int) -> int:
        """Return the events that it shows as missed and not recovered."""
        shown = self.counters({"missed": missed, "recovered": recovered})
        return max(0, shown["missed"] - shown["recovered"])

    def hidden_letters(self, shared_events: int) -> int:
        """Return how many of the events in its shared dead letters another partition shows."""
        return shared_events and min(shared_events, self._shown_elsewhere(SHARED_LETTERS))

    @property
    def is_first(self) -> bool:
        """Whether it counts what happens in all partitions at the same time."""
        return not self._lower

    def letters(self, letters: Sequence[DeadLetterRecord]) -> int:
        """Return how many of some redriven or discarded letters it counts."""
        return sum(self.is_first or not letter.is_shared for letter in letters)

    def flow(self, rows: list[FlowRow], missed: int) -> list[FlowRow]:
        """Return its accounting, without the missed events if other partitions show them all."""
        if self.is_first or self._has_own_reader or missed > self._shown_elsewhere("missed"):
            return rows
        return [
            replace(
                row,
                offered=row.offered - sum(row.dropped.get(reason, 0) for reason in _MISSED_REASONS),
                dropped={
                    reason: count for reason, count in row.dropped.items() if reason not in _MISSED_REASONS
                },
            )
            for row in rows
        ]
