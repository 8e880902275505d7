"""`QueueNote`: how far the reader of a queue has come. A source that must not lose events, such as a store, looks at it."""

from __future__ import annotations

import weakref
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Literal, NamedTuple

from meshfold._native import keep_arrivals, queue_levels
from meshfold.core.kernel.edge import EdgeNote
from meshfold.core.kernel.failures import failure_text
from meshfold.core.model.registry import Overflow

if TYPE_CHECKING:
    from meshfold._native import GraphBase

__all__ = ("EdgeQueueNote", "Levels", "QueueNote")


class Levels(NamedTuple):
    """The events of a queue.

    :param taken: events that have left it for its reader so far
    :param waiting: events that are in it
    :param kept: the waiting events up to the last one that arrived during `keep_arrivals`
    """

    taken: int
    waiting: int
    kept: int


class QueueNote(EdgeNote, ABC):
    """The queue of a stream or an observer.

    :param overflow: the rule that the user chose. None: the default, which drops the oldest event unless that is kept
    """

    def __init__(
        self, name: str, kind: Literal["observer", "stream"], capacity: int, overflow: Overflow | None
    ) -> None:
        self.name = name
        self.kind = kind
        self.capacity = capacity
        self.overflow = overflow
        #: whether no further event will be taken. `levels` brings it up to date
        self.closed = False
        #: events for which the observer has returned or raised. For a stream: those taken when it was last found empty
        self.handled = 0
        #: how often the observer has raised, and its last error. They are set before `handled`
        self.failures = 0
        self.error = ""
        #: whether a saved position depends on it. Then it stays when nobody refers to its stream, or events would pass unread
        self.holds_position = False

    @property
    def may_drop(self) -> bool:
        """Whether the user chose a rule that drops events."""
        return self.overflow not in (None, Overflow.BLOCK, Overflow.REJECT)

    def found_empty(self) -> None:
        """Note that the reader of a stream has asked for a further event, so it is through with all that it took."""
        if self.kind == "stream":
            self.handled = self.levels().taken

    def interrupt(self, error: BaseException) -> None:
        """Note that an exception has left the block of a stream. That is a failure if the last event was not finished."""
        if self.handled < self.levels().taken:
            self.error = failure_text(error)
            self.failures += 1

    @abstractmethod
    def levels(self) -> Levels:
        """Return the levels. After the queue was closed, return the last ones."""

    @abstractmethod
    def keep_arrivals(self, on: bool) -> None:
        """Begin or stop to keep arriving events, also beyond the capacity. Only for the default rule. Calls can be nested.

        Kept events are never dropped, so the caller must wait while there are as many as the capacity.
        """


class EdgeQueueNote(QueueNote):
    """The note of a queue in the engine."""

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
        self._levels = Levels(0, 0, 0)

    def levels(self) -> Levels:
        graph = self._graph()
        levels = None if graph is None else queue_levels(graph, self._edge)
        if levels is None:
            self.closed = True
        else:
            self._levels = Levels(*levels)
        return self._levels

    def keep_arrivals(self, on: bool) -> None:
        graph = self._graph()
        if graph is not None:
            keep_arrivals(graph, self._edge, on)

    def close(self) -> None:
        """Remember the levels, because the queue is about to be detached."""
        self.levels()
