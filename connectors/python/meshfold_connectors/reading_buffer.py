"""A bounded buffer for sources whose peer does not support backpressure.

`ReadingBuffer` holds readings until the node takes them. When it is full, new readings are dropped and
reported as a gap.
"""

import asyncio
import contextlib
import threading
from collections import deque
from typing import Final

from meshfold_core.concurrency.tasks import wait_for_event
from meshfold_core.ports.connectors import Reading, Readings

__all__ = ("READ_MAX", "ReadingBuffer")

#: Readings of one `read`.
READ_MAX: Final = 4096
#: Readings of this size do not wait for more.
READ_BYTES: Final = 4 * 1024 * 1024
#: The seconds for which a gap waits for readings.
GAP_WAIT_S: Final = 1.0
#: Readings that wait, and their size. Further ones are dropped, and show as a gap.
WAITING_MAX: Final = 65_536
WAITING_BYTES_MAX: Final = 64 * 1024 * 1024


class ReadingBuffer:
    """A queue of readings.

    Create it in the event loop. Any thread may call `put`, `record_gap` and `fail`.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._lock = threading.Lock()
        self._waiting: deque[tuple[Reading, int]] = deque()
        self._size_bytes = 0
        #: the number of readings at which the event loop is woken
        self._awaited = 1
        self._dropped = 0
        self._gap = ""
        self._error: BaseException | None = None
        self._changed = asyncio.Event()

    @property
    def has_readings(self) -> bool:
        """Whether any readings wait."""
        return bool(self._waiting)

    def put(self, reading: Reading, size_bytes: int = 0) -> None:
        """Add a reading, or drop it if the buffer is full.

        :param size_bytes: its memory, if that can be far more than the size of its message
        """
        size_bytes = size_bytes or len(reading.raw or b"")
        with self._lock:
            if len(self._waiting) >= WAITING_MAX or self._size_bytes >= WAITING_BYTES_MAX:
                self._dropped += 1
                return
            self._waiting.append((reading, size_bytes))
            self._size_bytes += size_bytes
            is_news = len(self._waiting) == self._awaited or self._size_bytes >= READ_BYTES
        if is_news:
            self._wake()

    def record_gap(self, reason: str) -> None:
        """Report a gap together with the next readings, or alone if none follow soon."""
        is_news = not self._gap
        self._gap = reason
        if is_news:
            self._wake()

    def fail(self, error: BaseException) -> None:
        """Have `take` raise an error once the buffered readings are consumed."""
        self._error = self._error or error
        self._wake()

    def _wake(self) -> None:
        with contextlib.suppress(RuntimeError):  # The loop is closed.
            self._loop.call_soon_threadsafe(self._changed.set)

    async def collect(self, seconds: float) -> None:
        """See `CollectsReadings.collect`."""
        self._awaited = READ_MAX
        self._changed.clear()
        try:
            if len(self._waiting) < READ_MAX and self._size_bytes < READ_BYTES and self._error is None:
                await wait_for_event(self._changed, seconds)
        finally:
            self._awaited = 1

    async def take(self) -> Readings:
        """Wait for readings, and return the oldest."""
        while not self._waiting:
            if self._error is not None:
                raise self._error
            self._changed.clear()
            if not self._gap:
                await self._changed.wait()
            elif not await wait_for_event(self._changed, GAP_WAIT_S):
                break
        with self._lock:
            items = [self._waiting.popleft() for _ in range(min(len(self._waiting), READ_MAX))]
            self._size_bytes -= sum(size_bytes for _, size_bytes in items)
            gap = (
                f"{self._dropped} were dropped, because the node did not keep up"
                if self._dropped
                else self._gap
            )
            self._dropped = 0
            self._gap = ""
        return Readings([reading for reading, _ in items], missing=gap)
