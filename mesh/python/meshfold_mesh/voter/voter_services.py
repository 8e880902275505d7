"""The services that run only on a voter: the control log, its handlers, joins and logins."""

import asyncio
import contextlib
from functools import partial
from typing import Any, Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import MeshfoldError
from meshfold_mesh.protocol import links
from meshfold_mesh.protocol.call import Call
from meshfold_mesh.protocol.route_statements import SITE_STATEMENT
from meshfold_mesh.protocol.vouchers import SITE_OPEN, SITE_VOUCH
from meshfold_mesh.rpc.voter_client import TRANSIENT
from meshfold_mesh.voter.backup_schedule import BackupSchedule
from meshfold_mesh.voter.control import Control, LeaderHandlers
from meshfold_mesh.voter.earlier_key_handlers import EarlierKeyHandlers
from meshfold_mesh.voter.grants.broker_key_rotation import BrokerKeyRotation
from meshfold_mesh.voter.grants.former_issuers import FormerIssuers
from meshfold_mesh.voter.grants.grant_cleanup import delete_ended_grants
from meshfold_mesh.voter.grants.grant_expiry import GrantExpiry
from meshfold_mesh.voter.grants.grant_handlers import GrantHandlers
from meshfold_mesh.voter.grants.login_revoker import LoginRevoker
from meshfold_mesh.voter.grants.rule_grants import RuleGrants
from meshfold_mesh.voter.grants.rule_handlers import RuleHandlers
from meshfold_mesh.voter.grants.token_handlers import TokenHandlers
from meshfold_mesh.voter.issuer_renewal import IssuerRenewal
from meshfold_mesh.voter.key_handlers import KeyHandlers
from meshfold_mesh.voter.members.admissions import Admissions
from meshfold_mesh.voter.members.contact_handlers import ContactHandlers
from meshfold_mesh.voter.members.creation_kinds import CreationKinds
from meshfold_mesh.voter.members.creations import Creations
from meshfold_mesh.voter.members.expected_members import ExpectedMembers
from meshfold_mesh.voter.members.member_handlers import MemberHandlers
from meshfold_mesh.voter.members.replica_handlers import ReplicaHandlers
from meshfold_mesh.voter.members.restores import RestoreDetector
from meshfold_mesh.voter.members.rollout import Rollout
from meshfold_mesh.voter.voter_changes import VoterChanges
from meshfold_mesh.voter.voter_parts import VoterParts
from meshfold_security import PolicyRecord

__all__ = ("VoterServices",)

#: Seconds between two checks for work that the last leader left,
#: and between two checks of the authority's folder.
LEAD_S: Final = 1.0
FOLDER_S: Final = 5.0
#: Seconds between two updates of the expected members, and the time for the last one.
EXPECTED_S: Final = 1.0
#: Seconds between two searches for grants that have expired.
EXPIRY_S: Final = 1.0
#: Seconds between two checks whether the links run.
LINKS_S: Final = 3.0
#: Seconds between two searches for grants that can be deleted.
FORGET_S: Final = 600.0


