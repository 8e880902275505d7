"""A term: read the inputs of a task, commit, and publish its outputs, as long as this node has the lease."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from typing import Final

from meshfold.consensus import Lease
from meshfold.core import Graph
from meshfold.core.concurrency.tasks import first_of
from meshfold.core.errors import NotLeader, SchemaMismatch, StoreDamaged, StoreUnavailable
from meshfold.mesh.consumers.checkpoints.records import OutputBatch, SavedParts
from meshfold.mesh.consumers.failover.journal import TaskJournal
from meshfold.mesh.consumers.failover.trimmer import Trimmer
from meshfold.mesh.consumers.outputs import Outputs
from meshfold.mesh.consumers.pipelines.step_runner import StepRunner
from meshfold.mesh.consumers.pipelines.task import Task, TaskSpec
from meshfold.mesh.consumers.pipelines.task_graph import TaskGraph
from meshfold.mesh.consumers.pipelines.task_inputs import TaskInputs
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.rpc.voter_client import TRANSIENT
from meshfold.mesh.store import DurableLog, Position
from meshfold.mesh.store.entry import EntryHeader
from meshfold.security import Keyring

__all__ = ("Term",)

#: Seconds after which progress without outputs is committed. A successor reads these inputs again.
QUIET_COMMIT_S: Final = 1.0
#: Bytes of inputs after which reading waits for a commit.
READ_BYTES: Final = 256 * 1024
#: A commit takes several round trips. If these are longer than so many seconds, it has more inputs, up to the factor.
ROUND_TRIP_S: Final = 0.02
READ_FACTOR_MAX: Final = 16
#: Seconds between two checks of the store and the keys.
CHECK_S: Final = 5.0


class Term:
    """Runs a task whose journal is claimed.

    :param inputs: reads from the position of the last commit
    """

    def __init__(
        self,
        me: ThisNode,
        keyring: Keyring,
        log: DurableLog,
        lease: Lease,
        journal: TaskJournal,
        graph: TaskGraph,
        inputs: TaskInputs,
        runner: StepRunner,
        outputs: Outputs,
    ) -> None:
        self._me = me
        self._keyring = keyring
        self._log = log
        self._journal = journal
        #: the task in its graph, as of now. Change it only within `changing`, or right after `step`
        self.state = graph
        self.inputs = inputs
        self._runner = runner
        self._outputs = outputs
        self._trimmer = Trimmer(log, graph.spec, journal, graph.head.generation)
        self.lease = lease
        #: as of the last commit
        self.counters = dict(graph.counters)
        self._wake = asyncio.Event()
        self._room = asyncio.Event()
        self._waiting: list[asyncio.Future[None]] = []
        self._ended = False
        #: whether it has ended because the broker had lost its entries
        self.has_lost_entries = False
        #: when the next commit is due, by the clock of the event loop; None if nothing has changed
        self._commit_at: float | None = 0.0
        #: the bytes of inputs that the last commit has
        self._committed_bytes = 0
        #: the events that the runner had taken by then
        self._committed_events = 0
        #: where the next term begins, if that is to be elsewhere
        self._moved_to: Position | None = None

    @property
    def spec(self) -> TaskSpec:
        """The declaration of the task."""
        return self.state.spec

    @property
    def graph(self) -> Graph:
        """The graph of the task."""
        return self.state.graph

    @property
    def task(self) -> Task:
        """The task, with its state."""
        return self.state.task

    async def run(self, again: list[OutputBatch]) -> None:
        """Run until the journal has to be claimed again: the broker has lost data, or the task has to be made anew.

        :param again: outputs of earlier commits that the broker may have lost
        :raises Fenced, NotLeader: if another node has taken over, or the lease has ended
        """
        try:
            await self._publish([*again, *self._journal.state.outputs])
            await first_of(self._commit_all(), self._read_all(), self._trimmer.run(), self._watch_store())
        finally:
            self._ended = True
            for waiter in self._waiting:
                if not waiter.done():
                    waiter.set_exception(self._over())

    def step(self) -> None:
        """Bring the time of the task to the present, before it is changed from outside.

        :raises NotLeader: if the term has ended
        """
        if self._ended:
            raise self._over()
        self.state.advance()

    @contextlib.asynccontextmanager
    async def changing(self) -> AsyncGenerator[None]:
        """Let a block change the task between two steps, and commit that. Raises as `commit`."""
        async with self._runner.between_steps:
            self.step()
            yield
        await self.commit()

    def move_to(self, position: Position) -> None:
        """Have the task read on from another position. Call it within `changing`."""
        self._moved_to = position
        self.state.head.begun = {}
        self.state.head.trial = None
        self._runner.stop()

    async def commit(self) -> None:
        """Return when all changes so far are committed.

        :raises NotLeader: if the term has ended; they may be committed or not
        """
        if self._ended:
            raise self._over()
        self._waiting.append(done := asyncio.get_running_loop().create_future())
        self._commit_in(0.0)
        await done

    def check_room(self) -> None:
        """Continue to read if the task has room again."""
        self._room.set()

    def _over(self) -> NotLeader:
        election = self.spec.name.election
        return NotLeader(f"{self._me.name} no longer runs {election}", group=election, leader=None)

    def _commit_in(self, seconds: float) -> None:
        at = asyncio.get_running_loop().time() + seconds
        self._commit_at = at if self._commit_at is None else min(at, self._commit_at)
        self._wake.set()

    def _is_full(self) -> bool:
        """Whether the next commit has as much as it should."""
        has_read_enough = self.inputs.done_bytes - self._committed_bytes >= self._read_bytes()
        return has_read_enough or self._room_events() <= 0 or self.state.is_full

    def _room_events(self) -> int:
        """How many more events the next commit may have."""
        return self._journal.limit.events - (self._runner.taken - self._committed_events)

    def _read_bytes(self) -> float:
        log = self._log
        limit_bytes = READ_BYTES * min(
            max(log.downlink.window.round_trip_s / ROUND_TRIP_S, 1), READ_FACTOR_MAX
        )
        if not log.jetstream.uplink.is_slow:
            return limit_bytes
        # Inputs may become outputs or state, and no lease is renewed while their commit is in transit.
        inputs_per_byte = self._committed_bytes / max(self._journal.written_bytes, 1)
        return min(limit_bytes, log.jetstream.uplink.entry_bytes * max(inputs_per_byte, 1))

    async def _read_all(self) -> None:
        while True:
            while self._runner.has_stopped or self._is_full() or not self.task.has_room():
                self._room.clear()
                await self._room.wait()
            done_bytes = self.inputs.done_bytes
            try:
                piece = await self.inputs.next()
            except SchemaMismatch:
                # What was before it is done, whoever reads on.
                await self.commit()
                raise
            was_on_trial = self.state.head.trial is not None
            if piece is not None:
                was_on_trial |= await self._runner.work_on(piece, self.commit, max(1, self._room_events()))
            elif self.inputs.caught_up:
                self._runner.caught_up()
            if (
                self._runner.has_stopped
                or self._is_full()
                or (was_on_trial and self.state.head.trial is None)
            ):
                self._commit_in(0.0)
            elif piece is not None or done_bytes != self.inputs.done_bytes:
                self._commit_in(QUIET_COMMIT_S)

    async def _commit_all(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            async with self._runner.between_steps:
                timer_s = self.state.advance()
            if timer_s is not None:
                # A successor should know how long the timer has been waiting.
                self._commit_in(CHECK_S)
            self._wake.clear()
            self.check_room()
            commit_s = None if self._commit_at is None else self._commit_at - loop.time()
            if self.state.has_outputs or (commit_s is not None and commit_s <= 0):
                is_last = self._runner.has_stopped
                await self._commit()
                if is_last:
                    return
                continue
            waits = [max(0.001, wait_s) for wait_s in (timer_s, commit_s) if wait_s is not None]
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(waits, default=None)):
                    await self._wake.wait()

    async def _commit(self) -> None:
        loop = asyncio.get_running_loop()
        began = loop.time()
        # Nothing is awaited here, so position, state and outputs are of the same moment.
        hurries = self._is_full() or self._runner.is_on_trial or self._runner.has_stopped
        position = self.inputs.position() if self._moved_to is None else self._moved_to
        parts, outputs = self._capture(position.encode())
        counters = dict(self.state.counters)
        waiting = len(self._waiting)
        read_seq = self.inputs.done_seq
        read_bytes = self.inputs.done_bytes - self._committed_bytes
        self._committed_bytes += read_bytes
        added_bytes = self._journal.state.added_bytes(parts) + sum(output.size_bytes for output in outputs)
        self._journal.limit.note_events(self._runner.taken - self._committed_events, added_bytes)
        self._committed_events = self._runner.taken
        self._commit_at = None
        self.check_room()

        await self._journal.commit(parts, outputs)
        self.counters = counters
        self.task.committed(outputs)
        for waiter in self._waiting[:waiting]:
            if not waiter.done():
                waiter.set_result(None)
        del self._waiting[:waiting]
        await self._publish(outputs)
        if outputs:
            # Record that they are stored, so that no successor sends them again after they have expired.
            self._commit_in(QUIET_COMMIT_S)
        self._trimmer.committed(read_seq, read_bytes)
        await asyncio.sleep(0 if hurries else began + self.spec.commit_s - loop.time())

    def _capture(self, position: bytes) -> tuple[SavedParts, list[OutputBatch]]:
        journal = self._journal
        parts, outputs = self.state.capture(position, self.lease.token, whole=journal.wants_snapshot)
        if not journal.takes_increments(parts):
            journal.request_snapshot()
            parts, more = self.state.capture(position, self.lease.token, whole=True)
            outputs += more
        self.state.leave_room(journal.state.sizes(parts)[0])
        return parts, outputs

    async def _publish(self, outputs: list[OutputBatch]) -> None:
        routes = {route.address: route for route in self.spec.outputs}
        for output in outputs:
            if output.address not in routes:
                self.state.counters["refused"] += output.count
                continue
            origin = self.state.origin
            token = self.lease.token.number
            self.lease.check()
            if (writer := self._outputs.writers.get(output.address)) is not None:
                await writer.append(output, EntryHeader(token, origin), output.schema_id)
                continue
            try:
                await self._log.append(routes[output.address], output, origin=origin, token=token)
            except StoreDamaged:
                # The broker has a new stream. The inbox gets all that it has lost, in order.
                lost = [earlier for earlier in self.task.store_lost() if earlier.address == output.address]
                for again in (*lost, output):
                    await self._log.append(routes[output.address], again, origin=origin, token=token)

    async def _watch_store(self) -> None:
        """Write a snapshot with the keys of this term, and when they are rotated, so that no successor needs old ones. Return if the broker has lost data."""
        route = self.spec.name.journal
        keys = None
        while True:
            before = keys
            keys = self._keyring.epochs.vector(route.addr.tokens, self._me.clock.now_ms())
            if before is not None and (before != keys or not self._journal.snapshot_seq):
                self._journal.request_snapshot()
                self._commit_in(0.0)
            await asyncio.sleep(CHECK_S)
            with contextlib.suppress(*TRANSIENT, StoreUnavailable):
                for written in (route, *self.spec.outputs):
                    self.has_lost_entries |= await self._log.last_entries.were_lost(written)
                if self.has_lost_entries or await self._log.generation(route) != self.state.head.generation:
                    return
