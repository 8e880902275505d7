"""`Withdrawals`: counts the withdrawals of readings that a node has published or read, by their authors.

Readers count too, because a stolen node would not report its own.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Any, Final

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.model.event import Event
from meshfold_core.model.registry import Taint

__all__ = ("Withdrawals",)

#: The authors that a report lists, and the producer runs whose last withdrawal is remembered.
AUTHORS_MAX: Final = 256
RUNS_MAX: Final = 4096


class Withdrawals:
    """Each event counts once, however many readers of the node get it."""

    def __init__(self) -> None:
        self._counts = Counter[str]()
        self._last_seqs = BoundedDict[tuple[str, bytes, bytes], int](RUNS_MAX)

    def record(self, author: str, events: Iterable[Event[Any]]) -> None:
        """Count those of the next events of a node that withdraw a reading."""
        for event in events:
            run = event.route.address, event.producer, event.incarnation
            is_new = event.withdrawn and event.seq > self._last_seqs.get(run, 0)
            if is_new and not (event.operator and Taint.STATE_RECOMPUTED in event.taints):
                self._last_seqs[run] = event.seq
                self._counts[author] += 1

    def counts(self) -> dict[str, int]:
        """Return the counts of the authors with the most."""
        return dict(self._counts.most_common(AUTHORS_MAX))
