"""Buffers the messages of a route while earlier frames are fetched, and then processes them in order."""

from collections.abc import Callable
from typing import Final

__all__ = ("PauseBuffer",)

#: Limits on the messages and bytes that are buffered during a pause.
PAUSED_MAX: Final = 16_384
PAUSED_BYTES_MAX: Final = 16 * 1024 * 1024


class PauseBuffer:
    """A bounded buffer of callbacks. The pause ends when the buffer is full, so nothing is dropped."""

    def __init__(self) -> None:
        self.is_on = False
        self._kept: list[Callable[[], None]] = []
        self._size_bytes = 0

    def begin(self) -> None:
        """Begin the pause. Idempotent."""
        self.is_on = True

    def keep(self, handle: Callable[[], None], size_bytes: int) -> None:
        """Defer the processing of a message until the pause ends."""
        self._kept.append(handle)
        self._size_bytes += size_bytes
        if len(self._kept) >= PAUSED_MAX or self._size_bytes >= PAUSED_BYTES_MAX:
            self.end()

    def end(self) -> None:
        """End the pause and process the buffered messages. Idempotent."""
        kept = self._kept
        self.is_on = False
        self._kept = []
        self._size_bytes = 0
        for handle in kept:
            handle()
