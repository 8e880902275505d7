"""Serves the queries about elections."""

from meshfold_consensus import Busy, Leadership, LeaseHolder, check_lease
from meshfold_consensus.elections import Elections
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.call import NOTHING, Empty
from meshfold_mesh.protocol.elections import (
    ELECTION_CAMPAIGN,
    ELECTION_CURRENT,
    ELECTION_KEEP,
    ELECTION_RESIGN,
    Campaign,
    CampaignResult,
    GroupName,
    GroupRow,
    HeldLease,
    Leader,
    ResignResponse,
    WonLease,
)
from meshfold_mesh.rpc.responder import Responder
from meshfold_security import Identity, NodeKeys
from meshfold_security.leadership import sign_leadership

__all__ = ("ElectionHandlers", "election_row")


def _leader(leadership: Leadership | None) -> Leader:
    if leadership is None:
        return Leader()
    return Leader(leadership.leader, leadership.leader_id, leadership.token.number)


class ElectionHandlers:
    """Serves candidates. This voter's key signs the winners' fencing tokens."""

    def __init__(
        self, context: Context, keys: NodeKeys, trust: MeshTrust, responder: Responder, elections: Elections
    ) -> None:
        self._context = context
        self._keys = keys
        self._trust = trust
        self._elections = elections
        responder.serve(ELECTION_CAMPAIGN, self.campaign)
        responder.serve(ELECTION_KEEP, self.keep_alive)
        responder.serve(ELECTION_RESIGN, self.resign)
        responder.serve(ELECTION_CURRENT, self.current)

    async def campaign(self, sender: Identity, request: Campaign) -> CampaignResult:
        """Handle `election_campaign`: return a token with the times of its lease, or when to retry."""
        holder = LeaseHolder(
            sender.tag.hex(), sender.name, request.claim, int(check_lease(request.lease_s) * 1000)
        )
        outcome = await self._elections.campaign(request.name, holder)
        if isinstance(outcome, Busy):
            return CampaignResult(leader=outcome.leader, retry_ms=outcome.retry_ms)
        timing = self._elections.timing.lasting(holder.lease_ms)
        proof = sign_leadership(self._keys, self._context.cluster, sender.tag, request.name, outcome.number)
        return CampaignResult(
            WonLease(outcome.number, proof, timing.lease_ms, timing.keep_alive_ms, timing.election_ms)
        )

    async def keep_alive(self, sender: Identity, request: HeldLease) -> Empty:
        """Handle `election_keep`: extend a lease."""
        if request.signer and request.signer not in self._trust.known_voters.replicas:
            # No node accepts a token from a removed voter. End the lease, so that the next one has a valid
            # token.
            await self._elections.resign(request.name, sender.tag.hex(), request.token)
        await self._elections.keep_alive(request.name, sender.tag.hex(), request.token)
        return NOTHING

    async def resign(self, sender: Identity, request: HeldLease) -> ResignResponse:
        """Handle `election_resign`: end a lease."""
        return ResignResponse(await self._elections.resign(request.name, sender.tag.hex(), request.token))

    async def current(self, sender: Identity, request: GroupName) -> Leader:
        """Handle `election_current`: who leads."""
        return _leader(await self._elections.current(request.name))

    async def step_down(self, name: str) -> Leader:
        """Make the leader of an election step down. Return who that was."""
        return _leader(await self._elections.step_down(name))

    async def groups(self) -> list[GroupRow]:
        """Every election with a leader, as rows of `status`."""
        return [election_row(held.token.election, _leader(held)) for held in await self._elections.all()]


def election_row(name: str, leader: Leader) -> GroupRow:
    """Return the row of an election among the groups of `meshfold status`."""
    token = None if leader.name is None else f"{name}:{leader.token}"
    return GroupRow(name, "election", leader.name, term=leader.token, commit=leader.token, token=token)
