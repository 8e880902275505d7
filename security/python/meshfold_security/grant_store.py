"""The grants that a node knows, and the access decisions that follow from them.

Invariants:

- Access is denied unless a grant allows it.
- A grant is stored only after it has been verified.
- The policy epoch never decreases.
- A grant from an issuer is valid only during that issuer's validity period.
- A cached decision is always the one that would be computed now. The cache is cleared when a grant, the
  policy or an issuer's expiry changes, and each entry expires with its grant.
"""

import hashlib
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Final

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.budget import Budget, Limit
from meshfold_core.errors import FrameRejected, GrantDenied, GrantExpired, GrantRevoked
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_core.ports.access import Decision, Reason
from meshfold_core.ports.clock import Clock
from meshfold_core.ports.invariants import register_invariants
from meshfold_security.capability import Capability, matches
from meshfold_security.capacity import MESH_MEMBERS_MAX, MESH_ROUTES_MAX
from meshfold_security.caveat import CaveatKind
from meshfold_security.grant import NO_END, Grant, Link
from meshfold_security.identity import SKEW_MS, Identity

__all__ = ("GrantStore", "Policy")

HOLDERS_MAX: Final = MESH_MEMBERS_MAX
GRANTS_EACH_MAX: Final = 64
DECISIONS_MAX: Final = 2 * MESH_ROUTES_MAX
#: How many invalid grants are remembered, so that they are rejected again without checking signatures.
REFUSED_MAX: Final = 4096
#: How many signatures of new grants are checked for one node: in a burst, and per second after that.
CHECKS: Final = Limit("grant_signatures", "signatures", 512, per_s=4)
#: Reasons that make a grant permanently invalid. The reason `time` is not among them.
_PERMANENT_REASONS: Final = frozenset(("sig", "attenuation", "depth", "delegate", "cluster", "root", "key"))
_NEVER_NS: Final = 2**63
#: The error to raise for each reason of a denial.
_DENIALS: Final = {
    Reason.NOT_GRANTED: GrantDenied,
    Reason.EXPIRED: GrantExpired,
    Reason.REVOKED: GrantRevoked,
}
#: Called for each new decision, and for each denial: (principal, action, address, decision).
Decided = Callable[[bytes, Action, Address, Decision], None]
#: Returns the advice for a denial. It receives the node's name, the action, the address,
#: and the address's display name.
Advice = Callable[[str, Action, str, str], str]


def _issue_a_grant(node: str, action: Action, address: str, what: str) -> str:
    return f"to allow it, run: meshfold grant issue {node} {what} --action {action.name}"


@dataclass(frozen=True)
class Policy:
    """The revocations that are in force: hashes of links, and public keys. The epoch only rises."""

    epoch: int
    revoked: frozenset[bytes]


