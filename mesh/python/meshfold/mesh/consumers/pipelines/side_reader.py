"""`SideReader`: reads from the store the events of side inputs that a partition does not get from its inbox.

It also follows the inbox. When an entry of the inbox comes, no earlier event of a side input can still be on its way.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

from meshfold.core import Route
from meshfold.core.errors import DecodeError
from meshfold.mesh.consumers.pipelines.task import Piece, StoredSpan
from meshfold.mesh.consumers.pipelines.task_graph import TaskGraph
from meshfold.mesh.live.batch import Batch
from meshfold.mesh.store import DurableLog, Follower, Position
from meshfold.mesh.store.entry import SNAPSHOT_SCHEMA

__all__ = ("SideReader",)


class SideReader:
    """The reader of one term. It leaves events that cannot be used to the shuffle, which counts them or makes dead letters.

    :param convert: returns the events of a batch in the schema of their route
    """

    def __init__(
        self, log: DurableLog, graph: TaskGraph, convert: Callable[[Batch], Awaitable[list[Piece]]]
    ) -> None:
        self._log = log
        self._graph = graph
        self._convert = convert
        self._routes: tuple[Route[Any], ...] = ()
        self._follower: Follower | None = None
        #: a batch that is read, and whose turn has not come
        self._ahead: tuple[Batch, StoredSpan] | None = None
        #: what the task has to do before it goes on with its inbox
        self.pieces = deque[Piece]()

    async def reach(self, waiting: Piece, inbox: Batch) -> bool:
        """Read on. Return whether the waiting piece of the inbox may be taken now. Raises as `Follower.poll` and `convert`."""
        if self.pieces:
            return False
        side_inputs = self._graph.side_inputs
        routes = tuple(
            route
            for route in self._graph.spec.side_inputs
            if route in waiting.lacking or side_inputs.passed_over_ns(route)
        )
        if routes != self._routes:
            await self._follow(routes, inbox)
        if self._follower is None:
            return True
        if self._ahead is None:
            after_ns = self._follower.position.anchor.time_ns
            if (batch := await self._follower.poll()) is None:
                return False
            self._ahead = batch, StoredSpan(after_ns, batch.stored_ns)
        batch, stored = self._ahead
        until_ns = max(waiting.stored.until_ns, *map(side_inputs.passed_over_ns, routes))
        if batch.stored_ns > until_ns or batch.seq >= inbox.seq:
            for route in routes:
                side_inputs.note_caught_up(route)
            return True
        self._ahead = None
        if batch.route != inbox.route and batch.schema_id != SNAPSHOT_SCHEMA:
            await self._add_pieces(batch, stored)
        return False

    async def _follow(self, routes: tuple[Route[Any], ...], inbox: Batch) -> None:
        await self.close()
        self._routes = routes
        if routes:
            since_ns = min(inbox.stored_ns, *map(self._graph.side_inputs.since_ns, routes))
            self._follower = self._log.follow((*routes, inbox.route), Position(since_ns=since_ns), own=False)

    async def _add_pieces(self, batch: Batch, stored: StoredSpan) -> None:
        side_inputs = self._graph.side_inputs
        if batch.stored_ns < side_inputs.since_ns(batch.route):
            return
        with contextlib.suppress(DecodeError):
            for piece in await self._convert(batch):
                events = piece.events[side_inputs.count_taken(piece) :]
                if events and not piece.unusable:
                    self._graph.dead.remove_those_of(events)
                    self.pieces.append(Piece(events, stored=stored))

    def done(self, count: int) -> None:
        """Note that so many events of the first piece are done."""
        piece = self.pieces.popleft()
        self._graph.side_inputs.note_taken(piece, count)
        if count < piece.size:
            self.pieces.appendleft(replace(piece, events=piece.events[count:]))

    async def close(self) -> None:
        """Stop reading. Idempotent."""
        if self._follower is not None:
            await self._follower.close()
        self._follower = None
        self._ahead = None
