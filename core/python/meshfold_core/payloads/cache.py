"""A byte cache in which concurrent misses for the same key share one fetch."""

import threading
from collections import OrderedDict
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import Final

__all__ = ("FetchCache", "SharedFetch")

#: Maximum number of values, however small they are.
VALUES_MAX: Final = 16_384


@dataclass(slots=True)
class SharedFetch:
    """A running fetch, for which several threads can wait."""

    done: threading.Event = field(default_factory=threading.Event)
    data: bytes | None = None
    error: BaseException | None = None

    def result(self) -> bytes:
        """Wait for the bytes, or raise the error of the fetch."""
        self.done.wait()
        if self.error is not None:
            raise self.error
        return self.data or b""


class FetchCache:
    """An LRU cache of up to `max_bytes`. The newest value is kept even if it exceeds the limit."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._lock = threading.Lock()
        self._values: OrderedDict[Hashable, bytes] = OrderedDict()
        self._running: dict[Hashable, SharedFetch] = {}
        self.size_bytes = 0
        #: calls that found their value, and calls that shared a fetch
        self.hits = self.shared = 0

    def get(self, key: Hashable, fetch: Callable[[], bytes]) -> bytes:
        """Return the value of a key. `fetch` is called without a lock, and its errors are not cached."""
        mine = SharedFetch()
        with self._lock:
            if key in self._values:
                self.hits += 1
                self._values.move_to_end(key)
                return self._values[key]
            running = self._running.setdefault(key, mine)
            self.shared += running is not mine
        if running is mine:
            try:
                mine.data = fetch()
            except BaseException as error:  # noqa: BLE001 - raised by whoever waits for this fetch
                mine.error = error
            self._finish(key, mine)
        return running.result()

    def fetching(self, key: Hashable) -> bool:
        """Return whether the value of a key is being fetched."""
        return key in self._running

    def evict(self, key: Hashable) -> None:
        """Remove a value. Idempotent."""
        with self._lock:
            self.size_bytes -= len(self._values.pop(key, b""))

    def _finish(self, key: Hashable, fetch: SharedFetch) -> None:
        with self._lock:
            del self._running[key]
            if fetch.data is not None:
                self._values[key] = fetch.data
                self.size_bytes += len(fetch.data)
            while len(self._values) > (1 if self.size_bytes > self._max_bytes else VALUES_MAX):
                self.size_bytes -= len(self._values.popitem(last=False)[1])
        fetch.done.set()
