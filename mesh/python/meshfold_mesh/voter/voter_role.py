"""Turns a running node into a voter, or back into an ordinary member, according to the voter list."""

import asyncio
from typing import TYPE_CHECKING, Final

from msgspec import structs

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import ConfigError, FrameRejected, MeshfoldError
from meshfold_core.imports import without_collections
from meshfold_core.ports.control_log import LogStatus
from meshfold_core.ports.transport import TransportEvent
from meshfold_mesh.member.enrolment import AuthorityFolder
from meshfold_mesh.member.enrolment.voter_state import VoterState
from meshfold_mesh.protocol.call import NOTHING, Empty
from meshfold_mesh.protocol.elections import GroupRow
from meshfold_mesh.protocol.subjects import GROUP
from meshfold_mesh.protocol.voters import VOTER_APPOINT, VOTER_STATE, AppointIssuer, VoterStatus
from meshfold_mesh.voter.folder import erase_keys, group_folder
from meshfold_mesh.voter.voter_parts import VoterParts
from meshfold_security import Identity, PolicyRecord
from meshfold_security.voter_list import VoterList

if TYPE_CHECKING:
    from meshfold_mesh.voter.control import Control
    from meshfold_mesh.voter.members.expected_members import ExpectedMembers
    from meshfold_mesh.voter.voter_services import VoterServices

__all__ = ("VoterRole",)

#: How often a starting voter tries to get a rejected login accepted, and the seconds between attempts.
RECOVERY_ATTEMPTS: Final = 10
RECOVERY_PAUSE_S: Final = 0.5


