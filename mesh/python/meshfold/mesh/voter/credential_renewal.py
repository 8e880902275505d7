"""Renews what expires of a member: its login, its identity, and the grants that it got when it joined.

The voter that leads signs with its own issuer, and only extends the time. Grants that an operator issued for a fixed time are not
renewed, and revoked ones never are.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache
from operator import attrgetter
from pathlib import Path
from typing import Final

from meshfold.consensus import RaftLog
from meshfold.core import escape_token
from meshfold.core.errors import FrameRejected
from meshfold.mesh.base.clocks import HybridClock
from meshfold.mesh.member.context import Context
from meshfold.mesh.member.enrolment import AuthorityFolder, capabilities_for
from meshfold.mesh.member.enrolment.local_enrolment import (
    GRANT_MS,
    IDENTITY_MS,
    extension_ms,
    narrow_login,
    sign_login,
)
from meshfold.mesh.member.trust import MeshTrust
from meshfold.mesh.protocol.subjects import Subjects
from meshfold.security import Grant, Identity

__all__ = (
    "GRANTS",
    "RENEWABLE",
    "RENEW_BEFORE_MS",
    "CredentialRenewal",
    "Renewed",
    "is_default",
    "is_revoked",
    "logged_grants",
    "renew_grants",
)

#: Prefix of the log keys of all grants, before the hash of the grant.
GRANTS: Final = "grant/"
#: Prefix of the log keys that mark renewable grants, before the hash of the grant.
RENEWABLE: Final = "standing/"
#: A renewable grant is renewed when its holder asks for keys within this time before its end, or later.
RENEW_BEFORE_MS: Final = GRANT_MS // 3


@dataclass(frozen=True, slots=True)
class Renewed:
    """What was renewed. A field is empty if nothing was due."""

    login: str = ""
    identity: bytes = b""
    #: a login that can only ask for a new one, for the renewed identity
    narrow: str = ""
    grants: tuple[Grant, ...] = ()


@lru_cache(maxsize=1024)
def logged_grant(raw: bytes) -> Grant:
    """Parse a grant of the control log. Cached, because each query for keys reads all that its sender ever had."""
    return Grant.parse(raw)


def logged_grants(log: RaftLog, node_pub: bytes) -> list[Grant]:
    """All grants of a node, also expired and revoked ones, as far as this voter has applied the log."""
    # Avoids parsing most of the grants of others.
    naming = (
        logged_grant(saved.value)
        for key, saved in log.state.values.items()
        if key.startswith(GRANTS) and node_pub in saved.value
    )
    return [grant for grant in naming if grant.subject_pub == node_pub]


def is_revoked(grant: Grant, revoked: frozenset[bytes]) -> bool:
    """Whether a link of the grant, or the key of one of its holders, is revoked."""
    return any(link.hash in revoked or link.subject_pub in revoked for link in grant.links)


def is_default(grant: Grant, member: Identity) -> bool:
    """Whether an issuer gave this grant to the member for its name. It is renewable without a mark, as long as it is valid."""
    return (
        grant.tag == member.tag
        and len(grant.links) == 2
        and grant.capabilities == capabilities_for(member.name)
    )


class CredentialRenewal:
    """Renews credentials at one voter."""

    def __init__(
        self,
        context: Context,
        clock: HybridClock,
        trust: MeshTrust,
        subjects: Subjects,
        log: RaftLog,
        authority: AuthorityFolder,
    ) -> None:
        self._context = context
        self._clock = clock
        self._trust = trust
        self._subjects = subjects
        self._log = log
        self._authority = authority

    def renewable(self, node_pub: bytes) -> list[Grant]:
        """The renewable grants of a node that are not revoked, as far as this voter has applied the log.

        Expired ones are included: a node that was away for longer than its grants were valid gets them again.
        """
        matching = []
        revoked = self._trust.book.policy.revoked
        for key in self._log.state.snapshot(RENEWABLE):
            saved = self._log.state.values.get(f"{GRANTS}{key.removeprefix(RENEWABLE)}")
            # Avoids parsing most of the grants of others.
            if saved is not None and node_pub in saved.value:
                grant = logged_grant(saved.value)
                if grant.subject_pub == node_pub and not is_revoked(grant, revoked):
                    matching.append(grant)
        return matching

    def is_renewable(self, grant: Grant, member: Identity) -> bool:
        """Whether a member that asks for keys shortly before the end of this grant gets a new one."""
        name = grant.hash.hex()
        return (
            RENEWABLE + name in self._log.state.values
            or is_default(grant, member)
            or name in _local_grant(self._context.state_dir / "nodes", member)
        )

    def renew(self, member: Identity, valid: list[Grant], grace_ms: int, *, login: bool) -> Renewed:
        """Renew what a member needs.

        :param valid: its grants that are neither revoked nor expired
        :param login: whether it needs a login, too
        """
        authority = self._authority
        known = self._trust.known_voters
        now_ms = self._clock.now_ms()
        identity = b""
        narrow = ""
        subjects = self._subjects
        voters = known.replica_records()
        if (member.due(now_ms) or not known.has_issuer(member.issuer_pub)) and not self._trust.is_retired(
            member
        ):
            member = _renew_identity(authority, member, now_ms)
            identity = member.raw
            narrow = narrow_login(authority, member, subjects, ())
        held = [*valid, *self.renewable(member.node_pub)]
        renewable = [grant for grant in held if self.is_renewable(grant, member)]
        grants = renew_grants(authority, member, held, renewable, now_ms, grace_ms)
        jwt = (
            sign_login(authority, member, valid + grants, subjects, voters, now_ms, grace_ms) if login else ""
        )
        return Renewed(jwt, identity, narrow, tuple(grants))


def _renew_identity(authority: AuthorityFolder, identity: Identity, now_ms: int) -> Identity:
    """Sign the same identity for a new time."""
    return authority.issuer.issue_identity(
        node_pub=identity.node_pub,
        wrap_pub=Identity.parse(identity.raw).wrap_pub,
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
) -> list[Grant]:
    """Issue new grants for the renewable ones that have less than a third of their time left.

    Of the grants with the same capabilities, only the one that ends last counts. So they get one new grant, and none if that
    would not end later.

    :param held: the node's grants that are not revoked, and if they are not renewable, not expired
    :param renewable: those of them that are renewable
    :param grace_ms: the grace period, which the grants have to outlast
    """
    after_grace_ms = now_ms + extension_ms(grace_ms)
    # A grant cannot outlive the delegation of its issuer.
    until_ms = min(after_grace_ms + GRANT_MS, authority.issuer.delegation.not_after_ms)
    by_end = attrgetter("not_after_ms")
    last_end_ms = {grant.capabilities: grant.not_after_ms for grant in sorted(held, key=by_end)}
    newest = {grant.capabilities: grant for grant in sorted(renewable, key=by_end)}
    fresh: list[Grant] = []
    for capabilities, grant in newest.items():
        end_ms = last_end_ms[capabilities]
        if end_ms - after_grace_ms < RENEW_BEFORE_MS and until_ms > max(end_ms, now_ms):
            fresh.append(
                authority.issuer.issue_grant(
                    identity.node_pub, capabilities, not_after_ms=until_ms, policy_epoch=grant.policy_epoch
                )
            )
    return fresh


def _local_grant(nodes_dir: Path, identity: Identity) -> set[str]:
    """The hash of the grant that a node got by enrolling on this machine."""
    path = nodes_dir / escape_token(identity.name) / "local.grant"
    try:
        return {Grant.parse(path.read_bytes()).hash.hex()}
    except (OSError, FrameRejected):
        return set()
