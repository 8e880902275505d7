"""Serves the queries about members' grants and keys: fetch keys, and list, show, issue and revoke grants.

Each grant is written to the control log as `grant/HASH` before it is announced. The handlers run after this
voter has proved that it leads, so its applied state is current.
"""

import asyncio
import contextlib
from collections.abc import Mapping, Sequence

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import (
    ConfigError,
    FrameRejected,
    GrantDenied,
    GrantExpired,
    GrantRevoked,
    MeshfoldError,
    WiringError,
)
from meshfold_core.model.registry import Action
from meshfold_core.ports.control_log import Versioned
from meshfold_mesh.member.authorization import administers, holds_action
from meshfold_mesh.member.enrolment.local_enrolment import closed_counterpart
from meshfold_mesh.member.route_claims import parse_address
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import GRANTS_SHOWN_MAX, MeshTrust
from meshfold_mesh.protocol.access import StoredObject
from meshfold_mesh.protocol.call import NOTHING, Empty
from meshfold_mesh.protocol.credentials import (
    CHALLENGE,
    GRANTED,
    KEYS,
    KEYS_OF,
    Challenge,
    FetchKeys,
    KeyDelivery,
    KeysOf,
    MemberKeys,
    ProofOfPossession,
)
from meshfold_mesh.protocol.grants import (
    GRANT_ISSUE,
    GRANT_LIST,
    GRANT_REVOKE,
    GRANT_SHOW,
    GRANTS_MAX,
    CapabilityRow,
    GrantDetails,
    GrantIssued,
    GrantLink,
    GrantList,
    GrantRevocation,
    GrantRow,
    GrantSource,
    IssueGrant,
    KeyAccess,
    LinkCapability,
    RevokeGrant,
    ShowGrant,
    patterns_of,
)
from meshfold_mesh.protocol.members import MEMBER, MemberIdentity, MemberName
from meshfold_mesh.protocol.paging import PAGE_RECORDS_MAX, PageQuery
from meshfold_mesh.protocol.policy import SignedChange
from meshfold_mesh.protocol.replicas import member_of
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.responder import Handlers, Responder
from meshfold_mesh.rules.verbs import advice
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.grants.former_issuers import copies_of
from meshfold_mesh.voter.grants.new_permissions import NewPermissions
from meshfold_mesh.voter.grants.replica_grants import ReplicaGrants
from meshfold_mesh.voter.policy.policy_rules import topmost
from meshfold_mesh.voter.state.authorship import CreationId
from meshfold_mesh.voter.state.credential_renewal import GRANT_INDEX, GRANTS, is_revoked, logged_grants
from meshfold_mesh.voter.state.parsing import in_turns
from meshfold_mesh.voter.state.renewal_policy import RENEWABLE, RenewalPolicy, logged_renewal_policy
from meshfold_security import Capability, Challenges, Grant, Identity, Link, Opener, PolicyRecord, tag_of
from meshfold_security.grant import newest_generations
from meshfold_security.identity import SKEW_MS
from meshfold_security.key_tree import KEYED, path_of

__all__ = ("GrantHandlers",)


