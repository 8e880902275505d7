"""A stream of pipeline results that are not published on a route."""

import contextlib
from typing import TYPE_CHECKING

from meshfold_core.concurrency.closing import Closing
from meshfold_core.concurrency.iteration import Stream, Wake
from meshfold_core.errors import MeshfoldError

if TYPE_CHECKING:
    from meshfold_core.operators.operator import Operator
    from meshfold_core.operators.value_queue import ValueQueue

__all__ = ("ValueFeed", "ValueStream")


class ValueFeed[T](Closing):
    """The producer side of a stream, which the graph holds.

    It has no reference to the stream, so an abandoned stream can be garbage-collected.
    """

    def __init__(self, queue: ValueQueue[T]) -> None:
        self.queue = queue
        self.wake = Wake()
        #: the operator whose results it gets
        self.operator: Operator | None = None

    def put(self, value: T) -> None:
        """Add a value. Called by the engine while it processes an event."""
        self.queue.put(value)
        self.wake()

    def close(self) -> None:
        """Close the operator and the queue. Idempotent."""
        if self.operator is not None:
            self.operator.close()
        self.queue.close()
        self.wake()


class ValueStream[T](Stream[T]):
    """The `Stream` of a pipeline. Closing it removes the pipeline."""

    def __init__(self, feed: ValueFeed[T], operator: Operator) -> None:
        feed.operator = operator
        self._feed = feed
        self._queue = feed.queue
        self.wake = feed.wake
        self._operator = operator
        self._asked = False

    def __del__(self) -> None:
        # Not `close` of the queue, because a finalizer must not wait for a lock.
        self._queue.closed = True
        with contextlib.suppress(MeshfoldError):
            self._operator.close()

    @property
    def dropped(self) -> int:
        """The number of values that were dropped because the reader was too slow."""
        return self._queue.dropped

    def poll(self) -> tuple[T] | tuple[()] | None:
        if not self._asked:
            # Emits the values of `start_with`, which otherwise wait for the next event.
            self._asked = True
            self._operator.begin()
        return self._queue.poll()

    def wait(self, timeout: float | None) -> None:
        self._queue.wait(timeout)

    def close(self) -> None:
        """Close the operator. Values that are waiting can still be read. Idempotent."""
        self._feed.close()
