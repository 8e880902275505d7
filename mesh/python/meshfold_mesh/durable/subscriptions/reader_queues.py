"""Applies backpressure from the queues of observers and streams to a store reader, also on derived routes.

The store can wait, so queues with the default overflow policy keep everything that the reader delivers, and
the reader waits before its next step. No other publisher is blocked, and neither is the node's event loop.
"""

import contextlib
from collections.abc import AsyncGenerator
from typing import Any

from meshfold_core.graph import Graph
from meshfold_core.kernel.queue_note import QueueNote
from meshfold_core.model.route import Route
from meshfold_core.operators.operator import Installed
from meshfold_mesh.base.polling import poll_until
from meshfold_native import notes_downstream, running_turn

__all__ = ("ReaderQueues",)


class ReaderQueues:
    """The queues downstream of one route."""

    def __init__(self, graph: Graph, route: Route[Any]) -> None:
        self._graph = graph
        self.route = route
        #: those with the default overflow rule, as of the last delivery
        self._queues: list[QueueNote] = []

    @contextlib.asynccontextmanager
    async def delivering(self, *, keep: bool = True) -> AsyncGenerator[None]:
        """Push events into the graph inside this block. It ends when the graph has processed them.

        :param keep: whether the queues keep all these events and their results, also beyond their capacity
        """
        graph = self._graph
        notes = (
            note.queue if isinstance(note, Installed) else note
            for note in notes_downstream(graph, self.route)
        )
        self._queues = [note for note in notes if isinstance(note, QueueNote) and note.overflow is None]
        keeping = self._queues if keep else []
        for queue in keeping:
            queue.keep_arrivals(True)
        try:
            yield
            # If another thread is running a turn, it also processes these events.
            if (turn := running_turn(graph)) is not None:
                await poll_until(lambda: running_turn(graph) != turn)
        finally:
            for queue in keeping:
                queue.keep_arrivals(False)

    def full(self) -> list[QueueNote]:
        """Return the queues that keep as many events as their capacity, or more."""
        return [queue for queue in self._queues if queue.levels().kept >= queue.capacity and not queue.closed]
