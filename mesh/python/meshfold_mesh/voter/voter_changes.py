"""Changes the voters, by one voter at a time. The root key has signed the proposed list.

1. A new voter becomes a learner. It receives the log, and fetches every key.
2. If it is ready, and a majority of the new list responds, the leader writes the list to `voters/next`.
   This is the decision: from here on, whoever leads finishes the change.
3. A majority of the previous voters signs the list. A voter signs only what its log has in `voters/next`.
4. Raft changes its members by joint consensus.
5. The list is written to `voters/list` and published, and the new voters sign the policy.
6. If a voter or learner left, its grants are copied and every key is replaced. `voters/next` is deleted.

Every step can be repeated.
"""

import asyncio
import contextlib
from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from meshfold_consensus.raft_log import RaftLog
from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import ConfigError, FrameRejected, MeshfoldError, NoQuorum
from meshfold_mesh.member.enrolment.voter_state import VoterState
from meshfold_mesh.member.grace import check_grace
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.member.voter_list_sync import VoterListSync
from meshfold_mesh.protocol.call import NOTHING, Call, Empty
from meshfold_mesh.protocol.policy import SignedChange
from meshfold_mesh.protocol.subjects import GROUP
from meshfold_mesh.protocol.voters import (
    VOTER_CHANGE,
    VOTER_GRACE,
    VOTER_READY,
    VOTER_SIGN,
    ChangeVoters,
    GracePeriod,
    LeaderIndex,
    ListSignature,
    SetGrace,
    VoterProgress,
)
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.responder import Responder
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.grants.broker_key_rotation import ROTATION_KEY, with_generation
from meshfold_mesh.voter.grants.former_issuers import FormerIssuers
from meshfold_mesh.voter.policy.policy_store import NEXT_KEY, VOTERS_KEY
from meshfold_mesh.voter.raft.transport import raft_id
from meshfold_security import Identity
from meshfold_security.voter_list import VoterList

__all__ = ("VoterChanges",)

#: Seconds that a voter waits for the entries of the log that the leader has applied.
APPLY_S: Final = 1.0


def _ids(voters: Iterable[Identity]) -> list[int]:
    return [raft_id(voter.tag) for voter in voters]


def _not_yet(why: str) -> NoQuorum:
    return NoQuorum(why, fix="try again shortly", group=GROUP)


