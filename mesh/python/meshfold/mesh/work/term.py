"""A term: read the inputs of a task, commit, and publish its outputs, as long as this node has the lease."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any, Final

from meshfold._native import batch_events
from meshfold.consensus import Lease
from meshfold.core import Event
from meshfold.core.concurrency.tasks import first_of
from meshfold.core.errors import DecodeError, NotLeader, StoreDamaged
from meshfold.core.model.registry import Taint
from meshfold.mesh.durable import DurableLog, Follower, Sections, StoredBatch
from meshfold.mesh.durable.entry import SNAPSHOT_SCHEMA
from meshfold.mesh.rpc.voter_client import TRANSIENT
from meshfold.mesh.runtime.runtime import Runtime
from meshfold.mesh.work.journal import Journal
from meshfold.mesh.work.records import Output
from meshfold.mesh.work.task import FRAME_BYTES, TaskSpec, incomplete_input
from meshfold.mesh.work.task_graph import TaskGraph

__all__ = ("Term",)

#: Seconds after which progress without outputs is committed. A successor reads these inputs again.
QUIET_COMMIT_S: Final = 1.0
#: Bytes of inputs after which reading waits for a commit.
READ_BYTES: Final = 256 * 1024
#: Seconds between two checks of the store and the keys.
CHECK_S: Final = 5.0
#: An inbox is trimmed after so many bytes.
TRIM_BYTES: Final = 1024 * 1024


class Term:
    """Runs a task whose journal is claimed.

    :param inputs: reads from the position of the last commit
    """

    def __init__(
        self,
        runtime: Runtime,
        log: DurableLog,
        spec: TaskSpec,
        lease: Lease,
        journal: Journal,
        graph: TaskGraph,
        inputs: Follower,
    ) -> None:
        self._runtime = runtime
        self._log = log
        self._spec = spec
        self._journal = journal
        self._graph = graph
        self._inputs = inputs
        self.lease = lease
        self.task = graph.task
        #: as of the last commit
        self.counters = dict(graph.counters)
        self._wake, self._room = asyncio.Event(), asyncio.Event()
        self._waiting: list[asyncio.Future[None]] = []
        self._ended = False
        #: when the next commit is due, by the clock of the event loop; None if nothing has changed
        self._commit_at: float | None = 0.0
        self._read_bytes = self._read_seq = self._trimmed_seq = self._unreadable = 0
        self._untrimmed_bytes = TRIM_BYTES

    async def run(self) -> None:
        """Run until the broker has lost data, so that the journal has to be claimed again.

        :raises Fenced, NotLeader: if another node has taken over, or the lease has ended
        """
        try:
            await self._publish(self._journal.state.outputs)
            await first_of(self._commit_all(), self._read_all(), self._watch_store())
        finally:
            self._ended = True
            for one in self._waiting:
                if not one.done():
                    one.set_exception(self._over())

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
        self._waiting.append(done := self._runtime.loop.create_future())
        self._commit_in(0.0)
        await done

    def check_room(self) -> None:
        """Continue to read if the task has room again."""
        self._room.set()

    def _over(self) -> NotLeader:
        election = self._spec.name.election
        return NotLeader(f"{self._runtime.name} no longer runs {election}", group=election, leader=None)

    def _commit_in(self, seconds: float) -> None:
        at = self._runtime.loop.time() + seconds
        self._commit_at = at if self._commit_at is None else min(at, self._commit_at)
        self._wake.set()

    async def _read_all(self) -> None:
        while True:
            while self._read_bytes >= READ_BYTES or not self.task.has_room():
                self._room.clear()
                await self._room.wait()
            batch = await self._inputs.next()
            self._graph.advance()
            self.task.take(batch.route, self._events(batch))
            self._read_seq = batch.seq
            self._read_bytes += len(batch.meta) + len(batch.payload or b"") + FRAME_BYTES
            self._commit_in(0.0 if self._read_bytes >= READ_BYTES else QUIET_COMMIT_S)
            # A long backlog must not keep the lease from being renewed.
            await asyncio.sleep(0)

    def _events(self, batch: StoredBatch) -> list[Event[Any]]:
        route, counters = batch.route, self._graph.counters
        if batch.schema_id == SNAPSHOT_SCHEMA:
            raise incomplete_input(route)
        if missed := batch.missed + self._inputs.unreadable - self._unreadable:
            counters["missed"] += missed
            self._unreadable = self._inputs.unreadable
        taints = [Taint.TRUST_PLAINTEXT] if route.secrecy == "none" else []
        if batch.late:
            taints.append(Taint.ORDER_POSSIBLY_OUT_OF_ORDER)
            counters["recovered"] += batch.count - batch.seen
        try:
            payload = batch.upcast(self._runtime.refusals.reject)
            events = batch_events(route, batch.meta, payload, batch.producer, batch.incarnation, taints)
        except DecodeError:
            self._runtime.refusals.reject("batch", route.text)
            counters["refused"] += batch.count
            return []
        return events[batch.seen :]

    async def _commit_all(self) -> None:
        loop = self._runtime.loop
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
            waits = [max(0.001, one) for one in (timer_s, commit_s) if one is not None]
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(waits, default=None)):
                    await self._wake.wait()

    async def _commit(self) -> None:
        began = self._runtime.loop.time()
        # Nothing is awaited here, so position, state and outputs are of the same moment.
        parts, outputs = self._graph.capture(self._inputs.position.encode(), self.lease.token)
        counters, waiting, read_seq = dict(self._graph.counters), len(self._waiting), self._read_seq
        catching_up = self._read_bytes >= READ_BYTES
        self._untrimmed_bytes += self._read_bytes
        self._commit_at, self._read_bytes = None, 0
        self.check_room()

        await self._journal.commit(parts, outputs)
        self.counters = counters
        for one in self._waiting[:waiting]:
            if not one.done():
                one.set_result(None)
        del self._waiting[:waiting]
        await self._publish(outputs)
        if outputs:
            # Record that they are stored, so that no successor sends them again after they have expired.
            self._commit_in(QUIET_COMMIT_S)
        await self._trim(read_seq)
        await asyncio.sleep(0 if catching_up else began + self._spec.commit_s - self._runtime.loop.time())

    async def _publish(self, outputs: list[Output]) -> None:
        routes = {route.address: route for route in self._spec.outputs}
        for one in outputs:
            if one.address not in routes:
                self._graph.counters["refused"] += one.count
                continue
            batch = Sections(one.first_seq, one.count, one.meta, one.payload)
            origin, token = self._graph.origin, self.lease.token.number
            self.lease.check()
            try:
                await self._log.append(routes[one.address], batch, origin=origin, token=token)
            except StoreDamaged:
                # The broker has a new stream, which takes the next attempt.
                await self._log.append(routes[one.address], batch, origin=origin, token=token)

    async def _trim(self, read_seq: int) -> None:
        """Remove what no successor needs. If the voters do not answer, the next commit tries again."""
        name, generation = self._spec.name, self._graph.head.generation
        with contextlib.suppress(*TRANSIENT):
            if self._trimmed_seq != self._journal.snapshot_seq:
                await self._log.trim(name.journal, self._journal.snapshot_seq, generation)
                self._trimmed_seq = self._journal.snapshot_seq
            if read_seq and self._untrimmed_bytes >= TRIM_BYTES:
                if name.inbox in self._spec.inputs:
                    await self._log.trim(name.inbox, read_seq, generation)
                self._untrimmed_bytes = 0

    async def _watch_store(self) -> None:
        """Write a snapshot when keys are rotated, so that no successor needs old ones. Return if the broker has lost data."""
        route, runtime = self._spec.name.journal, self._runtime
        keys = None
        while True:
            before, keys = keys, runtime.keyring.epochs.vector(route.addr.tokens, runtime.clock.now_ms())
            if before not in (None, keys):
                self._journal.request_snapshot()
                self._commit_in(0.0)
            await asyncio.sleep(CHECK_S)
            with contextlib.suppress(*TRANSIENT):
                if await self._log.generation(route) != self._graph.head.generation:
                    return
