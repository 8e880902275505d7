"""Detects a poison event: one that crashes the handler's process at every start.

After two consecutive crashes, the handler enters isolation mode: it handles one event at a time, and records
that event in a checkpoint first. If the process crashes during the call, the event gets a **strike**. After
three strikes, it becomes a dead letter.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Final

import msgspec

__all__ = ("STRIKES_MAX", "CrashHistory", "CrashLoopDetector")

STRIKES_MAX: Final = 3
#: Number of consecutive crashes after which a handler enters isolation mode.
ISOLATE_AFTER: Final = 2
#: The crash count is reset when the handler has finished this many events, or all stored events.
SURVIVED_EVENTS: Final = 8192
#: Seconds that isolation mode lasts if no event has a strike. It is limited because it is slow.
ISOLATE_S: Final = 10.0
SUSPECTS_MAX: Final = 16


class CrashHistory(msgspec.Struct, array_like=True):
    """The crash history that is saved in a checkpoint."""

    running: bool = False
    in_a_row: int = 0
    #: the id of the event that is handled alone
    handling: str = ""
    strikes: dict[str, int] = {}


class CrashLoopDetector:
    """Tracks the crashes of one task. It modifies `crashes`, which must be saved before the first event.

    :param commit: waits until the history is in a checkpoint
    :param has_survived: whether this process saw the last run end, which means that it did not crash
    """

    def __init__(
        self, crashes: CrashHistory, commit: Callable[[], Awaitable[None]], *, has_survived: bool
    ) -> None:
        self._crashes = crashes
        self._commit = commit
        self._now = asyncio.get_running_loop().time
        self._isolation = asyncio.Lock()
        self._isolate_until: float | None = None
        self._finished = 0
        if crashes.running and not has_survived:
            crashes.in_a_row += 1
            if crashes.handling:
                crashes.strikes[crashes.handling] = crashes.strikes.pop(crashes.handling, 0) + 1
                crashes.strikes = dict(list(crashes.strikes.items())[-SUSPECTS_MAX:])
        crashes.handling = ""
        crashes.running = True

    @property
    def crashing_events(self) -> list[str]:
        """The ids of the events with too many strikes."""
        return [event for event, strikes in self._crashes.strikes.items() if strikes >= STRIKES_MAX]

    @property
    def is_isolating(self) -> bool:
        """Whether each event has to be handled `isolated`."""
        if self._crashes.in_a_row < ISOLATE_AFTER:
            return False
        until = self._isolate_until
        return bool(self._crashes.strikes) or until is None or self._now() < until

    @contextlib.asynccontextmanager
    async def isolated(self, event: str) -> AsyncGenerator[None]:
        """Handle an event in this block. The blocks of other events wait."""
        async with self._isolation:
            self._crashes.handling = event
            try:
                await self._commit()
                yield
            finally:
                self._crashes.handling = ""
            self._crashes.strikes.pop(event, None)
            self._isolate_until = self._isolate_until or self._now() + ISOLATE_S
            await self._commit()

    def finished(self, events: int, *, is_through: bool = False) -> bool:
        """Count finished events. Return whether that has reset the crash count.

        :param is_through: whether the handler has finished all stored events
        """
        self._finished += events
        if not self._crashes.in_a_row or not (is_through or self._finished >= SURVIVED_EVENTS):
            return False
        self._crashes.in_a_row = 0
        self._crashes.strikes = {}
        return True
