"""Serves the requests for the queues that this node runs."""

import asyncio
import contextlib
import hashlib
from typing import Final

from msgspec import structs

from meshfold_core.errors import GrantDenied, NotLeader, SchemaMismatch, WiringError
from meshfold_core.model.registry import Action
from meshfold_mesh.consumers.pipelines.running.graph_runner import GraphRunner
from meshfold_mesh.consumers.queues.queue_task import QueueTask
from meshfold_mesh.consumers.task_consumer import TaskConsumer
from meshfold_mesh.protocol.call import NOTHING, Empty
from meshfold_mesh.protocol.queues import (
    BATCH_MEMBER,
    QUEUE_CANCEL,
    QUEUE_LEASE,
    QUEUE_LEAVE,
    QUEUE_PURGE,
    QUEUE_SETTLE,
    TASK,
    CancelJobs,
    CancelResponse,
    LeaseQuery,
    LeaseResponse,
    LeaveQuery,
    MemberQuery,
    PurgeQueue,
    QueuePurged,
    SettleQuery,
    SettleResponse,
)
from meshfold_mesh.rpc.responder import Responder
from meshfold_security import GrantStore, Identity

__all__ = ("QueueServer",)


#: Seconds that `queue_lease` waits for a job.
POLL_S: Final = 0.5
#: How many times one `queue_purge` checks the route for more jobs, and the seconds between the checks.
PURGE_LOOKS: Final = 10
PURGE_LOOK_S: Final = 0.1
#: This many checks must find no jobs, because more may be in flight from the broker.
EMPTY_LOOKS: Final = 3


class QueueServer:
    """Checks grants, passes requests to their queues, and responds after the commit."""

    def __init__(self, node_name: str, book: GrantStore, responder: Responder) -> None:
        self._node_name = node_name
        self._book = book
        #: the queues for which this node is a candidate
        self.hosted: dict[str, TaskConsumer] = {}
        responder.serve(QUEUE_LEASE, self._lease)
        responder.serve(QUEUE_SETTLE, self._settle)
        responder.serve(QUEUE_LEAVE, self._leave)
        responder.serve(QUEUE_CANCEL, self._cancel)
        responder.serve(QUEUE_PURGE, self._purge)

    def _running(self, name: str) -> tuple[GraphRunner, QueueTask]:
        consumer = self.hosted.get(name)
        runner = None if consumer is None else consumer.runner(TASK)
        if not isinstance(runner, GraphRunner) or not isinstance(runner.task, QueueTask):
            raise NotLeader(f"{self._node_name} does not run {name[:60]}", group=name, leader=None)
        runner.step()
        return runner, runner.task

    def _of_consumer[Query: MemberQuery](self, sender: Identity, query: Query) -> Query:
        """Prefix the name of a consumer with its node's, so that no node can act for another."""
        if batch := BATCH_MEMBER.match(query.member):
            # Listings show the names of members, and must not reveal the secret.
            digest = hashlib.sha256(query.member.encode()).hexdigest()[:32]
            return structs.replace(query, member=f"batch:{batch[1]}:{digest}")
        return structs.replace(query, member=f"{sender.name}/{query.member.replace('/', '-')}")

    def _require_jobs(self, sender: Identity, task: QueueTask) -> None:
        book = self._book
        jobs = task.settings.jobs
        decision = book.require(sender.tag, Action.PAYLOAD_OPEN, jobs.addr)
        if decision.limits or book.opens_since(sender.tag, Action.PAYLOAD_OPEN, jobs.addr):
            raise GrantDenied(
                f"the grant of {sender.name} on {jobs.text} has limits, which a queue cannot enforce",
                fix="issue one without caveats",
                principal=sender.name,
                action="PAYLOAD_OPEN",
                route=jobs.text,
            )

    async def _lease(self, sender: Identity, asked: LeaseQuery) -> LeaseResponse:
        query = self._of_consumer(sender, asked)
        runner, task = self._running(query.queue)
        self._require_jobs(sender, task)
        if query.results and task.settings.results is None:
            raise SchemaMismatch(
                f"{self._node_name} runs {query.queue} without a route for results",
                fix="declare the queue in the same way on all nodes",
                route=task.settings.jobs.text,
            )
        is_batch = BATCH_MEMBER.match(query.member) is not None
        if is_batch:
            _check_fetch(task, query)
        joined = task.join(query) and not is_batch
        leased = _lease_or_refill(runner, task, query)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(POLL_S):
                while query.count and not leased.leases and not leased.schema:
                    await task.changed.wait()
                    runner.step()
                    leased = _lease_or_refill(runner, task, query)
        if is_batch:
            task.start_batch(query, {lease.ticket for lease in leased.leases})
        if joined or leased.leases:
            await runner.commit()
        return leased

    async def _settle(self, sender: Identity, asked: SettleQuery) -> SettleResponse:
        query = self._of_consumer(sender, asked)
        runner, task = self._running(query.queue)
        settled = task.settle(query)
        await runner.commit()
        return settled

    async def _leave(self, sender: Identity, asked: LeaveQuery) -> Empty:
        query = self._of_consumer(sender, asked)
        runner, task = self._running(query.queue)
        task.leave(query)
        await runner.commit()
        return NOTHING

    async def _cancel(self, sender: Identity, query: CancelJobs) -> CancelResponse:
        runner, task = self._running(query.queue)
        count = task.cancel(f"{sender.name}/cancel/{query.request}", query.jobs)
        await runner.commit()
        return CancelResponse(count)

    async def _purge(self, sender: Identity, query: PurgeQueue) -> QueuePurged:
        runner, task = self._running(query.queue)
        before = task.purged
        task.purge()
        runner.check_room()
        finished = await _reaches_end(runner)
        if finished:
            task.end_purge()
        after = task.purged
        await runner.commit()
        return QueuePurged(before, after, finished)


def _check_fetch(task: QueueTask, query: LeaseQuery) -> None:
    settings = task.settings
    if query.route != settings.jobs.address:
        fix = "use a different name for each route"
        raise WiringError(f"{query.queue} consumes another route", fix=fix, item=query.queue)
    if (mode := settings.config.delivery_mode) != "mpmc_unique":
        fix = "use `consumer()`, or a queue with mpmc_unique"
        raise WiringError(f"the jobs of a queue with {mode} cannot be fetched", fix=fix, item=query.queue)


def _lease_or_refill(runner: GraphRunner, task: QueueTask, query: LeaseQuery) -> LeaseResponse:
    """Lease jobs, and refill the mailbox if necessary.

    An attempt to lease sets aside the jobs that have to wait, which makes room for later ones.
    """
    while True:
        leased = task.lease(query)
        if leased.leases or leased.schema or not query.count:
            return leased
        entering = task.entering
        runner.step()
        if task.entering == entering:
            runner.check_room()
            return leased


async def _reaches_end(runner: GraphRunner) -> bool:
    """Wait a moment for a runner to read all stored jobs. Return whether it has."""
    empty = 0
    for _ in range(PURGE_LOOKS):
        await asyncio.sleep(PURGE_LOOK_S)
        empty += runner.inputs.caught_up
        if empty >= EMPTY_LOOKS and runner.inputs.caught_up:
            return True
    return False
