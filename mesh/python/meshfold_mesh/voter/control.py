"""A voter's control log, and the components that store policy, members and elections in it."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from meshfold_consensus.elections import Elections
from meshfold_consensus.raft_log import RaftLog
from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import ConfigError, NoQuorum, NotLeader, WiringError
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.enrolment import AuthorityFolder
from meshfold_mesh.member.enrolment.voter_state import VoterState
from meshfold_mesh.member.policy_sync import PolicySync
from meshfold_mesh.member.refusals import Refusals
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.access import StoredObject
from meshfold_mesh.protocol.call import NOTHING, Call, Empty
from meshfold_mesh.protocol.elections import GROUP_LEADER, GROUP_STEP_DOWN, GroupName, GroupRow, StepDown
from meshfold_mesh.protocol.replicas import member_of
from meshfold_mesh.protocol.subjects import GROUP, Subjects
from meshfold_mesh.protocol.voters import RAFT_CHANNEL
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.responder import Responder
from meshfold_mesh.voter.election_handlers import ElectionHandlers, election_row
from meshfold_mesh.voter.folder import group_folder
from meshfold_mesh.voter.log_handlers import LogHandlers
from meshfold_mesh.voter.policy.enrol_keys import EnrolKeys
from meshfold_mesh.voter.policy.invite_log import InviteLog
from meshfold_mesh.voter.policy.policy_signing import PolicySigning
from meshfold_mesh.voter.policy.policy_store import VOTERS_KEY, PolicyStore
from meshfold_mesh.voter.policy.shared_keys import SharedKeys
from meshfold_mesh.voter.raft.files import open_group
from meshfold_mesh.voter.raft.transport import RaftTransport, raft_id
from meshfold_mesh.voter.roster_handlers import RosterHandlers
from meshfold_mesh.voter.state.credential_renewal import CredentialRenewal
from meshfold_mesh.voter.state.dormancy import DormancyTracker
from meshfold_mesh.voter.state.held_permissions import HeldPermissions
from meshfold_mesh.voter.state.member_registry import MemberRegistry
from meshfold_mesh.voter.state.rules_log import RulesLog
from meshfold_mesh.voter.state.successions import Successions
from meshfold_mesh.voter.store.catalog.store_catalog import StoreCatalog, generation_version
from meshfold_security import Grant, Identity, KeyStore, KeyTree

__all__ = ("Control", "LeaderHandlers")

#: Seconds that a stopping leader waits for another voter to lead.
LEAVE_S: Final = 1.0


class Control:
    """The control log of one voter. Create it with `open`."""

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        subjects: Subjects,
        authority: AuthorityFolder,
        responder: Responder,
        log: RaftLog,
        signing: PolicySigning,
        policy_store: PolicyStore,
    ) -> None:
        self._me = me
        self._trust = trust
        self.log = log
        self.policy_store = policy_store
        self.members = MemberRegistry(me.clock, trust.known_voters, log, lambda: policy_store.record.revoked)
        self.authorship = self.members.authorship
        self.log_handlers = LogHandlers(responder, log, me.budgets)
        elections = Elections(
            log, me.clock.physical, has_leader_lease=log.has_leader_lease, owner_of=member_of
        )
        self._elections = ElectionHandlers(me.context, me.keys, trust, responder, elections)
        RosterHandlers(me.clock, responder, elections, me.budgets)
        self.authority = authority
        self.enrol_keys = EnrolKeys(authority.issuer, policy_store.tree.store, log)
        self.invites = InviteLog(log, self.enrol_keys)
        self.rules = RulesLog(log, me.clock, is_open=authority.is_open)
        self.catalog = StoreCatalog(log, self.rules)
        self.renewal = CredentialRenewal(
            context=me.context,
            clock=me.clock,
            trust=trust,
            subjects=subjects,
            log=log,
            authority=authority,
            rules=self.rules,
        )
        self.dormancy = DormancyTracker(me.clock, trust, log, self.rules, self.members)
        self.held_permissions = HeldPermissions(
            me.clock, log, lambda: policy_store.record.revoked, self._is_renewed
        )
        self.successions = Successions(log, self.held_permissions, lambda: policy_store.record.format_level)
        self.signing = signing
        responder.serve(GROUP_LEADER, self.group_leader)
        responder.serve(GROUP_STEP_DOWN, self.group_step_down)
        responder.serve(RAFT_CHANNEL, self.raft_channel)

    @classmethod
    async def open(
        cls,
        *,
        me: ThisNode,
        trust: MeshTrust,
        sealing: Sealing,
        connection: BrokerConnection,
        refusals: Refusals,
        scope: Scope,
        requester: Requester,
        responder: Responder,
        policy_sync: PolicySync,
    ) -> Control:
        """Open this voter's log and keys.

        They are created on first use, and closed with the scope, even after an error. Before the leader
        decides anything, it verifies that it has the newest log and all keys.

        The leading voter makes sure that it has the newest log and all keys before it decides anything.

        :raises StoreDamaged: if acknowledged entries of the log are damaged
        :raises ConfigError: if another process uses the log, or this identity has voted and its log is gone
        :raises TransportClosed: if the transport was closed
        """
        state_dir = me.context.state_dir
        authority = AuthorityFolder.open(me.context.authority_dir or state_dir / "authority")
        grace_ms = authority.first_grace_ms()
        raft = RaftTransport(
            group=GROUP,
            me=me,
            trust=trust,
            sealing=sealing,
            connection=connection,
            refusals=refusals,
            scope=scope.child("raft"),
            requester=requester,
        )
        group = await asyncio.to_thread(open_group, me, trust, raft)
        scope.defer(group.close)
        folder = group_folder(state_dir, me.identity)
        path = folder / "keys"
        store = KeyStore.load(path) if path.exists() else KeyStore.empty(path)
        tree = KeyTree(me.context.cluster, store)
        shared = SharedKeys(store, group)
        signing = PolicySigning(
            me=me,
            trust=trust,
            scope=scope,
            requester=requester,
            responder=responder,
            log=group,
            tree=tree,
            shared=shared,
            signed=folder / "signed",
        )
        policy_store = PolicyStore(
            me=me,
            trust=trust,
            sealer=sealing.sealer,
            connection=connection,
            policy_sync=policy_sync,
            log=group,
            tree=tree,
            shared=shared,
            signing=signing,
            grace_ms=grace_ms,
            is_open=authority.is_open,
        )
        control = cls(
            me=me,
            trust=trust,
            subjects=connection.subjects,
            authority=authority,
            responder=responder,
            log=group,
            signing=signing,
            policy_store=policy_store,
        )
        control.allow_replicas()
        await raft.listen(group)
        group.start()
        if len(trust.known_voters.replicas) == 1 and group.has_members([raft_id(me.identity.tag)]):
            await policy_store.restore_lost_record()
            if trust.known_voters.owes_confirmation(me.keys.node_pub, me.clock.now_ms()):
                trust.known_voters.confirm(me.keys, me.clock.now_ms())
            # There is no other voter to wait for, so the policy can be in force before the first query.
            await policy_store.lead()
        return control

    def _is_renewed(self, grant: Grant) -> bool:
        holder = self.members.by_tag(grant.tag)
        renewal_policy = None if holder is None else self.renewal.renewal_policy_of(grant, holder)
        return renewal_policy is not None and renewal_policy.lasts_beyond(self._me.clock.now_ms())

    def allow_replicas(self) -> None:
        """Accept Raft messages from the currently known voters and learners.

        This voter's log may not list them yet.
        """
        self.log.allow([raft_id(tag) for tag in self._trust.known_voters.replicas])

    async def fetch_enrol_key(self) -> None:
        """Fetch the keys that this voter has missed, if the current enrol key is one of them.

        The voter's backups need that key.

        :raises NoQuorum: if the voters that respond do not have them
        """
        if not self.enrol_keys.has(self.enrol_keys.current_id):
            # Update the voter list first, or this voter could give the keys to a voter that was removed.
            self._trust.known_voters.take(VoterState(self.log.state.values[VOTERS_KEY].value))
            await self.signing.catch_up()

    @property
    def leads(self) -> bool:
        """Whether this voter leads, as far as it knows."""
        return self.log.leading_term is not None

    def status(self) -> GroupRow:
        """Who leads the control log."""
        status = self.log.status()
        token = f"{status.group}:{status.term}"
        return GroupRow(
            status.group,
            "log",
            status.leader,
            status.term,
            status.commit,
            token,
            tuple(status.voters),
            generation_version=generation_version(self.log),
        )

    async def elections(self) -> list[GroupRow] | None:
        """Return the elections that have a leader.

        Only the voters' leader knows them, and only while a majority responds to it. Otherwise, return None.
        """
        with contextlib.suppress(NotLeader, NoQuorum):
            return await self._elections.groups()
        return None

    async def raft_channel(self, sender: Identity, request: Empty) -> Empty:
        """Handle `raft_channel`: accept Raft messages on the channel that the query has set up."""
        return NOTHING

    async def group_leader(self, sender: Identity, request: GroupName) -> GroupRow:
        """Handle `group_leader`: who leads the control log, or an election."""
        if request.name != GROUP:
            return election_row(request.name, await self._elections.current(sender, request))
        # Only the leader can read the log, so the read proves that this voter still leads.
        await self.log.get("policy")
        return msgspec.convert(self.status(), GroupRow)

    async def group_step_down(self, sender: Identity, request: StepDown) -> GroupRow:
        """Handle `group_step_down`: make the leader of the control log or of an election step down.

        Return the former leader.

        :raises WiringError: for the control log if it has one voter
        :raises NoQuorum: if no other voter took over in time
        """
        if request.name != GROUP:
            return election_row(request.name, await self._elections.step_down(request.name))
        if len(self._trust.voters) > 1:
            before = msgspec.convert(self.status(), GroupRow)
            await self._hand_over()
            return before
        raise WiringError(
            f"{GROUP} has one voter, {self._me.identity.name}: nobody could take over",
            fix="name an election; `meshfold status` lists them",
            item=GROUP,
        )

    async def _hand_over(self) -> None:
        """Transfer leadership to the first voter that accepts it, trying live voters first.

        The order starts after this voter, so that repeated calls reach every voter.
        """
        trust = self._trust
        own = next((at for at, other in enumerate(trust.voters) if self._me.is_ours(other)), 0)
        others = [
            other for other in (*trust.voters[own:], *trust.voters[:own]) if not self._me.is_ours(other)
        ]
        others.sort(key=lambda other: not trust.directory.alive(other.tag))
        for voter in others:
            try:
                await self.log.transfer(raft_id(voter.tag))
                return
            except NoQuorum:
                if voter is others[-1]:
                    raise

    async def leave(self) -> None:
        """Transfer leadership before this voter stops, to avoid waiting for an election timeout."""
        if self.leads:
            with contextlib.suppress(NotLeader, NoQuorum, ConfigError, TimeoutError):
                async with asyncio.timeout(LEAVE_S):
                    await self._hand_over()


class LeaderHandlers:
    """Registers handlers that only the leader runs.

    Other voters respond with `NotLeader`. Requests from a dormant member are rejected.
    """

    def __init__(self, responder: Responder, control: Control) -> None:
        self._responder = responder
        self._control = control

    def serve[RequestT, ResponseT](
        self,
        call: Call[RequestT, ResponseT],
        handler: Callable[[Identity, RequestT], Awaitable[ResponseT]],
        *,
        lookup: Callable[[RequestT], Awaitable[StoredObject]] | None = None,
    ) -> None:
        """Handle a call with `handler(sender, request)` from now on."""
        self._responder.serve(call, handler, lookup=lookup, prepare=self._lead)

    async def _lead(self, sender: Identity, request: object) -> None:
        await self._control.policy_store.lead()
        self._control.dormancy.require_awake(sender)
