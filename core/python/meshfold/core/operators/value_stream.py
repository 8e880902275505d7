"""`ValueStream`: reads the results of a pipeline without publishing them on a route."""

from __future__ import annotations

from typing import TYPE_CHECKING, Generic, TypeVar

from meshfold.core.concurrency.iteration import Readable, Wake

if TYPE_CHECKING:
    from meshfold.core.operators.operator import Operator
    from meshfold.core.operators.value_queue import ValueQueue

__all__ = ("ValueStream",)

T = TypeVar("T")


class ValueStream(Readable[T], Generic[T]):
    """The results of a pipeline, in order. Made by `Pipeline.stream`.

    Read it with `async for value in stream` or `for value in stream.blocking(timeout)`.
    """

    def __init__(self, queue: ValueQueue[T]) -> None:
        self._queue = queue
        self.wake = Wake()
        self._operator: Operator | None = None
        self._asked = False

    @property
    def dropped(self) -> int:
        """The number of values that were dropped because the reader was too slow."""
        return self._queue.dropped

    def attach(self, operator: Operator) -> None:
        """Set the operator that is closed with this stream."""
        self._operator = operator

    @property
    def operator(self) -> Operator | None:
        """The operator whose results this stream reads."""
        return self._operator

    def put(self, value: T) -> None:
        """Add a value. Called by the engine while it processes an event."""
        self._queue.put(value)
        self.wake()

    def poll(self) -> tuple[T] | tuple[()] | None:
        if not self._asked and self._operator is not None:
            # Emits the values of `start_with`, which otherwise wait for the next event.
            self._asked = True
            self._operator.begin()
        return self._queue.poll()

    def _interrupted(self, error: BaseException) -> None:
        self._queue.interrupt(error)

    def wait(self, timeout: float | None) -> None:
        self._queue.wait(timeout)

    def close(self) -> None:
        """Close the operator. Values that are waiting can still be read. Idempotent."""
        if self._operator is not None:
            self._operator.close()
        self._queue.close()
        self.wake()
