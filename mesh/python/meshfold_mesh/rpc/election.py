"""Leader election: lets a node become the leader, and reports who the leader is."""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from typing import TYPE_CHECKING, Any, Final

import msgspec

from meshfold_consensus import (
    LEASE_S,
    Busy,
    Candidate,
    FencedSink,
    Granted,
    LeaderContext,
    Leadership,
    Lease,
    LeaseTiming,
    Token,
    check_lease,
    check_name,
)
from meshfold_consensus.lease_deadline import LeaseDeadline
from meshfold_core.durations import Duration, to_seconds
from meshfold_core.errors import NoQuorum, NotLeader, TransportClosed, TransportTimeout, WiringError
from meshfold_core.ports.clock import Clock
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.protocol.elections import (
    ELECTION_CAMPAIGN,
    ELECTION_CURRENT,
    ELECTION_KEEP,
    ELECTION_RESIGN,
    Campaign,
    GroupName,
    HeldLease,
)

if TYPE_CHECKING:
    from meshfold_mesh.rpc.voter_client import VoterClient

__all__ = ("Election", "MeshElectionClient")

#: Seconds between two queries of an observer.
OBSERVE_S: Final = 0.25
#: A node counts as a candidate for this time after its next query was due.
CANDIDATE_S: Final = 3.0


class _Campaign(msgspec.Struct):
    #: until when the election had a leader, or when the campaign began
    led_s: float
    ends_s: float = math.inf


class MeshElectionClient:
    """Campaigns and renews leases through queries to the voters.

    Implements `meshfold_consensus.ElectionClient`.
    """

    def __init__(self, voters: VoterClient) -> None:
        self._voters = voters
        self._campaign_s = ELECTION_CAMPAIGN.timeout_s
        self._campaigns: dict[str, _Campaign] = {}
        #: by election and number of the token
        self._leases: dict[tuple[str, int], LeaseDeadline] = {}

    def campaigns(self) -> dict[str, float]:
        """The elections that this node campaigns in, with the seconds since it knew of a leader."""
        now_s = time.monotonic()
        self._campaigns = {
            name: campaign for name, campaign in self._campaigns.items() if campaign.ends_s > now_s
        }
        return {name: max(0.0, now_s - campaign.led_s) for name, campaign in self._campaigns.items()}

    def leads(self) -> list[str]:
        """The elections whose lease this node holds.

        The voters may list the node as leader for longer, because their new Raft leader extends every lease
        that it finds in the log.
        """
        self._forget_ended()
        return sorted({name for name, _ in self._leases})

    def _forget_ended(self) -> None:
        now_ns = time.monotonic_ns()
        self._leases = {token: holding for token, holding in self._leases.items() if holding.valid(now_ns)}

    async def campaign(self, name: str, claim: str, lease_s: float) -> Granted | Busy:
        """Request the lease once."""
        own = self._campaigns[name] = _Campaign(time.monotonic() - self.campaigns().get(name, 0.0))
        try:
            outcome = await self._ask_for_lease(name, claim, lease_s)
            if isinstance(outcome, Busy):
                own.led_s = time.monotonic() + outcome.retry_ms / 1000
            return outcome
        finally:
            own.ends_s = max(own.led_s, time.monotonic()) + CANDIDATE_S

    async def _ask_for_lease(self, name: str, claim: str, lease_s: float) -> Granted | Busy:
        sent_ns = time.monotonic_ns()
        try:
            answer = await self._voters.ask_once(
                ELECTION_CAMPAIGN, Campaign(name, claim, lease_s), self._campaign_s
            )
        except TransportTimeout as error:
            if not error.fields.get("no_responders"):
                # The voters may be slow, but a response that takes as long as the lease would be useless.
                self._campaign_s = max(ELECTION_CAMPAIGN.timeout_s, min(2 * self._campaign_s, lease_s / 2))
            raise
        self._campaign_s = max(ELECTION_CAMPAIGN.timeout_s, self._campaign_s / 2)
        won = answer.lease
        if won is None:
            return Busy(answer.leader, answer.retry_ms)
        timing = LeaseTiming(won.lease_ms, won.keep_alive_ms, won.election_ms)
        token = Token(name, won.token, won.proof)
        self._forget_ended()
        self._leases[name, token.number] = LeaseDeadline(
            sent_ns=sent_ns, held_ns=timing.held_ns, now_ns=sent_ns
        )
        return Granted(token, timing)

    async def keep_alive(self, token: Token, timeout_s: float) -> None:
        """Renew the lease once."""
        request = HeldLease(token.election, token.number, signer=token.proof[:8])
        sent_ns = time.monotonic_ns()
        await self._voters.ask_once(ELECTION_KEEP, request, timeout_s)
        self._campaigns.pop(token.election, None)
        if (holding := self._leases.get((token.election, token.number))) is not None:
            holding.answered(sent_ns, time.monotonic_ns())

    async def resign(self, token: Token) -> bool:
        """Release the lease. Return whether it was still held."""
        self._campaigns.pop(token.election, None)
        self._leases.pop((token.election, token.number), None)
        return (await self._voters.ask_once(ELECTION_RESIGN, HeldLease(token.election, token.number))).held

    async def current(self, name: str) -> Leadership | None:
        """The current leader."""
        leader = await self._voters.ask_once(ELECTION_CURRENT, GroupName(name))
        if leader.name is None:
            return None
        return Leadership(Token(name, leader.token), leader.name, leader.id)


