"""Renews a member's expiring credentials: its login, its identity and its grants.

The leading voter signs them with its own issuer, and only extends their validity. A grant is renewed as far
as its renewal policy allows, and a revoked grant is never renewed.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from operator import attrgetter
from pathlib import Path
from typing import Final

from meshfold_consensus.key_value_store import Index
from meshfold_consensus.raft_log import RaftLog
from meshfold_core.errors import FrameRejected
from meshfold_core.model.address import escape_token
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.enrolment import AuthorityFolder, capabilities_for
from meshfold_mesh.member.enrolment.local_enrolment import (
    GRANT_MS,
    IDENTITY_MS,
    OPERATOR,
    extension_ms,
    narrow_login,
    sign_login,
)
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.subjects import Subjects
from meshfold_mesh.voter.state.parsing import parse_all
from meshfold_mesh.voter.state.renewal_policy import FOR_EVER, RENEWABLE, RenewalPolicy, logged_renewal_policy
from meshfold_mesh.voter.state.rules_log import RulesLog
from meshfold_security import Grant, Identity

__all__ = (
    "GRANTS",
    "GRANT_INDEX",
    "RENEW_BEFORE_MS",
    "CredentialRenewal",
    "RenewalResult",
    "grants_with",
    "is_default",
    "is_revoked",
    "logged_grants",
    "renew_grants",
)

#: Prefix of the log keys of all grants, before the hash of the grant.
GRANTS: Final = "grant/"
#: A renewable grant is renewed when its holder requests keys within this time before it expires, or
#: afterwards.
RENEW_BEFORE_MS: Final = GRANT_MS // 3


@dataclass(frozen=True, slots=True)
class RenewalResult:
    """What was renewed. A field is empty if nothing was due."""

    login: str = ""
    identity: bytes = b""
    #: a narrow login, which only permits requesting a new one
    narrow: str = ""
    grants: Mapping[Grant, RenewalPolicy] = field(default_factory=dict[Grant, RenewalPolicy])


@lru_cache(maxsize=1024)
def logged_grant(raw: bytes) -> Grant:
    """Parse a grant from the control log.

    The result is cached, because each key query reads every grant that its sender ever had.
    """
    return Grant.parse(raw)


#: The grants by each item that a policy can revoke them with: the hashes and the keys of their links.
GRANT_INDEX: Final = Index(
    GRANTS,
    lambda _, raw: (
        item for link in logged_grant(raw).links for item in (link.hash, link.subject_pub, link.issuer_pub)
    ),
)


def logged_grants(log: RaftLog, node_pub: bytes) -> list[Grant]:
    """Return all grants of a node in this voter's applied log, including expired and revoked ones.

    They are in the order in which they were written.
    """
    records = sorted(log.state.find(GRANT_INDEX, node_pub).values(), key=attrgetter("version"))
    return [grant for saved in records if (grant := logged_grant(saved.value)).subject_pub == node_pub]


async def grants_with(log: RaftLog, items: Iterable[bytes]) -> list[Grant]:
    """Return the grants in this voter's applied log that have a link with any of these hashes or keys."""
    return await parse_all(logged_grant, log.state.find(GRANT_INDEX, *items))


def is_revoked(grant: Grant, revoked: frozenset[bytes]) -> bool:
    """Whether a link of the grant, or the key of one of its holders, is revoked."""
    return any(link.hash in revoked or link.subject_pub in revoked for link in grant.links)


def is_default(grant: Grant, member: Identity, *, is_open: bool) -> bool:
    """Return whether an issuer gave this grant to the member because of its name.

    Such a grant is renewable without a marker, as long as it is valid.
    """
    return (
        grant.tag == member.tag
        and len(grant.links) == 2
        and grant.capabilities
        == capabilities_for(member.name, is_open=is_open, operator=member.name == OPERATOR)
    )


