"""Taps: the sending ends of bridges, which encode the events of a route as batches."""

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from meshfold_core.flow.notes import RemoteReader, TapNote
from meshfold_core.kernel.edge import Edge
from meshfold_native import EdgeCounters

if TYPE_CHECKING:
    from meshfold_native import Batch, GraphBase, Queue

__all__ = ("Tap",)


class Tap(Edge):
    """A bounded queue of events that leave the graph. Created by `graph.links.tap`."""

    def __init__(self, graph: GraphBase, queue: Queue, note: TapNote) -> None:
        super().__init__(graph, queue.edge)
        self._queue = queue
        self._note = note

    @property
    def pending(self) -> int:
        """The number of waiting events."""
        return self._queue.pending

    def drain(self, max_events: int = 4096, max_bytes: int = 65_536) -> Batch | None:
        """Remove waiting events and return them as one encoded batch. None if no event waits.

        A batch contains consecutive events of one incarnation.
        A single event above `max_bytes` gets its own batch.
        """
        return self._queue.drain(max_events, max_bytes)

    def set_credit_callback(self, call: Callable[[], Iterable[RemoteReader]]) -> None:
        """Set the source of information about readers on other nodes.

        `graph.flow.credit()` then includes their credit.

        :param call: returns the readers. May be called from any thread
        """
        self._note.readers = call

    def counters(self) -> EdgeCounters:
        """Return the counters of the tap. All zero after it is closed."""
        return self._queue.counters() or EdgeCounters()
