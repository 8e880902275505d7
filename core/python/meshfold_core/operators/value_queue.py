"""The queue between a pipeline and the reader of its stream."""

import threading
from collections import deque
from typing import Final

from meshfold_core.kernel.queue_note import QueueLevels, QueueNote
from meshfold_core.model.arguments import check_capacity

__all__ = ("ValueQueue",)


#: Values that can be kept beyond the capacity, as in the queues of the engine.
BEYOND_MAX: Final = 1 << 24


class ValueQueue[T](QueueNote):
    """A bounded queue for any thread. When it is full, it drops the oldest value that is not kept.

    :raises WiringError: if the capacity is below 1
    """

    def __init__(self, name: str, capacity: int) -> None:
        super().__init__(name, "stream", check_capacity(capacity, "stream"), None)
        #: these come first, and leave the whole capacity to the others
        self._kept: deque[T] = deque()
        self._values: deque[T] = deque()
        self._changed = threading.Condition()
        self._keepers = 0
        self._taken = 0
        #: number of values dropped because the reader was too slow
        self.dropped = 0

    def put(self, value: T) -> None:
        """Add a value, unless the queue is closed."""
        with self._changed:
            if self.closed:
                return
            if self._keepers and len(self._kept) < self.capacity + BEYOND_MAX:
                self._kept.extend(self._values)
                self._values.clear()
                self._kept.append(value)
            else:
                if len(self._values) >= self.capacity:
                    self._values.popleft()
                    self.dropped += 1
                self._values.append(value)
            self._changed.notify_all()

    def poll(self) -> tuple[T] | tuple[()] | None:
        """Take the oldest value. Without one, return `()` if the queue is closed, else None."""
        with self._changed:
            values = self._kept or self._values
            if values:
                self._taken += 1
                return (values.popleft(),)
            return () if self.closed else None

    def wait(self, timeout: float | None) -> None:
        """Sleep until there is a value or the queue is closed, at most `timeout` seconds."""
        with self._changed:
            self._changed.wait_for(lambda: self._kept or self._values or self.closed, timeout)

    def levels(self) -> QueueLevels:
        with self._changed:
            return QueueLevels(self._taken, len(self._kept) + len(self._values), len(self._kept))

    def keep_arrivals(self, on: bool) -> None:
        with self._changed:
            self._keepers += 1 if on else -1

    def close(self) -> None:
        """Stop accepting values. Queued values can still be read."""
        with self._changed:
            self.closed = True
            self._changed.notify_all()
