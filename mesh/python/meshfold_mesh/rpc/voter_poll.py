"""Queries the voters in turn until one responds, even during an election or while a voter is down."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final

from meshfold_core.concurrency.tasks import Subtasks
from meshfold_core.errors import MeshfoldError, NoQuorum, NotLeader, TransportClosed, TransportTimeout
from meshfold_mesh.protocol.subjects import GROUP
from meshfold_security import Identity

__all__ = ("TRANSIENT", "VoterPoll")

#: A voter that has not responded for this long may be down, so the next one is queried as well.
SILENT_S: Final = 0.2
#: Seconds between two rounds while the voters have no leader.
PAUSE_S: Final = 0.04
PAUSE_S_MAX: Final = 0.8
PAUSE_GROWTH: Final = 1.3
#: The maximum backoff while a slow leader is working on the request.
SLOW_PAUSE_S_MAX: Final = 2.0
#: Transient errors: a voter is offline, or the voters are holding an election.
TRANSIENT: Final = (TransportTimeout, TransportClosed, NotLeader, NoQuorum)


class VoterPoll[ResponseT]:
    """One request to the voters. They are queried in rounds, and none has two pending queries at once.

    :param name: the name of the call
    :param send: queries one voter, with a timeout in seconds
    :param timeout_s: the timeout of the first round; it doubles each round, up to `patience_s`
    :param patience_s: no round starts after this time, once every voter has been tried
    """

    def __init__(
        self,
        name: str,
        send: Callable[[Identity, float], Coroutine[Any, Any, ResponseT]],
        *,
        timeout_s: float,
        patience_s: float,
    ) -> None:
        self._name = name
        self._send = send
        self._loop = asyncio.get_running_loop()
        self._began_s = self._loop.time()
        self._patience_s = patience_s
        self._timeout_s = timeout_s
        self._timeout_s_max = max(timeout_s, patience_s)
        self._pause_s = PAUSE_S
        #: the voters of this round, and those that have not been queried yet
        self._voters: list[Identity] = []
        self._due: list[Identity] = []
        self._requests = Subtasks()
        self._pending: dict[asyncio.Task[ResponseT], Identity] = {}
        #: tags of the voters that have had their turn
        self._tried: set[bytes] = set()
        self._leader_is_slow = False
        #: the last reason that a voter gave for having no majority
        self._because = ""
        self._refusal: MeshfoldError | None = None

    async def run(
        self, voters: list[Identity], again: Callable[[], list[Identity]]
    ) -> tuple[Identity, ResponseT]:
        """Return the first response, and the voter that sent it.

        :param voters: the voters, in the order in which to query them
        :param again: returns the voters for each further round
        :raises NoQuorum: if no voter responded in time
        :raises MeshfoldError: the error that a voter responded with, unless it is `TRANSIENT`
        """
        self._begin_round(voters)
        async with self._requests:
            while True:
                if self._due:
                    answered = await self._ask_next()
                elif self._refusal is None:
                    answered = await self._pause(again)
                elif self._pending:
                    # A follower may know less than the leader, so wait for the pending responses.
                    answered = await self._collect(None)
                else:
                    raise self._refusal
                if answered is not None:
                    return answered

    def _begin_round(self, voters: list[Identity]) -> None:
        self._voters = voters
        self._due = [voter for voter in voters if voter not in self._pending.values()]

    async def _ask_next(self) -> tuple[Identity, ResponseT] | None:
        voter = self._due.pop(0)
        self._pending[self._requests.start(self._send(voter, self._timeout_s))] = voter
        return await self._collect(SILENT_S)

    async def _pause(self, again: Callable[[], list[Identity]]) -> tuple[Identity, ResponseT] | None:
        """Wait after a round, and begin the next one if there is time."""
        late = self._loop.time() >= self._began_s + self._patience_s
        over = late and all(voter.tag in self._tried for voter in self._voters)
        if over and not self._pending:
            raise self._no_majority()
        self._leader_is_slow = False
        answered = await self._collect(self._pause_s)
        if answered is None and self._refusal is None and not over and not self._leader_is_slow:
            self._begin_round(again())
            # Otherwise busy voters would spend their time on requests that have timed out.
            self._pause_s = min(PAUSE_GROWTH * self._pause_s, PAUSE_S_MAX)
            self._timeout_s = min(2 * self._timeout_s, self._timeout_s_max)
        return answered

    async def _collect(self, wait_s: float | None) -> tuple[Identity, ResponseT] | None:
        """Wait until a pending request finishes, or for `wait_s`.

        Return its response, or record its error.
        """
        if not self._pending:
            await asyncio.sleep(wait_s or 0)
            return None
        done, _ = await asyncio.wait(self._pending, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
        for request in done:
            voter = self._pending.pop(request)
            self._tried.add(voter.tag)
            try:
                return voter, request.result()
            except TRANSIENT as error:
                self._record_transient(voter, error)
            except MeshfoldError as error:
                self._refusal = error
                self._due = []
        return None

    def _record_transient(self, voter: Identity, error: MeshfoldError) -> None:
        if isinstance(error, NoQuorum):
            self._because = f" ({voter.name}: {error.what})"
        if any(asked.name == error.fields.get("leader") for asked in self._pending.values()):
            # The leader has the request and is only slow. The other voters would say the same.
            self._tried.update(follower.tag for follower in self._due)
            self._due = []
            self._leader_is_slow = True
            self._pause_s = min((self._loop.time() - self._began_s) / 2, SLOW_PAUSE_S_MAX)

    def _no_majority(self) -> NoQuorum:
        names = ", ".join(voter.name for voter in self._voters)
        return NoQuorum(
            f"no majority of the voters {names} answers `{self._name}` in time{self._because}",
            fix="start the voters that are offline; if they are only slow,"
            " they may still execute the request",
            group=GROUP,
        )
