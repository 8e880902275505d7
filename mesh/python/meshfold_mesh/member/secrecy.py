"""Decides with which secrecy a node writes and accepts the frames of a route.

A secrecy below `sealed` applies only if the node declares it and the signed policy allows it. Otherwise the
node encrypts and signs its frames, which every reader accepts, and rejects weaker ones.
"""

from typing import Any, Final

from meshfold_core.model.route import Route, Secrecy
from meshfold_mesh.member.known_voters import KnownVoters
from meshfold_mesh.rules.secrecy import missing_secrecy_rule
from meshfold_security import Header, PolicyTracker
from meshfold_security.capacity import MESH_ROUTES_MAX
from meshfold_security.secrecy_rules import IN_FORCE, SecrecyRule, allowed_until

__all__ = ("SecrecyPolicy",)

#: The maximum number of cached decisions.
DECISIONS_MAX: Final = MESH_ROUTES_MAX


class SecrecyPolicy:
    """The rules for secrecy, as far as this node knows the policy."""

    def __init__(self, node: str, policy: PolicyTracker, voters: KnownVoters) -> None:
        self._node = node
        self._policy = policy
        self._voters = voters
        self._rules: tuple[SecrecyRule, ...] = ()
        self._until: dict[tuple[str, str], int] = {}

    @property
    def policy_epoch(self) -> int:
        """The epoch of the policy whose rules apply."""
        return self._policy.record.policy_epoch

    def _allowed_until(self, secrecy: Secrecy, route: Route[Any]) -> int:
        if not self._voters.voters:
            # A mesh without voters has no policy.
            return IN_FORCE
        rules = self._policy.record.secrecy
        if rules is not self._rules or len(self._until) >= DECISIONS_MAX:
            self._until = {}
            self._rules = rules
        decisions = self._until
        key = secrecy, route.address
        if key not in decisions:
            decisions[key] = allowed_until(rules, secrecy, route.addr)
        return decisions[key]

    def allows(self, route: Route[Any]) -> bool:
        """Return whether the policy allows the secrecy with which a route is declared."""
        return route.secrecy == "sealed" or self._allowed_until(route.secrecy, route) == IN_FORCE

    def of(self, route: Route[Any]) -> Secrecy:
        """Return the secrecy of the frames that this node writes now. No live frame may be weaker."""
        return route.secrecy if self.allows(route) else "sealed"

    def of_stored(self, route: Route[Any], header: Header) -> Secrecy:
        """Return the weakest secrecy that a stored frame may have.

        Plaintext from before the removal of its rule is accepted whatever the reader declares, because the
        removal forces the route to be declared as `sealed`.
        """
        until_epoch = self._allowed_until("none", route)
        if until_epoch == IN_FORCE:
            return route.secrecy
        return "none" if header.policy_epoch < until_epoch else "sealed"

    def require(self, route: Route[Any]) -> None:
        """Check that `allows` is true, unless the policy may be outdated because no voter has confirmed it.

        :raises GrantDenied: if it is not. The error has the rule to add
        """
        if self._policy.was_confirmed and not self.allows(route):
            raise missing_secrecy_rule(self._node, route.addr, route.secrecy)