class VoterRole:
    """Opens and closes the `VoterServices` of one node, and exposes their state to other components.

    :param scope: closes while the node is still connected
    :param log_scope: closes the control log, after everything that uses it
    """

    def __init__(self, parts: VoterParts, scope: Scope, log_scope: Scope) -> None:
        responder = parts.responder
        self._parts = parts
        self._me = parts.me
        self._trust = parts.trust
        self._transport = parts.connection.transport
        self._voter_list = parts.policy_sync.voter_list
        self._scope = scope
        #: the parents of the scopes of a voter, in the order in which they close
        self._parents = (scope.child("services"), log_scope)
        self._voter_scopes: list[Scope] = []
        #: None on a node that is not a voter
        self.services: VoterServices | None = None
        self._authority_dir = parts.me.context.authority_dir or parts.me.context.state_dir / "authority"
        self._started = False
        self._changing = asyncio.Lock()
        self._wake = asyncio.Event()
        self._trouble = ""
        parts.trust.known_voters.on_change(self._wake.set)
        parts.connection.transport.on_event(self._on_transport_event)
        parts.policy_sync.on_policy(self._on_policy)
        responder.serve(VOTER_STATE, self.state)
        responder.serve(VOTER_APPOINT, self.appoint)

    @property
    def _is_replica(self) -> bool:
        return self._me.identity.tag in self._trust.known_voters.replicas

    async def open(self) -> None:
        """Open the services of a voter, and follow the voter list from now on.

        Raises the same errors as `Control.open`.
        """
        if self._me.quiet:
            return
        if self._trust.is_voter and self._transport.narrow:
            await self._recover_login()
        if self._trust.is_voter:
            await self._open_services()
        self._wake.set()
        self._scope.when(
            "following the voter list", self._wake, self._try_follow, problem="cannot follow the voter list"
        )
        # Let a change in progress finish.
        self._scope.defer(self._changing.acquire)

    async def _recover_login(self) -> None:
        """Handle a server that rejects this voter's keys: it is outdated, or the voter was removed.

        :raises ConfigError: if neither is the case
        """
        from meshfold_mesh.voter.grants.account_updates import update_outdated_servers

        await self._voter_list.subscribe()
        for _ in range(RECOVERY_ATTEMPTS):
            if not self._is_replica:
                await self._follow()
                return
            await update_outdated_servers(self._me.context, AuthorityFolder.open(self._authority_dir))
            await self._transport.renew()
            if not self._transport.narrow:
                return
            await asyncio.sleep(RECOVERY_PAUSE_S)
        raise ConfigError(
            f"the NATS server rejects the login that the voter {self._me.name} has signed for itself",
            fix="check its clock, and start the other voters. If its folder is an old copy,"
            " see `meshfold voter rebuild`",
            item="login",
        )

    async def start(self) -> None:
        """Start the services that need keys, now and whenever they are opened."""
        async with self._changing:
            self._started = True
            if self.services is not None:
                await self.services.start()

    async def _try_follow(self) -> None:
        try:
            async with self._changing:
                await self._follow()
        except (MeshfoldError, OSError) as error:
            self._trouble = str(error)
            raise
        self._trouble = ""

    async def _follow(self) -> None:
        if (control := self.control) is not None:
            if self._is_replica:
                control.allow_replicas()
                return
            await self._voter_list.save()
            await self._close_services()
            control.policy_store.tree.store.erase()
        if self._is_replica:
            await self._voter_list.save()
            # The new login has the permissions of a voter.
            await self._transport.renew()
            await self._open_services()
        elif (group_folder(self._me.context.state_dir, self._me.identity) / "keys").exists():
            await asyncio.to_thread(self._erase)

    async def _open_services(self) -> None:
        # Only a voter loads these modules.
        with without_collections():
            from meshfold_mesh.voter.control import Control
            from meshfold_mesh.voter.voter_services import VoterServices

        parts = self._parts
        scope, log_scope = self._voter_scopes = [parent.child("voter") for parent in self._parents]
        try:
            control = await Control.open(
                me=parts.me,
                trust=parts.trust,
                sealing=parts.sealing,
                connection=parts.connection,
                refusals=parts.diagnostics.refusals,
                scope=log_scope,
                requester=parts.requester,
                responder=parts.responder,
                policy_sync=parts.policy_sync,
            )
            log_scope.defer(self._detach_services)
            self.services = VoterServices(parts, scope, control)
            parts.trust.directory.recorded = control.members
            await self.services.listen()
            if self._started:
                await self.services.start()
        except MeshfoldError, OSError:
            await self._close_services()
            raise

    async def _close_services(self) -> None:
        scope, log_scope = self._voter_scopes
        try:
            await scope.close()
        finally:
            await log_scope.close()

    def _detach_services(self) -> None:
        self.services = None
        self._trust.directory.recorded = None

    def _on_transport_event(self, event: TransportEvent) -> None:
        if self.services is not None:
            self.services.login_revoker.on_transport_event(event)

    def _on_policy(self, record: PolicyRecord) -> None:
        if self.services is not None:
            self.services.on_policy(record)

    def _erase(self) -> None:
        """Erase the secrets of a former voter.

        The folder where the mesh was created keeps its authority, which others use.
        """
        me = self._me
        if me.context.member == me.name:
            AuthorityFolder.erase(self._authority_dir)
        erase_keys(me.context.state_dir, me.identity)

    async def state(self, sender: Identity, request: Empty) -> VoterStatus:
        """Handle `voter_state`: this node's issuer, if it has one, and how far its control log is."""
        control = self.control
        complete = (self._authority_dir / "root.sealed").exists()
        return VoterStatus(
            certificate=(self._authority_dir / "issuer" / "certificate").read_bytes() if complete else b"",
            voter_state=self._trust.known_voters.state().encode(),
            applied=None if control is None else control.log.state.applied,
            leads=control is not None and control.leads,
            trouble=self._trouble if control is None else control.log.trouble() or "",
            broker_keys=0 if control is None else control.authority.broker_keys().version,
        )

    async def appoint(self, sender: Identity, request: AppointIssuer) -> Empty:
        """Handle `voter_appoint`: store the issuer that a proposed voter list names for this node.

        :raises FrameRejected: if the root key did not propose this node with this issuer, or the node is a
            learner already
        """
        known = self._trust.known_voters
        known.take(VoterState.decode(request.voter_state))
        proposal = VoterList.parse(request.proposal)
        proposal.verify(self._trust.directory.trust)
        files = request.files
        named = [voter.certificate.raw for voter in proposal.voters if self._me.is_ours(voter.identity)]
        async with self._changing:
            if (
                named != [files.get("issuer/certificate")]
                or proposal.number <= known.number
                or self._is_replica
            ):
                raise FrameRejected("member", f"the proposal does not appoint {self._me.name}")
            await self._follow()
            await asyncio.to_thread(AuthorityFolder.install, self._authority_dir, files)
        return NOTHING

    @property
    def control(self) -> Control | None:
        """The control log; None on a node that is not a voter."""
        return self.services.control if self.services is not None else None

    @property
    def expected(self) -> ExpectedMembers | None:
        """The members that should run; None on a node that is not a voter."""
        return self.services.expected if self.services is not None else None

    @property
    def expires_ms(self) -> dict[str, int]:
        """See `VoterServices.expires_ms`. Empty on a node that is not a voter."""
        return self.services.expires_ms if self.services is not None else {}

    def status(self) -> list[GroupRow]:
        """The row of the control log in heartbeats; none on a node that is not a voter."""
        if self.services is None:
            return []
        control = self.services.control
        policy = control.policy_store.heartbeat_confirmation()
        return [structs.replace(control.status(), streams=self.services.store.positions(), policy=policy)]

    def silent_members(self) -> list[Identity]:
        """The members that a voter does not hear any more.

        Empty on other nodes, which do not receive all heartbeats.
        """
        return self.services.contacts.silent() if self.services is not None else []

    def changelogs(self) -> list[str]:
        """Return `StoreHandlers.changelogs` if this node is a voter."""
        return self.services.store.changelogs() if self.services is not None else []

    def log_status(self) -> LogStatus:
        """The last known state of the control log, from this voter or from the heartbeats of the others."""
        trust = self._trust
        rows = self.status()
        for voter in trust.voters:
            heartbeat = trust.directory.last(voter.tag)
            if heartbeat is not None and trust.directory.alive(voter.tag):
                rows += [row for row in heartbeat.groups if row.group == GROUP]
        names = tuple(voter.name for voter in trust.voters)
        newest = max(rows, key=lambda row: (row.term, row.commit), default=None)
        if newest is None:
            return LogStatus(GROUP, None, 0, 0, names, self._me.name)
        return LogStatus(GROUP, newest.leader, newest.term, newest.commit, names, self._me.name)