class VoterChanges:
    """One voter's part in changing the voters."""

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        requester: Requester,
        responder: Responder,
        control: Control,
        voter_list: VoterListSync,
        issuers: FormerIssuers,
    ) -> None:
        self._me = me
        self._trust = trust
        self._known = trust.known_voters
        self._requester = requester
        self._responder = responder
        self._control = control
        self._voter_list = voter_list
        self._issuers = issuers
        self._changing = asyncio.Lock()
        responder.serve(VOTER_CHANGE, self.change)
        responder.serve(VOTER_READY, self.ready, prepare=self._learn_voters)
        responder.serve(VOTER_SIGN, self.sign, prepare=self._learn_voters)
        responder.serve(VOTER_GRACE, self.grace)

    async def change(self, sender: Identity, request: ChangeVoters) -> VoterProgress:
        """Handle `voter_change`: finish any decided change, then advance the `proposal`, if any.

        The response has the voter list, and in `waiting` why the proposal is not in force yet.

        :raises FrameRejected: if the root key did not sign the proposal
        :raises ConfigError: if it changes more than one voter
        """
        await self.finish()
        await self._control.policy_store.lead()
        waiting = ""
        if request.roots:
            self._known.take(VoterState(roots=request.roots))
            await self._voter_list.save()
            await self._voter_list.publish()
        if request.proposal:
            async with self._changing:
                waiting = await self._decide(VoterList.parse(request.proposal))
            await self.finish()
        return VoterProgress(waiting, self._known.state().encode())

    def _check(self, proposal: VoterList) -> None:
        proposal.verify(self._trust.directory.trust)
        now = {voter.node_pub for voter in self._known.voters}
        if set(proposal.previous) != now or len(proposal.keys ^ now) > 1:
            raise ConfigError(
                "the voters can only change one at a time", fix="use `meshfold voter`", item="voters"
            )

    async def _decide(self, proposal: VoterList) -> str:
        """Steps 1 and 2. Return what the change waits for; empty if it is decided."""
        known = self._known
        log = self._control.log
        if proposal.number != known.number + 1 or NEXT_KEY in log.state.values:
            return "the voters have changed meanwhile"
        self._check(proposal)
        known.take(VoterState(proposals=(proposal.encode(),)))
        await self._voter_list.save()
        await self._voter_list.publish()
        added = [voter for voter in proposal.identities if voter.tag not in known.by_tag]
        await self._set_members(log, known.voters, added)
        ready = [voter for voter, _ in await self._query_each(proposal.identities, VOTER_READY)]
        if any(voter not in ready for voter in added):
            return f"{added[0].name} does not have the log and the keys yet"
        if 2 * len(ready) <= len(proposal.voters):
            return f"only {len(ready)} of the {len(proposal.voters)} new voters are ready"
        if self._me.identity.node_pub not in proposal.keys:
            await log.transfer(raft_id(ready[0].tag))
            return f"{ready[0].name} takes the lead"
        # Another voter may have led meanwhile.
        await self._control.policy_store.lead()
        if proposal.number == known.number + 1:
            await log.compare_and_set(NEXT_KEY, replace(proposal, signatures=()).encode(), 0)
        return ""

    async def finish(self) -> None:
        """Steps 3 to 6, if a change was decided and this voter leads.

        :raises NotLeader, NoQuorum: if it could not be finished now
        """
        log = self._control.log
        store = self._control.policy_store
        if NEXT_KEY not in log.state.values or not self._control.leads:
            return
        async with self._changing:
            saved = await log.get(NEXT_KEY)
            term = log.status().term
            if saved is None:
                return
            decided = VoterList.parse(saved.value)
            if not decided.has_majority:
                decided = await self._collect(decided)
                await log.compare_and_set(NEXT_KEY, decided.encode(), saved.version)
            self._check_term(term)
            await self._set_members(log, decided.identities, ())
            self._check_term(term)
            await log.put(VOTERS_KEY, decided.encode())
            await store.lead()
            former = self._known.former_issuers()
            for issuer in former:
                await self._issuers.copy_grants(issuer)
            await store.publish()
            if len(decided.voters) <= len(decided.previous):
                await store.rotate_all()
                await log.put(
                    ROTATION_KEY, with_generation(log.state.values, self._control.enrol_keys.current_id)
                )
            self._check_term(term)
            await log.delete(NEXT_KEY)

    def _check_term(self, term: int) -> None:
        """Check that no other voter has led since `term`, because it might have made further changes."""
        if self._control.log.status().term != term:
            raise _not_yet("there was an election")

    @staticmethod
    async def _set_members(log: RaftLog, voters: Iterable[Identity], learners: Iterable[Identity]) -> None:
        members = _ids(voters), _ids(learners)
        try:
            if not log.has_members(*members):
                await log.change_members(*members)
        except ConfigError:
            raise _not_yet("Raft is still changing its members") from None

    async def _collect(self, decided: VoterList) -> VoterList:
        for voter, answer in await self._query_each(self._known.voters, VOTER_SIGN):
            with contextlib.suppress(FrameRejected):
                decided = decided.with_signature(voter.node_pub, answer.signature)
        if not decided.has_majority:
            raise _not_yet("no majority of the voters signed the new voter list")
        return decided

    async def _query_each[ResponseT](
        self, voters: Iterable[Identity], call: Call[LeaderIndex, ResponseT]
    ) -> list[tuple[Identity, ResponseT]]:
        """Query voters concurrently. Return those that responded, with their responses."""
        request = LeaderIndex(self._control.log.state.applied, self._known.state().encode())
        answers: list[tuple[Identity, ResponseT]] = []

        async def ask(voter: Identity) -> None:
            with contextlib.suppress(MeshfoldError):
                if self._me.is_ours(voter):
                    answer = await self._responder.answer_self(call, request)
                else:
                    answer = await self._requester.ask(voter, call, request, as_voter=True)
                answers.append((voter, answer))

        await all_of(map(ask, voters))
        return answers

    async def _learn_voters(self, sender: Identity, request: LeaderIndex) -> None:
        self._known.take(VoterState.decode(request.voter_state))

    async def _follow(self, request: LeaderIndex) -> None:
        """Wait until this voter has applied the leader's log and has saved the learners."""
        state = self._control.log.state
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(state.grown(request.index - 1), APPLY_S)
        if state.applied < request.index or state.ended:
            raise _not_yet(f"{self._me.name} has not caught up")
        await self._voter_list.save()

    async def ready(self, sender: Identity, request: LeaderIndex) -> Empty:
        """Handle `voter_ready` when this voter has the log up to an index, and every key that it lists."""
        await self._follow(request)
        await self._control.signing.catch_up()
        return NOTHING

    async def sign(self, sender: Identity, request: LeaderIndex) -> ListSignature:
        """Handle `voter_sign`: our signature of the list that our own log has as the next one."""
        await self._follow(request)
        saved = self._control.log.state.values.get(NEXT_KEY)
        if saved is None:
            raise _not_yet("no change of the voters is decided")
        decided = VoterList.parse(saved.value)
        self._check(decided)
        return ListSignature(decided.sign(self._me.keys))

    async def grace(self, sender: Identity, request: SetGrace) -> SignedChange[GracePeriod]:
        """Handle `voter_grace`: set how long routes keep working without a voter.

        :raises ConfigError: if the period is too short or too long
        """
        store = self._control.policy_store
        grace_ms = check_grace(request.seconds)
        record = await store.change(lambda old: replace(old, grace_ms=grace_ms))
        await store.publish()
        return SignedChange(GracePeriod(grace_ms / 1000), record.encode())
