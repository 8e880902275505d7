"""Sends queries to whichever node runs a queue, and follows it through takeovers."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, NoReturn

from meshfold.consensus import Electorate, Leadership
from meshfold.core.concurrency.tasks import first_of
from meshfold.core.errors import ConfigError, MeshfoldError, NotLeader, TransportTimeout
from meshfold.mesh.member.directory import Directory
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.member.work_names import TaskName
from meshfold.mesh.protocol.call import AnswerT, Call, RequestT
from meshfold.mesh.protocol.queues import (
    JOBS_MAX,
    QUEUE_CANCEL,
    QUEUE_PURGE,
    QUEUE_REDRIVE,
    QUEUE_SHOW,
    TASK,
    Cancel,
    PurgeQueue,
    QueueSnapshot,
    Redrive,
    ShowQueue,
)
from meshfold.mesh.rpc.requester import Requester
from meshfold.mesh.rpc.responder import Responder
from meshfold.security import Identity

__all__ = ("HostClient",)

#: After so many seconds without an answer, the voters are asked whether another node has taken over.
SUSPECT_S: Final = 1.0
#: Seconds between two attempts, and between two such checks.
PAUSE_S: Final = 0.2


class HostClient:
    """The connection to the host of one queue. Voters let only nodes with the queue's grant become its host.

    :param find: returns the living member with a tag
    """

    def __init__(
        self,
        name: str,
        me: ThisNode,
        directory: Directory,
        requester: Requester,
        responder: Responder,
        electorate: Electorate,
        find: Callable[[bytes], Awaitable[Identity | None]],
    ) -> None:
        self._name = name
        self._election = TaskName(name, TASK).election
        self._me = me
        self._directory = directory
        self._requester = requester
        self._responder = responder
        self._electorate = electorate
        self._find = find
        self._host: Leadership | None = None

    async def ask(
        self, call: Call[RequestT, AnswerT], request: RequestT, timeout_s: float | None = None
    ) -> AnswerT:
        """Repeat a query until a host answers it.

        :raises TransportTimeout: if none does in time
        :raises MeshfoldError: the error that it answered with, unless a retry can help
        """
        because = "no answer"
        try:
            async with asyncio.timeout(timeout_s):
                while True:
                    try:
                        return await self._ask_once(call, request)
                    except MeshfoldError as error:
                        # A host that has restarted does not know the query until it declares a queue.
                        if not (error.retryable or isinstance(error, ConfigError)):
                            raise
                        self._host = None
                        because = error.what
                    await asyncio.sleep(PAUSE_S)
        except TimeoutError:
            raise TransportTimeout(
                f"the queue {self._name} did not answer within {timeout_s} s: {because}",
                fix="`meshfold queue ls` lists the queues that run",
                subject=self._name,
                timeout_s=timeout_s,
            ) from None

    async def _ask_once(self, call: Call[RequestT, AnswerT], request: RequestT) -> AnswerT:
        host = self._host = self._host or await self._electorate.current(self._election)
        if host is None:
            raise self._no_host()
        tag = bytes.fromhex(host.leader_id)
        if tag == self._me.identity.tag and not self._me.quiet:
            return await self._responder.answer_self(call, request)
        identity = self._directory.lookup(tag) or await self._find(tag)
        if identity is None:
            raise self._no_host()
        return await first_of(self._requester.ask(identity, call, request), self._watch(host))

    async def _watch(self, host: Leadership) -> NoReturn:
        await asyncio.sleep(SUSPECT_S)
        while True:
            if await self._electorate.current(self._election) != host:
                raise self._no_host()
            await asyncio.sleep(PAUSE_S)

    def _no_host(self) -> NotLeader:
        return NotLeader("no node runs it", group=self._election, leader=None)

    async def snapshot(self, timeout_s: float) -> QueueSnapshot:
        """Return the state of the queue; see `WorkQueue.snapshot`."""
        return await self.ask(QUEUE_SHOW, ShowQueue(self._name), timeout_s)

    async def redrive(self, jobs: Iterable[str] | None, timeout_s: float) -> int:
        """Deliver dead letters again; see `WorkQueue.redrive`."""
        query = Redrive(self._name, secrets.token_hex(8), None if jobs is None else list(jobs))
        return (await self.ask(QUEUE_REDRIVE, query, timeout_s)).redriven

    async def cancel(self, jobs: Iterable[str], timeout_s: float) -> int:
        """Remove jobs; see `WorkQueue.cancel`."""
        ids = [jobs] if isinstance(jobs, str) else list(jobs)
        count = 0
        for first in range(0, len(ids), JOBS_MAX):
            query = Cancel(self._name, secrets.token_hex(8), ids[first : first + JOBS_MAX])
            count += (await self.ask(QUEUE_CANCEL, query, timeout_s)).cancelled
        return count

    async def purge(self, timeout_s: float, *, only_dead: bool) -> int:
        """Empty the queue; see `WorkQueue.purge`."""
        query = PurgeQueue(self._name, only_dead)
        loop = asyncio.get_running_loop()
        first = await self.ask(QUEUE_PURGE, query, timeout_s)
        last = first
        progress_s = loop.time()
        while not last.finished:
            answer = await self.ask(QUEUE_PURGE, query, timeout_s)
            if answer.after > last.after:
                progress_s = loop.time()
            elif not answer.finished and loop.time() - progress_s > timeout_s:
                raise TransportTimeout(
                    f"{self._name} has removed {answer.after - first.before} jobs, but cannot read the rest of its route",
                    fix="see `meshfold status`, and purge it again",
                    subject=self._name,
                    timeout_s=timeout_s,
                )
            last = answer
        return last.after - first.before
