"""Serves the queries about members: list, approve, retire and remove.

Retiring a member revokes its key and all its grants. Its consumers are then deleted, and its leases are not
extended. Removing a member deletes its record, which is allowed only after it was retired.
"""

import asyncio

from msgspec import structs

from meshfold_core.errors import ConfigError
from meshfold_mesh.member.authorization import administers
from meshfold_mesh.member.enrolment.local_enrolment import is_operator
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.creations import CREATIONS_ACCEPT, AcceptCreations, CreationSummary
from meshfold_mesh.protocol.members import (
    MEMBER_APPROVE,
    MEMBER_LIST,
    MEMBER_REMOVE,
    MEMBER_RETIRE,
    MemberSelector,
    RecordedMember,
    RecordedMembers,
    RetiredMember,
    RetireMember,
)
from meshfold_mesh.protocol.paging import PAGE_RECORDS_MAX, PageQuery
from meshfold_mesh.protocol.policy import SignedChange
from meshfold_mesh.protocol.succession import own_roles
from meshfold_mesh.rpc.responder import Handlers
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.members.creations import Creations
from meshfold_mesh.voter.members.expected_members import ExpectedMembers
from meshfold_mesh.voter.members.rollout import Rollout
from meshfold_mesh.voter.state.credential_renewal import logged_grants
from meshfold_mesh.voter.state.member_registry import PREFIX as MEMBERS
from meshfold_mesh.voter.store.retirement_gaps import RetirementGapFinder
from meshfold_security import Grant, Identity

__all__ = ("MemberHandlers",)


