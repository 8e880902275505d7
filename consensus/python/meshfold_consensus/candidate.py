"""The client side of an election: campaigning for a lease and renewing it.

The connection to the voters (`ElectionClient`) and the clock are injected. Requests may be lost, delayed or
duplicated, so all of them are idempotent: a campaign carries a unique claim, and the other requests carry the
fencing token.
"""

import asyncio
import contextlib
import secrets
from collections.abc import Callable
from typing import Final, Protocol

import msgspec

from meshfold_consensus.lease_deadline import LeaseDeadline
from meshfold_consensus.lease_table import Busy, Leadership
from meshfold_consensus.timing import LEASE_S, LeaseTiming, check_lease
from meshfold_consensus.token import Token
from meshfold_core.concurrency.async_functions import require_plain
from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import Fenced, MeshfoldError, NoQuorum, NotLeader, TransportClosed, TransportTimeout
from meshfold_core.ports.clock import Clock

__all__ = ("Candidate", "ElectionClient", "Granted", "Lease")

#: The delay before a retry if no voter responded.
RETRY_DELAY_S: Final = 0.1
#: Errors which mean that the voters are temporarily unavailable. A campaign retries after them.
TRANSIENT_ERRORS: Final = (TransportTimeout, TransportClosed, NoQuorum, NotLeader)


class Granted(msgspec.Struct, frozen=True):
    """The response to a successful campaign: the token, and the lease times that the voter uses."""

    token: Token
    timing: LeaseTiming


class ElectionClient(Protocol):
    """Sends the requests of a candidate to the voters.

    Each method sends one request, and raises `TransportTimeout` if no response arrives.
    """

    async def campaign(self, name: str, claim: str, lease_s: float) -> Granted | Busy:
        """Request the lease of the election `name`.

        :param claim: identifies the campaign; a retry with the same claim gets the same token
        :param lease_s: how long the lease lasts after its last acknowledged keep-alive, in seconds
        """
        ...

    async def keep_alive(self, token: Token, timeout_s: float) -> None:
        """Renew the lease.

        :raises Fenced: if the lease has ended
        """
        ...

    async def resign(self, token: Token) -> bool:
        """End the lease, and return whether it was still held."""
        ...

    async def current(self, name: str) -> Leadership | None:
        """Return the current leader of an election, or None."""
        ...


