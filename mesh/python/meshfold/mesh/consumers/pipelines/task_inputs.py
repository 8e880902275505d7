"""`TaskInputs`: what a task has to do next. It turns stored batches into pieces, and accounts for each event.

Invariant: the saved position has exactly the events that are done. So a commit can happen after any event, and a successor need not get the
same batches. An event of an inbox holds several events: there the position is before the batch in hand, and `TaskHead.begun` says how much of that is done.
"""

from __future__ import annotations

import asyncio
from collections import deque
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

from msgspec import structs

from meshfold.core import Event
from meshfold.core.errors import DecodeError, SchemaMismatch
from meshfold.core.model.route_finder import RouteFinder
from meshfold.mesh.consumers.checkpoints.records import FRAME_BYTES
from meshfold.mesh.consumers.dead_letters import Letter
from meshfold.mesh.consumers.pipelines.live_inputs import LiveInputs
from meshfold.mesh.consumers.pipelines.packed import converted_pieces
from meshfold.mesh.consumers.pipelines.side_reader import SideReader
from meshfold.mesh.consumers.pipelines.task import (
    Piece,
    StoredSpan,
    waiting_for_program,
)
from meshfold.mesh.consumers.pipelines.task_graph import TaskGraph
from meshfold.mesh.consumers.runner import RunContext, incomplete_input
from meshfold.mesh.live.batch import Batch
from meshfold.mesh.live.intake import Intake
from meshfold.mesh.protocol.route_rows import FlowRow
from meshfold.mesh.protocol.store import Anchor
from meshfold.mesh.store import Follower, Position
from meshfold.mesh.store.accounts import Accounts
from meshfold.mesh.store.entry import SNAPSHOT_SCHEMA
from meshfold.mesh.store.seeking import Seeking

__all__ = ("TaskInputs",)

#: Batches of which a part is done. There is more than one only if a broker that was refilled has changed their order.
BEGUN_MAX: Final = 8
#: Seconds between two checks of a full dead-letter store.
FULL_S: Final = 0.2
#: Seconds between two checks for redrives in a task whose only sources are actors.
NO_INPUTS_S: Final = 1.0
TOO_LATE: Final = (
    "it was redriven after its window had closed: `meshfold consumer rewind` computes the windows anew"
)


class _Redriven(NamedTuple):
    letter: Letter
    event: Event[Any]
    description: bytes
    #: `Task.late_events` before it was taken
    late_before: int


@dataclass(slots=True)
class _InHand:
    batch: Batch
    #: of the position before it was read
    anchor: Anchor
    pieces: deque[Piece]
    #: its new events that are done; 0 for a batch of an inbox
    done: int = 0

    @property
    def name(self) -> str:
        return _name(self.batch, self.batch.first_seq + self.batch.seen)


def _name(batch: Batch, first_seq: int) -> str:
    return f"{batch.source.hex()} {first_seq}"


