"""Admits the replicas of a member, on the leading voter.

The member's signature takes the place of a join token.
"""

import msgspec

from meshfold_core.errors import ConfigError, GrantDenied
from meshfold_core.model.address import escape_token
from meshfold_mesh.member.enrolment.join_client import JOIN_DOCUMENT, JoinDocument
from meshfold_mesh.member.enrolment.local_enrolment import IDENTITY_MS, narrow_login, sign_login
from meshfold_mesh.member.enrolment.member_folder import MemberFile
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.limits import REPLICAS
from meshfold_mesh.protocol.replicas import (
    REPLICA_ADMIT,
    AdmitReplica,
    AdmittedReplica,
    member_of,
    replica_name,
)
from meshfold_mesh.protocol.site_names import LINK_PREFIX
from meshfold_mesh.protocol.subjects import Subjects
from meshfold_mesh.rpc.responder import Handlers
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.grants.grant_handlers import GrantHandlers
from meshfold_security import Identity, tag_of
from meshfold_security.replica import ReplicaKeys

__all__ = ("ReplicaHandlers",)


class ReplicaHandlers:
    """Serves `replica_admit` on one voter."""

    def __init__(
        self,
        me: ThisNode,
        trust: MeshTrust,
        subjects: Subjects,
        handlers: Handlers,
        control: Control,
        grants: GrantHandlers,
    ) -> None:
        self._me = me
        self._trust = trust
        self._subjects = subjects
        self._control = control
        self._grants = grants
        handlers.serve(REPLICA_ADMIT, self.admit)

    async def admit(self, sender: Identity, request: AdmitReplica) -> AdmittedReplica:
        """Handle `replica_admit`: record a replica of the sender, and send what it needs to start.

        :raises GrantDenied: if the sender cannot have replicas
        :raises TooLarge: if it has too many
        :raises ConfigError: if the keys are those of another member
        :raises FrameRejected: if it does not prove that it has the keys
        """
        control = self._control
        keys = ReplicaKeys(*msgspec.structs.astuple(request))
        keys.verify(sender.node_pub)
        # So that no replica is added while its member is being retired.
        async with self._grants.revoking:
            self._require_plain_member(sender)
            replica = await self._record(sender, keys)
        await self._grants.copy_to_replica(replica)
        grace_ms = control.policy_store.record.grace_ms
        await self._grants.record_renewable(control.renewal.missing_by_rules(replica, grace_ms))
        return AdmittedReplica(JOIN_DOCUMENT.encode(self._document(replica, grace_ms)))

    def _require_plain_member(self, sender: Identity) -> None:
        holder = self._control.members.by_name(sender.name)
        if (
            holder is None
            or holder.tag != sender.tag
            or member_of(sender.name) != sender.name
            or sender.name.startswith(LINK_PREFIX)
            or sender.tag in self._trust.known_voters.replicas
        ):
            raise GrantDenied(
                f"{sender.name} cannot have replicas: it is a voter, a link, a replica, or not a member",
                fix="give the application a node of its own",
                principal=sender.name,
                action="",
                route="",
            )

    async def _record(self, member: Identity, keys: ReplicaKeys) -> Identity:
        members = self._control.members
        tag = tag_of(keys.node_pub)
        name = replica_name(member.name, tag)
        # Every name has to be a valid owner.
        escape_token(name)
        known = members.by_tag(tag)
        if members.is_retired(keys.node_pub) or (known is not None and known.name != name):
            raise ConfigError(f"the keys of {name} are retired, or belong to another member", item=name)
        members.check_free(name, keys.node_pub)
        if known is not None:
            return self._trust.directory.admit(known.raw)
        self._me.budgets.shared(REPLICAS).require(member.name, len(members.replicas_of(member)) + 1)
        now_ms = self._me.clock.now_ms()
        identity = self._control.authority.issuer.issue_identity(
            node_pub=keys.node_pub,
            wrap_pub=keys.wrap_pub,
            channel_pub=keys.channel_pub,
            login_pub=keys.login_pub,
            name=name,
            roles=("node",),
            not_before_ms=now_ms,
            not_after_ms=now_ms + IDENTITY_MS,
        )
        await members.record(self._trust.directory.admit(identity.raw))
        return identity

    def _document(self, replica: Identity, grace_ms: int) -> JoinDocument:
        context = self._me.context
        authority = self._control.authority
        known = self._trust.known_voters
        voters = tuple(voter.raw for voter in self._trust.voters)
        grants = self._control.policy_store.grants_with_keys(replica.tag)
        now_ms = self._me.clock.now_ms()
        return JoinDocument(
            member=MemberFile.of(context.mesh, context.url, context.site, authority.issuer.trust, voters),
            identity=replica.raw,
            grants=[grant.raw for grant in grants],
            login_jwt=sign_login(authority, replica, grants, self._subjects, voters, now_ms, grace_ms),
            narrow_jwt=narrow_login(authority, replica),
            voter_state=known.state().encode(),
        )
