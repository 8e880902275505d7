"""Event streams, which let a program read a route in a loop."""

import contextlib
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from meshfold_core.concurrency.iteration import Blocking, Stream, Wake
from meshfold_core.durations import Duration, to_seconds
from meshfold_core.errors import MeshfoldError
from meshfold_core.kernel.columns import Columns, check_columnar, take_columns
from meshfold_core.kernel.edge import Subscription
from meshfold_core.model.event import Event

if TYPE_CHECKING:
    from meshfold_core.kernel.queue_note import QueueNote
    from meshfold_core.model.route import Route
    from meshfold_native import GraphBase, Queue

__all__ = ("EventStream",)


class EventStream[T](Subscription, Stream[Event[T]]):
    """The `Stream` of a route, with counters and columnar access.

    Read it with `async for event in stream` or `for event in stream.blocking(timeout)`. It closes when it is
    garbage-collected.
    """

    def __init__(self, graph: GraphBase, queue: Queue, wake: Wake, r: Route[T], note: QueueNote) -> None:
        super().__init__(graph, queue.edge, note)
        self._queue = queue
        self._route = r
        self.wake = wake
        self._is_unwanted: Callable[[Event[T]], bool] | None = None
        #: set by a node. It raises if this thread must not wait for events
        self._check_thread: Callable[[], object] = int

    @property
    def dropped(self) -> int:
        return sum(self.counters.dropped.values())

    def exclude(self, is_unwanted: Callable[[Event[T]], bool]) -> None:
        """Skip the events that match a predicate.

        They still count as delivered, and `columns` still includes them.
        """
        self._is_unwanted = is_unwanted

    def __del__(self) -> None:
        # After a fork the graph of a node rejects every call.
        with contextlib.suppress(MeshfoldError):
            self.close()

    def poll(self) -> tuple[Event[T]] | tuple[()] | None:
        # One at a time, so that a reader that stops leaves the rest in the queue.
        event = self._queue.pop()
        while self._is_unwanted is not None and event is not None and self._is_unwanted(event):
            event = self._queue.pop()
        if event is not None:
            return (event,)
        return None if self._queue.open else ()

    def wait(self, timeout: float | None) -> bool:
        self._check_thread()
        return self._queue.wait(timeout)

    def blocking(self, timeout: Duration | None = None) -> Iterator[Event[T]]:
        """Return a blocking iterator, for code without asyncio.

        :param timeout: end after this many seconds without an event. None waits indefinitely
        :raises WiringError: if the stream of a node would wait in the event loop of that node
        :raises KeyboardInterrupt: if the wait is interrupted; the iterator can still be used
        """
        events = super().blocking(timeout)
        return self._queue.iterate(events) if self._is_unwanted is None else events

    def columns(self, timeout: Duration | None = None) -> Iterator[Columns]:
        """Iterate like `blocking`, but over `Columns` of all waiting events,
        without a Python object for each event.

        :param timeout: end after this many seconds without an event. None waits indefinitely
        :raises WiringError: if the values of the route have no columns
        """
        timeout = None if timeout is None else to_seconds(timeout, "timeout")
        check_columnar(self._route)
        return Blocking(self._poll_columns, self.wait, timeout)

    def _poll_columns(self) -> tuple[Columns] | tuple[()] | None:
        columns = take_columns(self._queue, self._route)
        if columns is not None:
            return (columns,)
        return None if self._queue.open else ()
