"""A grant store with small limits decides like a list of grants without a cache."""

from collections import Counter
from functools import cache
from itertools import product
from random import Random
from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import given, note, settings
from hypothesis import strategies as st

from meshfold_core.budget import Limit
from meshfold_core.errors import FrameRejected, GrantDenied, GrantExpired, GrantRevoked
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_core.ports.access import Decision, Reason
from meshfold_security import Authority, Capability, Grant, grant_store
from meshfold_security.caveat import Caveat, CaveatKind
from meshfold_security.grant import NO_END
from meshfold_security.grant_store import GrantStore, Policy
from meshfold_security.identity import SKEW_MS
from security.tests.parties import CLUSTER, NOW_MS, OTHER, SECRET, Mesh

pytestmark = pytest.mark.slow

LIMITS: dict[str, Any] = {"HOLDERS_MAX": 2, "GRANTS_EACH_MAX": 3, "DECISIONS_MAX": 6, "REFUSED_MAX": 2}
SIGNATURES_MAX = 5
ACTIONS = [Action.META_READ, Action.PAYLOAD_OPEN]
CAVEATS = Caveat(CaveatKind.EVENTS_PER_S, (9,)), Caveat(CaveatKind.SINCE_MS, (7,))
PERMISSIONS = [
    [Capability(Action.META_READ, OTHER.text), Capability(Action.PAYLOAD_OPEN, SECRET.text)],
    [Capability(Action.PAYLOAD_OPEN, SECRET.text, CAVEATS)],
]
ENDS_MS = [NOW_MS, NOW_MS + 1, NOW_MS + 2]
ERRORS = {Reason.NOT_GRANTED: GrantDenied, Reason.EXPIRED: GrantExpired, Reason.REVOKED: GrantRevoked}


@cache
def issue_grants() -> tuple[Mesh, list[tuple[Grant, str]]]:
    """Return direct, delegated and forged grants, each with the reason to reject it."""
    mesh = Mesh()
    everything = Capability(Action.META_READ | Action.PAYLOAD_OPEN | Action.DELEGATE, ">")
    issuer = mesh.authority.issue_grant(
        mesh.voter.keys.node_pub, [everything], not_after_ms=NO_END, depth_left=1
    )
    grants: list[tuple[Grant, str]] = []
    for party, permission in product((mesh.edge, mesh.hub, mesh.meta), PERMISSIONS):
        key = party.keys.node_pub
        for end_ms in ENDS_MS:
            grants.append((issuer.attenuate(mesh.voter.keys, key, permission, not_after_ms=end_ms), ""))
            grants.append((mesh.authority.issue_grant(key, permission, not_after_ms=end_ms), ""))
        # It has the hash of a valid grant, because only its first link is forged.
        leaf = grants[-2][0].leaf.raw
        grants.append((Grant.parse(issuer.raw[:-64] + leaf[-64:] + leaf), "sig"))
        grants.append((Authority.generate(CLUSTER).issue_grant(key, permission, not_after_ms=NOW_MS), "root"))
    return mesh, grants


