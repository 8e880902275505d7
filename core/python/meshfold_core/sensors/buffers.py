"""Bounded buffers for samples, and a counter that detects missing sequence numbers."""

import threading
from collections import deque

from meshfold_core.errors import WiringError
from meshfold_core.model.arguments import check_capacity

__all__ = ("BoundedRingBuffer", "DoubleBuffer", "SequenceCounter")


class BoundedRingBuffer[T]:
    """A buffer of the newest `capacity` items. Thread-safe.

    :raises WiringError: for a capacity below 1
    """

    def __init__(self, capacity: int) -> None:
        self._items: deque[T] = deque(maxlen=check_capacity(capacity, "ring buffer"))
        self._lock = threading.Lock()
        #: Number of items that were replaced before they were taken.
        self.overwritten = 0

    def push(self, item: T) -> T | None:
        """Add an item. Return the item that it replaced, or None."""
        with self._lock:
            lost = self._items[0] if len(self._items) == self._items.maxlen else None
            if lost is not None or len(self._items) == self._items.maxlen:
                self.overwritten += 1
            self._items.append(item)
            return lost

    def drain(self) -> list[T]:
        """Remove and return all items, oldest first."""
        with self._lock:
            items = list(self._items)
            self._items.clear()
            return items

    def snapshot(self) -> list[T]:
        """Return all items, oldest first, without removing them."""
        with self._lock:
            return list(self._items)

    def __len__(self) -> int:
        return len(self._items)


class DoubleBuffer[T]:
    """Two lists: a writer fills one while readers see the last complete one. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._back: list[T] = []
        self._front: tuple[T, ...] = ()
        #: Number of swaps.
        self.swaps = 0

    def write(self, item: T) -> None:
        """Add an item. Readers see it after the next swap."""
        with self._lock:
            self._back.append(item)

    def swap(self) -> tuple[T, ...]:
        """Show readers the items written since the last swap, and return them."""
        with self._lock:
            self._front = tuple(self._back)
            self._back = []
            self.swaps += 1
            return self._front

    @property
    def front(self) -> tuple[T, ...]:
        """The items that readers see."""
        return self._front


class SequenceCounter:
    """Detects missing numbers in a device's sequence counter that wraps around.

    :param bits: the counter wraps at 2^bits
    :raises WiringError: unless `bits` is 1 to 64
    """

    def __init__(self, bits: int = 16) -> None:
        if not 1 <= bits <= 64:
            raise WiringError(f"a counter cannot have {bits} bits", fix="use 1 to 64", item="bits")
        self._modulus = 1 << bits
        self._last: int | None = None
        #: Count of numbers that were skipped.
        self.missing = 0
        #: Count of numbers that arrived again or late.
        self.repeated = 0

    def see(self, number: int) -> int:
        """Record a number, and return how many are missing before it.

        A number that is more than half the range ahead counts as late.

        :raises ValueError: for a number outside the range
        """
        if not 0 <= number < self._modulus:
            raise ValueError(f"{number} is not in 0..{self._modulus - 1}")
        if self._last is None:
            self._last = number
            return 0
        ahead = (number - self._last) % self._modulus
        if ahead == 0 or ahead > self._modulus // 2:
            self.repeated += 1
            return 0
        self._last = number
        self.missing += ahead - 1
        return ahead - 1
