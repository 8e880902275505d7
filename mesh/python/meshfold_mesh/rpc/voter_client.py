"""Sends queries to the voters. It discovers their leader through redirects, and caches it."""

import asyncio
from collections.abc import Callable
from typing import Final

from meshfold_core.concurrency.tasks import Subtasks
from meshfold_core.errors import (
    MeshfoldError,
    NoQuorum,
    NotLeader,
    TransportTimeout,
)
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.member.known_voters import KnownVoters
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.voter_list_sync import VoterListSync
from meshfold_mesh.protocol.call import NOTHING, Call
from meshfold_mesh.protocol.credentials import CHALLENGE
from meshfold_mesh.protocol.elections import GROUP_LEADER, GroupName
from meshfold_mesh.protocol.subjects import GROUP
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.responder import Responder
from meshfold_mesh.rpc.voter_poll import TRANSIENT, VoterPoll
from meshfold_security import Identity

__all__ = ("TRANSIENT", "VoterClient")

#: Redirects that one query follows before the voters count as having no leader.
REDIRECTS_MAX: Final = 3
#: The seconds for which `ask` retries. An election among the voters takes less time.
ASK_S_MAX: Final = 10.0

#: (voter, request, its challenge) -> the request with a proof of possession for that voter
type Prove[RequestT] = Callable[[Identity, RequestT, bytes], RequestT]


