"""Decides when this node may encrypt and sign a frame of a live or durable route."""

from typing import Any

from meshfold_core.errors import KeyMissing
from meshfold_core.model.route import Route
from meshfold_mesh.member.grace import check_grace
from meshfold_mesh.member.policy_sync import PolicySync
from meshfold_mesh.member.secrecy import SecrecyPolicy
from meshfold_security import Keyring

__all__ = ("SealingRule",)


class SealingRule:
    """Allows a frame if a voter has confirmed the policy recently enough and the epoch's keys are
    available.
    """

    def __init__(self, keyring: Keyring, policy_sync: PolicySync, secrecy: SecrecyPolicy) -> None:
        self._secrecy = secrecy
        self._keyring = keyring
        self.policy_sync = policy_sync
        #: the grace periods of routes that have their own, by address
        self._grace_ms: dict[str, int] = {}
        #: For each shared address: the keyring revision and the time range for which its keys were found.
        self._keyed: dict[str, tuple[int, int, int]] = {}

    def limit_grace(self, route: Route[Any], seconds: float) -> None:
        """Limit how long a route is sent without contact with a voter.

        It raises the errors of `check_grace`.
        """
        self._grace_ms[route.address] = check_grace(seconds)

    def has_own_grace(self) -> bool:
        """Return whether a route has a grace period of its own."""
        return bool(self._grace_ms)

    def invalidate_keys(self, route: Route[Any]) -> None:
        """Invalidate the cached key lookup of a route, because it is shared again."""
        self._keyed.pop(route.address, None)

    def is_shreddable(self, route: Route[Any]) -> bool:
        """Return whether a route has keys outside the tree."""
        return self._keyring.epochs.outside(route.addr.tokens)

    def in_grace(self, route: Route[Any]) -> bool:
        """Return whether a voter confirmed the policy within the grace periods of both the mesh and the
        route.
        """
        return self.policy_sync.may_send(self._grace_ms.get(route.address))

    def may_seal(self, route: Route[Any], at_ms: int) -> bool:
        """Return whether the policy is recent enough and the keys for the epoch at `at_ms` are available."""
        if not self.in_grace(route):
            return False
        if self._secrecy.of(route) == "none":
            return True
        keyring = self._keyring
        revision, from_ms, until_ms = self._keyed.get(route.addr.text, (-1, 0, 0))
        if revision == keyring.revision and from_ms <= at_ms < until_ms:
            return True
        try:
            for key_class in ("m", "d"):
                keyring.key_for(key_class, route.addr, at_ms)
        except KeyMissing:
            self.policy_sync.request_keys()
            return False
        self._keyed[route.addr.text] = keyring.revision, *keyring.epochs.span(route.addr.tokens, at_ms)[1:]
        return True
