"""`MeshTrust`: whom a running node knows, and what they may do."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from meshfold.core import Address, Route
from meshfold.core.errors import FrameRejected, GrantDenied, MeshfoldError
from meshfold.core.model.registry import Action
from meshfold.mesh.member.directory import Directory
from meshfold.mesh.member.enrolment import Enrolment
from meshfold.mesh.member.known_voters import KnownVoters
from meshfold.mesh.member.records import Records
from meshfold.mesh.member.route_claims import RouteClaims
from meshfold.mesh.member.this_node import ThisNode
from meshfold.security import (
    Budgets,
    Grant,
    GrantBook,
    Identity,
    PolicyKeeper,
)

__all__ = ("MeshTrust",)

#: Grants of another node that one heartbeat or query may show. The rest is ignored.
GRANTS_SHOWN_MAX: Final = 64


class MeshTrust:
    """The members and voters that a node has verified, their grants, and the policy in force. Parts call it `trust`.

    It begins with what the enrolment and the node's folder say. An own grant that does not hold is reported as a problem.
    """

    def __init__(self, me: ThisNode, enrolment: Enrolment, directory: Directory, records: Records) -> None:
        cluster = me.context.cluster
        self._me = me
        self._refusals = records.refusals
        self.directory = directory
        self.known_voters = KnownVoters(directory, enrolment.voters)
        self.known_voters.load(me.context)
        directory.pin(me.identity.raw)
        self.book = GrantBook(
            cluster,
            frozenset({enrolment.trust.grant_root}),
            clock=me.clock.physical,
            directory=directory.lookup,
            decided=records.refusals.on_decision,
        )
        self.budgets = Budgets()
        self.claims = RouteClaims(self.book, me.clock.mono_ns)
        self.policy = PolicyKeeper(
            cluster, lambda: self.known_voters.by_tag, me.store.restart_state.save_policy
        )
        #: by address: the mirrors from which events of other sites have entered that route of the graph. Their grants apply too
        self.mirrors: dict[str, tuple[Address, ...]] = {}
        for grant in enrolment.grants:
            try:
                self.book.add(grant, me.clock.now_ms())
            except FrameRejected as error:
                short = grant.hash.hex()[:12]
                records.problems.report(f"grant {short}", f"grant {short} does not hold: {error}")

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
        return identity.node_pub in self.book.policy.revoked

    def require_voter(self, member: Identity) -> None:
        """Return if the member is a voter, or a learner that the root key proposed as one.

        :raises GrantDenied: if it is not
        """
        if member.tag not in self.known_voters.replicas:
            raise GrantDenied(
                f"{member.name} is not a voter", principal=member.name, action="CONSENSUS_MEMBER", route=""
            )

    def require(self, action: Action, route: Route[Any]) -> None:
        """Return if this node may take an action on a route. A refusal is recorded.

        :raises GrantDenied: if it may not
        """
        try:
            self.book.require(self._me.identity.tag, action, route.addr)
        except MeshfoldError as error:
            self._refusals.denied_to_us(route.text, action.name or "", str(error))
            raise

    def add_grants(self, holder: Identity, grants: Iterable[bytes]) -> None:
        """Add the grants that another node shows. Invalid ones are rejected, and counted."""
        for raw in list(grants)[:GRANTS_SHOWN_MAX]:
            if self.book.has(holder.tag, raw):
                continue
            try:
                self.book.show(holder.tag, Grant.parse(raw), self._me.clock.now_ms())
            except FrameRejected as error:
                self._refusals.reject(error.reason, f"grant of {holder.name}")