class GrantHandlers:
    """Serves queries about grants on one voter."""

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        opener: Opener,
        requester: Requester,
        responder: Responder,
        handlers: Handlers,
        control: Control,
    ) -> None:
        self._me = me
        self._trust = trust
        self._opener = opener
        self._book = trust.book
        self._requester = requester
        self._responder = responder
        self._log = control.log
        self._store = control.policy_store
        self._members = control.members
        self._renewal = control.renewal
        self._rules = control.rules
        self._authorship = control.authorship
        self._dormancy = control.dormancy
        self._held_permissions = control.held_permissions
        self._replica_grants = ReplicaGrants(me.clock, control)
        self._new_permissions = NewPermissions(control)
        #: held while a grant is revoked, so that it is not issued again meanwhile
        self.revoking = asyncio.Lock()
        #: the tags of members whose grants have changed, and that have neither been notified nor fetched them
        #: since
        self._unnotified: dict[bytes, None] = {}
        self._sent_settings: dict[bytes, tuple[int, bool]] = {}
        self._challenges = Challenges(me.context.cluster, me.keys.node_pub)
        # Every voter serves `challenge`, because a proof of possession is specific to one voter.
        responder.serve(CHALLENGE, self.challenge)
        handlers.serve(KEYS, self.keys)
        handlers.serve(KEYS_OF, self.keys_of)
        handlers.serve(GRANT_LIST, self.listing)
        handlers.serve(GRANT_SHOW, self.show)
        handlers.serve(GRANT_ISSUE, self.issue)
        handlers.serve(GRANT_REVOKE, self.revoke, lookup=self._lookup)
        handlers.serve(MEMBER, self.member)

    # -- members and their keys --

    async def challenge(self, sender: Identity, request: Empty) -> Challenge:
        """Handle `challenge`: the challenge that a proof of possession for this voter has to sign."""
        return Challenge(self._challenges.issue(sender.node_pub, self._me.clock.mono_ms()))

    def _check_possession(self, sender: Identity, request: FetchKeys) -> None:
        """Check that the sender proves that it holds the key of its grants."""
        if self._me.is_ours(sender):
            return
        possession = request.possession or ProofOfPossession(b"", b"", b"")
        self._challenges.check(
            possession.signature,
            subject_pub=sender.node_pub,
            verb=KEYS.name,
            request=request.signed_part(),
            challenge=possession.challenge,
            incarnation=possession.incarnation,
            now_ms=self._me.clock.mono_ms(),
        )

    async def keys(self, sender: Identity, request: FetchKeys) -> MemberKeys:
        """Handle `keys`: register the member, check its grants, and send its keys and credentials.

        :raises ConfigError: if another member has its name
        :raises GrantDenied: if it holds no valid grant, and none is renewed; it gets no key then
        :raises FrameRejected: with reason `pop` if it does not prove that it holds its key
        """
        me = self._me
        trust = self._trust
        known = {grant.raw: grant for grant in self._book.grants_of(sender.tag)}
        grants = [known.get(raw) or Grant.parse(raw) for raw in request.grants[:GRANTS_SHOWN_MAX]]
        refused = ""
        for grant in grants:
            try:
                self._book.show(sender.tag, grant, me.clock.now_ms())
            except FrameRejected as error:
                refused = str(error)
        # A member without a grant is registered too, which reserves its name.
        self._check_possession(sender, request)
        # Before anything is awaited, so that a grant which is issued meanwhile is announced.
        self._unnotified.pop(sender.tag, None)
        await self._members.record(sender)
        if request.is_backed_up:
            await self._members.mark_backed_up(sender)
        await self._dormancy.mark_seen(sender)
        await self.copy_to_replica(sender)
        self._store.named_routes[sender.tag] = [parse_address(route).text for route in request.routes]
        await self._store.wait_for_turn()
        valid = await self._valid_grants(sender)
        if not valid and not self._is_entitled(sender):
            raise self._no_grant(sender, grants, refused)
        sender = trust.directory.lookup(sender.tag) or sender
        renewed = self._renewal.renew(sender, valid, self._store.record.grace_ms, login=request.login)
        if renewed.identity:
            sender = trust.directory.admit(renewed.identity)
        await self.record_renewable(renewed.grants)
        await self._members.record(sender)
        await self._store.wait_for_turn()
        # A grant may have expired while the log was being written.
        valid = self._store.grants_with_keys(sender.tag)
        if not valid:
            raise GrantExpired(
                f"the grants of {sender.name} have expired",
                fix="`meshfold grant ls` lists them",
                principal=sender.name,
                action="",
                route="",
            )
        offline_max_ms, has_fast_rate = self._sent_settings[sender.tag] = self._settings_of(sender)
        return MemberKeys(
            packet=self._store.packet_for(sender, valid),
            policy=self._store.record.encode(),
            voter_state=trust.known_voters.state().encode(),
            nonce=request.nonce,
            grants=[grant.raw for grant in newest_generations(valid)],
            login=renewed.login,
            # Send it even without a renewal, because the response with the last renewal may have been lost.
            identity=sender.raw,
            narrow=renewed.narrow,
            voters=[(trust.directory.lookup(voter.tag) or voter).raw for voter in trust.voters],
            offline_max_ms=offline_max_ms,
            has_fast_rate=has_fast_rate,
            term=self._log.status().term,
        )

    def _settings_of(self, member: Identity) -> tuple[int, bool]:
        return self._dormancy.offline_max_ms(member), self._rules.current.has_fast_rate(member.name)

    def has_old_settings(self, member: Identity) -> bool:
        """Return whether the rules have changed what a member was sent along with its keys.

        A new leader assumes that its predecessor has sent the settings of the first call.
        """
        settings = self._settings_of(member)
        return self._sent_settings.setdefault(member.tag, settings) != settings

    def _is_entitled(self, member: Identity) -> bool:
        """Return whether a member without a valid grant has a permission that has not expired."""
        now_ms = self._me.clock.now_ms()
        lapsed = (
            logged_renewal_policy(self._log, grant) for grant in self._renewal.renewable(member.node_pub)
        )
        return any(
            renewal_policy is not None and renewal_policy.lasts_beyond(now_ms) for renewal_policy in lapsed
        ) or bool(self._rules.current.grants_of(member.name, now_ms) and not self._trust.is_retired(member))

    async def keys_of(self, sender: Identity, request: KeysOf) -> KeyDelivery:
        """Handle `keys_of`: return the policy and another member's key packet.

        The sender relays the packet, and cannot decrypt it.

        :raises GrantDenied: if one of the two holds no valid grant
        """
        trust = self._trust
        member = trust.directory.admit(request.identity)
        if request.wrap:
            trust.directory.take_wrap(member.tag, request.wrap)
        self._dormancy.require_awake(member)
        await self._valid_grants(member)
        await self._store.wait_for_turn()
        valid = self._store.grants_with_keys(member.tag)
        if not valid or member.tag in self._opener.starts.fenced:
            raise self._no_grant(member, [], "")
        return KeyDelivery(
            packet=self._store.packet_for(trust.directory.lookup(member.tag) or member, valid),
            policy=self._store.record.encode(),
            voter_state=trust.known_voters.state().encode(),
        )

    def _no_grant(self, sender: Identity, grants: list[Grant], refused: str) -> GrantDenied | GrantRevoked:
        revoked = self._book.policy.revoked
        was_revoked = any(link.hash in revoked for grant in grants for link in grant.links)
        return (GrantRevoked if was_revoked else GrantDenied)(
            f"{sender.name} holds no valid grant in this mesh" + (f" ({refused})" if refused else ""),
            fix=advice(sender.name, Action.META_READ, ""),
            principal=sender.name,
            action="",
            route="",
        )

    async def _valid_grants(self, sender: Identity) -> list[Grant]:
        """Return the sender's grants, including those in the log that it does not know yet.

        Grants that it has only presented are written to the log, so that their expiry is processed. Raises
        the control log's errors.
        """
        for grant in logged_grants(self._log, sender.node_pub):
            if grant.leaf.issuer_pub not in self._book.policy.revoked:
                with contextlib.suppress(FrameRejected):
                    self._book.add(grant, self._me.clock.now_ms())
        # `RuleGrants`, or a query that the sender has retried, can add grants during a write.
        recorded: set[Grant] = set()
        while pending := [grant for grant in self._book.grants_of(sender.tag) if grant not in recorded]:
            for grant in pending:
                await self._record_held_grant(sender, grant)
            recorded.update(pending)
        return self._store.grants_with_keys(sender.tag)

    async def _record_held_grant(self, holder: Identity, grant: Grant) -> None:
        is_new = GRANTS + grant.hash.hex() not in self._log.state.values
        if is_new and (renewal_policy := self._renewal.renewal_policy_of(grant, holder)) is not None:
            # For example, a voter's first grant. Without its renewal policy, it would not be reissued
            # after it expires.
            await self._log.put(RENEWABLE + grant.hash.hex(), renewal_policy.encode())
        elif is_new and len(grant.links) == 2:
            await self._authorship.record_unknown(CreationId.of_grant(grant))
        await self._record_grant(grant)
        if self._rules.revision.closed and closed_counterpart(member_of(holder.name), grant.capabilities):
            # It may have been issued while the mesh was being closed.
            self._rules.late_grants += 1

    async def member(self, sender: Identity, request: MemberName) -> MemberIdentity:
        """Handle `member`: the identity of the member with a name; empty if there is none."""
        identity = self._members.by_name(request.name)
        return MemberIdentity(b"" if identity is None else identity.raw)

    # -- writing grants --

    async def record_renewable(self, grants: Mapping[Grant, RenewalPolicy]) -> None:
        """Write grants that are renewed before they expire. Raises the control log's errors."""
        # Add all of them to the grant store before the first `await`, so that a concurrent query does not
        # renew them again.
        for grant in grants:
            self._book.add(grant, self._me.clock.now_ms())
        revision = self._rules.revision
        self._renewal.being_written.update(grants)
        try:
            for grant, renewal_policy in grants.items():
                # Write the renewal policy first. Without it, the next leader would treat the grant as
                # non-renewable.
                await self._log.put(f"{RENEWABLE}{grant.hash.hex()}", renewal_policy.encode())
                await self._record_grant(grant)
        finally:
            for grant in grants:
                self._renewal.being_written.pop(grant, None)
            if grants and self._rules.revision != revision:
                self._rules.late_grants += 1

    async def copy_to_replica(self, node: Identity) -> None:
        """Give a replica the grants of its member that the rules do not give.

        Do nothing for another node. Raises the control log's errors.
        """
        if not self._replica_grants.uncopied(node):
            return
        async with self.revoking:
            for grant, renewal_policy in self._replica_grants.uncopied(node).items():
                copy = self._replica_grants.copy(grant, node)
                if renewal_policy is None:
                    await self._record_grant(copy)
                else:
                    await self.record_renewable({copy: renewal_policy})

    async def _record_grant(self, grant: Grant) -> None:
        key = f"{GRANTS}{grant.hash.hex()}"
        if key not in self._log.state.values:
            if self._log.state.count(GRANTS) >= GRANTS_MAX:
                raise FrameRejected("limit", f"a mesh can have at most {GRANTS_MAX} grants")
            await self._held_permissions.record(grant)
            await self._log.put(key, grant.raw)

    async def issue(self, sender: Identity, request: IssueGrant) -> SignedChange[GrantIssued]:
        """Handle `grant_issue`: write a grant that the issuer signed, and notify its holder."""
        grant = Grant.parse(request.grant)
        self._book.add(grant, self._me.clock.now_ms())
        creations = self._creations(sender, grant)
        if request.fresh:
            paths = topmost(path_of(capability.pattern) for capability in grant.capabilities)
        else:
            paths = self._new_permissions.paths_of_grant(grant)
        await self._new_permissions.rotate(paths)
        async with self._authorship.recording(sender, *creations):
            await self._record_grant(grant)
        record = self._store.record
        opens = [
            self._opens(capability.pattern) for capability in grant.capabilities if capability.actions & KEYED
        ]
        holder = self._members.by_tag(grant.tag)
        replicas = [] if holder is None else self._members.replicas_of(holder)
        await self.notify(grant.tag)
        if replicas:
            await all_of(self.notify(replica.tag) for replica in replicas)
        return SignedChange(
            GrantIssued(grant.hash.hex(), record.policy_epoch, opens, grant.not_after_ms),
            record.encode(),
        )

    def _creations(self, sender: Identity, grant: Grant) -> list[CreationId]:
        """Return what the sender creates by issuing a grant. A known grant keeps its author."""
        creation = CreationId.of_grant(grant)
        if GRANTS + grant.hash.hex() in self._log.state.values or creation in self._authorship.records:
            return []
        holder = self._trust.directory.lookup(grant.tag) or self._members.by_tag(grant.tag)
        if holder is None or not any(own.actions & Action.KEY_ADMIN for own in grant.capabilities):
            return [creation]
        return [creation, CreationId.of_administrator(member_of(holder.name), sender)]

    async def notify(self, tag: bytes) -> None:
        """Tell a node whose grants have changed to fetch them and a new login.

        If it does not respond, `notify_again` retries.
        """
        directory = self._trust.directory
        holder = directory.lookup(tag)
        if holder is not None and self._me.is_ours(holder):
            await self._responder.answer_self(GRANTED, NOTHING)
        else:
            # Even if the node is not known here yet, because it may have just fetched its grants from another
            # voter.
            self._unnotified[tag] = None
            if holder is not None and directory.alive(tag):
                await self._store.wait_for_turn()
                with contextlib.suppress(MeshfoldError):
                    await self._requester.ask(holder, GRANTED, NOTHING)
                    self._unnotified.pop(tag, None)

    async def notify_again(self) -> None:
        """Notify the members that were not reached, and are alive now. Call it periodically."""
        await all_of(self.notify(tag) for tag in list(self._unnotified) if self._trust.directory.alive(tag))

    def _opens(self, pattern: str) -> KeyAccess:
        """Return which past events a grant for this pattern decrypts.

        They are the events since the current epoch of its key tree node began.
        """
        since_ms, epochs = self._store.record.epochs.timeline(path_of(pattern))[-1]
        return KeyAccess(pattern, since_ms, list(epochs))

    async def _lookup(self, request: RevokeGrant) -> StoredObject:
        saved = await self._log.get(f"{GRANTS}{request.id}")
        return StoredObject(() if saved is None else patterns_of(Grant.parse(saved.value)))

    async def revoke(self, sender: Identity, request: RevokeGrant) -> SignedChange[GrantRevocation]:
        """Handle `grant_revoke`: revoke a grant and its renewals. The policy epoch rises."""
        saved = await self._log.get(f"{GRANTS}{request.id}")
        if saved is None:
            raise GrantDenied(
                f"no grant {request.id[:16]} is known",
                fix="`meshfold grant ls` lists them",
                action="",
                route="",
                principal="",
            )
        grant = Grant.parse(saved.value)
        if _source(logged_renewal_policy(self._log, grant)) == "rules":
            raise ConfigError(
                f"the rules give this grant to {self._name_of(grant.subject_pub)},"
                " so the voters would issue it again",
                fix="change rules.toml and run `meshfold rules apply`, or retire the node",
                item=request.id,
            )
        record = await self.revoke_all([grant])
        return SignedChange(GrantRevocation(request.id, record.policy_epoch), record.encode())

    async def revoke_all(self, grants: Sequence[Grant]) -> PolicyRecord:
        """Revoke grants with their renewals and copies, in one change of the policy.

        If there are several, every key is replaced. Raises the control log's errors.
        """
        async with self.revoking:
            generations: list[Grant] = []
            for grant in grants:
                generations += self._renewal.generations(grant, self._members.by_tag(grant.tag))
                generations += self._replica_grants.in_family(grant)
            now_ms = self._me.clock.now_ms()
            valid = [other for other in generations if now_ms <= other.not_after_ms + SKEW_MS]
            gone = copies_of(self._log, {grant.hash for grant in (*grants, *valid)})
            record = await self._store.revoke(gone, grants[0] if len(grants) == 1 else None)
        # The policy drops a revocation once the grant has expired. Deleting the renewal policy keeps it from
        # being renewed after that.
        for revoked in generations:
            await self._log.delete(f"{RENEWABLE}{revoked.hash.hex()}")
        return record

    # -- reading grants --

    def _may_see(self, sender: Identity, grant: Grant) -> bool:
        return grant.tag == sender.tag or administers(self._book, sender, patterns_of(grant))

    def _candidates(self, sender: Identity, prefix: str, after: str = "") -> dict[str, Versioned]:
        """Return the next records of the grants with a hash prefix that the sender may hold or administer."""
        state = self._log.state
        if holds_action(self._book, sender, Action.KEY_ADMIN):
            return state.snapshot(GRANTS + prefix, after=after, limit=PAGE_RECORDS_MAX)
        own = state.find(GRANT_INDEX, sender.node_pub)
        keys = [key for key in own if key.startswith(GRANTS + prefix) and key > after]
        return {key: own[key] for key in keys[:PAGE_RECORDS_MAX]}

    def _visible(self, sender: Identity, records: Mapping[str, Versioned]) -> dict[str, Grant]:
        """Return the sender's own and administered grants among some records, by hash."""
        grants = {key.removeprefix(GRANTS): Grant.parse(saved.value) for key, saved in records.items()}
        return {grant_id: grant for grant_id, grant in grants.items() if self._may_see(sender, grant)}

    async def listing(self, sender: Identity, request: PageQuery) -> GrantList:
        """Handle `grants`: the next grants that the sender may see."""
        records = self._candidates(sender, "", request.after)
        rows = [self._row(*grant) async for grant in in_turns(self._visible(sender, records).items())]
        return GrantList(rows, max(records) if len(records) == PAGE_RECORDS_MAX else "")

    def _row(self, grant_id: str, grant: Grant) -> GrantRow:
        holder = self._members.by_tag(grant.tag)
        renewal_policy = (
            logged_renewal_policy(self._log, grant)
            if holder is None
            else self._renewal.renewal_policy_of(grant, holder)
        )
        return GrantRow(
            id=grant_id,
            subject=self._name_of(grant.subject_pub),
            capabilities=[
                CapabilityRow(capability.actions.name or "", capability.pattern)
                for capability in grant.capabilities
            ],
            not_before_ms=grant.not_before_ms,
            not_after_ms=grant.not_after_ms,
            revoked=self._is_revoked(grant),
            source=_source(renewal_policy),
            ends_ms=grant.not_after_ms if renewal_policy is None else renewal_policy.until_ms,
        )

    async def show(self, sender: Identity, request: ShowGrant) -> GrantDetails:
        """Handle `grant_show`: one grant with its links.

        :raises WiringError: if no grant matches, or several do
        """
        matches = self._visible(sender, self._candidates(sender, request.id))
        if len(matches) != 1:
            raise WiringError(
                f"{request.id!r} matches {len(matches)} grants",
                fix="`meshfold grant ls` lists them",
                item=request.id,
            )
        grant_id, grant = matches.popitem()
        return GrantDetails(grant_id, self._is_revoked(grant), [self._link(link) for link in grant.links])

    def _is_revoked(self, grant: Grant) -> bool:
        return is_revoked(grant, self._store.record.revoked)

    def _link(self, link: Link) -> GrantLink:
        return GrantLink(
            issuer=self._name_of(link.issuer_pub),
            subject=self._name_of(link.subject_pub),
            not_before_ms=link.not_before_ms,
            not_after_ms=self._book.end_ms(link),
            policy_epoch=link.policy_epoch,
            depth_left=link.depth_left,
            capabilities=[_with_caveats(capability) for capability in link.capabilities],
        )

    def _name_of(self, node_pub: bytes) -> str:
        tag = tag_of(node_pub)
        identity = self._trust.directory.lookup(tag) or self._members.by_tag(tag)
        return identity.name if identity is not None else node_pub.hex()[:16]


def _source(renewal_policy: RenewalPolicy | None) -> GrantSource:
    if renewal_policy is None:
        return "temporary"
    return "rules" if renewal_policy.by_rules else "invitation"


def _with_caveats(capability: Capability) -> LinkCapability:
    caveats = [f"{caveat.kind.name} {'..'.join(map(str, caveat.values))}" for caveat in capability.caveats]
    return LinkCapability(capability.actions.name or "", capability.pattern, caveats)