class VoterServices:
    """The services of one voter.

    They exist only while the node is a voter or a learner, and stop when their scope closes.
    """

    def __init__(self, parts: VoterParts, scope: Scope, control: Control) -> None:
        from meshfold_mesh.voter.store import StoreHandlers
        from meshfold_mesh.voter.upgrade_handlers import UpgradeHandlers

        me = parts.me
        trust = parts.trust
        sealing = parts.sealing
        connection = parts.connection
        diagnostics = parts.diagnostics
        requester = parts.requester
        responder = parts.responder
        policy_sync = parts.policy_sync
        clock_check = parts.clock_check
        self._parts = parts
        self._scope = scope
        self.control = control
        scope.defer(control.leave)
        #: for the services that need keys
        self._keyed_scope = scope.child("with keys")
        self._runs_tasks = False
        #: when the issuers expire, and when the first fleet is left without a token, as Unix times in
        #: milliseconds
        self.expires_ms: dict[str, int] = {}
        self.store = StoreHandlers(
            me=me,
            trust=trust,
            sealing=sealing,
            connection=connection,
            diagnostics=diagnostics,
            handlers=responder,
            notify=lambda *notice: scope.isolate("notifying a member", self._notify(*notice)),
            log=control.log,
            catalog=control.catalog,
        )
        self.backups = BackupSchedule(me, trust)
        leader = LeaderHandlers(responder, control)
        self.expected = ExpectedMembers(me, trust, control)
        self.restores = RestoreDetector(me, trust, sealing.opener.starts, diagnostics.audit, control)
        self.contacts = ContactHandlers(
            me=me,
            trust=trust,
            opener=sealing.opener,
            responder=responder,
            bridges=parts.bridges,
            members=control.members,
            expected=self.expected,
            dormancy=control.dormancy,
            clock_check=clock_check,
        )
        grants = GrantHandlers(
            me=me,
            trust=trust,
            opener=sealing.opener,
            requester=requester,
            responder=responder,
            handlers=leader,
            control=control,
        )
        self._grants = grants
        self.rollout = Rollout(me, trust, requester, responder, leader, control)
        self.creations = Creations(leader, control, CreationKinds(me.clock, control, grants))
        MemberHandlers(
            me,
            trust,
            leader,
            control,
            self.expected,
            self.rollout,
            grants.revoking,
            creations=self.creations,
            gaps=self.store.retirement_gaps,
        )
        ReplicaHandlers(me, trust, connection.subjects, leader, control, grants)
        self._rule_grants = RuleGrants(me.clock, trust.directory, control, grants)
        RuleHandlers(
            clock=me.clock,
            handlers=leader,
            control=control,
            grants=grants,
            rule_grants=self._rule_grants,
            stream_changes=self.store.stream_changes,
        )
        TokenHandlers(me.clock, trust.book, leader, control)
        self._serve_links(leader)
        self._upgrades = UpgradeHandlers(me, trust, leader, control)
        self.keys = KeyHandlers(
            me=me,
            trust=trust,
            opener=sealing.opener,
            requester=requester,
            handlers=leader,
            control=control,
            policy_sync=policy_sync,
            clock_check=clock_check,
        )
        EarlierKeyHandlers(me, trust.book, diagnostics.audit, scope, leader, control)
        self.admissions = Admissions(
            me=me,
            trust=trust,
            connection=connection,
            refusals=diagnostics.refusals,
            voter_client=parts.voter_client,
            handlers=leader,
            control=control,
            grants=grants,
        )
        self._issuers = FormerIssuers(me.clock, trust.known_voters, control, grants.revoking)
        self._changes = VoterChanges(
            me=me,
            trust=trust,
            requester=requester,
            responder=responder,
            control=control,
            voter_list=policy_sync.voter_list,
            issuers=self._issuers,
        )
        self.login_revoker = LoginRevoker(
            me, trust.directory, trust.book, connection.transport, control, clock_check
        )
        self.grant_expiry = GrantExpiry(
            me.clock,
            trust.known_voters,
            control,
            clock_check,
            self.login_revoker,
            notify=grants.notify,
            check_consumers=self.store.consumer_check.soon,
        )

    async def listen(self) -> None:
        """Serve the queries for voters, and follow the changes of voters and members."""
        parts = self._parts
        scope = self._scope
        scope.defer((await parts.responder.listen_as_voter()).close)
        scope.defer((await parts.policy_sync.voter_list.serve()).close)
        parts.voter_client.answers_itself = True
        scope.defer(self._stop_answering_itself)
        scope.defer(self._record_last_members)
        scope.every("change of voters", LEAD_S, self._follow_leader, quiet=TRANSIENT)
        known = parts.trust.known_voters
        renewal = IssuerRenewal(
            parts.me, known, parts.policy_sync.voter_list, self.control.log, parts.clock_check
        )
        scope.every("renewing the issuers", LEAD_S, renewal.renew_if_due, quiet=TRANSIENT)
        BrokerKeyRotation(
            scope,
            me=parts.me,
            known_voters=known,
            transport=parts.connection.transport,
            requester=parts.requester,
            control=self.control,
            revoker=self.login_revoker,
            notify=self._grants.notify,
        ).start()
        scope.every("former issuers", FOLDER_S, self._issuers.revoke_due, quiet=TRANSIENT)
        scope.every("restored members", EXPECTED_S, self.restores.record, quiet=TRANSIENT)
        scope.every("format levels", EXPECTED_S, self._upgrades.record, quiet=TRANSIENT)
        scope.every("expected members", EXPECTED_S, self.expected.record, quiet=TRANSIENT)

    async def start(self) -> None:
        """Publish the policy, and admit nodes with join tokens.

        Call it when this node has its keys, and again after an error.
        """
        if not self._runs_tasks:
            self._runs_tasks = True
            self._start_tasks()
        await self.admissions.server.start(self._keyed_scope)

    def _start_tasks(self) -> None:
        scope = self._scope
        # The node stops if its log cannot continue. Restarting the program may repair the log.
        scope.spawn("the control log", self.control.log.ended())
        # An earlier run may have stopped before it had erased all shredded keys.
        self.on_policy(self._parts.trust.policy.record)
        self.store.start(self._keyed_scope)
        self.keys.start(self._keyed_scope)
        self.login_revoker.start(self._keyed_scope)
        scope.every("expired grants", EXPIRY_S, self.grant_expiry.end_expired, quiet=TRANSIENT)
        scope.every("ended grants", FORGET_S, self._forget, quiet=TRANSIENT)
        scope.every(
            "following the rules",
            EXPIRY_S,
            self._rule_grants.follow,
            problem="the grants do not follow the rules",
            quiet=TRANSIENT,
        )
        scope.every("checking the links", LINKS_S, self._check_links, quiet=TRANSIENT, at_once=False)
        scope.every("new grants", EXPIRY_S, self._grants.notify_again)
        scope.every("consumers", EXPIRY_S, self.store.consumer_check.run_if_due, quiet=TRANSIENT)
        self.rollout.start(scope)
        self.backups.start(scope)
        scope.every("join tokens", FOLDER_S, self._follow_folder, quiet=TRANSIENT)

    async def _forget(self) -> None:
        await delete_ended_grants(self._parts.me.clock, self.control, self._parts.clock_check)
        await self.creations.prune()

    async def _notify(self, tag: bytes, call: Call[Any, Any], request: object) -> None:
        parts = self._parts
        with contextlib.suppress(MeshfoldError):
            if tag == parts.me.identity.tag:
                await parts.responder.answer_self(call, request)
            elif (member := parts.trust.directory.lookup(tag)) and parts.trust.directory.alive(tag):
                await parts.requester.ask(member, call, request)

    def _stop_answering_itself(self) -> None:
        self._parts.voter_client.answers_itself = False

    async def _record_last_members(self) -> None:
        """Other nodes of this machine may have stopped a moment ago."""
        with contextlib.suppress(MeshfoldError, OSError):
            await asyncio.wait_for(self.expected.record(), EXPECTED_S)

    def _serve_links(self, leader: LeaderHandlers) -> None:
        from meshfold_mesh.voter.links.link_handlers import LinkHandlers
        from meshfold_mesh.voter.links.site_handlers import SiteHandlers
        from meshfold_mesh.voter.links.statement_handlers import StatementHandlers

        clock = self._parts.me.clock
        trust = self._parts.trust
        audit = self._parts.diagnostics.audit
        sites = SiteHandlers(
            clock, trust.book, audit, self.control, self._parts.me.budgets, trust.known_voters
        )
        statements = StatementHandlers(
            clock=self._parts.me.clock,
            sealing=self._parts.sealing,
            budgets=self._parts.me.budgets,
            control=self.control,
            store=self.store,
            checked=sites.checked,
        )
        leader.serve(SITE_STATEMENT, statements.record)
        leader.serve(SITE_VOUCH, sites.vouch)
        leader.serve(SITE_OPEN, sites.open)
        leader.serve(links.LINK_REVOCATIONS, sites.revocations)
        leader.serve(links.LINK_REVOKED, sites.revoked)
        leader.serve(links.LINK_VOTERS, sites.voters)
        leader.serve(links.LINK_VOTERS_CHANGED, sites.voters_changed)
        leader.serve(links.LINK_NEXT_KEY, sites.use_next_key)
        self._links = LinkHandlers(clock, audit, self.control)
        leader.serve(links.LINK_INVITE, self._links.invite)
        leader.serve(links.LINK_WITHDRAW, self._links.withdraw)
        leader.serve(links.LINK_JOIN, self._links.join)
        leader.serve(links.LINK_ADMIT, self._links.admit)
        leader.serve(links.LINK_REMOVE, self._links.remove)
        leader.serve(links.LINK_SITES, self._links.sites)
        leader.serve(links.LINK_PLAN, self._links.plan)

    async def _check_links(self) -> None:
        if self.control.leads and (problem := await self._links.problem()):
            self._scope.report("links", problem)
        else:
            self._scope.clear("links")
        problems = self._parts.diagnostics.problems
        if self.control.leads and (warning := self._links.key_warning()):
            problems.report("keys of links", warning, severity="warning")
        else:
            problems.clear("keys of links")

    async def _follow_leader(self) -> None:
        if self.control.log.status().leader is None:
            # The leader may be a voter that this one does not know yet.
            self._parts.policy_sync.voter_list.ask()
        self.login_revoker.check_lead()
        await self._changes.finish()

    async def _follow_folder(self) -> None:
        """Upload the tokens that commands have created or withdrawn in the authority's folder."""
        control = self.control
        admissions = self.admissions
        self.expires_ms = {"issuer": self._parts.trust.known_voters.issuers_expire_ms}
        await control.fetch_enrol_key()
        if (until_ms := admissions.invites.fleets_until_ms(self._parts.me.clock.now_ms())) is not None:
            self.expires_ms["join_token"] = until_ms
        await admissions.upload_all()
        if control.leads and self._parts.clock_check.confirmed:
            await admissions.invites.prune(self._parts.me.clock.now_ms())

    def on_policy(self, record: PolicyRecord) -> None:
        """Apply the revocations of a newer policy, and erase its shredded keys."""
        self.store.on_policy()
        store = self.control.policy_store
        writer = self._parts.me.store.restart_state.writer
        folder = store.tree.store.folder
        assert writer is not None and folder is not None
        writer.run(folder, partial(store.erase_shredded, record))
        self.login_revoker.on_policy(record)
