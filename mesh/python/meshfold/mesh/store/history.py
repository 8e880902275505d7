"""`HistoryRead`: reads every event of a route, for `at_least_once` and `effectively_once`. With a name it saves its position."""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from meshfold.core import Route
from meshfold.core.concurrency.scope import Scope
from meshfold.core.concurrency.tasks import all_of, wait_for_event
from meshfold.core.errors import MeshfoldError
from meshfold.core.model.registry import Taint
from meshfold.mesh.live.batch import Batch
from meshfold.mesh.member.records import Records
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.protocol.store import Anchor
from meshfold.mesh.store.committer import Committer
from meshfold.mesh.store.downstream import Marks, poll_until
from meshfold.mesh.store.entry import SNAPSHOT_SCHEMA
from meshfold.mesh.store.follower import Follower
from meshfold.mesh.store.incoming import DurableRead
from meshfold.mesh.store.options import ReadOptions
from meshfold.mesh.store.position import Position
from meshfold.mesh.store.source import Source
from meshfold.mesh.store.stalls import Stalls

__all__ = ("HistoryRead",)

#: Seconds between two saved positions, and between two acknowledgements to producers.
SAVE_S: Final = 0.1
#: Seconds that a closing reader waits for its observers.
CLOSE_S: Final = 1.0
#: An acknowledgement is tried so often, with this pause in seconds.
ACKNOWLEDGE_ATTEMPTS: Final = 150
ACKNOWLEDGE_S: Final = 2.0
#: Producers that are acknowledged: those that were heard last.
ACKNOWLEDGED_MAX: Final = 256
#: The first byte of a saved position says whether events behind it may have been delivered.
_EXACT: Final = b"\0"
_BEHIND: Final = b"\1"


class _Proposal(NamedTuple):
    """A position that waits to be saved, with the number and the marks of the events that were delivered before it."""

    notes: dict[str, bytes]
    delivered: int
    marks: Marks


