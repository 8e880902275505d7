"""`Database`: a sink that stores its offset with its rows.

It has no unique index, so it shows each repeated event.
"""

import asyncio
from collections.abc import Sequence
from typing import Final

from meshfold.connectors import Setup
from meshfold.core import Event
from meshfold.core.errors import Rejected
from testing.tests.life.records import Reading
from testing.tests.life.world import OWN_ERROR, World

#: Seconds that a request takes, and its answer.
TRANSIT_S: Final = 0.05


class Database:
    reaches = ()

    def __init__(self, world: World, consumer: str) -> None:
        self._world = world
        self._consumer = consumer
        self._peer = world.services[consumer]
        self._offset = b""

    async def _send(self) -> None:
        await asyncio.sleep(TRANSIT_S)
        if self._peer.is_unreachable:
            raise ConnectionRefusedError(OWN_ERROR)

    async def open(self, setup: Setup) -> bytes:
        await self._send()
        self._offset = self._peer.offset
        return self._offset

    async def write(self, events: Sequence[Event[Reading]], offset: bytes) -> None:
        await self._send()
        if self._peer.offset != self._offset:
            raise ConnectionResetError(f"{OWN_ERROR} for a node that has lost its lease")
        errors: list[Exception] = []
        for event in events:
            try:
                self._world.check(self._consumer, event.value.number, event.value)
            except (ConnectionError, Rejected) as error:
                errors.append(error)
        if errors:
            raise errors[0]
        for event in events:
            self._world.add_row(self._consumer, event.value)
        self._offset = self._peer.offset = offset
        await asyncio.sleep(TRANSIT_S)
        if self._peer.loses_answers:
            raise ConnectionResetError(f"{OWN_ERROR} after a commit")

    async def close(self) -> None:
        pass
