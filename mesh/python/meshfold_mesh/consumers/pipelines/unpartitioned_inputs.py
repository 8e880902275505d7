"""`WholeInputs`: the inputs of a task that gets all their events, from a follower of its own."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import MeshfoldError
from meshfold_mesh.base.polling import poll_until
from meshfold_mesh.consumers.batch_decoder import BatchDecoder
from meshfold_mesh.consumers.pipelines.task_graph import TaskGraph
from meshfold_mesh.consumers.pipelines.task_inputs import BatchInHand, TaskInputs
from meshfold_mesh.consumers.runner import RunContext
from meshfold_mesh.log import Follower, Position
from meshfold_mesh.log.reading.seeker import Seeking

__all__ = ("WholeInputs",)

#: Seconds between two checks for redrives in a task whose only sources are actors.
NO_INPUTS_S: Final = 1.0


class WholeInputs(TaskInputs):
    """Those of a pipeline without partitions, or of a queue.

    :param seeking: the search for its first event, if it has not begun yet
    """

    def __init__(
        self, context: RunContext, graph: TaskGraph, follower: Follower, seeking: Seeking | None
    ) -> None:
        super().__init__(context, graph, follower)
        self._follower = follower
        self._seeking = seeking
        self._log = context.log
        self._decoder = BatchDecoder(context.log, graph.spec.inputs, context.diagnostics.refusals.reject)
        self._saved_mark = self._mark()
        #: with live inputs: set while the background task is to poll,
        #: and when it has or a live piece has come
        self._wants_poll = asyncio.Event()
        self._has_news = asyncio.Event()
        self._error: MeshfoldError | None = None

    @property
    def caught_up(self) -> bool:
        """See `TaskInputs.caught_up`."""
        return not self._graph.spec.inputs or (self._in_hand is None and self._follower.is_drained)

    @property
    def is_seeking(self) -> bool:
        """See `TaskInputs.is_seeking`."""
        return self._seeking is not None

    def _mark(self) -> tuple[bool, int]:
        """What can change in the position without an event, and would not be the same after a restart."""
        return self.is_seeking, self._follower.position.missed

    @property
    def needs_checkpoint(self) -> bool:
        """See `TaskInputs.needs_checkpoint`."""
        return self._mark() != self._saved_mark

    def parts(self, saved: Mapping[str, bytes]) -> dict[str, bytes]:
        """See `TaskInputs.parts`."""
        self._saved_mark = self._mark()
        return {}

    async def drain(self) -> None:
        """Wait for the events that its own node has just published."""
        if self._follower.reads_outboxes:
            await poll_until(lambda: self._in_hand is None and not self._follower.has_own_rows)

    def _position_before(self, in_hand: BatchInHand, read: Position) -> Position:
        return read.before(in_hand.anchor, in_hand.batch.source, *in_hand.unfinished)

    def start(self, scope: Scope) -> None:
        """With live inputs, poll in the background.

        A poll may need the broker or a voter, so frequent interruptions would starve it.
        """
        if self._graph.spec.live_inputs:
            self.live.on_arrival = self._has_news.set
            scope.spawn("reading the durable inputs", self._poll_on_request())

    async def _poll_on_request(self) -> None:
        while True:
            await self._wants_poll.wait()
            try:
                await self._poll()
            except MeshfoldError as error:
                self._error = error
            if self._in_hand is not None:
                self.live.begin_turn()
            self._wants_poll.clear()
            self._has_news.set()

    async def _poll_until_live(self) -> None:
        if self._error is None:
            self._has_news.clear()
            self._wants_poll.set()
            await (asyncio.sleep(0) if self.live.pieces else self._has_news.wait())
        if self._error is not None:
            raise self._error
        if self._in_hand is None:
            self.live.begin_turn()

    async def _poll(self) -> None:
        follower = self._follower
        anchor = follower.position.anchor
        if not self._graph.spec.inputs:
            await asyncio.sleep(NO_INPUTS_S)
        elif (seeking := self._seeking) is not None:
            if await seeking.poll(follower):
                self._seeking = None
                self._in_hand = None if seeking.start is None else BatchInHand(*seeking.start)
        elif (batch := await follower.poll(join=not self._log.jetstream.uplink.is_slow)) is not None:
            self._in_hand = BatchInHand(batch, anchor)

    async def _decode(self, in_hand: BatchInHand) -> None:
        self._begin(in_hand, await self._decoder.decode(in_hand.batch))
