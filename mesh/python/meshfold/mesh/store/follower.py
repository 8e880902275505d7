"""`Follower`: the batches of durable routes in the order of the stream: verified, opened, and each once.

History and new entries come from the same consumer, so there is no switch between them.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import Any, Protocol, Self, final

from meshfold.core import Route
from meshfold.mesh.live.batch import Batch
from meshfold.mesh.member.refusals import Refusals
from meshfold.mesh.store.entry_reader import EntryReader, Lag
from meshfold.mesh.store.frames import StoredFrame, StoredFrames
from meshfold.mesh.store.numbering import Numbering
from meshfold.mesh.store.opening import StoredOpener
from meshfold.mesh.store.position import Position
from meshfold.mesh.store.proofs import Proofs

__all__ = ("Batches", "Follower", "MeshBatches")


class Batches(Protocol):
    """Where a follower gets its batches: from this mesh, or from the mirror of another site. `Follower` describes the members."""

    entries: EntryReader
    numbering: Numbering

    @property
    def caught_up(self) -> bool:
        """See `Follower.caught_up`."""
        ...

    def lag(self) -> Lag:
        """See `Follower.lag`."""
        ...

    async def poll(self) -> Batch | None:
        """See `Follower.poll`."""
        ...


class MeshBatches:
    """The batches that nodes of this mesh have stored. Implements `Batches`."""

    def __init__(
        self,
        opener: StoredOpener,
        proofs: Proofs,
        refusals: Refusals,
        entries: EntryReader,
        routes: Sequence[Route[Any]],
        position: Position,
    ) -> None:
        self._opener = opener
        self._proofs = proofs
        self.entries = entries
        self.numbering = Numbering(position, refusals.reject)
        self._frames = StoredFrames(entries, routes, self.numbering, refusals.reject)
        #: what this node needs for each route; it stays the same, so that a lost grant stops the reader
        self._actions = {route.address: opener.action_for(route) for route in routes}
        #: the route and the entry behind which the last batch found events missing
        self._gap: tuple[str, int] | None = None

    @property
    def caught_up(self) -> bool:
        """See `Follower.caught_up`."""
        return self._frames.caught_up

    def lag(self) -> Lag:
        """See `Follower.lag`."""
        return self._frames.lag()

    async def poll(self) -> Batch | None:
        """See `Follower.poll`."""
        if self._gap is not None:
            gap = self._gap
            self._gap = None
            await self._proofs.report_gap(*gap)
        batch = await self._frames.poll(self._take)
        if batch is not None and batch.missed:
            self._gap = batch.route.address, batch.previous_seq
        return batch

    async def _take(self, frame: StoredFrame) -> Batch | None:
        return await self._opener.take(frame, self._actions[frame.route.address], self.numbering)


@final
class Follower:
    """Reads durable routes. Made by `Source.follow`. One task at a time may use it."""

    def __init__(self, batches: Batches) -> None:
        self._batches = batches
        self.entries = batches.entries
        self.numbering = batches.numbering
        #: after the last batch that was returned
        self.position = batches.numbering.position

    @property
    def caught_up(self) -> bool:
        """Whether nothing was stored behind the last batch when that was sent."""
        return self._batches.caught_up

    def lag(self) -> Lag:
        """Return how far the next batch is behind."""
        return self._batches.lag()

    async def next(self) -> Batch:
        """Return the next batch. It waits for the broker and the voters. Cancelling it loses nothing, and neither does an error.

        :raises GrantDenied: if this node may not read a route, or needs REPLAY_READ for the next frame
        :raises ConfigError: if the server has no JetStream
        """
        while (batch := await self.poll()) is None:
            pass
        return batch

    async def backlog(self) -> AsyncIterator[Batch]:
        """Yield batches until `caught_up`. Raises as `next`."""
        while not self.caught_up:
            if (batch := await self.poll()) is not None:
                yield batch

    async def poll(self) -> Batch | None:
        """Work on the next frame, and return its batch if that is new. Raises as `next`."""
        return await self._batches.poll()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Batch:
        return await self.next()

    async def close(self) -> None:
        """Stop reading. Idempotent."""
        await self.entries.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