class VoterClient:
    """Sends queries to the voters of the mesh.

    If this node is one of them, its own handlers respond without the broker.
    """

    def __init__(
        self,
        me: ThisNode,
        known_voters: KnownVoters,
        directory: Directory,
        requester: Requester,
        responder: Responder,
        voter_list: VoterListSync,
    ) -> None:
        self._me = me
        self._known_voters = known_voters
        self._directory = directory
        #: whether this node has registered its own voter handlers
        self.answers_itself = False
        self._voter_list = voter_list
        self._requester = requester
        self._responder = responder
        #: the index of the voter that is queried next
        self._current = 0

    @property
    def _voters(self) -> tuple[Identity, ...]:
        return self._known_voters.voters

    def _order(self) -> list[Identity]:
        """All voters, starting with the one to query next."""
        first = self._voters.index(self._next())
        return [*self._voters[first:], *self._voters[:first]]

    def _next(self) -> Identity:
        """The voter to query: the current one, or the first after it that is not silent."""
        count = len(self._voters)
        for index in range(self._current, self._current + count):
            if not self._directory.silent(self._voters[index % count].tag):
                self._current = index
                break
        return self._voters[self._current % count]

    def skip(self) -> None:
        """Send the next query to another voter."""
        self._current += 1

    async def _ask_one[RequestT, ResponseT](
        self,
        voter: Identity,
        call: Call[RequestT, ResponseT],
        request: RequestT,
        timeout_s: float,
        prove: Prove[RequestT] | None,
    ) -> ResponseT:
        if self.answers_itself and self._me.is_ours(voter):
            return await self._responder.answer_self(call, request)
        delay_s = self._requester.delay_s
        if not delay_s:
            return await self._send(voter, call, request, timeout_s, prove)
        # A response that is queued behind entries is not lost, and a retry would only lengthen the queue.
        # A reconnect discards that queue, so the longer timeout ends with the connection.
        reconnects = self._requester.reconnects
        async with Subtasks() as subtasks:
            sending = subtasks.start(self._send(voter, call, request, timeout_s + delay_s, prove))
            while True:
                await asyncio.wait([sending], timeout=timeout_s)
                if sending.done():
                    return sending.result()
                if self._requester.reconnects != reconnects:
                    raise TransportTimeout(
                        f"the connection was lost before {voter.name} responded to `{call.name}`;"
                        " the request may have been executed"
                    )

    async def _send[RequestT, ResponseT](
        self,
        voter: Identity,
        call: Call[RequestT, ResponseT],
        request: RequestT,
        timeout_s: float,
        prove: Prove[RequestT] | None,
    ) -> ResponseT:
        # A login that allows the voter list also allows the subjects of the voters.
        as_voter = self._voter_list.subscribed
        if prove is not None:
            answer = await self._requester.ask(voter, CHALLENGE, NOTHING, timeout_s, as_voter=as_voter)
            request = prove(voter, request, answer.challenge)
        return await self._requester.ask(voter, call, request, timeout_s, as_voter=as_voter)

    async def ask_once[RequestT, ResponseT](
        self,
        call: Call[RequestT, ResponseT],
        request: RequestT,
        timeout_s: float | None = None,
        prove: Prove[RequestT] | None = None,
    ) -> ResponseT:
        """Query the leader, following redirects. If it does not respond, the next call tries another voter.

        :param timeout_s: the timeout for each voter that is queried
        :param prove: adds a proof that this node holds its key, for the voter that is queried
        :raises TransportTimeout: if the voter does not respond in time
        :raises NotLeader: if the voters do not agree on a leader
        :raises NoQuorum: if the queried voter has no majority
        :raises MeshfoldError: the error that the voter responded with
        """
        timeout_s = call.timeout_s if timeout_s is None else timeout_s
        redirects = max(REDIRECTS_MAX, len(self._voters))
        for redirect in range(redirects + 1):
            voter = self._next()
            try:
                return await self._ask_one(voter, call, request, timeout_s, prove)
            except NotLeader:
                self._current += 1
                if redirect == redirects:
                    self._voter_list.ask()
                    raise
            except TransportTimeout, NoQuorum:
                # The command may or may not have been executed, so the caller decides whether to retry.
                self._voter_list.ask()
                self._current += 1
                raise
        raise AssertionError("the loop returns or raises")

    async def ask[RequestT, ResponseT](
        self,
        call: Call[RequestT, ResponseT],
        request: RequestT,
        timeout_s: float | None = None,
        prove: Prove[RequestT] | None = None,
    ) -> ResponseT:
        """Retry for `ASK_S_MAX`, and with each voter at least once, until a voter responds.

        If a voter does not respond promptly, the next one is queried as well, so the voters may receive a
        repeatable call twice. Any other call is sent only after a leader has responded, and is never retried
        once it may have been executed. In a mesh that has never had more than one voter, this queries once,
        like `ask_once`.

        :param timeout_s: the timeout of the first query to each voter; it doubles on each retry, up to
            `ASK_S_MAX`
        :raises NoQuorum: if no majority of several voters responded in time
        :raises TransportTimeout: if a call that is not repeatable was sent and got no response; it may have
            been executed
        :raises MeshfoldError: see `ask_once`
        """
        timeout_s = call.timeout_s if timeout_s is None else timeout_s
        if self._has_always_one_voter():
            try:
                return await self.ask_once(call, request, timeout_s, prove)
            except TRANSIENT as error:
                if self._has_always_one_voter() or not (call.repeatable or _did_nothing(error)):
                    raise
        if call.repeatable:
            return await self._poll(call, request, timeout_s, prove)
        return await self._find_leader_and_ask(call, request, timeout_s, prove)

    def _has_always_one_voter(self) -> bool:
        known = self._known_voters
        return len(known.replicas) == 1 and known.number == 0

    async def _poll[RequestT, ResponseT](
        self,
        call: Call[RequestT, ResponseT],
        request: RequestT,
        timeout_s: float,
        prove: Prove[RequestT] | None,
    ) -> ResponseT:
        async def send(voter: Identity, timeout_s: float) -> ResponseT:
            return await self._ask_one(voter, call, request, timeout_s, prove)

        def again() -> list[Identity]:
            # The voters may have changed.
            self._voter_list.ask()
            return self._order()

        poll = VoterPoll(call.name, send, timeout_s=timeout_s, patience_s=ASK_S_MAX)
        leader, answer = await poll.run(self._order(), again)
        self._current = next((at for at, voter in enumerate(self._voters) if voter.tag == leader.tag), 0)
        return answer

    async def _find_leader_and_ask[RequestT, ResponseT](
        self,
        call: Call[RequestT, ResponseT],
        request: RequestT,
        timeout_s: float,
        prove: Prove[RequestT] | None,
    ) -> ResponseT:
        """Find the leader with an idempotent request, and then send the request that is not idempotent."""
        loop = asyncio.get_running_loop()
        end_s = loop.time() + ASK_S_MAX
        while True:
            await self._poll(GROUP_LEADER, GroupName(GROUP), GROUP_LEADER.timeout_s, None)
            try:
                return await self.ask_once(call, request, timeout_s, prove)
            except TRANSIENT as error:
                if not _did_nothing(error) or loop.time() >= end_s:
                    raise


def _did_nothing(error: MeshfoldError) -> bool:
    """Return whether an error proves that a request was not executed.

    That is the case if the voter does not lead, or is not connected.
    """
    return isinstance(error, NotLeader) or bool(error.fields.get("no_responders"))
