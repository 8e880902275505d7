"""A term: read the inputs of a task, commit, and publish its outputs, as long as this node has the lease."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from meshfold.consensus import Lease
from meshfold.core import Graph
from meshfold.core.concurrency.tasks import first_of
from meshfold.core.errors import NotLeader, StoreDamaged, StoreUnavailable
from meshfold.mesh.member.refusals import Refusals
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.protocol.route_rows import FlowRow
from meshfold.mesh.rpc.voter_client import TRANSIENT
from meshfold.mesh.store import DurableLog, Follower
from meshfold.mesh.store.entry import EntryHeader
from meshfold.mesh.work.journal import TaskJournal
from meshfold.mesh.work.outputs import Outputs
from meshfold.mesh.work.records import OutputBatch
from meshfold.mesh.work.task import FRAME_BYTES, Task, TaskSpec
from meshfold.mesh.work.task_graph import TaskGraph
from meshfold.mesh.work.task_inputs import TaskInputs
from meshfold.mesh.work.trimmer import Trimmer
from meshfold.security import Keyring

__all__ = ("Term",)

#: Seconds after which progress without outputs is committed. A successor reads these inputs again.
QUIET_COMMIT_S: Final = 1.0
#: Bytes of inputs after which reading waits for a commit.
READ_BYTES: Final = 256 * 1024
#: Seconds of reading after which other tasks get a turn, such as the one that renews the lease.
TURN_S: Final = 0.005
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
        refusals: Refusals,
        log: DurableLog,
        spec: TaskSpec,
        lease: Lease,
        journal: TaskJournal,
        graph: TaskGraph,
        inputs: Follower,
        outputs: Outputs,
    ) -> None:
        self._me = me
        self._keyring = keyring
        self._loop = asyncio.get_running_loop()
        self._log = log
        self.spec = spec
        self._journal = journal
        self._graph = graph
        self._inputs = TaskInputs(spec, inputs, me.clock, refusals.reject)
        self._outputs = outputs
        self._trimmer = Trimmer(log, spec, journal, graph.head.generation)
        self.lease = lease
        #: as of the last commit
        self.counters = dict(graph.counters)
        self._wake = asyncio.Event()
        self._room = asyncio.Event()
        self._waiting: list[asyncio.Future[None]] = []
        self._ended = False
        #: when the next commit is due, by the clock of the event loop; None if nothing has changed
        self._commit_at: float | None = 0.0
        #: the bytes that were read since the last commit, and the last entry
        self._read_bytes = 0
        self._read_seq = 0

    @property
    def graph(self) -> Graph:
        """The graph of the task."""
        return self._graph.graph

    @property
    def task(self) -> Task:
        """The task, with its state."""
        return self._graph.task

    @property
    def caught_up(self) -> bool:
        """Whether the task has read all that the broker is known to have."""
        follower = self._inputs.follower
        return follower.caught_up and not follower.entries.has_more

    async def run(self, again: list[OutputBatch]) -> None:
        """Run until the broker has lost data, so that the journal has to be claimed again.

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
        self._graph.advance()

    async def commit(self) -> None:
        """Return when all changes so far are committed.

        :raises NotLeader: if the term has ended; they may be committed or not
        """
        self.step()
        self._waiting.append(done := self._loop.create_future())
        self._commit_in(0.0)
        await done

    def check_room(self) -> None:
        """Continue to read if the task has room again."""
        self._room.set()

    def producer_ended(self, tag: bytes, incarnation: bytes, *, clean: bool) -> None:
        """See `Accounts.ended`."""
        self._inputs.producer_ended(tag, incarnation, clean=clean)

    def flow(self) -> list[FlowRow]:
        """The accounting of the inputs in this term."""
        return self._inputs.flow(self._me.name)

    def _over(self) -> NotLeader:
        election = self.spec.name.election
        return NotLeader(f"{self._me.name} no longer runs {election}", group=election, leader=None)

    def _commit_in(self, seconds: float) -> None:
        at = self._loop.time() + seconds
        self._commit_at = at if self._commit_at is None else min(at, self._commit_at)
        self._wake.set()

    async def _read_all(self) -> None:
        loop = self._loop
        turn_ends = 0.0
        while True:
            while self._read_bytes >= READ_BYTES or not self.task.has_room():
                self._room.clear()
                await self._room.wait()
            batch = await self._inputs.follower.next()
            self._graph.advance()
            self.task.take(batch.route, self._inputs.events(batch, self._graph.counters))
            self._read_seq = batch.seq
            self._read_bytes += len(batch.meta) + len(batch.payload or b"") + FRAME_BYTES
            self._commit_in(0.0 if self._read_bytes >= READ_BYTES else QUIET_COMMIT_S)
            if loop.time() >= turn_ends and self._inputs.follower.entries.has_more:
                await asyncio.sleep(0)
                turn_ends = loop.time() + TURN_S

    async def _commit_all(self) -> None:
        loop = self._loop
        while True:
            timer_s = self._graph.advance()
            if timer_s is not None:
                # A successor should know how long the timer has been waiting.
                self._commit_in(CHECK_S)
            self._wake.clear()
            self.check_room()
            commit_s = None if self._commit_at is None else self._commit_at - loop.time()
            if self._graph.has_outputs or (commit_s is not None and commit_s <= 0):
                await self._commit()
                continue
            waits = [max(0.001, wait_s) for wait_s in (timer_s, commit_s) if wait_s is not None]
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(waits, default=None)):
                    await self._wake.wait()

    async def _commit(self) -> None:
        began = self._loop.time()
        # Nothing is awaited here, so position, state and outputs are of the same moment.
        parts, outputs = self._graph.capture(self._inputs.follower.position.encode(), self.lease.token)
        counters = dict(self._graph.counters)
        waiting = len(self._waiting)
        read_seq = self._read_seq
        catching_up = self._read_bytes >= READ_BYTES
        read_bytes = self._read_bytes
        self._commit_at = None
        self._read_bytes = 0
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
        await asyncio.sleep(0 if catching_up else began + self.spec.commit_s - self._loop.time())

    async def _publish(self, outputs: list[OutputBatch]) -> None:
        routes = {route.address: route for route in self.spec.outputs}
        for output in outputs:
            if output.address not in routes:
                self._graph.counters["refused"] += output.count
                continue
            origin = self._graph.origin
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
        """Write a snapshot when keys are rotated, so that no successor needs old ones. Return if the broker has lost data."""
        route = self.spec.name.journal
        keys = None
        while True:
            before = keys
            keys = self._keyring.epochs.vector(route.addr.tokens, self._me.clock.now_ms())
            if before not in (None, keys):
                self._journal.request_snapshot()
                self._commit_in(0.0)
            await asyncio.sleep(CHECK_S)
            with contextlib.suppress(*TRANSIENT, StoreUnavailable):
                if await self._log.generation(route) != self._graph.head.generation:
                    return