class GrantStore:
    """Stores verified grants by holder, and decides whether an action is allowed.

    Implements `AccessDecider`.
    """

    def __init__(
        self,
        cluster: bytes,
        roots: frozenset[bytes],
        *,
        clock: Clock,
        directory: Callable[[bytes], Identity | None] = lambda tag: None,
        decided: Decided | None = None,
        advice: Advice = _issue_a_grant,
    ) -> None:
        self._advice = advice
        self.cluster = cluster
        self.roots = roots
        #: the wall clock; `wall_ns` is faster where it exists,
        #: which matters because every decision reads the clock
        self._wall_ns: Callable[[], int] = getattr(clock, "wall_ns", None) or (lambda: clock.now()[0])
        self._checks = Budget(CHECKS, lambda: clock.now()[1])
        self._directory = directory
        self._decided = decided
        self._grants: dict[bytes, dict[bytes, Grant]] = {}
        self._decisions: dict[tuple[bytes, int, str], tuple[Decision, int]] = {}
        self._refused: BoundedDict[bytes, tuple[bytes, FrameRejected]] = BoundedDict(REFUSED_MAX)
        self.policy = Policy(0, frozenset())
        self._issuer_expiries: Mapping[bytes, int] = {}
        #: how many grants had their signatures checked
        self.verifications = 0
        register_invariants(self)

    def check_invariants(self) -> None:
        """Assert the limits, and that no cached permission outlasts its grant."""
        assert len(self._grants) <= HOLDERS_MAX, "too many holders"
        assert len(self._decisions) <= DECISIONS_MAX, "too many cached decisions"
        for tag, held in self._grants.items():
            assert 0 < len(held) <= GRANTS_EACH_MAX, f"a holder has {len(held)} grants"
            assert all(grant.tag == tag for grant in held.values()), "a node has the grant of another"
        for (tag, _, address), (decision, until_ns) in self._decisions.items():
            if decision.allowed:
                grant = self._grants.get(tag, {}).get(decision.grant)
                assert grant is not None, f"a removed grant allows {address}"
                for link in grant.links:
                    items = link.hash, link.subject_pub, link.issuer_pub
                    assert self.policy.revoked.isdisjoint(items), f"a revoked grant allows {address}"
                    end_ns = (self.end_ms(link) + SKEW_MS + 1) * 1_000_000
                    assert until_ns <= end_ns, f"the permission for {address} outlasts its grant"

    def add(self, grant: Grant, now_ms: int) -> None:
        """Verify a grant and store it.

        If the holder is at its limit, the grant replaces one that allows the same and expires earlier.

        :param now_ms: the current time, in ms since 1970
        :raises FrameRejected: if the grant is invalid, or with reason `limit` if there are too many grants
        """
        held = self._grants.get(grant.tag)
        if held is not None and grant.hash in held and held[grant.hash].raw == grant.raw:
            return
        # Check the limits first, because checking signatures is expensive.
        if held is None and len(self._grants) >= HOLDERS_MAX:
            raise FrameRejected("limit", f"more than {HOLDERS_MAX} nodes with grants")
        replaced: list[bytes] = []
        if held is not None and len(held) >= GRANTS_EACH_MAX:
            replaced = self._evictable(held) or [_superseded_by(grant, held.values()).hash]
        self._verify(grant, now_ms)
        held = self._grants.setdefault(grant.tag, {})
        for grant_hash in replaced:
            del held[grant_hash]
        held[grant.hash] = grant
        self._decisions.clear()

    def has(self, holder: bytes, raw: bytes) -> bool:
        """Return whether this record of a grant is stored for a node, so that it need not be parsed again."""
        return any(grant.raw == raw for grant in self._grants.get(holder, {}).values())

    def show(self, holder: bytes, grant: Grant, now_ms: int) -> None:
        """Verify and store a grant that a node presents as its own.

        :param holder: the tag of that node
        :raises FrameRejected: in the same cases as `add`. Also with reason `grant` if the grant belongs to
            another node, and with reason `limit` if the node has presented too many new grants recently
        """
        if grant.tag != holder:
            raise FrameRejected("grant", "the grant belongs to another node")
        held = self._grants.get(holder, {}).get(grant.hash)
        if held is not None and held.raw == grant.raw:
            return
        if now_ms > grant.not_after_ms + SKEW_MS:
            raise FrameRejected("time", "the grant has expired")
        is_new = hashlib.sha256(grant.raw).digest() not in self._refused
        if is_new and not self._checks.try_charge(holder.hex(), len(grant.links)):
            raise FrameRejected("limit", "the node has presented too many new grants")
        self.add(grant, now_ms)

    def _verify(self, grant: Grant, now_ms: int) -> None:
        name = hashlib.sha256(grant.raw).digest()
        known = self._refused.get(name)
        if known is not None:
            raise FrameRejected(known[1].reason, known[1].detail)
        if grant.links[0].issuer_pub in self.roots:
            self.verifications += 1
        try:
            grant.verify(cluster=self.cluster, roots=self.roots, now_ms=now_ms)
        except FrameRejected as error:
            if error.reason in _PERMANENT_REASONS:
                self._refused[name] = grant.tag, error
            raise

    def _evictable(self, held: dict[bytes, Grant]) -> list[bytes]:
        """Return the hashes of the expired grants, or of the revoked ones if none has expired.

        Revoked grants are kept longer to explain rejections.
        """
        faults = {key: fault[0] for key, grant in held.items() if (fault := self._fault(grant)) is not None}
        least = min(faults.values(), default=None)
        return [key for key, reason in faults.items() if reason is least]

    def set_policy(self, policy: Policy) -> None:
        """Apply a newer policy.

        :raises FrameRejected: with reason `policy` if it is older than the current one
        """
        if policy.epoch < self.policy.epoch:
            raise FrameRejected(
                "policy", f"policy epoch {policy.epoch} is older than the current epoch {self.policy.epoch}"
            )
        self.policy = policy
        self._decisions.clear()

    def replace_root(self, grant_root: bytes) -> None:
        """Trust only a new root key. Forget all grants and the policy, which a thief may have signed."""
        self.roots = frozenset({grant_root})
        self.policy = Policy(0, frozenset())
        self._grants.clear()
        self._refused.clear()
        self._decisions.clear()

    def set_issuer_expiries(self, ends_ms: Mapping[bytes, int]) -> None:
        """Set when each issuer expires, in ms since 1970, by the public key that signs its grants."""
        self._issuer_expiries = ends_ms
        self._decisions.clear()

    def end_ms(self, link: Link) -> int:
        """Return when a link expires, in ms since 1970.

        A delegation expires with its issuer. The result is 0 if that issuer is unknown.
        """
        return (
            self._issuer_expiries.get(link.subject_pub, 0)
            if link.not_after_ms == NO_END
            else link.not_after_ms
        )

    def holders(self) -> list[bytes]:
        """Return the tags of all nodes that have grants here."""
        return list(self._grants)

    def standing_of(self, tag: bytes) -> tuple[int, frozenset[bytes]]:
        """Return a value that changes whenever decisions about this node may change, except by expiry."""
        return self.policy.epoch, frozenset(self._grants.get(tag, ()))

    def grants_of(self, tag: bytes) -> list[Grant]:
        """Return the grants of a node that are valid now."""
        return [grant for grant in self._grants.get(tag, {}).values() if self._fault(grant) is None]

    def _fault(self, grant: Grant) -> tuple[Reason, str] | None:
        """Return why a verified grant is not valid now, as a reason and as text; None if it is valid."""
        revoked = self.policy.revoked
        for number, link in enumerate(grant.links, 1):
            if link.hash in revoked or link.subject_pub in revoked or link.issuer_pub in revoked:
                where = "" if number == len(grant.links) else f" by its link {number} of {len(grant.links)}"
                return Reason.REVOKED, f"revoked{where}"
        now_ms = self._wall_ns() // 1_000_000
        for number, link in enumerate(grant.links, 1):
            if now_ms > self.end_ms(link) + SKEW_MS:
                where = "" if number == len(grant.links) else f" by its link {number} of {len(grant.links)}"
                return Reason.EXPIRED, f"expired{where}"
        return None

    def decide(self, principal: bytes, action: Action, address: Address) -> Decision:
        """Return whether a node may perform an action on an address now, and the grant that decides it.

        :param principal: the tag of the node
        """
        decision = self.probe(principal, action, address)
        if self._decided is not None and not decision.allowed:
            self._decided(principal, action, address, decision)
        return decision

    def probe(self, principal: bytes, action: Action, address: Address) -> Decision:
        """Like `decide`, but for an action that the node has not attempted, so a denial is not audited."""
        key = principal, action._value_, address.text
        hit = self._decisions.get(key)
        if hit is not None and self._wall_ns() < hit[1]:
            return hit[0]
        decision = self._decide(principal, action, address)
        if self._decided is not None and decision[0].allowed:
            self._decided(principal, action, address, decision[0])
        if len(self._decisions) >= DECISIONS_MAX:
            self._decisions.clear()
        self._decisions[key] = decision
        return decision[0]

    def allows_any(self, principal: bytes, actions: Collection[Action], address: Address) -> bool:
        """Return whether a node may perform at least one of the actions.

        Denials are audited only if it may perform none of them.
        """
        return any(self.probe(principal, action, address).allowed for action in actions) or any(
            self.decide(principal, action, address).allowed for action in actions
        )

    def _decide(self, principal: bytes, action: Action, address: Address) -> tuple[Decision, int]:
        """Return a decision, and until when it can be cached, in ns since 1970."""
        denied = Decision(Reason.NOT_GRANTED, "")
        has_expired = False
        for grant in self._grants.get(principal, {}).values():
            name = f"grant {grant.hash.hex()[:12]}"
            for capability in grant.capabilities:
                if not capability.actions & action or not matches(capability.pattern, address):
                    continue
                fault = self._fault(grant)
                if fault is None:
                    place = f", link {len(grant.links)} of {len(grant.links)}" if len(grant.links) > 1 else ""
                    because = f"{name}{place} allows {capability.pattern}"
                    until_ms = min(map(self.end_ms, grant.links)) + SKEW_MS
                    return (
                        Decision(Reason.ALLOWED, because, grant.hash, _limits(capability)),
                        (until_ms + 1) * 1_000_000,
                    )
                has_expired |= fault[0] is Reason.EXPIRED
                if fault[0] >= denied.reason:
                    denied = Decision(fault[0], f"{name} is {fault[1]}")
        if denied.because:
            # Do not cache that a grant has expired: the clock may have been ahead, and may be corrected.
            return denied, 0 if has_expired else _NEVER_NS
        for tag, error in self._refused.values():
            if tag == principal:
                because = f"the grant that it presented is not valid ({error.reason}: {error.detail})"
                return Decision(Reason.NOT_GRANTED, because), _NEVER_NS
        because = f"no grant with {action.name} covers {address.text}"
        return Decision(Reason.NOT_GRANTED, because), _NEVER_NS

    def require(self, principal: bytes, action: Action, address: Address, what: str = "") -> Decision:
        """Return the decision if the action is allowed, and raise an error otherwise.

        :param principal: the tag of the node
        :param what: the name of the address in messages, if it is not a route
        :raises GrantDenied: if no grant allows the action.
            The message names the node, the action, the route, and how to allow it
        :raises GrantExpired: if the grant that allowed the action has expired
        :raises GrantRevoked: if the grant that allowed the action was revoked
        """
        decision = self.decide(principal, action, address)
        if decision.allowed:
            return decision
        identity = self._directory(principal)
        name = identity.name if identity is not None else principal.hex()
        what = what or address.short
        raise _DENIALS[decision.reason](
            f"{name} may not {action.name} {what}: {decision.because}",
            fix=self._advice(name, action, address.pattern, what),
            principal=name,
            action=action.name,
            route=what,
            because=decision.because,
        )

    def opens_since(self, principal: bytes, action: Action, address: Address) -> int:
        """Return the publication time of the oldest event on which the node may perform the action.

        The result is in ms since 1970; 0 means that all events are allowed.
        With several grants, the earliest time counts.
        """
        times = [
            next((caveat.limit for caveat in capability.caveats if caveat.kind is CaveatKind.SINCE_MS), 0)
            for grant in self.grants_of(principal)
            for capability in grant.capabilities
            if capability.actions & action and matches(capability.pattern, address)
        ]
        return min(times, default=0)

    def fingerprint(self) -> bytes:
        """Return a digest of the grants and the policy. A rejected grant or policy does not change it."""
        held = sorted(key for grants in self._grants.values() for key in grants)
        state = repr((held, self.policy.epoch, sorted(self.policy.revoked)))
        return hashlib.sha256(state.encode()).digest()


def _superseded_by(grant: Grant, held: Collection[Grant]) -> Grant:
    """Return the earliest-expiring grant that allows the same as `grant` and expires before it.

    :raises FrameRejected: with reason `limit` if there is none
    """
    outlasted = [
        other
        for other in held
        if other.capabilities == grant.capabilities and other.not_after_ms < grant.not_after_ms
    ]
    if not outlasted:
        raise FrameRejected("limit", f"more than {GRANTS_EACH_MAX} grants of one node")
    return min(outlasted, key=lambda other: other.not_after_ms)


def _limits(capability: Capability) -> tuple[tuple[int, int], ...]:
    return tuple(
        (int(caveat.kind), caveat.limit)
        for caveat in capability.caveats
        if caveat.kind is not CaveatKind.SINCE_MS
    )
