"""Warns about permissions that expire soon and are not renewed: temporary grants, and rules with `until`."""

from collections.abc import AsyncIterator, Iterator
from typing import Final

from meshfold_consensus.raft_log import RaftLog
from meshfold_mesh.protocol.problem import Problem, ProblemKind
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.policy.policy_rules import loses_permissions
from meshfold_mesh.voter.state.credential_renewal import GRANTS, is_revoked, logged_grant, logged_grants
from meshfold_mesh.voter.state.member_registry import members_with
from meshfold_mesh.voter.state.parsing import in_turns
from meshfold_mesh.voter.state.renewal_policy import renewal_policy_by_hash
from meshfold_security import Grant, Identity
from meshfold_security.grant import NO_END
from meshfold_security.identity import utc

__all__ = ("expiring_permissions",)

#: `meshfold status` warns this long before a permission expires.
WARN_MS: Final = 14 * 86_400_000


async def expiring_permissions(control: Control, now_ms: int) -> list[Problem]:
    """Return a warning for each permission that a member will lose soon, based on this voter's log.

    A grant is ignored if other grants of its holder allow the same for longer.
    """
    revoked = control.policy_store.record.revoked
    holders = {grant.subject_pub async for grant in _not_renewed_for_ever(control.log)}
    problems: list[Problem] = []
    async for holder in in_turns(members_with(control.log, holders)):
        held = logged_grants(control.log, holder.node_pub)
        valid = [grant for grant in held if now_ms < grant.not_after_ms and not is_revoked(grant, revoked)]
        problems += _of_member(control, holder, valid, now_ms)
    return problems


async def _not_renewed_for_ever(log: RaftLog) -> AsyncIterator[Grant]:
    """The other grants are nearly all, and are not parsed."""
    async for key, saved in in_turns(log.state.snapshot(GRANTS).items()):
        renewal_policy = renewal_policy_by_hash(log, key.removeprefix(GRANTS))
        if renewal_policy is None or renewal_policy.until_ms is not None:
            yield logged_grant(saved.value)


def _of_member(control: Control, holder: Identity, grants: list[Grant], now_ms: int) -> Iterator[Problem]:
    ends_ms = {grant.hash: _end_of_permission_ms(control, holder, grant) for grant in grants}
    # Report only the newest generation of each permission.
    ordered = sorted(grants, key=lambda grant: (ends_ms[grant.hash], grant.not_after_ms))
    for place, grant in enumerate(ordered):
        end_ms = ends_ms[grant.hash]
        if end_ms - now_ms < WARN_MS and loses_permissions(grant, ordered[place + 1 :]):
            short_id = grant.hash.hex()[:12]
            text = f"the grant {short_id} of {holder.name} expires at {utc(end_ms)}, and nobody renews it"
            fix = "if it is still needed, add the permission to the rules, or issue it again"
            yield Problem(ProblemKind.EXPIRING, holder.name, short_id, text, fix, "warning")


def _end_of_permission_ms(control: Control, holder: Identity, grant: Grant) -> int:
    renewal_policy = control.renewal.renewal_policy_of(grant, holder)
    return grant.not_after_ms if renewal_policy is None else renewal_policy.cap(NO_END)