class TaskInputs:
    """The inputs of a task in one run.

    :param seeking: the search for its first event, if it has not begun yet
    """

    def __init__(
        self, context: RunContext, follower: Follower, graph: TaskGraph, seeking: Seeking | None
    ) -> None:
        spec = graph.spec
        log = context.log
        clock = context.me.clock
        reject = context.records.refusals.reject
        self._seeking = seeking
        self.live = LiveInputs(graph.graph)
        #: whether the last piece is from there
        self._is_live = False
        self.follower = follower
        #: the entry of the last batch that is done, and the bytes of all batches that are
        self.done_seq = 0
        self.done_bytes = 0
        self._spec = spec
        self._reads_inbox = spec.name.inbox in spec.inputs
        self._log = log
        self._graph = graph
        self._clock = clock
        self._reject = reject
        self._routes = RouteFinder(spec.inputs + spec.side_inputs)
        self._intakes = {route: Intake(route, reject) for route in spec.inputs + spec.side_inputs}
        self._side_reader = SideReader(log, graph, self._converted)
        self._accounts = {route: Accounts(route, clock.mono_ns()) for route in spec.inputs}
        self._in_hand: _InHand | None = None
        #: the dead letter that the last piece is from
        self._redriven: _Redriven | None = None
        #: events without a key that are counted already
        self._unreadable = 0

    @property
    def caught_up(self) -> bool:
        """Whether all is done that the broker is known to have."""
        if not self._spec.inputs:
            return True
        return self._in_hand is None and self.follower.caught_up and not self.follower.entries.has_more

    @property
    def has_own_events(self) -> bool:
        """Whether it may have events of this node that are not done."""
        return self._in_hand is not None or self.follower.has_own_rows

    def position(self) -> Position:
        """Return where a successor has to read on."""
        position = self.follower.position
        if position.missed:
            self._graph.counters["missed"] = position.missed
        if self._in_hand is None:
            return position
        batch = self._in_hand.batch
        first = min(batch.first_seq + batch.seen + self._in_hand.done, batch.last_seq)
        return position.before(self._in_hand.anchor, batch.source, first, batch.last_seq)

    def encoded_position(self) -> bytes:
        """Return the position for a checkpoint. It is empty until the first event is found."""
        return b"" if self._seeking is not None else self.position().encode()

    @property
    def shuffled_events(self) -> int:
        """The events in the batch of an inbox that are not done."""
        in_hand = self._in_hand if self._reads_inbox else None
        return 0 if in_hand is None else sum(len(piece.events) for piece in in_hand.pieces)

    async def next(self) -> Piece | None:
        """Return what is to be done, until `done` says that it is. None if there is nothing to do yet. Raises as `Follower.poll`.

        :raises SchemaMismatch: from `waiting_for_program`
        :raises WiringError: if an input has snapshots
        """
        self._redriven = None
        self._is_live = False
        dead = self._graph.dead
        if (letter := next(dead.redriven(), None)) is not None and (
            event := dead.event_of(letter)
        ) is not None:
            description = dead.description_of(letter)
            self._redriven = _Redriven(letter, event, description, self._graph.task.late_events())
            return converted_pieces([event], description)[0]
        if dead.is_full:
            await asyncio.sleep(FULL_S)
            return None
        if self._in_hand is None:
            if self.live.pieces:
                self._is_live = True
                return self.live.pieces[0]
            if (
                polled := await (self._poll_until_live() if self._spec.live_inputs else self._poll())
            ) is None:
                return None
            batch, anchor = polled
            if self._reads_inbox:
                self._count_lost_beginning(batch)
            self._graph.task.stored = StoredSpan(anchor.time_ns, batch.stored_ns)
            in_hand = self._in_hand = _InHand(batch, anchor, deque())
            in_hand.pieces.extend(piece for piece in await self._pieces(batch) if piece.size)
            self._pass(in_hand, self._graph.head.begun.get(in_hand.name, 0))
            for piece in in_hand.pieces:
                self._graph.dead.remove_those_of(piece.events[self._graph.side_inputs.count_taken(piece) :])
        return await self._next_piece()

    async def _poll_until_live(self) -> tuple[Batch, Anchor] | None:
        """Poll in this task, because no checkpoint may be taken between reading a batch and having it in hand."""
        loop = asyncio.get_running_loop()

        def interrupt() -> None:
            self.live.on_arrival = int
            timeout.reschedule(loop.time())

        try:
            async with asyncio.timeout(None) as timeout:
                self.live.on_arrival = interrupt
                return await self._poll()
        except TimeoutError:
            return None
        finally:
            self.live.on_arrival = int

    async def _poll(self) -> tuple[Batch, Anchor] | None:
        """Return the next batch, and the entry before it."""
        if not self._spec.inputs:
            await asyncio.sleep(NO_INPUTS_S)
            return None
        if (seeking := self._seeking) is not None:
            if not await seeking.poll(self.follower):
                return None
            self._seeking = None
            return seeking.start
        anchor = self.follower.position.anchor
        batch = await self.follower.poll(join=not self._log.jetstream.uplink.is_slow)
        return None if batch is None else (batch, anchor)

    def _count_lost_beginning(self, batch: Batch) -> None:
        """Count what is missing before the first batch. The follower does not know that an inbox begins at number 1."""
        position = self.follower.position
        is_first = position.sources[batch.source].ranges[0][0] == batch.first_seq
        if is_first and not batch.missed and batch.previous_seq != batch.seq:
            position.missed += batch.first_seq - 1

    async def _next_piece(self) -> Piece | None:
        if (in_hand := self._in_hand) is None:
            return None
        piece = in_hand.pieces[0]
        if not await self._side_reader.reach(piece, in_hand.batch):
            return next(iter(self._side_reader.pieces), None)
        if piece.unknown_input:
            self._graph.side_inputs.pass_over(piece)
            self._advance(in_hand, piece.size)
            return None
        if taken := self._graph.side_inputs.count_taken(piece):
            self._advance(in_hand, taken)
            return None
        return piece

    def done(self, count: int) -> None:
        """Note that so much of the last piece is done."""
        if (redriven := self._redriven) is not None:
            if self._graph.task.late_events() > redriven.late_before:
                self._graph.task.bury(redriven.event, redriven.description, TOO_LATE)
            self._graph.dead.remove([redriven.letter])
        elif self._is_live:
            self.live.done(count)
        elif self._side_reader.pieces:
            self._side_reader.done(count)
        elif (in_hand := self._in_hand) is not None:
            self._graph.side_inputs.note_taken(in_hand.pieces[0], count)
            self._advance(in_hand, count)

    def _advance(self, in_hand: _InHand, count: int) -> None:
        if self._reads_inbox:
            begun = self._graph.head.begun
            begun[in_hand.name] = begun.get(in_hand.name, 0) + count
            if len(begun) > BEGUN_MAX:
                del begun[next(iter(begun))]
        else:
            in_hand.done += count
        self._pass(in_hand, count)

    def _pass(self, in_hand: _InHand, count: int) -> None:
        pieces = in_hand.pieces
        while pieces and count >= pieces[0].size:
            count -= pieces.popleft().size
        if pieces:
            pieces[0] = replace(pieces[0], events=pieces[0].events[count:])
            return
        batch = in_hand.batch
        self._in_hand = None
        begun = self._graph.head.begun
        begun.pop(in_hand.name, None)
        if count:
            # An earlier term had joined more frames into this batch.
            begun[_name(batch, batch.last_seq + 1)] = count
        self._graph.task.finished_batch()
        self.done_seq = batch.seq
        self.done_bytes += len(batch.meta) + len(batch.payload or b"") + FRAME_BYTES

    async def _pieces(self, batch: Batch) -> list[Piece]:
        route = batch.route
        if batch.schema_id == SNAPSHOT_SCHEMA:
            if self._routes.given(route).placeholders:
                # One of the routes that match must not stop the others.
                self._graph.counters["refused"] += batch.count
                return []
            raise incomplete_input(route)
        try:
            pieces = await self._converted(batch)
        except DecodeError as error:
            self._reject("batch", route.text)
            self._graph.dead.add_undecodable(batch, error.what)
            self._account(batch, batch.count - batch.seen)
            return []
        unpacked = [
            part
            for piece in pieces
            for part in ([piece] if piece.unusable else self._graph.task.unpack(piece.events))
        ]
        self._account(batch, sum(piece.size for piece in pieces if piece.unusable))
        return unpacked

    async def _converted(self, batch: Batch) -> list[Piece]:
        """Return the new events of a batch in the schema of their route, and those that cannot be converted as they are."""
        route = batch.route
        intake = self._intakes[self._routes.given(route)]
        events: list[Event[Any]] = intake.events(structs.replace(batch, schema_id=route.schema.id))
        if batch.schema_id == route.schema.id:
            return [Piece(events)]
        try:
            convert = intake.converters.find(batch.schema_id, batch.description)
        except SchemaMismatch as error:
            if not intake.route.placeholders and await self._log.awaits_newer_program(batch):
                raise waiting_for_program(route.text, error.what) from None
            return [Piece(events, error.what, batch.description)]
        return converted_pieces(events, batch.description, convert)

    def _account(self, batch: Batch, unusable: int) -> None:
        """Count a batch, and what is missing before it."""
        accounts = self._accounts[self._routes.given(batch.route)]
        account = accounts.of(batch)
        new = batch.count - batch.seen
        account.drop(batch.loss_reason, batch.missed)
        account.drop("epoch_unknown", self.follower.numbering.unreadable - self._unreadable)
        self._unreadable = self.follower.numbering.unreadable
        if batch.late:
            self._graph.counters["recovered"] += new
            account.drop("link_loss", -new)
        account.drop("dead_letter", unusable)
        account.offered += new - unusable
        account.delivered += new - unusable
        accounts.rate.note(self._clock.mono_ns(), new - unusable, None)

    def producer_ended(self, tag: bytes, incarnation: bytes, *, clean: bool) -> None:
        """See `Accounts.ended`."""
        for accounts in self._accounts.values():
            accounts.ended(tag, incarnation, clean=clean)

    def flow(self, reader: str) -> list[FlowRow]:
        """The accounting of each input."""
        now_ns = self._clock.mono_ns()
        lag = self.follower.lag()
        unseen = self.follower.missing.unseen
        return [
            row
            for route, accounts in self._accounts.items()
            for row in accounts.rows(reader, now_ns, lag, self._spec.name.text, unseen(route))
        ]

    async def close(self) -> None:
        """Stop reading side inputs. The follower belongs to the caller."""
        await self._side_reader.close()