class CredentialRenewal:
    """Renews credentials on one voter."""

    def __init__(
        self,
        *,
        context: Context,
        clock: HybridClock,
        trust: MeshTrust,
        subjects: Subjects,
        log: RaftLog,
        authority: AuthorityFolder,
        rules: RulesLog,
    ) -> None:
        log.state.add_index(GRANT_INDEX)
        self._rules = rules
        #: grants that are signed, and not yet in the log
        self.being_written: dict[Grant, RenewalPolicy] = {}
        self._context = context
        self._clock = clock
        self._trust = trust
        self._subjects = subjects
        self._log = log
        self._authority = authority

    def renewable(self, node_pub: bytes) -> list[Grant]:
        """Return a node's unrevoked grants that have a renewal policy, from this voter's applied log.

        Expired grants are included, so that a node that was offline for longer than their lifetime receives
        them again.
        """
        revoked = self._trust.book.policy.revoked
        return [
            grant
            for grant in logged_grants(self._log, node_pub)
            if RENEWABLE + grant.hash.hex() in self._log.state.values and not is_revoked(grant, revoked)
        ]

    def renewal_policy_of(self, grant: Grant, member: Identity) -> RenewalPolicy | None:
        """Return the renewal policy of a member's grant, or None if the grant simply expires."""
        renewal_policy = logged_renewal_policy(self._log, grant)
        if renewal_policy is None and (
            is_default(grant, member, is_open=self._rules.is_open)
            or grant.hash.hex() in _local_grant(self._context.state_dir / "nodes", member)
        ):
            return FOR_EVER
        return renewal_policy

    def is_renewable(self, grant: Grant, member: Identity) -> bool:
        """Return whether a member that requests keys shortly before this grant expires gets a new one."""
        renewal_policy = self.renewal_policy_of(grant, member)
        return renewal_policy is not None and renewal_policy.lasts_beyond(grant.not_after_ms)

    def generations(self, grant: Grant, holder: Identity | None) -> list[Grant]:
        """Return a grant with its predecessors and successors, as far as the log has them."""

        def renewal_policy_of(other: Grant) -> RenewalPolicy | None:
            return (
                logged_renewal_policy(self._log, other)
                if holder is None
                else self.renewal_policy_of(other, holder)
            )

        renewal_policy = renewal_policy_of(grant)
        if renewal_policy is None:
            return [grant]
        logged = logged_grants(self._log, grant.subject_pub)
        return [
            other
            for other in logged
            if other.capabilities == grant.capabilities and renewal_policy_of(other) == renewal_policy
        ]

    def renew(self, member: Identity, valid: list[Grant], grace_ms: int, *, login: bool) -> RenewalResult:
        """Renew what a member needs.

        :param valid: its grants that are neither revoked nor expired
        :param login: whether it needs a login, too
        """
        authority = self._authority
        known = self._trust.known_voters
        now_ms = self._clock.now_ms()
        identity = b""
        subjects = self._subjects
        voters = known.replica_records()
        if (member.due(now_ms) or not known.has_issuer(member.issuer_pub)) and not self._trust.is_retired(
            member
        ):
            member = _renew_identity(authority, member, now_ms)
            identity = member.raw
        grants = self._renew_grants(member, valid, now_ms, grace_ms) | self.missing_by_rules(member, grace_ms)
        jwt = (
            sign_login(authority, member, [*valid, *grants], subjects, voters, now_ms, grace_ms)
            if login
            else ""
        )
        narrow = narrow_login(authority, member) if login else ""
        return RenewalResult(jwt, identity, narrow, grants)

    def missing_by_rules(self, member: Identity, grace_ms: int) -> dict[Grant, RenewalPolicy]:
        """Sign the grants that the rules give a member, and of which it has no generation yet."""
        now_ms = self._clock.now_ms()
        wanted = self._rules.current.grants_of(member.name, now_ms)
        if not wanted or self._trust.is_retired(member):
            return {}
        held = {
            (grant.capabilities, logged_renewal_policy(self._log, grant))
            for grant in self.renewable(member.node_pub)
        }
        held.update(
            (grant.capabilities, renewal_policy)
            for grant, renewal_policy in self.being_written.items()
            if grant.tag == member.tag
        )
        fresh: dict[Grant, RenewalPolicy] = {}
        for capabilities, until_ms in wanted:
            renewal_policy = RenewalPolicy(by_rules=True, until_ms=until_ms)
            if (capabilities, renewal_policy) not in held:
                end_ms = renewal_policy.cap(now_ms + extension_ms(grace_ms) + GRANT_MS)
                grant = self._authority.issuer.issue_grant(member.node_pub, capabilities, not_after_ms=end_ms)
                if grant.not_after_ms > now_ms:
                    fresh[grant] = renewal_policy
        return fresh

    def _renew_grants(
        self, member: Identity, valid: list[Grant], now_ms: int, grace_ms: int
    ) -> dict[Grant, RenewalPolicy]:
        held = [*valid, *self.renewable(member.node_pub)]
        by_renewal_policy: dict[RenewalPolicy, list[Grant]] = {}
        for grant in held:
            renewal_policy = self.renewal_policy_of(grant, member)
            if renewal_policy is not None and (
                not renewal_policy.by_rules or self._rules.gives(member.name, grant, renewal_policy, now_ms)
            ):
                by_renewal_policy.setdefault(renewal_policy, []).append(grant)
        return {
            grant: renewal_policy
            for renewal_policy, renewable in by_renewal_policy.items()
            for grant in renew_grants(
                self._authority, member, held, renewable, now_ms, grace_ms, renewal_policy
            )
        }


