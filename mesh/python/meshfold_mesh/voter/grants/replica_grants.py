"""Copies to a replica those grants of its member that do not come from the rules.

An example is the grant from the member's invitation. Grants from the rules need no copy, because the rules
match a replica by its member's name. A grant that another node has delegated is not copied, because the copy
would outlive the grant that it was derived from.
"""

from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.state.credential_renewal import is_revoked, logged_grants
from meshfold_mesh.voter.state.renewal_policy import RenewalPolicy, logged_renewal_policy
from meshfold_security import Grant, Identity

__all__ = ("ReplicaGrants",)


class ReplicaGrants:
    """Compares the grants in the control log, as far as this voter has applied it."""

    def __init__(self, clock: HybridClock, control: Control) -> None:
        self._clock = clock
        self._control = control

    def _standing(self, node: Identity) -> list[Grant]:
        revoked = self._control.policy_store.record.revoked
        grants = logged_grants(self._control.log, node.node_pub)
        return [grant for grant in grants if not is_revoked(grant, revoked)]

    def _is_copy(self, copy: Grant, grant: Grant, renewal_policy: RenewalPolicy | None) -> bool:
        """A copy with a renewal policy is renewed independently. One without expires with its original."""
        return (
            copy.capabilities == grant.capabilities
            and logged_renewal_policy(self._control.log, copy) == renewal_policy
            and (renewal_policy is not None or copy.not_after_ms == grant.not_after_ms)
        )

    def uncopied(self, replica: Identity) -> dict[Grant, RenewalPolicy | None]:
        """Return the valid grants of its member that a replica lacks, with their renewal policy.

        Any other node lacks none.
        """
        control = self._control
        member = control.members.member_for(replica)
        if member.tag == replica.tag or control.members.is_retired(replica.node_pub):
            return {}
        now_ms = self._clock.now_ms()
        held = self._standing(replica)
        lacking: dict[Grant, RenewalPolicy | None] = {}
        for grant in self._standing(member):
            renewal_policy = control.renewal.renewal_policy_of(grant, member)
            is_own = len(grant.links) == 2 and not (renewal_policy is not None and renewal_policy.by_rules)
            is_copied = any(self._is_copy(copy, grant, renewal_policy) for copy in held)
            if is_own and now_ms < grant.not_after_ms and not is_copied:
                lacking[grant] = renewal_policy
        return lacking

    def copy(self, grant: Grant, replica: Identity) -> Grant:
        """Sign a grant of a member for its replica."""
        return self._control.authority.issuer.issue_grant(
            replica.node_pub,
            grant.capabilities,
            not_before_ms=grant.not_before_ms,
            not_after_ms=grant.not_after_ms,
            policy_epoch=grant.policy_epoch,
            depth_left=grant.leaf.depth_left,
        )

    def in_family(self, grant: Grant) -> list[Grant]:
        """Return the copies of a grant that the other nodes in its holder's family have.

        They are revoked together.
        """
        members = self._control.members
        holder = members.by_tag(grant.tag)
        if holder is None:
            return []
        member = members.member_for(holder)
        renewal_policy = self._control.renewal.renewal_policy_of(grant, holder)
        return [
            other
            for node in (member, *members.replicas_of(member))
            for other in (self._standing(node) if node.tag != holder.tag else ())
            if self._is_copy(other, grant, renewal_policy)
        ]
