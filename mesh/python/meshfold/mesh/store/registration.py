"""`Registration`: keeps the voters' record of one named reader up to date, and fetches the orders that wait there."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from meshfold.core.concurrency.scope import Scope
from meshfold.core.concurrency.tasks import wait_for_event
from meshfold.core.errors import GrantDenied, MeshfoldError
from meshfold.mesh.protocol.readers import NoteReader, ReaderOrder
from meshfold.mesh.rpc.voter_client import TRANSIENT
from meshfold.mesh.store.log import DurableLog

__all__ = ("Registration",)

#: Seconds between two notes of a reader that has moved, and of one that has not. Each change is a write of the control log.
NOTE_S: Final = 60.0
QUIET_NOTE_S: Final = 600.0
RETRY_S: Final = 5.0
#: Seconds that a start or an end waits for the voters. A reader works without them.
WAIT_S: Final = 0.5


class Registration:
    """The record of one reader.

    :param note: returns what the voters are to know now
    """

    def __init__(self, scope: Scope, log: DurableLog, note: Callable[[], NoteReader]) -> None:
        self._scope = scope
        self._log = log
        self._note = note
        self._told: NoteReader | None = None
        self._was_told = asyncio.Event()
        #: the last order that was taken, and the one that waits
        self.taken = ""
        self.order: ReaderOrder | None = None
        self._ordered = asyncio.Event()

    async def start(self, obeyed: str) -> None:
        """Tell the voters from now on. Return when they have answered, or should have.

        :param obeyed: the id of the last order that the reader has taken
        """
        self.taken = obeyed
        self._scope.spawn("telling the voters", self._run())
        await wait_for_event(self._was_told, WAIT_S)

    async def _run(self) -> None:
        quiet_s = 0.0
        while True:
            if self._note() != self._told or quiet_s >= QUIET_NOTE_S:
                problem = f"commands do not know the reader {self._note().name}"
                quiet = (*TRANSIENT, GrantDenied)
                if await self._scope.attempt("record", self.tell, problem=problem, quiet=quiet):
                    await asyncio.sleep(RETRY_S)
                    continue
                quiet_s = 0.0
            await asyncio.sleep(NOTE_S)
            quiet_s += NOTE_S

    async def tell(self) -> None:
        """Tell the voters now, and learn of an order. Raises as `VoterClient.ask`."""
        note = self._note()
        order = await self._log.note_reader(note)
        self._told = note
        self._was_told.set()
        if order is not None and order.id != self.taken:
            self.order = order
            self._ordered.set()

    async def wait(self) -> None:
        """Return when an order waits."""
        await self._ordered.wait()

    def take(self) -> ReaderOrder | None:
        """Return the order that waits, once."""
        order = self.order
        self.order = None
        self._ordered.clear()
        if order is not None:
            self.taken = order.id
        return order

    async def finish(self) -> None:
        """Tell the voters where the reader has ended, if they answer at once."""
        if self._log.reachable and self._note() != self._told:
            with contextlib.suppress(MeshfoldError, TimeoutError):
                async with asyncio.timeout(WAIT_S):
                    await self.tell()
