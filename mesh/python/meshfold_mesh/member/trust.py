"""The nodes that a running node knows, and what they are allowed to do."""

from collections.abc import Iterable, Mapping
from typing import Any, Final

from meshfold_core.errors import FrameRejected, GrantDenied, GrantRevoked, MeshfoldError
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_mesh.member.diagnostics import Diagnostics
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.member.enrolment import Enrolment
from meshfold_mesh.member.known_voters import KnownVoters
from meshfold_mesh.member.route_claims import RouteClaims
from meshfold_mesh.member.secrecy import SecrecyPolicy
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.wildcard_routes import WildcardRoutes
from meshfold_mesh.rules.verbs import advice
from meshfold_security import (
    Grant,
    GrantRateLimiter,
    GrantStore,
    Identity,
    PolicyTracker,
)
from meshfold_security.capability import matches
from meshfold_security.incarnations import IncarnationRegistry

__all__ = ("GRANTS_SHOWN_MAX", "MeshTrust")

#: The maximum grants that another node may present in one heartbeat or query. Further ones are ignored.
GRANTS_SHOWN_MAX: Final = 64


class MeshTrust:
    """The members and voters that a node has verified, their grants, and the current policy.

    Components refer to it as `trust`. It is initialised from the enrolment and the node's folder. If one of
    the node's own grants is invalid, that is reported as a problem.
    """

    def __init__(
        self, me: ThisNode, enrolment: Enrolment, directory: Directory, diagnostics: Diagnostics
    ) -> None:
        cluster = me.context.cluster
        self._me = me
        self._refusals = diagnostics.refusals
        self.directory = directory
        self.known_voters = KnownVoters(directory, enrolment.voters)
        self.known_voters.load(me.context)
        directory.pin(me.identity.raw)
        self.book = GrantStore(
            cluster,
            frozenset({directory.trust.grant_root}),
            clock=me.clock.physical,
            directory=directory.lookup,
            decided=diagnostics.refusals.on_decision,
            advice=advice,
        )
        self.book.set_issuer_expiries(directory.terms)
        self.known_voters.on_change(lambda: self.book.set_issuer_expiries(directory.terms))
        #: the incarnations of the members, and their clones
        self.starts = IncarnationRegistry()
        #: by the tag of a voter: whether its last heartbeat named this node as a clone
        self.sees_us_twice: dict[bytes, bool] = {}
        #: whether the policy revokes the key of this node. A server that rejects its logins proves nothing
        self.is_revoked = False
        self.wildcard_routes = WildcardRoutes(me)
        self.grant_rates = GrantRateLimiter()
        self.claims = RouteClaims(self.book, me.clock.mono_ns)
        self.policy = PolicyTracker(
            cluster, lambda: self.known_voters.by_tag, me.store.restart_state.save_policy
        )
        self.secrecy = SecrecyPolicy(me.name, self.policy, self.known_voters)
        self.known_voters.on_new_root.append(self._follow_new_root)
        me.budgets.follow(lambda: self.policy.record.budgets)
        for grant in enrolment.grants:
            try:
                self.book.add(grant, me.clock.now_ms())
            except FrameRejected as error:
                short = grant.hash.hex()[:12]
                diagnostics.problems.report(f"grant {short}", f"grant {short} is not valid: {error}")

    def _follow_new_root(self) -> None:
        self.directory.pin(self._me.identity.raw)
        self.book.replace_root(self.directory.trust.grant_root)
        self.policy.forget()

    @property
    def policy_epoch(self) -> int:
        """The epoch of the policy in force here."""
        return self.policy.record.policy_epoch

    @property
    def voters(self) -> tuple[Identity, ...]:
        """The voters. They may change while the node runs."""
        return self.known_voters.voters

    @property
    def voters_by_tag(self) -> Mapping[bytes, Identity]:
        """The voters by their tags."""
        return self.known_voters.by_tag

    @property
    def is_voter(self) -> bool:
        """Whether this node is one of the voters."""
        return not self._me.quiet and self._me.identity.tag in self.known_voters.by_tag

    def is_retired(self, identity: Identity) -> bool:
        """Whether the node's key is revoked, so that it is not a member any more."""
        recorded = self.directory.recorded
        return identity.node_pub in self.book.policy.revoked or (
            recorded is not None and recorded.is_retired(identity.node_pub)
        )

    def require_member(self) -> None:
        """Check that this node has not learned of its own retirement.

        :raises GrantRevoked: if it has
        """
        if self.is_revoked:
            raise self._retired()

    @property
    def retirement(self) -> GrantRevoked | None:
        """The error of `require_member`, if there is one."""
        return self._retired() if self.is_revoked else None

    def _retired(self) -> GrantRevoked:
        return GrantRevoked(
            f"{self._me.name} was retired, so the mesh accepts no more events from it",
            fix="its unsent events stay in its folder. To join again with a token, move that folder away",
            principal=self._me.name,
            action="OWN",
            route="",
            because="retired",
        )

    def require_voter(self, member: Identity) -> None:
        """Check that the member is a voter, or a learner that the root key has proposed as one.

        :raises GrantDenied: if it is not
        """
        if member.tag not in self.known_voters.replicas:
            raise GrantDenied(
                f"{member.name} is not a voter", principal=member.name, action="CONSENSUS_MEMBER", route=""
            )

    def require_only_copy(self) -> None:
        """Check that this process is the only accepted copy of the node.

        :raises FrameRejected: while this node or a running voter sees two copies of it, or if an operator has
            rejected this copy
        """
        self.starts.check_copy(self._me.identity.tag, self._me.graph.incarnation)
        if any(is_twice and self.directory.alive(voter) for voter, is_twice in self.sees_us_twice.items()):
            raise FrameRejected("incarnation", "a voter has seen two copies of the node")

    def allows(self, action: Action, route: Route[Any]) -> bool:
        """Return whether this node may perform an action on a route.

        Outside the grace period, the validity dates of its grants are ignored: its clock may be wrong, or the
        voters will renew the grants, and nothing is sent before they respond. This lets a program open its
        routes when it starts without its mesh.
        """
        allowed = self.book.probe(self._me.identity.tag, action, route.addr).allowed
        return allowed or self._awaits_renewal(action, route)

    def _awaits_renewal(self, action: Action, route: Route[Any]) -> bool:
        me = self._me
        return not self.policy.in_grace(me.clock.mono_ms()) and any(
            capability.actions & action and matches(capability.pattern, route.addr)
            for grant in me.grants.values()
            for capability in grant.capabilities
        )

    def is_retired_tag(self, tag: bytes) -> bool:
        """On a voter, return whether a node that was a member is retired."""
        members = self.directory.recorded
        if members is None or tag in self.known_voters.by_tag:
            return False
        # A retired member may have been removed since.
        return (node := members.by_tag(tag)) is None or self.is_retired(node)

    def is_shreddable(self, route: Route[Any]) -> bool:
        """Return whether the rules make a route shreddable, as far as this node knows the policy."""
        return self.policy.record.epochs.outside(route.addr.tokens)

    def require(self, action: Action, route: Route[Any]) -> None:
        """Check that `allows` is true, and record a denial otherwise.

        :raises GrantDenied: if it is not
        """
        if self.allows(action, route):
            return
        self.require_member()
        try:
            self.book.require(self._me.identity.tag, action, route.addr)
        except MeshfoldError as error:
            self._refusals.denied_to_us(route.text, action.name or "", str(error))
            raise

    def admit_request(self, sender: Identity, route: Route[Any], size_bytes: int) -> None:
        """Check that a node may send a call or a write request, and count it against its rate limits.

        :raises GrantDenied: if its grants do not allow it
        :raises FrameRejected: with reason `limit` if it exceeds a limit of its grant
        """
        if not self._me.is_ours(sender):
            decision = self.book.require(sender.tag, Action.WRITE_REQUEST, route.addr)
            if decision.limits:
                self.grant_rates.spend(
                    decision, events=1, size_bytes=size_bytes, now_ns=self._me.clock.mono_ns()
                )

    def add_grants(self, holder: Identity, grants: Iterable[bytes]) -> None:
        """Add the grants that another node presents. Invalid ones are rejected and counted."""
        for raw in list(grants)[:GRANTS_SHOWN_MAX]:
            if self.book.has(holder.tag, raw):
                continue
            try:
                self.book.show(holder.tag, Grant.parse(raw), self._me.clock.now_ms())
            except FrameRejected as error:
                self._refusals.reject(error.reason, f"grant of {holder.name}")
