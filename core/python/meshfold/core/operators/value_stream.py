"""`ValueStream`: reads the results of a pipeline without publishing them on a route."""

from __future__ import annotations

import threading
from collections import deque
from typing import TYPE_CHECKING, Generic, TypeVar

from meshfold.core.concurrency.iteration import Readable, Wake
from meshfold.core.model.arguments import check_capacity

if TYPE_CHECKING:
    from meshfold.core.operators.operator import Operator

__all__ = ("ValueStream",)

T = TypeVar("T")


class ValueStream(Readable[T], Generic[T]):
    """The results of a pipeline, in order. Made by `Pipeline.stream`.

    Read it with `async for value in stream` or `for value in stream.blocking(timeout)`.

    :param capacity: the number of results that wait for the reader. When it is full, the oldest is dropped and counted in
        `dropped`
    :raises WiringError: if the capacity is below 1
    """

    def __init__(self, capacity: int) -> None:
        self._values: deque[T] = deque()
        self._capacity = check_capacity(capacity, "stream")
        self._changed = threading.Condition()
        self.wake = Wake()
        self._operator: Operator | None = None
        self._asked = False
        self._closed = False
        #: number of values dropped because the reader was too slow
        self.dropped = 0

    def attach(self, operator: Operator) -> None:
        """Set the operator that is closed with this stream."""
        self._operator = operator

    @property
    def operator(self) -> Operator | None:
        """The operator whose results this stream reads."""
        return self._operator

    def put(self, value: T) -> None:
        """Add a value. Called by the engine while it processes an event."""
        with self._changed:
            if self._closed:
                return
            if len(self._values) >= self._capacity:
                self._values.popleft()
                self.dropped += 1
            self._values.append(value)
            self._changed.notify_all()
        self.wake()

    def poll(self) -> tuple[T] | tuple[()] | None:
        if not self._asked and self._operator is not None:
            # Emits the values of `start_with`, which otherwise wait for the next event.
            self._asked = True
            self._operator.begin()
        with self._changed:
            if self._values:
                return (self._values.popleft(),)
            return () if self._closed else None

    def wait(self, timeout: float | None) -> None:
        with self._changed:
            self._changed.wait_for(lambda: self._values or self._closed, timeout)

    def close(self) -> None:
        """Close the operator. Values that are waiting can still be read. Idempotent."""
        if self._operator is not None:
            self._operator.close()
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        self.wake()
