"""`SinkRead`: the reader of a sink. It is that of a handler, but the sink may store the position, and say where to begin.

Invariants
- A position that a sink gets has passed only events that are written, are in the same call, or are dead letters on the disk.
- The peer learns of an order with the next write. While it has the position from before the order, that of this node counts.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from meshfold.core import Event
from meshfold.core.errors import StoreUnavailable
from meshfold.mesh.live.lanes import WaitingEvent
from meshfold.mesh.protocol.readers import ReaderOrder
from meshfold.mesh.store.handler_read import HandlerRead
from meshfold.mesh.store.position import Position

__all__ = ("SinkRead",)


class SinkRead(HandlerRead):
    """Reads for one connection of a sink."""

    #: where it begins. None: at the position that this node has saved
    start_at: Position | None = None
    _is_abandoned = False
    #: the digests of the position that the peer has confirmed last, and of the one that it was given last
    _confirmed = b""
    _given = b""

    async def _open_cursor(self) -> None:
        await self.cursor.open(start=self.start_at)
        if self.start_at is not None:
            self._confirmed = self._given = self.start_at.digest()

    async def _obey(self, order: ReaderOrder) -> None:
        await super()._obey(order)
        self.cursor.overruled = [self._confirmed, self._given]

    def handled(self, events: Sequence[WaitingEvent[Any]]) -> None:
        """Let the position pass events that the peer has written."""
        self._confirmed = self._given
        self.cursor.overruled = []
        super().handled(events)

    def guard(self, event: Event[Any]) -> None:
        """A sink spends most of its time waiting for its peer, so a crash says nothing about the event that it has."""

    async def position_behind(self, events: Sequence[Event[Any]]) -> bytes:
        """Return the position as it is when the events of the running call are finished.

        :raises StoreUnavailable: if dead letters cannot be saved
        """
        if self.cursor.letters.notes() and not await self.cursor.save():
            raise StoreUnavailable("its dead letters cannot be saved", path="durable.db", because="failed")
        tickets = [(waiting.ticket[1], waiting.event.seq) for waiting in self._calls.taken]
        assert len(tickets) == len(events)
        for pending, seq in tickets:
            pending.remove(seq)
        position = self.cursor.position()
        self._given = position.digest()
        encoded = position.encode()
        for pending, seq in tickets:
            pending.add(seq)
        return encoded

    def abandon(self) -> None:
        """Let a close not wait for the running call."""
        self._is_abandoned = True

    async def _await_observers(self) -> None:
        if not self._is_abandoned:
            await self._calls.stop()
        await self._calls_scope.close()
