"""Deletes expired grants from the control log, so that the log does not grow with each renewal.

Two kinds of grants are retained. The newest generation of a renewable permission stays, because its holder
may return. A grant also stays while the policy revokes it, because its expiry determines when the revocation
can be removed.
"""

from typing import Final

from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.rpc.clock_check import ClockCheck
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.grants.former_issuers import COPIES
from meshfold_mesh.voter.grants.grant_expiry import ENDED
from meshfold_mesh.voter.state.credential_renewal import GRANTS, is_revoked, logged_grant, logged_grants
from meshfold_mesh.voter.state.parsing import in_turns, parse_all
from meshfold_mesh.voter.state.renewal_policy import RENEWABLE
from meshfold_security import Grant

__all__ = ("delete_ended_grants",)

#: A grant is retained for this long after its expiry was processed. The voters need it as proof until they
#: have read what its holder stored.
KEPT_MS: Final = 86_400_000
#: Grants that are deleted in one round.
ROUND_MAX: Final = 256


async def delete_ended_grants(clock: HybridClock, control: Control, clock_check: ClockCheck) -> None:
    """Delete the grants that are no longer needed, if this voter leads.

    Call it periodically. Raises the control log's errors.
    """
    log = control.log
    if not control.leads or clock_check.problem():
        return
    now_ms = clock.now_ms()
    marks = log.state.snapshot(ENDED)
    names = {key.removeprefix(ENDED) for key, saved in marks.items() if int(saved.value) + KEPT_MS < now_ms}
    if not names:
        return
    await control.policy_store.lead()
    # If a wrong clock deleted a valid grant, its holder would present it again, but its renewal policy would
    # be lost.
    needed = await _needed(control, names, now_ms if clock_check.confirmed else 0)
    for name in sorted(names - needed)[:ROUND_MAX]:
        # Delete the marker last, so that the next leader can finish the deletion.
        for key in (RENEWABLE + name, COPIES + name, GRANTS + name, ENDED + name):
            if key in log.state.values:
                await log.delete(key)


async def _needed(control: Control, ended: set[str], now_ms: int) -> set[str]:
    """Return the hashes, in hex, of the grants that the holders of ended ones need even after they expire."""
    log = control.log
    records = {name: log.state.values[GRANTS + name] for name in ended if GRANTS + name in log.state.values}
    holders = sorted({grant.subject_pub for grant in await parse_all(logged_grant, records)})
    grants = [grant async for holder in in_turns(holders) for grant in logged_grants(log, holder)]
    revoked = control.policy_store.record.revoked
    needed: list[Grant] = []
    newest: dict[object, Grant] = {}
    async for grant in in_turns(sorted(grants, key=lambda grant: grant.not_after_ms)):
        if any(link.hash in revoked for link in grant.links):
            needed.append(grant)
        holder = control.members.by_tag(grant.tag)
        renewal_policy = None if holder is None else control.renewal.renewal_policy_of(grant, holder)
        if (
            renewal_policy is not None
            and renewal_policy.lasts_beyond(now_ms)
            and not is_revoked(grant, revoked)
        ):
            newest[grant.subject_pub, grant.capabilities, renewal_policy] = grant
    return {grant.hash.hex() for grant in (*needed, *newest.values())}
