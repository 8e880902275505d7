"""Sends queries to whichever node runs a task, and follows it through takeovers."""

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, Literal, NoReturn

from meshfold_consensus import ElectionClient, Leadership
from meshfold_core.concurrency.tasks import first_of
from meshfold_core.errors import ConfigError, MeshfoldError, NotLeader, TransportTimeout
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.call import Call
from meshfold_mesh.protocol.consumers import CONSUMER_LETTERS, ChangedDeadLetters, ChangeDeadLetters
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.responder import Responder
from meshfold_security import Identity

__all__ = ("TaskClient",)

#: After this many seconds without a response, the client queries the voters about a takeover.
SUSPECT_S: Final = 1.0
#: Seconds between two attempts, and between two such checks.
PAUSE_S: Final = 0.2


class TaskClient:
    """A client for the host of one task.

    The voters allow only nodes with the consumer's grant to become its host.

    :param find: returns the online member with a given tag
    """

    def __init__(
        self,
        *,
        name: TaskName,
        me: ThisNode,
        directory: Directory,
        requester: Requester,
        responder: Responder,
        electorate: ElectionClient,
        find: Callable[[bytes], Awaitable[Identity | None]],
    ) -> None:
        self._name = name
        self._election = name.election
        self._me = me
        self._directory = directory
        self._requester = requester
        self._responder = responder
        self._electorate = electorate
        self._find = find
        self._host: Leadership | None = None

    async def ask[RequestT, ResponseT](
        self, call: Call[RequestT, ResponseT], request: RequestT, timeout_s: float | None = None
    ) -> ResponseT:
        """Retry a request until a host responds.

        :raises TransportTimeout: if no host responds in time
        :raises MeshfoldError: the error with which the host responded, unless it is retryable
        """
        because = "no answer"
        try:
            async with asyncio.timeout(timeout_s):
                while True:
                    try:
                        return await self._request_once(call, request)
                    except MeshfoldError as error:
                        # A host that has restarted does not know the query until it declares its consumer.
                        if not (error.retryable or isinstance(error, ConfigError)):
                            raise
                        self._host = None
                        because = error.what
                    await asyncio.sleep(PAUSE_S)
        except TimeoutError:
            raise TransportTimeout(
                f"{self._name.text} did not respond within {timeout_s} s: {because}",
                fix="`meshfold consumer ls` lists the running consumers",
                subject=self._name.text,
                timeout_s=timeout_s,
            ) from None

    async def change_letters(
        self, action: Literal["redrive", "discard"], events: Iterable[str] | None, timeout_s: float
    ) -> ChangedDeadLetters:
        """Redrive or discard the dead letters with the given ids, or all for None.

        It raises the errors of `ask`.
        """
        ids = None if events is None else [events] if isinstance(events, str) else list(events)
        request = ChangeDeadLetters(*self._name, secrets.token_hex(8), action, ids)
        return await self.ask(CONSUMER_LETTERS, request, timeout_s)

    async def _request_once[RequestT, ResponseT](
        self, call: Call[RequestT, ResponseT], request: RequestT
    ) -> ResponseT:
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
