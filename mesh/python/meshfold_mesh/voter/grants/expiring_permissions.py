"""Warns about permissions that expire soon and are not renewed: temporary grants, and rules with `until`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from meshfold_mesh.protocol.problem import Problem, ProblemKind
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.policy.policy_rules import loses_permissions
from meshfold_mesh.voter.state.credential_renewal import GRANTS, is_revoked, logged_grant
from meshfold_mesh.voter.state.parsing import in_turns, parse_all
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
    held: dict[bytes, list[Grant]] = {}
    for grant in await parse_all(logged_grant, control.log.state.snapshot(GRANTS)):
        if now_ms < grant.not_after_ms and not is_revoked(grant, revoked):
            held.setdefault(grant.tag, []).append(grant)
    return [
        problem
        async for tag, grants in in_turns(held.items())
        if (holder := control.members.by_tag(tag)) is not None
        for problem in _of_member(control, holder, grants, now_ms)
    ]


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