class HistoryRead(DurableRead):
    """A reader of all events. It is ready when it has delivered its first batch, or found that there is none."""

    def __init__(
        self,
        me: ThisNode,
        records: Records,
        scope: Scope,
        log: Source,
        committer: Committer,
        route: Route[Any],
        options: ReadOptions,
    ) -> None:
        super().__init__(me.graph, me.clock, records.refusals, scope, log, route, options)
        self._me = me
        self._records = records
        self._committer = committer
        self._key = f"reader/{options.key_of(route.address)}/{options.name}"
        self._in_cut = options.contract == "effectively_once"
        #: whether the position is ahead of the graph
        self._ahead = False
        #: the batch that is being delivered, with the anchor and the number of frames before it
        self._partial: tuple[Batch, Anchor, int] | None = None
        #: `since`, until that event was found
        self._seeking = options.since if options.since == "last" or isinstance(options.since, int) else None
        #: whether an earlier run may have delivered the next events; it ends when this one has caught up
        self._redelivers = False
        self._unsaved: _Proposal | None = None
        self._moved = asyncio.Event()
        self._saved = b""
        self._was_saved = asyncio.Event()
        self._stalls = Stalls()

    @property
    def busy(self) -> bool:
        """Whether the position is ahead of the graph, or of what its observers have finished."""
        return self._ahead or not self._downstream.has_finished()

    async def _resume(self) -> Follower:
        if self._in_cut:
            # Before any reader restores the operators, whose timers may be due.
            self._committer.observers.add(self.route)
        position = Position(since_ns=self.options.since_ns)
        if self.options.name is not None:
            # The operators have had the events up to the position of a closed bridge, also if no cut has saved it yet.
            unsaved = self._committer.unsaved_note(self._key) if self._in_cut else None
            saved = await self._committer.store.note(self._key)
            if saved:
                self.committed({self._key: saved})
            if note := unsaved or saved:
                position = Position.decode(note[1:])
                self._seeking = None
                self._redelivers = note[:1] == _BEHIND
            if self._in_cut:
                await self._committer.restore()
        follower = self._log.follow([self.route], position)
        if self._in_cut:
            self._committer.inputs.append(self)
        return follower

    async def _read(self) -> None:
        follower = self._follower = self._follower or await self._resume()
        await self._open(follower)
        self._check_expired(follower)
        async with self._scope.child("position") as scope:
            scope.when("watching observers", self._downstream.delivered, self._follow_downstream)
            if self.options.name is not None:
                scope.spawn("acknowledging", self._acknowledge())
                if not self._in_cut:
                    await self._mark_running()
                    scope.spawn("saving", self._save_regularly())
            await self._seek(follower)
            if self.options.name is not None and not self._in_cut and self._unsaved is None:
                self._propose()
            await self._follow(follower)

    async def _mark_running(self) -> None:
        """Note on the disk that events behind the saved position are going to be delivered."""
        notes = {self._key: _BEHIND + self._saved} if self._saved else self.notes()
        await self._committer.store.write((), notes)
        self.committed(notes)

    def _check_expired(self, follower: Follower) -> None:
        state = follower.entries.following.routes.get(self.route.address)
        if state is not None and 0 < follower.position.anchor.seq < state.expired_seq:
            what = f"events of {self.route.text} expired before {self.options.name} had read them: keep more, or read sooner"
            what += " (this is shown until the node restarts)"
            self._records.problems.report(f"expired {self.route.address}", what)

    async def _seek(self, follower: Follower) -> None:
        """Skip the events before `since`."""
        since = self._seeking
        if since is None:
            return
        start: Batch | None = None
        anchor = follower.position.anchor
        if isinstance(since, int):
            while start is None or start.last_seq < since:
                if follower.caught_up:
                    self._working()
                anchor = follower.position.anchor
                start = await follower.poll()
        else:
            while not follower.caught_up:
                before = follower.position.anchor
                batch = await follower.poll()
                if batch is not None:
                    start = batch
                    anchor = before
        position = follower.position
        if start is not None:
            first = since if isinstance(since, int) else start.last_seq
            start = replace(start, seen=max(start.seen, first - start.first_seq), missed=0)
            position = position.before(anchor, start.source, start.first_seq + start.seen, start.last_seq)
        if self.options.name is not None:
            # Without a position, the next run would look for `since` again, and might find a later event.
            await self._save({self._key: (_EXACT if self._in_cut else _BEHIND) + position.encode()})
        self._seeking = None
        if start is not None:
            await self._take(start)

    async def _follow(self, follower: Follower) -> None:
        while True:
            if follower.caught_up:
                self._redelivers = False
                self._working()
            await poll_until(lambda: not self._downstream.full())
            if self._in_cut:
                await self._committer.may_read.wait()
            anchor = follower.position.anchor
            batch = await follower.poll()
            if batch is not None and batch.schema_id != SNAPSHOT_SCHEMA:
                # A cut must not wait for the end of a batch: the credit for it may depend on another input, or on output.
                self._partial = (batch, anchor, self._frames) if self._in_cut else None
                await self._take(batch)

    async def _take(self, batch: Batch) -> None:
        # It stays set after an error, so that no position behind this batch is saved.
        self._ahead = self._partial is None
        taints = [Taint.DELIVERY_DUPLICATED] if self._redelivers else []
        if batch.missed:
            self._drop(batch, batch.loss_reason, batch.missed)
        if batch.late:
            self._drop(batch, "link_loss", -batch.count)
        await self._deliver(batch, batch.seen, taints)
        self._ahead = False
        self._partial = None
        if self._in_cut:
            self._committer.delivered(batch.count)
        elif self.options.name is not None and self._unsaved is None:
            self._propose()

    def notes(self, *, final: bool = False) -> dict[str, bytes]:
        """The position, to be written. There is none before `since` was found."""
        if self._follower is None or self._seeking is not None:
            return {}
        exact = (self._in_cut or final) and not self._redelivers
        return {self._key: (_EXACT if exact else _BEHIND) + self._position(self._follower).encode()}

    def _position(self, follower: Follower) -> Position:
        position = follower.position
        if self._partial is not None:
            batch, anchor, frames = self._partial
            if left := self._inlet.held if self._frames > frames else batch.count - batch.seen:
                position = position.before(anchor, batch.source, batch.last_seq - left + 1, batch.last_seq)
        return position

    def committed(self, notes: dict[str, bytes]) -> None:
        """Note that a position is on the disk."""
        if self._key in notes:
            self._saved = notes[self._key][1:]
            self._was_saved.set()

    def _propose(self) -> None:
        self._unsaved = _Proposal(self.notes(), self._delivered, self._downstream.marks())
        self._moved.set()

    def _consumed(self) -> int:
        """The delivered events that wait neither in the inlet nor in a queue of the route."""
        edges = [edge for edge in self._me.graph.flow.edges() if edge.route.address == self.route.address]
        return self._delivered - self._inlet.held - max((edge.counters.pending for edge in edges), default=0)

    async def _save_regularly(self) -> None:
        while True:
            await self._moved.wait()
            assert self._unsaved is not None
            notes, delivered, marks = self._unsaved
            if self._downstream.failure() is not None:
                return
            consumed = self._downstream.has_finished(marks) and self._consumed() >= delivered
            # Time for the work on the event that was taken from a stream last.
            await asyncio.sleep(SAVE_S)
            if consumed and await self._save(notes):
                self._unsaved = None
                self._moved.clear()
                if self._delivered > delivered and not self._ahead:
                    self._propose()

    async def _follow_downstream(self) -> None:
        """Follow the observers and streams until they are through with a delivery."""
        await poll_until(self._look_downstream)

    def _look_downstream(self) -> bool:
        """Report what holds this reader up, and ask for a cut when one is possible. Return whether nothing holds it up."""
        named = self.options.name is not None
        failure = self._downstream.failure()
        if named and failure is not None:
            self._scope.report("observers", self._failure_text(failure))
            return True
        unfinished = self._downstream.unfinished() if named else []
        if self._in_cut and not unfinished and not self._committer.may_read.is_set():
            self._committer.wake()
        holding = [*self._downstream.full(), *unfinished]
        stalled = self._stalls.look(holding, self._me.clock.mono_ms())
        if stalled is None:
            self._scope.clear("observers")
        else:
            what = f"the reader of {self.route.text} waits, because {stalled}"
            self._scope.report("observers", what)
        return not holding

    def _failure_text(self, failure: str) -> str:
        cause = f"the reader {self.options.name} of {self.route.text} no longer saves its position, because {failure}"
        if self._in_cut:
            return (
                f"{cause}; effectively_once has stopped on this node:"
                " mend the cause and restart the node, which continues from the last transaction"
            )
        return (
            f"{cause}; later events are still delivered: mend the cause and restart the node, which delivers the"
            " unfinished events of this route again. Results that also need other events, such as those of joins and"
            " windows, come again only with effectively_once"
        )

    async def _save(self, notes: dict[str, bytes]) -> bool:
        write = partial(self._committer.store.write, (), notes)
        if await self._scope.attempt(
            "saving", write, problem=f"the position in {self.route.text} is not saved"
        ):
            return False
        self.committed(notes)
        return True

    async def _acknowledge(self) -> None:
        """Tell the producers up to which event the saved position has no gap."""
        told: dict[bytes, tuple[bytes, int]] = {}
        attempts = 0
        while True:
            if await wait_for_event(self._was_saved, ACKNOWLEDGE_S if attempts else None):
                attempts = ACKNOWLEDGE_ATTEMPTS
            self._was_saved.clear()
            sources = list(Position.decode(self._saved).sources.items())[-ACKNOWLEDGED_MAX:]
            marks = {
                source[8:16]: (source[16:], seen.ranges[0][1]) for source, seen in sources if seen.ranges
            }
            due = [tag for tag, mark in marks.items() if told.get(tag) != mark]
            answered = dict(zip(due, await all_of(self._tell(tag, *marks[tag]) for tag in due), strict=True))
            told = {tag: mark for tag, mark in marks.items() if answered.get(tag, True)}
            attempts = attempts - 1 if len(told) < len(marks) else 0
            await asyncio.sleep(SAVE_S)

    async def _tell(self, producer: bytes, incarnation: bytes, seq: int) -> bool:
        try:
            await self._log.acknowledge(self.route, producer, incarnation, seq, "stored")
        except MeshfoldError:
            return False
        return True

    async def _close(self) -> None:
        await super()._close()
        if self in self._committer.inputs:
            await self._committer.remove_input(self)
        elif self.options.name is not None and not self.busy and self._consumed() >= self._delivered:
            await self._save(self.notes(final=True))

    async def _await_observers(self) -> None:
        if self.options.name is not None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_S):
                    await poll_until(self._observers_are_through)

    def _observers_are_through(self) -> bool:
        if not self._downstream.is_processed():
            return False
        working = any(queue.kind == "observer" for queue in self._downstream.unfinished())
        return not working or self._downstream.failure() is not None
