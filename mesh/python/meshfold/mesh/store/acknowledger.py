"""`Acknowledger`: tells the producers of a route up to which event a reader's saved position has no gap."""

from __future__ import annotations

import asyncio
from typing import Any, Final

from meshfold.core import Route
from meshfold.core.concurrency.tasks import all_of, wait_for_event
from meshfold.core.errors import MeshfoldError
from meshfold.mesh.store.position import Position
from meshfold.mesh.store.source import Source

__all__ = ("Acknowledger",)

#: Seconds between two acknowledgements.
PAUSE_S: Final = 0.1
#: An acknowledgement is tried so often, with this pause in seconds.
ACKNOWLEDGE_ATTEMPTS: Final = 150
ACKNOWLEDGE_S: Final = 2.0
#: Producers that are acknowledged: those that were heard last.
ACKNOWLEDGED_MAX: Final = 256


class Acknowledger:
    """Acknowledges for one reader."""

    def __init__(self, log: Source, route: Route[Any]) -> None:
        self._log = log
        self._route = route
        self._saved = Position()
        self._was_saved = asyncio.Event()

    def saved(self, position: Position) -> None:
        """Note that a position is on the disk."""
        self._saved = position
        self._was_saved.set()

    async def run(self) -> None:
        """Acknowledge until cancelled."""
        told: dict[bytes, tuple[bytes, int]] = {}
        attempts = 0
        while True:
            if await wait_for_event(self._was_saved, ACKNOWLEDGE_S if attempts else None):
                attempts = ACKNOWLEDGE_ATTEMPTS
            self._was_saved.clear()
            sources = list(self._saved.sources.items())[-ACKNOWLEDGED_MAX:]
            marks = {source[8:16]: (source[16:], seen.gapless) for source, seen in sources if seen.gapless}
            due = [tag for tag, mark in marks.items() if told.get(tag) != mark]
            answered = dict(zip(due, await all_of(self._tell(tag, *marks[tag]) for tag in due), strict=True))
            told = {tag: mark for tag, mark in marks.items() if answered.get(tag, True)}
            attempts = attempts - 1 if len(told) < len(marks) else 0
            await asyncio.sleep(PAUSE_S)

    async def _tell(self, producer: bytes, incarnation: bytes, seq: int) -> bool:
        try:
            await self._log.acknowledge(self._route, producer, incarnation, seq, "stored")
        except MeshfoldError:
            return False
        return True
