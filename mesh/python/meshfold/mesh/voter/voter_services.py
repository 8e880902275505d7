"""`VoterServices`: what runs only on a voter - the control log, its handlers, joins and logins."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from meshfold.core.concurrency.tasks import end_jobs
from meshfold.core.errors import MeshfoldError
from meshfold.core.ports import LogStatus, Subscribed, TransportEvent
from meshfold.mesh.live.bridges import Bridges
from meshfold.mesh.member.enrolment.voter_state import VoterState
from meshfold.mesh.member.policy_sync import PolicySync
from meshfold.mesh.member.runtime import Runtime
from meshfold.mesh.protocol.subjects import GROUP
from meshfold.mesh.rpc.clock_check import ClockCheck
from meshfold.mesh.rpc.requester import Requester
from meshfold.mesh.rpc.responder import Responder
from meshfold.mesh.rpc.voter_client import TRANSIENT, VoterClient
from meshfold.mesh.voter.admissions import Admissions
from meshfold.mesh.voter.contact_handlers import ContactHandlers
from meshfold.mesh.voter.control import Control, LeaderHandlers
from meshfold.mesh.voter.expected_members import ExpectedMembers
from meshfold.mesh.voter.former_issuers import FormerIssuers
from meshfold.mesh.voter.grant_expiry import GrantExpiry
from meshfold.mesh.voter.grant_handlers import GrantHandlers
from meshfold.mesh.voter.key_handlers import KeyHandlers
from meshfold.mesh.voter.login_revoker import LoginRevoker
from meshfold.mesh.voter.member_handlers import MemberHandlers
from meshfold.mesh.voter.voter_changes import VoterChanges
from meshfold.security import PolicyRecord

if TYPE_CHECKING:
    from meshfold.mesh.voter.site_handlers import SiteHandlers
    from meshfold.mesh.voter.store import StoreHandlers

__all__ = ("VoterServices",)

#: Seconds between two checks for work that the last leader left, and between two checks of the authority's folder.
LEAD_S: Final = 0.5
FOLDER_S: Final = 5.0
#: Seconds between two updates of the expected members, and the time for the last one.
EXPECTED_S: Final = 1.0
#: Seconds between two searches for grants that have expired.
EXPIRY_S: Final = 1.0


class VoterServices:
    """The services of one node. On a node that is not a voter they do nothing.

    :param fail: ends the node, when the control log cannot continue
    """

    def __init__(
        self,
        runtime: Runtime,
        requester: Requester,
        responder: Responder,
        voter_client: VoterClient,
        policy_sync: PolicySync,
        clock_check: ClockCheck,
        bridges: Bridges,
        *,
        fail: Callable[[MeshfoldError], None],
    ) -> None:
        self._runtime = runtime
        self._requester = requester
        self._responder = responder
        self._voter_client = voter_client
        self._policy_sync = policy_sync
        self._clock_check = clock_check
        self._bridges = bridges
        self._fail = fail
        #: the certificate of this voter's issuer that was last published
        self._announced = b""
        #: when this voter's issuer expires, and when the first fleet is left without a token; ms since 1970
        self.expires_ms: dict[str, int] = {}
        #: None until `open`, and on a node that is not a voter
        self.control: Control | None = None
        self.login_revoker: LoginRevoker | None = None
        self.grant_expiry: GrantExpiry | None = None
        self.expected: ExpectedMembers | None = None
        self._contacts: ContactHandlers | None = None
        self._store: StoreHandlers | None = None
        self._grants: GrantHandlers | None = None
        self._keys: KeyHandlers | None = None
        self._admissions: Admissions | None = None
        self._jobs: list[asyncio.Task[None]] = []
        self._subscriptions: list[Subscribed] = []
        runtime.transport.on_event(self._on_transport_event)
        policy_sync.on_policy(self._on_policy)

    async def open(self) -> None:
        """Open the control log and answer the queries for voters. Raises as `Control.open`."""
        from meshfold.mesh.voter.store import StoreHandlers

        runtime = self._runtime
        requester = self._requester
        responder = self._responder
        control = await Control.open(runtime, requester, responder, self._policy_sync)
        self.control = control
        self._store = StoreHandlers(runtime, responder, control.log)
        leader = LeaderHandlers(responder, control.policy_store)
        self.expected = ExpectedMembers(runtime, control)
        self._contacts = ContactHandlers(
            runtime, responder, self._bridges, control.members, self.expected, self._clock_check
        )
        grants = self._grants = GrantHandlers(runtime, requester, responder, leader, control)
        MemberHandlers(runtime, leader, control, grants.revoking)
        leader.answers("site_vouch", lambda sender, args: self._sites(control).vouch(sender, args))
        leader.answers("site_open", lambda sender, args: self._sites(control).open(sender, args))
        self._keys = KeyHandlers(runtime, requester, leader, control, self._policy_sync, self._clock_check)
        self._admissions = Admissions(runtime, self._voter_client, leader, control, grants)
        voter_list = self._policy_sync.voter_list
        issuers = FormerIssuers(runtime, control, grants.revoking)
        changes = VoterChanges(runtime, requester, responder, control, voter_list, issuers)
        runtime.directory.is_recorded = control.members.is_recorded
        self._voter_client.answers_itself = True
        self._subscriptions.append(await responder.listen_as_voter())
        self._subscriptions.append(await voter_list.serve())
        self._repeat("change of voters", LEAD_S, partial(self._follow_leader, control, changes))
        self._repeat("former issuers", FOLDER_S, issuers.revoke_due)
        self._repeat("expected members", EXPECTED_S, self.expected.record)

    def _sites(self, control: Control) -> SiteHandlers:
        """A mesh without links does not load them."""
        from meshfold.mesh.voter.site_handlers import SiteHandlers

        return SiteHandlers(self._runtime, control)

    def _repeat(self, subject: str, pause_s: float, work: Callable[[], Awaitable[None]]) -> None:
        """Do some work regularly. Its errors are problems of this node, except for those that pass."""

        async def run() -> None:
            while True:
                try:
                    await work()
                    self._runtime.problems.clear(subject)
                except TRANSIENT:
                    pass
                except (MeshfoldError, OSError) as error:
                    self._runtime.problems.report(subject, f"{subject}: {error}")
                await asyncio.sleep(pause_s)

        self._jobs.append(self._runtime.loop.create_task(run()))

    async def _follow_leader(self, control: Control, changes: VoterChanges) -> None:
        if control.log.status().leader is None:
            # The leader may be a voter that this one does not know yet.
            self._policy_sync.voter_list.ask()
        if self.login_revoker is not None:
            self.login_revoker.check_lead()
        await changes.finish()

    async def _follow_folder(self, control: Control, admissions: Admissions) -> None:
        """Tell the mesh what commands have changed in the authority's folder: a renewed issuer, and tokens."""
        await asyncio.to_thread(control.authority.reload_issuer)
        certificate = control.authority.issuer.certificate.raw
        if certificate != self._announced:
            self._runtime.known_voters.take(VoterState(certificates=(certificate,)))
            await self._policy_sync.voter_list.publish()
            self._announced = certificate
        self.expires_ms = {"issuer": control.authority.issuer.certificate.not_after_ms}
        if (until_ms := admissions.invites.fleets_until_ms(self._runtime.clock.now_ms())) is not None:
            self.expires_ms["join_token"] = until_ms
        await admissions.upload_all()
        if control.leads and self._clock_check.confirmed:
            await admissions.invites.prune(self._runtime.clock.now_ms())

    def _on_transport_event(self, event: TransportEvent) -> None:
        if self.login_revoker is not None:
            self.login_revoker.on_transport_event(event)

    async def start(self) -> None:
        """Publish the policy, and admit nodes with join tokens. Call it when this node has its keys."""
        if self.control is None or self._keys is None or self._admissions is None:
            return
        self._jobs.append(self._runtime.loop.create_task(self._watch_log(self.control)))
        # An earlier run may have ended before it had erased all shredded keys.
        self._on_policy(self._runtime.policy.record)
        self._keys.start()
        assert self._store is not None and self._grants is not None
        self._store.start()
        self.login_revoker = LoginRevoker(self._runtime, self.control, self._clock_check)
        self.grant_expiry = GrantExpiry(
            self._runtime,
            self.control,
            self._clock_check,
            self.login_revoker,
            notify=self._grants.notify,
            check_consumers=self._store.consumer_check.soon,
        )
        self._repeat("expired grants", EXPIRY_S, self.grant_expiry.end_expired)
        self._repeat("consumers", EXPIRY_S, self._store.consumer_check.run_if_due)
        self._repeat("issuer", FOLDER_S, partial(self._follow_folder, self.control, self._admissions))
        await self._admissions.server.start()

    async def _watch_log(self, control: Control) -> None:
        """End the node when its log cannot continue. A restart of the program may repair it."""
        try:
            await control.log.ended()
        except MeshfoldError as error:
            self._fail(error)

    def _on_policy(self, record: PolicyRecord) -> None:
        if self._store is not None:
            self._store.on_policy()
        if self.control is not None:
            store = self.control.policy_store
            writer = self._runtime.store.restart_state.writer
            folder = store.tree.store.folder
            assert writer is not None and folder is not None
            writer.run(folder, partial(store.erase_shredded, record))
        if self.login_revoker is not None:
            self.login_revoker.on_policy(record)

    def status(self) -> list[dict[str, Any]]:
        """The row of the control log in `status`; none on a node that is not a voter."""
        return [self.control.status()] if self.control is not None else []

    def silent_members(self) -> list[str]:
        """The members that a voter does not hear any more. Empty on other nodes, which do not receive all heartbeats."""
        return self._contacts.silent() if self._contacts is not None else []

    def journals(self) -> list[str]:
        """The journals of all tasks. Empty unless this node leads the voters."""
        return self._store.journals() if self._store is not None else []

    def log_status(self) -> LogStatus:
        """The last known state of the control log, from this voter or from the heartbeats of the others."""
        runtime = self._runtime
        rows = self.status()
        for voter in runtime.voters:
            heartbeat = runtime.directory.last(voter.tag)
            if heartbeat is not None and runtime.directory.alive(voter.tag):
                rows += [row for row in heartbeat.groups if row.get("group") == GROUP]
        names = tuple(voter.name for voter in runtime.voters)
        newest = max(rows, key=lambda row: (row["term"], row["commit"]), default=None)
        if newest is None:
            return LogStatus(GROUP, None, 0, 0, names, runtime.name)
        return LogStatus(GROUP, newest["leader"], newest["term"], newest["commit"], names, runtime.name)

    async def stop(self) -> None:
        """Stop everything that talks to other nodes. The log stays open until `close`."""
        await end_jobs(self._jobs)
        self._jobs.clear()
        if self.expected is not None:
            # Other nodes of this machine may have stopped a moment ago.
            with contextlib.suppress(MeshfoldError, OSError):
                await asyncio.wait_for(self.expected.record(), EXPECTED_S)
        self._voter_client.answers_itself = False
        while self._subscriptions:
            await self._subscriptions.pop().close()
        if self._admissions is not None:
            await self._admissions.server.close()
        if self.login_revoker is not None:
            await self.login_revoker.close()
        if self._keys is not None:
            await self._keys.close()
        if self._store is not None:
            await self._store.close()
        if self.control is not None:
            await self.control.leave()

    async def close(self) -> None:
        """Close the control log. It can be opened again."""
        control = self.control
        self.expires_ms = {}
        self.control = self.login_revoker = self.expected = self._contacts = self._keys = self._admissions = (
            None
        )
        self.grant_expiry = self._grants = None
        self._runtime.directory.is_recorded = lambda identity: False
        if control is not None:
            await control.close()