class Lease:
    """A time-limited claim to the leadership of an election.

    The lease is renewed in the background until the leader resigns or loses it. `valid` can be read from any
    thread.
    """

    def __init__(
        self, token: Token, deadline: LeaseDeadline, timing: LeaseTiming, client: ElectionClient, clock: Clock
    ) -> None:
        self._token = token
        self._deadline = deadline
        self._timing = timing
        self._client = client
        self._clock = clock
        self._ended = asyncio.Event()
        self._lost = False
        self._watchers: list[Callable[[], None]] = []
        self._unanswered = 0
        self._failure: BaseException | None = None
        self._scope = Scope(f"lease {token}", on_failure=self._on_failure)
        self._scope.spawn("renewing", self._run())

    @property
    def token(self) -> Token:
        """The fencing token of this lease.

        Send it with every write to a protected resource. The resource rejects it once it has seen a higher
        token.
        """
        return self._token

    @property
    def valid(self) -> bool:
        """Whether this node may still act as the leader, according to its own clock.

        The lease can expire right after this check, so only a `Fence` at the resource guarantees exclusive
        access.
        """
        return self._deadline.valid(self._clock.now()[1])

    @property
    def remaining_s(self) -> float:
        """Seconds until the lease ends if no further keep-alive is acknowledged; 0 if it has ended."""
        now_ns = self._clock.now()[1]
        return (self._deadline.end_ns - now_ns) / 1e9 if self._deadline.valid(now_ns) else 0.0

    def check(self) -> None:
        """Check that the lease is still valid.

        :raises NotLeader: if the lease has ended
        """
        if not self.valid:
            raise NotLeader(
                f"the lease {self._token} has ended",
                fix="stop acting as leader, and campaign again",
                group=self._token.election,
                leader=None,
            )

    async def ended(self) -> None:
        """Wait until the lease has ended for any reason."""
        await self._ended.wait()

    @property
    def lost(self) -> bool:
        """Whether the lease ended in any other way than by `resign`."""
        return self._lost or not (self._ended.is_set() or self.valid)

    @property
    def failure(self) -> BaseException | None:
        """The unexpected error that stopped the renewals, or None. The error has already been logged."""
        return self._failure

    def on_loss(self, call: Callable[[], None]) -> None:
        """Register a callback that runs once, in the event loop, when the lease is lost.

        If the lease is already lost, the callback runs immediately. It does not run after `resign`.
        """
        require_plain("a lease", call)
        if self.lost:
            call()
        else:
            self._watchers.append(call)

    async def _run(self) -> None:
        pause_s = self._timing.keep_alive_ms / 1000
        while self.valid:
            if self._unanswered < self._timing.lease_ms // self._timing.keep_alive_ms:
                self._unanswered += 1
                self._scope.spawn("keep-alive", self._keep_alive())
            await asyncio.sleep(min(pause_s, self.remaining_s))
        self._lose()

    async def _keep_alive(self) -> None:
        sent_ns = self._clock.now()[1]
        try:
            await self._client.keep_alive(self._token, self._timing.lease_ms / 1000)
        except Fenced:
            self._lose()
        except MeshfoldError:
            return  # No response. The next keep-alive may get one; otherwise the lease expires.
        else:
            self._deadline.answered(sent_ns, self._clock.now()[1])
        finally:
            self._unanswered -= 1

    def _on_failure(self, name: str, error: BaseException) -> None:
        if not self._ended.is_set():
            self._failure = error
        self._lose()

    def _lose(self) -> None:
        self._deadline.invalidate()
        self._scope.close_soon()
        if not self._ended.is_set():
            self._lost = True
            self._ended.set()
            for call in self._watchers:
                call()

    async def resign(self) -> None:
        """Release the lease, so that another node can become the leader immediately.

        This method is idempotent. If the voters do not respond, it raises no error and the lease expires on
        its own.
        """
        held = self.valid
        self._lost = self.lost
        self._deadline.invalidate()
        self._ended.set()
        await self._scope.close()
        if held:
            with contextlib.suppress(MeshfoldError):
                await self._client.resign(self._token)


class Candidate:
    """Campaigns for one election."""

    def __init__(self, name: str, client: ElectionClient, clock: Clock, lease_s: float = LEASE_S) -> None:
        self._name = name
        self.lease_s = check_lease(lease_s)
        self._client = client
        self._clock = clock

    async def campaign(self, lease_s: float | None = None) -> Lease:
        """Wait until this node leads, and return its lease. Cancel the call to stop campaigning.

        A lease that is granted during the cancellation expires by itself.

        :param lease_s: the duration of this lease, in seconds; None uses the candidate's default
        :raises GrantDenied: if this node may not campaign
        :raises QueueFull: if there are too many elections
        """
        claim = secrets.token_hex(8)
        while True:
            sent_ns = self._clock.now()[1]
            try:
                outcome = await self._client.campaign(self._name, claim, lease_s or self.lease_s)
            except TRANSIENT_ERRORS:
                await asyncio.sleep(RETRY_DELAY_S)
                continue
            if isinstance(outcome, Busy):
                await asyncio.sleep(outcome.retry_ms / 1000)
                continue
            now_ns = self._clock.now()[1]
            deadline = LeaseDeadline(sent_ns=sent_ns, held_ns=outcome.timing.held_ns, now_ns=now_ns)
            if deadline.valid(now_ns):
                return Lease(outcome.token, deadline, outcome.timing, self._client, self._clock)
            # The response took longer than the lease.
            # Retry with the same claim, which returns the same token.
