"""Admits nodes on a voter. Every voter receives the join requests, and the leader responds."""

import asyncio
import contextlib
from typing import Final

import msgspec

from meshfold_core.errors import ConfigError
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.enrolment.enrolment import Predecessors
from meshfold_mesh.member.enrolment.invites import (
    INVITE_RECORD,
    KEPT_MS,
    Admission,
    Invite,
    Invites,
    describe,
    named,
)
from meshfold_mesh.member.enrolment.join_server import JoinServer
from meshfold_mesh.member.enrolment.voter_state import VoterState
from meshfold_mesh.member.refusals import Refusals
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.call import NOTHING, Empty
from meshfold_mesh.protocol.members import (
    INVITE_LIST,
    INVITE_PUT,
    INVITE_WITHDRAW,
    InviteList,
    InviteRow,
    PutInvite,
    WithdrawInvite,
)
from meshfold_mesh.rpc.responder import Handlers
from meshfold_mesh.rpc.voter_client import VoterClient
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.grants.grant_handlers import GrantHandlers
from meshfold_mesh.voter.state.authorship import CreationId
from meshfold_mesh.voter.state.renewal_policy import FOR_EVER
from meshfold_security import Grant, Identity, tag_of

__all__ = ("Admissions",)

ASK_S: Final = 2.0


