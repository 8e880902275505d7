"""`CrashGuard`: finds the event that ends the process of its reader at every start.

A reader that has crashed twice in a row becomes **careful**: it handles one event at a time, and writes to the disk which one that is.
An event gets a **strike** if the process ends meanwhile. With three strikes it becomes a dead letter.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from typing import Final

import msgspec

from meshfold.core.concurrency.scope import Scope
from meshfold.mesh.store.local_store import LocalStore

__all__ = ("STRIKES_MAX", "CrashGuard")

STRIKES_MAX: Final = 3
#: Crashes in a row after which a reader is careful.
CAREFUL_AFTER: Final = 2
#: A row of crashes ends when the reader has finished so many events, or all that are stored.
SURVIVED_EVENTS: Final = 8192
#: Seconds for which a reader is careful if no event has a strike. One event at a time is slow.
CAREFUL_S: Final = 10.0
SUSPECTS_MAX: Final = 16


class _Crashes(msgspec.Struct, array_like=True):
    running: bool = False
    in_a_row: int = 0
    #: the id of the event that is handled alone
    handling: str = ""
    strikes: dict[str, int] = {}


class CrashGuard:
    """The crashes of the reader whose position is the note `key`. A disk that fails is a problem, and holds no event up."""

    def __init__(self, scope: Scope, store: LocalStore, key: str) -> None:
        self._scope = scope
        self._store = store
        self._key = f"{key}\ncrashes"
        self._crashes = _Crashes()
        self._alone = asyncio.Lock()
        self._careful_until: float | None = None
        self._finished = 0

    async def load(self) -> None:
        """Find out how the last run has ended. Write `notes` before the first event. Raises as `LocalStore`."""
        saved = await self._store.note(self._key)
        crashes = self._crashes = (
            _Crashes() if saved is None else msgspec.msgpack.decode(saved, type=_Crashes)
        )
        crashes.in_a_row += crashes.running
        if crashes.running and crashes.handling:
            crashes.strikes[crashes.handling] = crashes.strikes.pop(crashes.handling, 0) + 1
            crashes.strikes = dict(list(crashes.strikes.items())[-SUSPECTS_MAX:])
        crashes.handling = ""

    def notes(self, *, running: bool) -> dict[str, bytes]:
        """Return the note that says that the reader runs, or has ended without a crash."""
        self._crashes.running = running
        return {self._key: msgspec.msgpack.encode(self._crashes)}

    @property
    def guilty(self) -> list[str]:
        """The ids of the events with too many strikes."""
        return [event for event, strikes in self._crashes.strikes.items() if strikes >= STRIKES_MAX]

    @property
    def is_careful(self) -> bool:
        """Whether each event has to be handled `alone`."""
        if self._crashes.in_a_row < CAREFUL_AFTER:
            return False
        until = self._careful_until
        return bool(self._crashes.strikes) or until is None or self._scope.loop.time() < until

    @contextlib.asynccontextmanager
    async def alone(self, event: str) -> AsyncGenerator[None, None]:
        """Handle an event in this block. The blocks of other events wait."""
        async with self._alone:
            self._crashes.handling = event
            try:
                await self._write()
                yield
            finally:
                self._crashes.handling = ""
            self._crashes.strikes.pop(event, None)
            self._careful_until = self._careful_until or self._scope.loop.time() + CAREFUL_S
            await self._write()

    def finished(self, events: int, *, is_through: bool = False) -> None:
        """Count finished events.

        :param is_through: whether the reader has finished all that is stored
        """
        self._finished += events
        if self._crashes.in_a_row and (is_through or self._finished >= SURVIVED_EVENTS):
            self._crashes = _Crashes(running=True)
            self._scope.spawn("ending a row of crashes", self._write())

    async def _write(self) -> None:
        notes = self.notes(running=True)
        await self._scope.attempt("crashes", lambda: self._store.write((), notes), problem="the disk fails")
