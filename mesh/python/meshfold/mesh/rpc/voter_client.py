"""Asks the voters. The one that leads is found by asking, and remembered."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Any, Final, overload

from meshfold.core.concurrency.tasks import end_jobs
from meshfold.core.errors import (
    MeshfoldError,
    NoQuorum,
    NotLeader,
    TransportClosed,
    TransportTimeout,
)
from meshfold.mesh.member.runtime import Runtime
from meshfold.mesh.member.voter_list_sync import VoterListSync
from meshfold.mesh.protocol.call import AnswerT, Call, RequestT, untyped
from meshfold.mesh.protocol.subjects import GROUP
from meshfold.mesh.rpc.requester import Requester
from meshfold.mesh.rpc.responder import Responder
from meshfold.security import Identity

__all__ = ("VoterClient",)

#: Redirects that one query follows before the voters count as having no leader.
REDIRECTS_MAX: Final = 3
#: Seconds for which `ask` tries. An election among the voters takes less.
ASK_S_MAX: Final = 10.0
#: A voter that has not answered for this time may be dead, so the next one is asked as well.
SILENT_S: Final = 0.2
#: Seconds between two rounds while the voters have no leader.
PAUSE_S: Final = 0.04
PAUSE_S_MAX: Final = 0.8
PAUSE_GROWTH: Final = 1.3
#: The longest pause while a slow leader has the query.
SLOW_PAUSE_S_MAX: Final = 2.0
#: Errors that pass: a voter is away, or the voters hold an election.
TRANSIENT: Final = (TransportTimeout, TransportClosed, NotLeader, NoQuorum)

#: (voter, args, its challenge) -> args with a proof of possession for that voter
Prove = Callable[[Identity, dict[str, Any], str], dict[str, Any]]


class VoterClient:
    """Sends queries to the voters of the mesh. If this node is one of them, its own handlers answer without the broker."""

    def __init__(
        self, runtime: Runtime, requester: Requester, responder: Responder, voter_list: VoterListSync
    ) -> None:
        self._runtime = runtime
        #: whether this node's own handlers for voters are there
        self.answers_itself = False
        self._voter_list = voter_list
        self._requester = requester
        self._responder = responder
        #: index of the voter that is asked next
        self._current = 0

    @property
    def _voters(self) -> tuple[Identity, ...]:
        return self._runtime.voters

    def _order(self) -> list[Identity]:
        """All voters, beginning with the one to ask next."""
        first = self._voters.index(self._next())
        return [*self._voters[first:], *self._voters[:first]]

    def _next(self) -> Identity:
        """The voter to ask: the current one, or the first after it that is not silent."""
        count = len(self._voters)
        for index in range(self._current, self._current + count):
            if not self._runtime.directory.silent(self._voters[index % count].tag):
                self._current = index
                break
        return self._voters[self._current % count]

    def skip(self) -> None:
        """Send the next query to another voter."""
        self._current += 1

    async def _ask_one(
        self, voter: Identity, call: Call[Any, Any], args: Any, timeout_s: float, prove: Prove | None
    ) -> Any:
        if self.answers_itself and self._runtime.is_ours(voter):
            return await self._responder.answer_self(call, args)
        # A login that allows the voter list also allows the subjects of the voters.
        as_voter = self._voter_list.subscribed
        if prove is not None:
            found = await self._requester.ask(voter, "challenge", {}, timeout_s, as_voter=as_voter)
            args = prove(voter, args, str(found["challenge"]))
        return await self._requester.ask(voter, call, args, timeout_s, as_voter=as_voter)

    @overload
    async def ask_once(
        self, call: Call[RequestT, AnswerT], args: RequestT, timeout_s: float | None = None
    ) -> AnswerT: ...
    @overload
    async def ask_once(
        self, call: str, args: dict[str, Any], timeout_s: float, prove: Prove | None = None
    ) -> dict[str, Any]: ...
    async def ask_once(
        self, call: Any, args: Any, timeout_s: float | None = None, prove: Prove | None = None
    ) -> Any:
        """Ask the leader, following redirects. If it does not answer, the next call asks another voter.

        :param timeout_s: for each voter that is asked
        :param prove: adds a proof that this node holds its key, for the voter that is asked
        :raises TransportTimeout: if the voter does not answer in time
        :raises NotLeader: if the voters do not agree on a leader
        :raises NoQuorum: if the voter that was asked has no majority
        :raises MeshfoldError: the error that it answered with
        """
        call = untyped(call) if isinstance(call, str) else call
        timeout_s = float(call.timeout_s if timeout_s is None else timeout_s)
        redirects = max(REDIRECTS_MAX, len(self._voters))
        for redirect in range(redirects + 1):
            voter = self._next()
            try:
                return await self._ask_one(voter, call, args, timeout_s, prove)
            except NotLeader:
                self._current += 1
                if redirect == redirects:
                    self._voter_list.ask()
                    raise
            except (TransportTimeout, NoQuorum):
                # It is unknown whether the command was executed: the caller decides whether to repeat it.
                self._voter_list.ask()
                self._current += 1
                raise
        raise AssertionError("the loop returns or raises")

    @overload
    async def ask(
        self, call: Call[RequestT, AnswerT], args: RequestT, timeout_s: float | None = None
    ) -> AnswerT: ...
    @overload
    async def ask(
        self, call: str, args: dict[str, Any], timeout_s: float, prove: Prove | None = None
    ) -> dict[str, Any]: ...
    async def ask(
        self, call: Any, args: Any, timeout_s: float | None = None, prove: Prove | None = None
    ) -> Any:
        """Ask until a voter answers, over elections among them: for `ASK_S_MAX`, and each voter at least once.

        If a voter has not answered after `SILENT_S`, the next one is asked as well, so the voters may receive a command twice.
        A mesh that never had more than one voter is asked once, as by `ask_once`.

        :param timeout_s: for the first query to each voter; it doubles with each further one, up to `ASK_S_MAX`
        :raises NoQuorum: if no majority of several voters answered in time
        :raises MeshfoldError: as `ask_once`
        """
        call = untyped(call) if isinstance(call, str) else call
        timeout_s = float(call.timeout_s if timeout_s is None else timeout_s)
        if not call.repeatable:
            return await self.ask_once(call, args, timeout_s)
        known = self._runtime.known_voters
        if len(known.replicas) == 1 and known.number == 0:
            try:
                return await self.ask_once(call, args, timeout_s, prove)
            except TRANSIENT:
                if len(known.replicas) == 1 and known.number == 0:
                    raise
        return await self._ask_all(call, args, timeout_s, prove)

    async def _ask_all(self, call: Call[Any, Any], args: Any, timeout_s: float, prove: Prove | None) -> Any:
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        order = self._order()
        pending: dict[asyncio.Task[dict[str, Any]], Identity] = {}
        answered = set[bytes]()
        why = ""
        refusal: MeshfoldError | None = None
        queue = list(order)
        round_pause_s = PAUSE_S
        timeout_s_max = max(timeout_s, ASK_S_MAX)
        try:
            while True:
                waits = not queue
                pause_s = round_pause_s if waits else SILENT_S
                over = loop.time() >= began_s + ASK_S_MAX and all(one.tag in answered for one in order)
                if queue:
                    voter = queue.pop(0)
                    query = loop.create_task(self._ask_one(voter, call, args, timeout_s, prove))
                    pending[query] = voter
                elif over and not pending:
                    raise _no_majority(order, call.name, why)
                for query in await _first_done(pending, None if refusal else pause_s):
                    voter = pending.pop(query)
                    answered.add(voter.tag)
                    try:
                        answer = query.result()
                    except TRANSIENT as error:
                        why = f" ({voter.name}: {error.what})" if isinstance(error, NoQuorum) else why
                        if any(one.name == error.fields.get("leader") for one in pending.values()):
                            # The leader has the query and is only slow. The other voters would say the same.
                            answered.update(one.tag for one in queue)
                            queue = []
                            waits = False
                            round_pause_s = min((loop.time() - began_s) / 2, SLOW_PAUSE_S_MAX)
                        continue
                    except MeshfoldError as error:
                        refusal = error
                        continue
                    self._current = next(
                        (at for at, one in enumerate(self._voters) if one.tag == voter.tag), 0
                    )
                    return answer
                if refusal is not None:
                    # A follower may know less than the leader, so the pending answers are awaited.
                    queue = []
                    if not pending:
                        raise refusal
                elif waits and not over:
                    self._voter_list.ask()
                    order = self._order()
                    queue = [one for one in order if one not in pending.values()]
                    # Otherwise busy voters would spend their time on queries that have timed out.
                    round_pause_s = min(PAUSE_GROWTH * round_pause_s, PAUSE_S_MAX)
                    timeout_s = min(2 * timeout_s, timeout_s_max)
        finally:
            await end_jobs(pending)


def _no_majority(voters: Iterable[Identity], command: str, why: str) -> NoQuorum:
    return NoQuorum(
        f"no majority of the voters {', '.join(one.name for one in voters)} answers `{command}` in time{why}",
        fix="start the voters that are away; if they are only slow, they may still do what was asked",
        group=GROUP,
    )


async def _first_done(
    queries: Iterable[asyncio.Task[dict[str, Any]]], timeout_s: float | None
) -> set[asyncio.Task[dict[str, Any]]]:
    """Wait until one of the queries is done, or for the time."""
    waiting = set(queries)
    if not waiting:
        await asyncio.sleep(timeout_s or 0)
        return waiting
    done, _ = await asyncio.wait(waiting, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
    return done
