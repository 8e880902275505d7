"""Keeps the readers that feed one graph in the order of the store.

Otherwise the reader of a short route would run ahead, and its watermark would close the windows that the
events of the others belong to.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from meshfold_core.concurrency.tasks import wait_for_event

__all__ = ("StoreOrder",)

#: Seconds between two checks whether a reader has become idle.
CHECK_S: Final = 0.05


class StoreOrder:
    """The positions of some readers, each named by a function that tells whether it can deliver more."""

    def __init__(self) -> None:
        #: when the batch was stored that each has come to
        self._positions: dict[Callable[[], bool], int] = {}
        self._moved = asyncio.Event()

    def add(self, has_more: Callable[[], bool]) -> None:
        """Add a reader, before any of them waits."""
        self._positions[has_more] = 0

    async def wait(self, has_more: Callable[[], bool], stored_ns: int) -> None:
        """Wait until no other reader can deliver a batch that was stored before a time."""
        self._positions[has_more] = stored_ns
        self._moved.set()
        while any(time_ns < stored_ns and other() for other, time_ns in self._positions.items()):
            self._moved.clear()
            await wait_for_event(self._moved, CHECK_S)
