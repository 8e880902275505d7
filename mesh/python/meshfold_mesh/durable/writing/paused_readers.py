"""The readers that a producer has told to pause their acknowledgements. See `AcknowledgementClient`."""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable
from typing import Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import MeshfoldError
from meshfold_mesh.durable.client.acknowledgement_client import PAUSE_S_MAX
from meshfold_security import Identity

__all__ = ("PausedReaders",)

#: Seconds after a wait in which no reader is paused, because the producer will probably wait again.
WANTED_S: Final = 60.0
RETRY_S: Final = 1.0
#: Further readers are not paused.
READERS_MAX: Final = 256


class PausedReaders:
    """The paused readers of one route. Use it in the node's event loop.

    :param is_awaited: returns whether a caller waits for the level `processed`
    :param resume: ends the pause of a reader
    """

    def __init__(
        self, scope: Scope, is_awaited: Callable[[], bool], resume: Callable[[Identity], Awaitable[None]]
    ) -> None:
        self._scope = scope
        self._is_awaited = is_awaited
        self._resume = resume
        self._readers: dict[bytes, Identity] = {}
        self._wanted_until = -math.inf

    def inherit(self, earlier: PausedReaders) -> None:
        """Take over the readers of a closed bridge of the same route."""
        self._readers |= earlier._readers

    def pause(self, reader: Identity) -> bool:
        """Return whether a reader should pause, and remember it if so."""
        is_wanted = self._scope.loop.time() < self._wanted_until or self._is_awaited()
        return not is_wanted and self.remember(reader)

    def remember(self, reader: Identity) -> bool:
        """Notify a reader when the next wait begins. Return False if there are too many readers."""
        if len(self._readers) >= READERS_MAX and reader.tag not in self._readers:
            return False
        self._readers[reader.tag] = reader
        return True

    def resume_all(self) -> None:
        """End all pauses, because a caller begins to wait."""
        self._wanted_until = self._scope.loop.time() + WANTED_S
        while self._readers and not self._scope.closing:
            self._scope.spawn("resuming acknowledgements", self._notify(self._readers.popitem()[1]))

    async def _notify(self, reader: Identity) -> None:
        expires_at = self._scope.loop.time() + PAUSE_S_MAX
        while self._scope.loop.time() < expires_at:
            with contextlib.suppress(MeshfoldError):
                await self._resume(reader)
                return
            await asyncio.sleep(RETRY_S)