class MemberHandlers:
    """Serves queries about members on one voter.

    :param revoking: the lock that serialises revocations
    """

    def __init__(
        self,
        me: ThisNode,
        trust: MeshTrust,
        handlers: Handlers,
        control: Control,
        expected: ExpectedMembers,
        rollout: Rollout,
        revoking: asyncio.Lock,
        *,
        creations: Creations,
        gaps: RetirementGapFinder,
    ) -> None:
        self._gaps = gaps
        self._creations = creations
        self._rollout = rollout
        self._expected = expected
        self._revoking = revoking
        self._me = me
        self._trust = trust
        self._control = control
        handlers.serve(MEMBER_LIST, self.members)
        handlers.serve(MEMBER_APPROVE, self.approve)
        handlers.serve(MEMBER_RETIRE, self.retire)
        handlers.serve(MEMBER_REMOVE, self.remove)
        handlers.serve(CREATIONS_ACCEPT, self.accept)

    async def members(self, sender: Identity, request: PageQuery) -> RecordedMembers:
        """Handle `members`: the next members in the log."""
        records = self._control.log.state.snapshot(MEMBERS, after=request.after, limit=PAGE_RECORDS_MAX)
        rows = [self._row(Identity.parse(saved.value)) for saved in records.values()]
        if administers(self._trust.book, sender):
            rows = [structs.replace(row, assigned_roles=self._roles_of(row.name)) for row in rows]
        else:
            rows = [structs.replace(row, rejected="") for row in rows]
        return RecordedMembers(rows, max(records) if len(records) == PAGE_RECORDS_MAX else "")

    def _roles_of(self, name: str) -> list[str]:
        return sorted(
            role.name for role in self._control.rules.current.roles_at(name, self._me.clock.now_ms())
        )

    async def approve(self, sender: Identity, request: MemberSelector) -> RecordedMember:
        """Handle `member_approve`: let a dormant member come back.

        For a member that is not dormant, this restarts its dormancy timer.

        :raises ConfigError: if no member matches, several do, or it is retired
        """
        identity = await self._find(request.node)
        if self._control.members.is_retired(identity.node_pub):
            raise ConfigError(
                f"{identity.name} is retired", fix="let it join again with a token", item=identity.name
            )
        await self._control.dormancy.approve(identity)
        return self._row(identity)

    async def retire(self, sender: Identity, request: RetireMember) -> SignedChange[RetiredMember]:
        """Handle `member_retire`: revoke the key and every grant of a member, and of its replicas.

        :raises ConfigError: if no member matches, several do, it is a voter, or the confirmation is rejected
        """
        identity = await self._find(request.node)
        if identity.tag in self._trust.known_voters.replicas:
            raise ConfigError(
                f"{identity.name} is a voter",
                fix=f"first run: meshfold voter rm {identity.name}",
                item=identity.name,
            )
        if request.nothing_unsent:
            self._check_confirmation(identity, request.node)
        is_confirmed = request.nothing_unsent or (
            request.nothing_unsent_if_stopped
            and not self._trust.directory.alive(identity.tag)
            and await self._gaps.has_stopped(identity)
        )
        # Only an operator replaces voters. Any other sender could hide a stolen member in this way.
        if request.reason != "replaced" or not is_operator(sender.name):
            await self._creations.begin_retirement(identity)
        store = self._control.policy_store
        # A client retries a slow query. The retry waits for the first attempt, and then has nothing to do.
        async with self._revoking:
            if request.reason == "stolen":
                await self._control.successions.distrust(identity)
            if not self._control.members.is_retired(identity.node_pub):
                await self._control.successions.bequeath(identity)
                family = [identity, *self._control.members.replicas_of(identity)]
                grants = [grant for node in family for grant in self._grants(node)]
                keys = [node.node_pub for node in family]
                await store.revoke([*keys, *(grant.hash for grant in grants)], None)
        ended = CreationSummary()
        if request.reason == "stolen":
            ended = await self._creations.end_tokens_and_grants(identity)
        await self._creations.finish_retirement(identity)
        if is_confirmed:
            # Only now, because it must not apply to a node that can still record.
            await self._control.members.confirm_nothing_unsent(identity)
            await self._gaps.wait_until_stored(identity)
        gaps = await self._gaps.find(identity)
        await self._expected.forget(identity)
        record = store.record
        tokens = self._control.invites.open_for(identity.name, self._me.clock.now_ms())
        retired = RetiredMember(
            **structs.asdict(self._row(identity)),
            policy_epoch=record.policy_epoch,
            tokens=tokens,
            ended=ended,
            gaps=gaps,
        )
        return SignedChange(retired, record.encode())

    async def accept(self, sender: Identity, request: AcceptCreations) -> CreationSummary:
        """Handle `creations_accept`. See `Creations.accept`.

        :raises ConfigError: if no member matches, or several do
        """
        return await self._creations.accept(sender, await self._find(request.node))

    def _check_confirmation(self, member: Identity, which: str) -> None:
        name = member.name
        if self._control.members.is_retired(member.node_pub):
            return
        if which == name and (earlier := self._control.members.predecessors(name)):
            raise ConfigError(
                f"{name} is now the member {member.tag.hex()}, which has replaced"
                f" {', '.join(tag.hex() for tag in earlier)}",
                fix="give the id of the node that you mean",
                item=name,
            )
        if self._trust.directory.alive(member.tag):
            raise ConfigError(
                f"{name} counts as online, so it may still record events",
                fix="stop it, and wait until `meshfold node ls` no longer shows it as online",
                item=name,
            )

    async def remove(self, sender: Identity, request: MemberSelector) -> RecordedMember:
        """Handle `member_rm`: delete the record of a retired member. Its key stays revoked.

        :raises ConfigError: if no member matches, several do, it is not retired, or its creations are
            neither ended nor accepted
        """
        identity = await self._find(request.node)
        row = self._row(identity)
        if not row.retired:
            raise ConfigError(
                f"{identity.name} is a member",
                fix=f"first run: meshfold node retire {identity.name}",
                item=identity.name,
            )
        if self._control.authorship.is_marked(identity.tag) and self._creations.has_any(identity):
            raise ConfigError(
                f"what {identity.name} has created still gives access",
                fix=f"`meshfold node retire {row.id}` lists it, and `meshfold node accept {row.id}` keeps it",
                item=identity.name,
            )
        await self._control.members.forget(identity)
        return row

    async def _find(self, which: str) -> Identity:
        """Return the member with a name, or with an id prefix.

        :raises ConfigError: if no member matches, or several do
        """
        holder = self._control.members.by_name(which)
        if holder is not None:
            return holder
        known = await self._control.members.all()
        matches = [member for member in known if member.name == which]
        if len(matches) != 1 and which:
            matches = [member for member in known if member.tag.hex().startswith(which)] or matches
        if len(matches) == 1:
            return matches[0]
        ids = ", ".join(member.tag.hex() for member in matches)
        raise ConfigError(
            f"{which!r} matches {len(matches)} members" + (f": {ids}" if ids else ""),
            fix="`meshfold node ls` lists them, with their ids",
            item=which,
        )

    def _grants(self, identity: Identity) -> list[Grant]:
        grants = logged_grants(self._control.log, identity.node_pub)
        revoked = self._control.policy_store.record.revoked
        return [grant for grant in grants if grant.hash not in revoked]

    def _row(self, identity: Identity) -> RecordedMember:
        trust = self._trust
        own = self._me.is_ours(identity)
        incarnation = self._me.graph.incarnation if own else trust.directory.incarnation(identity.tag)
        gateway, revision, rejected = self._rollout.state_of(identity)
        is_alive = own or trust.directory.alive(identity.tag)
        return RecordedMember(
            name=identity.name,
            id=identity.tag.hex(),
            roles=own_roles(identity),
            alive=is_alive,
            retired=self._control.members.is_retired(identity.node_pub),
            dormant=self._control.dormancy.is_dormant(identity),
            voter=identity.tag in trust.voters_by_tag,
            incarnation=incarnation.hex() if incarnation is not None else None,
            not_after_ms=identity.not_after_ms,
            gateway=gateway,
            revision=revision,
            rejected=rejected,
            last_seen_ms=None if is_alive else self._control.dormancy.last_seen_ms(identity),
            may_be_offline=not is_alive
            and self._control.dormancy.may_be_offline(identity, self._expected.listened_s),
        )