class Model:
    def __init__(self, random: Random) -> None:
        self.random = random
        self.mesh, self.issued = issue_grants()
        self.now_ns = NOW_MS * 10**6
        self.mono_ns = 0
        self.audited: list[tuple[bytes, Action, Address, Decision]] = []
        self.held: dict[bytes, list[Grant]] = {}
        self.names = {self.mesh.edge.identity.tag: self.mesh.edge.identity}
        self.tag = self.mesh.edge.identity.tag
        self.crash_and_reopen()

    def now(self) -> tuple[int, int]:
        return self.now_ns, self.mono_ns

    @property
    def now_ms(self) -> int:
        return self.now_ns // 10**6

    @property
    def own(self) -> list[Grant]:
        return self.held.get(self.tag, [])

    def crash_and_reopen(self) -> None:
        """The store is only in memory. A node adds the grants from its folder again."""
        self.real = GrantStore(
            CLUSTER,
            self.mesh.roots,
            clock=self,
            directory=self.names.get,
            decided=lambda *call: self.audited.append(call),
        )
        self.held = {self.tag: self.own} if self.own else {}
        for grant in self.own:
            self.real.add(grant, NOW_MS)
        self.verifications = len(self.own)
        self.policy = Policy(0, frozenset())
        self.issuer_end_ms = 0
        self.rejected: list[Grant] = []
        self.signatures = Counter[bytes]()

    def state_of(self, grant: Grant) -> tuple[Reason, str]:
        is_delegated = len(grant.links) == 2
        for link in grant.links:
            if self.policy.revoked & {link.hash, link.issuer_pub, link.subject_pub}:
                return Reason.REVOKED, "is revoked" + " by its link 1 of 2" * (link is not grant.leaf)
        if is_delegated and self.now_ms - SKEW_MS > self.issuer_end_ms:
            return Reason.EXPIRED, "is expired by its link 1 of 2"
        if self.now_ms - SKEW_MS > grant.not_after_ms:
            return Reason.EXPIRED, "is expired"
        return Reason.ALLOWED, ""

    def having(self, reason: Reason) -> list[Grant]:
        return [grant for grant in self.own if self.state_of(grant)[0] is reason]

    def expect_add(self, grant: Grant, defect: str) -> str:
        if grant in self.own:
            return ""
        evicted: list[Grant] = []
        if len(self.own) == LIMITS["GRANTS_EACH_MAX"]:
            same = [other for other in self.own if other.capabilities == grant.capabilities]
            first = min([grant, *same], key=lambda other: other.not_after_ms)
            evicted = self.having(Reason.EXPIRED) or self.having(Reason.REVOKED) or [first]
        if grant in evicted or len({self.tag, *self.held}) > LIMITS["HOLDERS_MAX"]:
            return "limit"
        if grant in self.rejected:
            return defect
        self.verifications += defect != "root"
        if not defect and self.now_ms - SKEW_MS > grant.not_after_ms:
            return "time"
        if defect:
            self.rejected = [*self.rejected, grant][-LIMITS["REFUSED_MAX"] :]
        else:
            self.held[self.tag] = [other for other in [*self.own, grant] if other not in evicted]
        return defect

    def expect_show(self, grant: Grant, defect: str) -> str:
        if grant not in self.own and self.now_ms - SKEW_MS > grant.not_after_ms:
            return "time"
        if grant not in self.own + self.rejected:
            if self.signatures[self.tag] + len(grant.links) > SIGNATURES_MAX:
                return "limit"
            self.signatures[self.tag] += len(grant.links)
        return self.expect_add(grant, defect)

    def add(self) -> None:
        grant, defect = self.random.choice([pair for pair in self.issued if pair[0].tag == self.tag])
        is_shown = self.random.random() < 0.5
        is_new = grant not in self.own
        fingerprint = self.real.fingerprint()
        expected = (self.expect_show if is_shown else self.expect_add)(grant, defect)
        reason = ""
        try:
            if is_shown:
                self.real.show(self.tag, grant, self.now_ms)
            else:
                self.real.add(grant, self.now_ms)
        except FrameRejected as error:
            reason = error.reason
        assert reason == expected
        assert self.real.has(self.tag, grant.raw) == (not reason)
        assert (self.real.fingerprint() != fingerprint) == (is_new and not reason)
        with pytest.raises(FrameRejected, match="another node"):
            self.real.show(bytes(8), grant, self.now_ms)

    def revoke(self) -> None:
        links = [link for grant in self.own for link in grant.links]
        items = [item for link in links for item in (link.hash, link.hash, link.subject_pub, link.issuer_pub)]
        revoked = self.random.sample(items, self.random.randint(0, bool(items)))
        self.policy = Policy(self.policy.epoch + self.random.randint(0, 1), frozenset(revoked))
        self.real.set_policy(self.policy)
        with pytest.raises(FrameRejected):
            self.real.set_policy(Policy(self.policy.epoch - 1, frozenset()))

    def renew_issuer(self) -> None:
        self.issuer_end_ms = self.random.choice(ENDS_MS)
        self.real.set_issuer_expiries({self.mesh.voter.keys.node_pub: self.issuer_end_ms})

    def set_clock(self) -> None:
        self.now_ns = (NOW_MS + SKEW_MS + self.random.randrange(4)) * 10**6 - self.random.randrange(2)

    def change_node(self) -> None:
        self.tag = self.random.choice(self.issued)[0].tag
        self.mono_ns += 100 * 10**9
        self.signatures.clear()

    def check_decision(self, action: Action, address: Address) -> Decision:
        covering = {
            grant: capability
            for grant in self.own
            for capability in grant.capabilities
            if (capability.actions, capability.pattern) == (action, address.text)
        }
        valid = {grant.hash: grant for grant in self.having(Reason.ALLOWED) if grant in covering}
        self.audited.clear()
        cached = self.real._decisions.get((self.tag, action.value, address.text), (None,))[0]
        decision = self.real.decide(self.tag, action, address)
        is_repeated = decision.allowed and decision == cached
        assert self.audited == [(self.tag, action, address, decision)] * (not is_repeated)
        assert decision.reason is max(
            (self.state_of(grant)[0] for grant in covering), default=Reason.NOT_GRANTED
        )
        since = [7 if covering[grant].caveats else 0 for grant in valid.values()]
        assert self.real.opens_since(self.tag, action, address) == min(since, default=0)
        if valid:
            grant = valid[decision.grant]
            assert decision.limits == (((1, 9),) if covering[grant].caveats else ())
            assert (", link" in decision.because) == (len(grant.links) == 2)
            assert self.real.require(self.tag, action, address) is decision
        elif covering:
            is_cached = self.real.probe(self.tag, action, address) is decision
            assert is_cached == covering.keys().isdisjoint(self.having(Reason.EXPIRED))
            last = [grant for grant in self.having(decision.reason) if grant in covering][-1]
            assert decision.because == f"grant {last.hash.hex()[:12]} {self.state_of(last)[1]}"
        elif not cached:
            assert ("presented" in decision.because) == any(grant.tag == self.tag for grant in self.rejected)
        return decision

    def require(self) -> None:
        address = self.random.choice([SECRET, OTHER])
        decisions = [self.check_decision(action, address) for action in ACTIONS]
        is_allowed = any(decision.allowed for decision in decisions)
        self.audited.clear()
        assert self.real.allows_any(self.tag, ACTIONS, address) == is_allowed
        assert [call[1] for call in self.audited if not call[3].allowed] == ([] if is_allowed else ACTIONS)
        if not decisions[1].allowed:
            what = self.random.choice(["", "the queue"])
            name = "edge" if self.tag in self.names else self.tag.hex()
            with pytest.raises(
                GrantDenied, match=f"{name} may not PAYLOAD_OPEN {what or address.short}"
            ) as raised:
                self.real.require(self.tag, ACTIONS[1], address, what)
            assert raised.type is ERRORS[decisions[1].reason]

    def run(self) -> None:
        steps = [
            self.revoke,
            self.renew_issuer,
            self.set_clock,
            self.set_clock,
            self.change_node,
            self.require,
        ]
        for step in self.random.choices([*steps * 3, *[self.add] * 20, self.crash_and_reopen], k=150):
            note(step.__name__)
            step()
            self.real.check_invariants()
            self.check_decision(Action.PAYLOAD_OPEN, SECRET)
            assert self.real.holders() == list(self.held)
            assert self.real.grants_of(self.tag) == self.having(Reason.ALLOWED)
            assert self.real.standing_of(self.tag) == (
                self.policy.epoch,
                frozenset(grant.hash for grant in self.own),
            )
            assert self.real.verifications == self.verifications
            assert self.real.end_ms(self.issued[0][0].links[0]) == self.issuer_end_ms
        for number in range(LIMITS["DECISIONS_MAX"] + 1):
            assert not self.real.probe(number.to_bytes(8), Action.OWN, SECRET).allowed
            self.real.check_invariants()


@settings(max_examples=20)
@given(st.integers(0))
def test_a_grant_store_agrees_with_the_model(seed: int) -> None:
    issue_grants()
    checks = Limit("grant_signatures", "signatures", SIGNATURES_MAX, per_s=1)
    with patch.multiple(grant_store, CHECKS=checks, **LIMITS):
        Model(Random(seed)).run()
