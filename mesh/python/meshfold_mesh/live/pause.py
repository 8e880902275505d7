"""`Pause`: keeps what arrives for a route while earlier frames are fetched, and then handles it in order."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

__all__ = ("Pause",)

#: Messages and bytes that are kept during a pause.
PAUSED_MAX: Final = 16_384
PAUSED_BYTES_MAX: Final = 16 * 1024 * 1024


class Pause:
    """It ends by itself when it has kept too much, so nothing is dropped here."""

    def __init__(self) -> None:
        self.is_on = False
        self._kept: list[Callable[[], None]] = []
        self._size_bytes = 0

    def begin(self) -> None:
        """Begin the pause. Idempotent."""
        self.is_on = True

    def keep(self, handle: Callable[[], None], size_bytes: int) -> None:
        """Keep the handling of a message until the pause ends."""
        self._kept.append(handle)
        self._size_bytes += size_bytes
        if len(self._kept) >= PAUSED_MAX or self._size_bytes >= PAUSED_BYTES_MAX:
            self.end()

    def end(self) -> None:
        """Handle what was kept. Idempotent."""
        kept = self._kept
        self.is_on = False
        self._kept = []
        self._size_bytes = 0
        for handle in kept:
            handle()