class Election:
    """A named leader election. At most one node leads at a time, provided that clocks run at the same rate.

    A lease entitles this node to act, but a paused process can still act after its lease has expired. Only a
    fence at the sink (`meshfold.consensus.Fence`) prevents that, so pass `lease.token` with every write.
    """

    def __init__(
        self,
        name: str,
        electorate: Callable[[], MeshElectionClient],
        clock: Clock,
        run: Callable[[Coroutine[Any, Any, Any]], Reply[Any]],
    ) -> None:
        self._name = check_name(name)
        self._electorate = electorate
        self._clock = clock
        self._run = run
        self._lease: Lease | None = None

    @property
    def name(self) -> str:
        """The election's name."""
        return self._name

    def _candidate(self, lease_s: float) -> Candidate:
        return Candidate(self._name, self._electorate(), self._clock, lease_s)

    def lead(self, *, lease: Duration = LEASE_S, barrier: Iterable[FencedSink] = ()) -> LeaderContext:
        """Be the leader for the duration of a block: `async with election.lead() as lease`, or `with`.

        The block starts once this node has won the election and the sinks in `barrier` have accepted its
        fencing token, so a former leader can no longer write to them. The lease is released when the block
        exits. If the lease is lost earlier, an `async` block is cancelled; a plain block continues, and
        should check `lease.valid`.

        :param lease: how long leadership lasts without a response from the voters, from 0.2 to 60 seconds.
            Other nodes wait this long after this node fails, and this node keeps leading through any shorter
            pause
        :param barrier: sinks that must accept the token first, such as a `Fence`
        :raises ConfigError: if `lease` is out of range
        :raises WiringError: if a plain `with` enters it in an event loop
        :raises NotLeader: from the block, if the lease was lost before the block finished
        :raises Fenced: if a sink has seen a higher token
        :raises GrantDenied: if this node holds no grant with LEAD that names the election
        """
        lease = to_seconds(lease, "lease")
        check_lease(lease)
        return LeaderContext(lambda: self._candidate(lease), barrier, self._run)

    def campaign(self, *, lease: Duration = LEASE_S) -> Reply[Lease]:
        """Wait until this node is the leader. The lease is renewed until `resign`, or until it is lost.

        :param lease: see `lead`
        :raises ConfigError: if `lease` is out of range
        :raises WiringError: if this object already holds a valid lease
        :raises GrantDenied: if this node holds no grant with LEAD that names the election
        """
        lease = to_seconds(lease, "lease")
        return self._run(self._campaign(check_lease(lease)))

    async def _campaign(self, lease_s: float) -> Lease:
        if self._lease is not None and self._lease.valid:
            raise WiringError(
                f"{self._name} is led by this node already", fix="resign first", item=self._name
            )
        self._lease = await self._candidate(lease_s).campaign()
        return self._lease

    def resign(self) -> Reply[bool]:
        """Release the lease that `campaign` won, so that other nodes need not wait for it to expire.

        Return whether the lease was still held.
        """
        return self._run(self._resign())

    async def _resign(self) -> bool:
        lease = self._lease
        self._lease = None
        if lease is None:
            return False
        await lease.resign()
        return not lease.lost

    def leader(self) -> Reply[Leadership | None]:
        """Return the current leader, or None if there is none. The read is linearizable.

        :raises TransportTimeout: if no voter responds
        :raises NoQuorum: if no majority of the voters follows a leader
        """
        return self._run(self._electorate().current(self._name))

    async def observe(self) -> AsyncIterator[Leadership | None]:
        """Yield the current leader, and again after every change.

        It yields None while there is no leader or the voters do not respond. Use it with `async for` in the
        node's event loop. Changes within a quarter of a second may be coalesced.
        """
        last: Leadership | None = None
        first = True
        while True:
            try:
                leader = await self._electorate().current(self._name)
            except TransportTimeout, TransportClosed, NoQuorum, NotLeader:
                leader = None
            if first or leader != last:
                first = False
                last = leader
                yield leader
            await asyncio.sleep(OBSERVE_S)
