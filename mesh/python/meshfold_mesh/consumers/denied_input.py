"""`DeniedInput`: tells the events that a task may not decrypt from those that it has lost."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from meshfold_core.model.route import Route
from meshfold_mesh.consumers.gap_records import GapRecords
from meshfold_mesh.consumers.runner import RunContext

__all__ = ("DeniedInput",)


class DeniedInput:
    """The account of one run.

    :param unreadable: returns the events that the reader of the task has passed without their keys
    """

    def __init__(
        self, context: RunContext, inputs: Sequence[Route[Any]], unreadable: Callable[[], int]
    ) -> None:
        self._context = context
        self._inputs = inputs
        self._unreadable = unreadable
        self._recorded = 0

    def record(self, records: GapRecords, counters: Mapping[str, int]) -> None:
        """Before a checkpoint, record the new ones if the voters have refused their keys."""
        total = self._unreadable()
        # A new reader counts from 0.
        events = total - self._recorded if total >= self._recorded else total
        self._recorded = total
        if events and (routes := self._context.log.earlier_keys.refused(self._inputs)):
            now_ns = self._context.me.clock.now_ms() * 10**6
            records.add_denied(routes, min(events, records.missed(counters)), now_ns)
