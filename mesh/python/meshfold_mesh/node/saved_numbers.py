"""`SavedNumbers`: lets the voters keep the highest sequence numbers of the named producers of one route."""

import asyncio
import contextlib
from typing import Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import MeshfoldError
from meshfold_core.model.address import Address
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.producer_numbers import (
    DURABLE_NUMBER,
    DURABLE_SAVE_NUMBERS,
    NUMBERS_LEVEL,
    NUMBERS_MAX,
    NumberQuery,
    SaveNumbers,
)
from meshfold_mesh.rpc.voter_client import TRANSIENT, VoterClient

__all__ = ("SavedNumbers",)

#: Seconds between two saves. Until the events expire, the store shows the newer numbers.
SAVE_S: Final = 30.0
#: Seconds that closing waits for the voters.
CLOSE_S: Final = 1.0


class SavedNumbers:
    """Use it in the node's event loop."""

    def __init__(self, me: ThisNode, voters: VoterClient, address: Address, scope: Scope) -> None:
        self._me = me
        self._voters = voters
        self._address = address
        self._scope = scope
        #: by producer, the most recent one last
        self._unsaved: dict[bytes, int] = {}
        self._has_changed = asyncio.Event()
        scope.spawn("saving sequence numbers", self._run())
        scope.defer(self._save_briefly)

    def record(self, producer: bytes, number: int) -> None:
        """Record that the broker has stored an event."""
        self._unsaved[producer] = max(number, self._unsaved.pop(producer, 0))
        if len(self._unsaved) > NUMBERS_MAX:
            del self._unsaved[next(iter(self._unsaved))]
        self._has_changed.set()

    async def highest(self, producer: bytes) -> int:
        """Return the highest number that the voters know, or 0. It raises the errors of `VoterClient.ask`."""
        if self._me.format_level < NUMBERS_LEVEL:
            return 0
        return (await self._voters.ask(DURABLE_NUMBER, NumberQuery(self._address.text, producer))).number

    async def _run(self) -> None:
        while True:
            await self._has_changed.wait()
            await self._scope.attempt(
                "saving", self._save, problem=f"saving the numbers of {self._address.short}"
            )
            await asyncio.sleep(SAVE_S)

    async def _save(self) -> None:
        if self._me.format_level < NUMBERS_LEVEL or not self._unsaved:
            return
        numbers = list(self._unsaved.items())
        with contextlib.suppress(*TRANSIENT):
            await self._voters.ask(DURABLE_SAVE_NUMBERS, SaveNumbers(self._address.text, numbers))
            for producer, number in numbers:
                if self._unsaved.get(producer) == number:
                    del self._unsaved[producer]
        if not self._unsaved:
            self._has_changed.clear()

    async def _save_briefly(self) -> None:
        with contextlib.suppress(MeshfoldError, TimeoutError):
            async with asyncio.timeout(CLOSE_S):
                await self._save()