def _renew_identity(authority: AuthorityFolder, identity: Identity, now_ms: int) -> Identity:
    """Sign the same identity for a new validity period."""
    return authority.issuer.issue_identity(
        node_pub=identity.node_pub,
        wrap_pub=Identity.parse(identity.raw).wrap_pub,
        channel_pub=Identity.parse(identity.raw).channel_pub,
        login_pub=identity.login_pub,
        name=identity.name,
        roles=identity.roles,
        # This orders the records of a node, and the clock of the last issuer may have been ahead.
        not_before_ms=max(now_ms, identity.not_before_ms + 1),
        not_after_ms=now_ms + IDENTITY_MS,
    )


def renew_grants(
    authority: AuthorityFolder,
    identity: Identity,
    held: Iterable[Grant],
    renewable: Iterable[Grant],
    now_ms: int,
    grace_ms: int = 0,
    renewal_policy: RenewalPolicy = FOR_EVER,
) -> list[Grant]:
    """Issue new grants for the renewable ones that have less than a third of their lifetime left.

    Among grants with the same capabilities, only the one that expires last counts. They get one new grant, or
    none if that would not expire later.

    :param held: the node's grants that are not revoked and, unless they are renewable, not expired
    :param renewable: the subset of `held` that has this `renewal_policy`
    :param grace_ms: the grace period, which the grants must outlast
    """
    after_grace_ms = now_ms + extension_ms(grace_ms)
    until_ms = renewal_policy.cap(after_grace_ms + GRANT_MS)
    by_end = attrgetter("not_after_ms")
    last_end_ms = {grant.capabilities: grant.not_after_ms for grant in sorted(held, key=by_end)}
    newest = {grant.capabilities: grant for grant in sorted(renewable, key=by_end)}
    fresh: list[Grant] = []
    for capabilities, grant in newest.items():
        end_ms = last_end_ms[capabilities]
        if end_ms - after_grace_ms < RENEW_BEFORE_MS and until_ms > max(end_ms, now_ms):
            fresh.append(
                authority.issuer.issue_grant(
                    identity.node_pub,
                    capabilities,
                    not_after_ms=until_ms,
                    policy_epoch=grant.policy_epoch,
                    depth_left=grant.leaf.depth_left,
                )
            )
    return fresh


def _local_grant(nodes_dir: Path, identity: Identity) -> set[str]:
    """The hash of the grant that a node got by enrolling on this machine."""
    path = nodes_dir / escape_token(identity.name) / "local.grant"
    try:
        return {Grant.parse(path.read_bytes()).hash.hex()}
    except OSError, FrameRejected:
        return set()
