"""`HistoryRead`: reads every event of a route into the graph, for `at_least_once` and `effectively_once`.

It delivers a batch in steps, so that slow code neither blocks the event loop for long nor keeps the position from moving.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any, Final, NamedTuple

from meshfold._native import take_failed, watch_failed
from meshfold.core import Graph, Route
from meshfold.core.concurrency.scope import Scope
from meshfold.core.errors import WiringError
from meshfold.core.model.registry import Taint
from meshfold.mesh.live.batch import Batch
from meshfold.mesh.member.records import Records
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.store.committer import Committer
from meshfold.mesh.store.cursor_read import CursorRead
from meshfold.mesh.store.downstream import poll_until
from meshfold.mesh.store.follower import Follower
from meshfold.mesh.store.log import DurableLog
from meshfold.mesh.store.options import ReadOptions
from meshfold.mesh.store.position import Position
from meshfold.mesh.store.progress import OpenBatch
from meshfold.mesh.store.stalls import STALLED_S, Stalls
from meshfold.mesh.store.step_size import StepSize
from meshfold.mesh.store.steps import FINISH_S, Steps

__all__ = ("HistoryRead",)

#: Seconds that a closing reader waits for its observers.
CLOSE_S: Final = 1.0
#: Seconds that a step should take in the event loop, and that the node's other tasks get after so much work.
STEP_S: Final = 0.05
TURN_S: Final = 0.002


class _Pushed(NamedTuple):
    """The step that is being delivered, and the number of frames before it."""

    opened: OpenBatch
    part: Batch
    frames: int


class HistoryRead(CursorRead):
    """A reader of all events that feeds the graph."""

    def __init__(
        self,
        me: ThisNode,
        records: Records,
        scope: Scope,
        log: DurableLog,
        committer: Committer,
        route: Route[Any],
        options: ReadOptions,
        graph: Graph | None = None,
    ) -> None:
        super().__init__(me, records, scope, log, committer, route, options, graph)
        self._committer = committer
        self._in_cut = options.contract == "effectively_once"
        self._steps = Steps(self.cursor, self._downstream, self._consumed, self._loop.time)
        self._step_size = StepSize(STEP_S, 1)
        self._pushed: _Pushed | None = None
        self._counted = 0
        self._worked_s = 0.0
        self._stalls = Stalls()
        if self._in_cut:
            committer.state.add_reader(route)

    @property
    def busy(self) -> bool:
        """Whether the position is ahead of what the observers have finished."""
        return not self._downstream.has_finished()

    async def _begin(self) -> None:
        cursor = self.cursor
        if self._in_cut:
            await self._check_name()
            # Before any reader restores the operators, whose timers may be due.
            self._committer.observers.add(self.route)
        # The operators have had the events up to the position of a closed bridge, also if no cut has saved it yet.
        await cursor.open(self._committer.unsaved_note(cursor.key) if self._in_cut else None)
        if self._in_cut:
            await self._committer.restore()
        if self.options.name is not None:
            await cursor.start(saves=not self._in_cut)
        if self._in_cut:
            self._committer.inputs.append(self)
            self._scope.when("asking for cuts", cursor.changed, lambda: self._committer.delivered(1))
        elif self.options.name is not None:
            self._scope.spawn("finishing steps", self._steps.run())
        self._scope.when("watching observers", self._downstream.delivered, self._follow_downstream)

    @property
    def _name_key(self) -> str:
        return f"reader in cut/{self.route.address}"

    async def _check_name(self) -> None:
        saved = await self._committer.store.note(self._name_key)
        name = None if saved is None else saved.decode()
        if name not in (None, self.options.name) and self._committer.state.blank.behind(self.route):
            raise WiringError(
                f"the saved state of the operators has the events of {self.route.text} that the reader {name} has read,"
                f" so {self.options.name} would count them twice",
                fix="keep that name",
                item="name",
            )

    async def _wait_for_room(self, *, in_batch: bool = False) -> None:
        downstream = self._downstream
        await poll_until(lambda: not downstream.full())
        if downstream.actors_s >= FINISH_S:
            # Only actors that are idle are known to have finished.
            await poll_until(downstream.is_processed)
        if self._in_cut and (not in_batch or self._delivered - self._counted >= self._steps.size.events):
            began_s = self._loop.time()
            await self._committer.may_read.wait()
            # A cut waits for the observers, so this is their time for the last steps.
            self._steps.size.took(self._delivered - self._counted, self._loop.time() - began_s)
            self._counted = self._delivered

    async def _take(self, opened: OpenBatch, taints: list[Taint]) -> None:
        end = opened.batch.last_seq + 1
        first = opened.batch.first_seq + opened.batch.seen
        singly_until = 0
        processed = self._committer.state.own_events.processed(opened.batch) if self._in_cut else range(0)
        while first < end:
            if first in processed:
                first = self._pass_processed(opened, first, min(end, processed.stop))
                continue
            limits = (seq for seq in (processed.start,) if seq > first)
            stop = min(end, first + self._next_size(), *limits)
            if first < singly_until:
                stop = first + 1
            part = opened.part(first, stop - 1)
            converted, failed = self._intake.converted(part)
            if failed and self.options.name is not None and part.count > 1:
                singly_until = stop
                continue
            if failed and self.options.name is not None:
                self._bury(part, "its value cannot be converted to this schema")
            else:
                await self._step(opened, part, converted, taints)
            self._passed(opened, stop, part.count)
            first = stop
            await self._give_turn()
            if first < end:
                await self._wait_for_room(in_batch=True)

    def _pass_processed(self, opened: OpenBatch, first: int, stop: int) -> int:
        """Pass events that the operators got when this node published them. Return `stop`."""
        failures = self._committer.state.own_events.take_failures(opened.batch, first, stop - 1)
        for seq, reason in failures.items():
            self._bury(opened.part(seq, seq), reason)
        self._passed(opened, stop, stop - first)
        return stop

    def _is_in_graph(self, batch: Batch) -> bool:
        # In a cut, `_take` has left out exactly those events.
        return not self._in_cut and super()._is_in_graph(batch)

    def _next_size(self) -> int:
        is_queued = self.options.name is not None and self._downstream.has_queues
        return min(self._step_size.events, self._steps.size.events) if is_queued else self._step_size.events

    async def _step(self, opened: OpenBatch, part: Batch, converted: Batch, taints: list[Taint]) -> None:
        self._steps.mark()
        self._pushed = _Pushed(opened, part, self._frames)
        began_s = self._loop.time()
        try:
            if self.options.name is not None and not self._committer.state.own_events.watches(part):
                watch_failed(self._graph, part.route.addr.tag, part.producer, part.incarnation)
            await self._deliver(converted, taints=taints)
        finally:
            self._note_entered(watch=False)
            self._pushed = None
        took_s = self._loop.time() - began_s
        self._step_size.took(part.count, took_s)
        self._worked_s += took_s

    async def _give_turn(self) -> None:
        if self._worked_s >= STEP_S:
            self._worked_s = 0.0
            await asyncio.sleep(TURN_S)
        elif self._in_cut and self._downstream.has_queues:
            # Lets the committer see that the observers are busy.
            await asyncio.sleep(0)

    def _note_entered(self, *, watch: bool) -> None:
        """Bring the cursor up to the events of the present step that have entered the graph.

        A cut must not wait for the end of a step: the credit for it may depend on another input, or on output.
        """
        if self._pushed is None:
            return
        opened, part, frames = self._pushed
        source = (part.route.addr.tag, part.producer, part.incarnation)
        if (own_events := self._committer.state.own_events).watches(part):
            failed = own_events.take_failures(part, part.first_seq, part.last_seq)
        else:
            failed = take_failed(self._graph, *source)
            if watch:
                watch_failed(self._graph, *source)
        # An observer that raises keeps the position before its event, which then comes again.
        for seq, reason in failed.items() if self._downstream.failure() is None else ():
            if part.first_seq <= seq <= part.last_seq:
                self.cursor.bury(part.part(seq - part.first_seq, seq - part.first_seq + 1), reason)
        if self._in_cut and self._frames > frames:
            opened.pending = range(part.last_seq + 1 - self._inlet.held, opened.batch.last_seq + 1)

    def _passed(self, opened: OpenBatch, stop: int, events: int) -> None:
        """Note that the events of a batch before a number have entered the graph, or were put aside."""
        if self._in_cut or self.options.name is None:
            self.cursor.finish(opened, range(stop, opened.batch.last_seq + 1), events)
            if self._in_cut:
                self._committer.delivered(events)
        else:
            self._steps.add(opened, stop, self._delivered)

    def _finish_rest(self, opened: OpenBatch) -> None:
        self._passed(opened, opened.batch.last_seq + 1, len(opened.pending))

    def notes(self) -> dict[str, bytes]:
        """The position, for a cut."""
        self._note_entered(watch=True)
        notes = self.cursor.notes()
        if notes:
            self._committer.state.own_events.prune(self.cursor.position())
        return notes and notes | {self._name_key: (self.options.name or "").encode()}

    def committed(self, notes: dict[str, bytes]) -> None:
        """Note that a cut is on the disk."""
        self.cursor.committed(notes)

    def _position(self, follower: Follower) -> Position:
        if not self._in_cut:
            return follower.position
        self._note_entered(watch=True)
        return self.cursor.position()

    def _consumed(self) -> int:
        """The delivered events that wait neither in the inlet nor in a queue of the route."""
        edges = [edge for edge in self._graph.flow.edges() if edge.route.address == self.route.address]
        return self._delivered - self._inlet.held - max((edge.counters.pending for edge in edges), default=0)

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
        stalled = self._stalls.look(holding, self._clock.mono_ms())
        actor = self._downstream.busy_actor()
        if actor is not None and self._downstream.actors_s >= FINISH_S + STALLED_S:
            stalled = f"the actor {actor} has not finished its events for {STALLED_S:g} s: find out what it waits for"
        if stalled is None:
            self._scope.clear("observers")
        else:
            what = f"the reader of {self.route.text} waits, because {stalled}"
            self._scope.report("observers", what)
        return not holding and actor is None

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
            " windows, come again only with effectively_once. A handler of `node.on` tries again by itself"
        )

    async def _save_last(self) -> None:
        if self in self._committer.inputs:
            await self._committer.remove_input(self)
        else:
            await super()._save_last()

    async def _await_observers(self) -> None:
        if self.options.name is not None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_S):
                    await poll_until(self._observers_are_through)
            if not self._committer.is_interrupted:
                self._downstream.end_loops()
            self._steps.finish()

    def _observers_are_through(self) -> bool:
        if not self._downstream.is_processed():
            return False
        working = any(queue.kind == "observer" for queue in self._downstream.unfinished())
        return not working or self._downstream.failure() is not None