class Admissions:
    """The join server of one voter, and its `Registry`."""

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        connection: BrokerConnection,
        refusals: Refusals,
        voter_client: VoterClient,
        handlers: Handlers,
        control: Control,
        grants: GrantHandlers,
    ) -> None:
        self._me = me
        self._trust = trust
        self._voter_client = voter_client
        self._control = control
        self._grants = grants
        self._files = Invites(control.authority)
        #: the files that `upload_all` has seen. A withdrawal creates another one
        self._uploaded = set[str]()
        self.invites = control.invites
        self.server = JoinServer(
            control.authority,
            connection.transport,
            connection.subjects,
            me.clock,
            url=me.context.url,
            registry=self,
            reject=refusals.reject,
        )
        handlers.serve(INVITE_PUT, self.put)
        handlers.serve(INVITE_LIST, self.listing)
        handlers.serve(INVITE_WITHDRAW, self.withdraw)

    async def upload_all(self) -> None:
        """Copy the tokens that were created or withdrawn in this voter's folder to the log."""
        names = await asyncio.to_thread(self._files.file_names)
        for token_id in sorted(self._files.ids_of(names - self._uploaded)):
            await self._upload(token_id)
        self._uploaded = names

    async def _upload(self, token_id: bytes) -> None:
        if self.invites.knows(token_id, withdrawn=True):
            return
        invite = withdrawn = self._files.find_withdrawn(token_id)
        if invite is None and not self.invites.knows(token_id):
            invite = self._files.find(token_id)
        # A clock that is ahead must not skip a withdrawal.
        if invite is not None and (
            self.invites.knows(token_id) or invite.token.expires_ms + KEPT_MS >= self._me.clock.now_ms()
        ):
            if withdrawn is not None:
                invite.admissions.clear()
            request = PutInvite(INVITE_RECORD.encode(invite), withdrawn=withdrawn is not None)
            await self._voter_client.ask(INVITE_PUT, request, ASK_S)

    async def find(self, token_id: bytes) -> Invite | None:
        """Return the invite of a token with all its uses, or None.

        :raises NotLeader, NoQuorum: if this voter may not decide
        """
        await self._upload(token_id)
        await self._control.policy_store.lead()
        return self.invites.find(token_id)

    async def record(self, invite: Invite, admission: Admission) -> None:
        """Record the next use of an invite in the log.

        The folder gets a copy, for `meshfold node invite --list` at a single voter.
        """
        await self.invites.use(invite, admission)
        with contextlib.suppress(ConfigError):
            used = msgspec.structs.replace(invite, admissions=[*invite.admissions, admission])
            await asyncio.to_thread(self._files.save, used)

    async def register(self, invite: Invite, identity: Identity, grants: list[Grant]) -> list[Grant]:
        """Record an admitted node and its grants, unless that was done.

        Return the grants that the rules add.
        """
        members = self._control.members
        if members.by_name(identity.name) is None and not self._trust.is_retired(identity):
            # Another key with its tag can have joined since it was admitted.
            members.check_free(identity.name, identity.node_pub)
            await self._grants.record_renewable(dict.fromkeys(grants, FOR_EVER))
            token = CreationId("join_token", invite.token.id.hex())
            await members.record(self._trust.directory.admit(identity.raw), token)
        if members.by_tag(identity.tag) is None or members.is_retired(identity.node_pub):
            return []
        grace_ms = self._control.policy_store.record.grace_ms
        await self._grants.record_renewable(self._control.renewal.missing_by_rules(identity, grace_ms))
        await self._control.successions.inherit(identity)
        return [
            grant
            for grant in self._control.policy_store.grants_with_keys(identity.tag)
            if grant not in grants
        ]

    def check_name(self, name: str, node_pub: bytes) -> None:
        """Raise `ConfigError` if the name is taken, or the rules give its routes to other nodes."""
        self._control.members.check_free(name, node_pub)
        role = self._control.rules.current.publisher_under(name)
        if role is not None:
            raise ConfigError(
                f"a node named {name} would own {name}/>, where the role {role.name} publishes",
                fix=f'choose another name. If that is intended, write "{name}" under [nodes] in rules.toml',
                item=name,
            )

    def predecessors(self, name: str) -> Predecessors | None:
        """Return the retired members that have had the name of a node that joins now."""
        if not (tags := self._control.members.predecessors(name)):
            return None

        catalog = self._control.catalog
        keys = (key for key in catalog.dated_revocations() if tag_of(key) in tags)
        retired_ms = max((catalog.revoked_ms(key) or 0 for key in keys), default=0)
        return Predecessors(tags, self._me.clock.now_ms(), retired_ms)

    def successor_roles(self, name: str) -> tuple[str, ...]:
        """See `Successions.roles_for`."""
        return self._control.successions.roles_for(name)

    def voters(self) -> tuple[tuple[bytes, ...], VoterState]:
        """Return the identity records of the voters, and their list."""
        return tuple(voter.raw for voter in self._trust.voters), self._trust.known_voters.state()

    async def put(self, sender: Identity, request: PutInvite) -> Empty:
        """Handle `invite_put`: record a token that was created or withdrawn in a voter's folder."""
        invite = INVITE_RECORD.decode_untrusted(request.invite, "format")
        if request.withdrawn:
            await self.invites.withdraw(invite)
        else:
            self._check_proof(sender, request)
            if not self.invites.knows(invite.token.id):
                creation = CreationId("join_token", invite.token.id.hex())
                async with self._control.authorship.recording(sender, creation):
                    await self.invites.add(invite)
        return NOTHING

    def _check_proof(self, sender: Identity, request: PutInvite) -> None:
        """Check that an invite comes from a current voter or its folder.

        An administrator without an issuer may not create tokens.
        """
        signer = self._files.signer_of(request)
        if signer is None or not self._trust.known_voters.has_issuer(signer):
            self._trust.require_voter(sender)

    async def listing(self, sender: Identity, request: Empty) -> InviteList:
        """Handle `invite_ls`: the tokens, without their secrets."""
        return InviteList([describe(invite, self._me.clock.now_ms()) for invite in self.invites.all()])

    async def withdraw(self, sender: Identity, request: WithdrawInvite) -> InviteRow:
        """Handle `invite_withdraw`: withdraw the token with this id prefix.

        :raises ConfigError: if no token matches, or several do
        """
        invite = named(self.invites.all(), request.id)
        await self.invites.withdraw(invite)
        return describe(invite, self._me.clock.now_ms())
