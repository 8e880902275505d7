"""Queue occupancy, which sources that support backpressure, such as a durable log, use to pace themselves."""

import weakref
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Literal, NamedTuple

from meshfold_core.kernel.dispatcher import Dispatcher
from meshfold_core.kernel.edge import EdgeNote
from meshfold_core.model.registry import Overflow
from meshfold_native import keep_arrivals, queue_levels

if TYPE_CHECKING:
    from meshfold_native import GraphBase

__all__ = ("EdgeQueueNote", "QueueLevels", "QueueNote")


class QueueLevels(NamedTuple):
    """The occupancy of a queue.

    :param taken: the number of events that the reader has dequeued so far
    :param waiting: the number of events in the queue
    :param kept: the number of queued events up to the last one that arrived during `keep_arrivals`
    """

    taken: int
    waiting: int
    kept: int


class QueueNote(EdgeNote, ABC):
    """The queue of a stream or an observer.

    :param overflow: the rule that the user chose. None:
        the default, which drops the oldest event unless that is kept
    """

    def __init__(
        self, name: str, kind: Literal["observer", "stream"], capacity: int, overflow: Overflow | None
    ) -> None:
        self.name = name
        self.kind = kind
        self.capacity = capacity
        self.overflow = overflow
        #: whether the reader has stopped. `levels` refreshes it
        self.closed = False
        #: calls the function of an observer
        self.dispatcher: Dispatcher | None = None

    @abstractmethod
    def levels(self) -> QueueLevels:
        """Return the levels. After the queue was closed, return the last ones."""

    @abstractmethod
    def keep_arrivals(self, on: bool) -> None:
        """Start or stop protecting arriving events from eviction, even beyond the capacity.

        This applies only to the default overflow rule, and calls can be nested. Protected events are never
        dropped, so the caller must wait while their number is at the capacity.
        """


class EdgeQueueNote(QueueNote):
    """The occupancy of a queue that lives in the engine."""

    def __init__(
        self,
        graph: GraphBase,
        edge: int,
        name: str,
        kind: Literal["observer", "stream"],
        capacity: int,
        overflow: Overflow | None,
    ) -> None:
        super().__init__(name, kind, capacity, overflow)
        # The graph holds this note.
        self._graph = weakref.ref(graph)
        self._edge = edge
        self._levels = QueueLevels(0, 0, 0)

    def levels(self) -> QueueLevels:
        graph = self._graph()
        levels = None if graph is None else queue_levels(graph, self._edge)
        if levels is None:
            self.closed = True
        else:
            self._levels = QueueLevels(*levels)
        return self._levels

    def keep_arrivals(self, on: bool) -> None:
        graph = self._graph()
        if graph is not None:
            keep_arrivals(graph, self._edge, on)

    def close(self) -> None:
        """Remember the levels, because the queue is about to be detached."""
        self.levels()
