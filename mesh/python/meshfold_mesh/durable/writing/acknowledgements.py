"""Tracks how far readers, links and consumer partitions have acknowledged the events of one producer."""

from typing import Final

from meshfold_core.bounded_dict import BoundedDict
from meshfold_mesh.protocol.acknowledgements import AcknowledgingPartitions

__all__ = ("Acknowledgements",)

#: Beyond this many consumers, the one that has been silent longest is evicted.
CONSUMERS_MAX: Final = 32


class Acknowledgements:
    """The acknowledgements of one route."""

    def __init__(self) -> None:
        #: the highest event number that has reached each level
        self.levels = {"processed": 0, "replicated": 0}
        #: The highest acknowledged number of each partition, by consumer name and number of partitions.
        self._marks: BoundedDict[tuple[str, int], dict[int, int]] = BoundedDict(CONSUMERS_MAX)

    def add(self, level: str, seq: int, partitions: AcknowledgingPartitions | None) -> None:
        """Record that the events up to a number have reached a level, perhaps only in some partitions."""
        if partitions is not None:
            seq = self._add_partitions(partitions, seq)
        for reached in (level, "processed"):
            self.levels[reached] = max(self.levels[reached], seq)

    def _add_partitions(self, partitions: AcknowledgingPartitions, seq: int) -> int:
        """Return up to which number their consumer has the events."""
        consumer = partitions.consumer, partitions.total
        marks = self._marks[consumer] = self._marks.pop(consumer, {})
        for number in partitions.numbers:
            marks[number] = max(marks.get(number, 0), seq)
        return min(marks.get(number, 0) for number in range(partitions.total))
