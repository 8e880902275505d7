"""Answers the queries about the queues that this node runs."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final, TypeVar

from msgspec import structs

from meshfold.core.errors import GrantDenied, NotLeader, SchemaMismatch
from meshfold.core.model.registry import Action
from meshfold.mesh.member.authorization import require_action
from meshfold.mesh.member.work_names import require_work
from meshfold.mesh.protocol.call import NOTHING, Nothing
from meshfold.mesh.protocol.queues import (
    QUEUE_LEASE,
    QUEUE_LEAVE,
    QUEUE_REDRIVE,
    QUEUE_SETTLE,
    QUEUE_SHOW,
    TASK,
    Leased,
    LeaseQuery,
    MemberQuery,
    QueueSnapshot,
    Redrive,
    Redriven,
    Settled,
    SettleQuery,
    ShowQueue,
)
from meshfold.mesh.rpc.responder import Responder
from meshfold.mesh.work.queues.queue_task import QueueTask
from meshfold.mesh.work.term import Term
from meshfold.mesh.work.work import Work
from meshfold.security import GrantBook, Identity

__all__ = ("QueueServer",)

Query = TypeVar("Query", bound=MemberQuery)

#: Seconds that `queue_lease` waits for a job.
POLL_S: Final = 0.5


class QueueServer:
    """Checks grants, passes queries to their queues, and answers after the commit."""

    def __init__(self, node_name: str, book: GrantBook, responder: Responder) -> None:
        self._node_name = node_name
        self._book = book
        #: the queues for which this node is a candidate
        self.hosted: dict[str, Work] = {}
        responder.serve(QUEUE_LEASE, self._lease)
        responder.serve(QUEUE_SETTLE, self._settle)
        responder.serve(QUEUE_LEAVE, self._leave)
        responder.serve(QUEUE_SHOW, self._show)
        responder.serve(QUEUE_REDRIVE, self._redrive)

    def _running(self, name: str) -> tuple[Term, QueueTask]:
        work = self.hosted.get(name)
        term = None if work is None else work.term(TASK)
        if term is None or not isinstance(term.task, QueueTask):
            raise NotLeader(f"{self._node_name} does not run {name[:60]}", group=name, leader=None)
        term.step()
        return term, term.task

    def _of_consumer(self, sender: Identity, query: Query) -> Query:
        """Check a consumer's query. Its name gets that of its node in front, so that no node can act for another."""
        require_work(self._book, sender, query.queue, Action.WRITE_REQUEST, Action.OWN)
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

    async def _lease(self, sender: Identity, asked: LeaseQuery) -> Leased:
        query = self._of_consumer(sender, asked)
        term, task = self._running(query.queue)
        self._require_jobs(sender, task)
        if not task.settings.schemas.startswith(query.schemas):
            raise SchemaMismatch(
                f"{self._node_name} runs {query.queue} with other schemas for jobs or results",
                fix="declare the queue in the same way on all nodes",
                route=task.settings.jobs.text,
            )
        joined = task.join(query)
        leased = task.lease(query)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(POLL_S):
                while query.count and not leased.leases:
                    await task.changed.wait()
                    term.step()
                    leased = task.lease(query)
        if joined or leased.leases:
            await term.commit()
        return leased

    async def _settle(self, sender: Identity, asked: SettleQuery) -> Settled:
        query = self._of_consumer(sender, asked)
        term, task = self._running(query.queue)
        expired = task.settle(query)
        await term.commit()
        return Settled(expired)

    async def _leave(self, sender: Identity, asked: MemberQuery) -> Nothing:
        query = self._of_consumer(sender, asked)
        term, task = self._running(query.queue)
        task.leave(query)
        await term.commit()
        return NOTHING

    async def _show(self, sender: Identity, query: ShowQueue) -> QueueSnapshot:
        # The voters ask for the same grant before they list the names of queues.
        require_action(self._book, sender, Action.META_READ, "see queues")
        _, task = self._running(query.queue)
        book = self._book
        jobs = task.settings.jobs.addr
        book.require(sender.tag, Action.META_READ, jobs)
        snapshot = task.snapshot(self._node_name)
        try:
            self._require_jobs(sender, task)
        except GrantDenied:
            # The message of an exception often contains parts of the job.
            letters = tuple(structs.replace(letter, reason="") for letter in snapshot.dead_letters)
            snapshot = structs.replace(snapshot, dead_letters=letters)
        return snapshot

    async def _redrive(self, sender: Identity, query: Redrive) -> Redriven:
        require_work(self._book, sender, query.queue, Action.OWN, Action.KEY_ADMIN)
        term, task = self._running(query.queue)
        count = task.redrive(
            f"{sender.name}/redrive/{query.request}", None if query.jobs is None else set(query.jobs)
        )
        await term.commit()
        return Redriven(count)
