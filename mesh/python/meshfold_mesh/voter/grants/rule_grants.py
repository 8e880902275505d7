"""Reconciles the grants of all members with the rules.

`RuleGrants` compares the control log with the rules and has no state of its own, so a new leader finishes
what the last one started. A member receives its new grants first, and a running member gets a moment to
present them to other nodes. Then the old grants are revoked, and the keys that only they gave access to are
rotated. The permissions that a member retains are therefore never interrupted. Nodes check only grants: with
the rules, each would learn all names and permissions. A member has one grant for all its roles, because
queries and heartbeats carry its grants.
"""

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from meshfold_core.concurrency.tasks import all_of
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.member.enrolment.local_enrolment import GRANT_MS, closed_counterpart, extension_ms
from meshfold_mesh.protocol.replicas import member_of
from meshfold_mesh.rules import GrantedPermissions, MeshRules
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.grants.former_issuers import copies_of
from meshfold_mesh.voter.grants.grant_handlers import GrantHandlers
from meshfold_mesh.voter.grants.withdrawn_routes import WithdrawnRoutes
from meshfold_mesh.voter.policy.policy_rules import Path, lost_paths, topmost
from meshfold_mesh.voter.state.credential_renewal import GRANTS, is_revoked, logged_grant
from meshfold_mesh.voter.state.parsing import in_turns, parse_all
from meshfold_mesh.voter.state.renewal_policy import FOR_EVER, RENEWABLE, logged_renewal_policy
from meshfold_security import Capability, Grant, Identity, PolicyRecord
from meshfold_security.identity import SKEW_MS
from meshfold_security.secrecy_rules import with_rules_in_force

__all__ = ("GrantDifference", "RuleGrants", "rotated_paths")

#: The seconds that running members have to present their new grants, and the polling interval.
HANDOVER_S: Final = 3.0
LOOK_S: Final = 0.05


class GrantDifference(NamedTuple):
    """How the grants of one member differ from some rules."""

    member: Identity
    missing: list[GrantedPermissions]
    #: grants from earlier rules, including expired ones
    unwanted: list[Grant]
    #: the valid ones of those
    revoked: list[Grant]
    #: its other valid grants
    kept: list[Grant]
    #: the capabilities of its own name, if it has them only by the grant of a mesh that was open
    defaults: tuple[Capability, ...] = ()


def rotated_paths(differences: Iterable[GrantDifference]) -> list[Path]:
    """The nodes of the key tree whose keys members have, and would no longer be entitled to."""
    return topmost(
        path
        for difference in differences
        for grant in difference.revoked
        for path in lost_paths(grant, difference.kept, difference.missing)
    )


class RuleGrants:
    """Issues and revokes the grants that follow from the rules, on the leading voter.

    Its methods raise the control log's errors.
    """

    def __init__(
        self, clock: HybridClock, directory: Directory, control: Control, grants: GrantHandlers
    ) -> None:
        self._clock = clock
        self._directory = directory
        self._control = control
        self._log = control.log
        self._grants = grants
        self.withdrawn = WithdrawnRoutes(control.log, control.rules)
        self._following = asyncio.Lock()
        #: the term, revision and late grants for which nothing differed
        self._followed = (0, 0, 0)

    async def differences(self, rules: MeshRules) -> list[GrantDifference]:
        """Compare the grants of each member that is not retired with some rules."""
        members = await self._control.members.all()
        held: dict[bytes, list[Grant]] = {}
        for grant in await parse_all(logged_grant, self._log.state.snapshot(GRANTS)):
            held.setdefault(grant.subject_pub, []).append(grant)
        differences: list[GrantDifference] = []
        for member in sorted(members, key=lambda member: member.name):
            if not self._control.members.is_retired(member.node_pub):
                revoked = self._control.policy_store.record.revoked
                differences.append(self._compare(rules, member, held.get(member.node_pub, []), revoked))
            await asyncio.sleep(0)
        return differences

    def _compare(
        self, rules: MeshRules, member: Identity, held: Sequence[Grant], revoked: frozenset[bytes]
    ) -> GrantDifference:
        now_ms = self._clock.now_ms()
        wanted = rules.grants_of(member.name, now_ms)
        difference = GrantDifference(member, list(wanted), [], [], [])
        is_closed = rules.closed or self._control.rules.revision.closed
        defaults: tuple[Capability, ...] = ()
        for grant in held:
            renewal_policy = logged_renewal_policy(self._log, grant)
            is_valid = now_ms <= grant.not_after_ms + SKEW_MS and not is_revoked(grant, revoked)
            if renewal_policy is not None and renewal_policy.by_rules:
                permissions = GrantedPermissions(grant.capabilities, renewal_policy.until_ms)
                if permissions not in wanted or is_revoked(grant, revoked):
                    difference.unwanted.append(grant)
                    if is_valid:
                        difference.revoked.append(grant)
                    continue
                if permissions in difference.missing:
                    difference.missing.remove(permissions)
            elif is_closed and (closed := closed_counterpart(member_of(member.name), grant.capabilities)):
                if renewal_policy is not None and not is_revoked(grant, revoked):
                    defaults = closed
                difference.unwanted.append(grant)
                difference.revoked.extend([grant] if is_valid else [])
                continue
            if is_valid:
                difference.kept.append(grant)
        has_defaults = any(grant.capabilities == defaults for grant in difference.kept)
        return difference._replace(defaults=() if has_defaults else defaults)

    async def follow(self) -> None:
        """Reconcile the grants with the rules, if this voter leads and they may differ.

        Call it periodically.
        """
        control = self._control
        async with self._following:
            if control.rules.revision.closed and control.authority.is_open:
                await asyncio.to_thread(control.authority.mark_closed)
            if not control.leads or self._state() == self._followed or not control.rules.revision.revision:
                return
            await control.policy_store.lead()
            state = self._state()
            await self._publish_secrecy()
            await control.policy_store.make_shreddable(control.rules.current.shreddable)
            await self._publish_gateways()
            await self._issue(await self.differences(control.rules.current))
            await self._revoke()
            await self._publish_budgets()
            self._followed = state

    async def _publish_secrecy(self) -> None:
        store = self._control.policy_store
        wanted = self._control.rules.secrecy

        def with_rules(record: PolicyRecord) -> PolicyRecord:
            epoch = record.policy_epoch + 1
            return replace(
                record, policy_epoch=epoch, secrecy=with_rules_in_force(record.secrecy, wanted, epoch)
            )

        if with_rules(store.record).secrecy != store.record.secrecy:
            await store.change(with_rules)
            await store.publish()

    async def _publish_gateways(self) -> None:
        store = self._control.policy_store
        digests = frozenset(files.digest for files in self._control.rules.gateways.values())
        if store.record.gateways != digests:
            await store.change(lambda record: replace(record, gateways=digests))
            await store.publish()

    async def _publish_budgets(self) -> None:
        store = self._control.policy_store
        budgets = self._control.rules.current.budgets
        if store.record.budgets != budgets:
            await store.change(lambda record: replace(record, budgets=budgets))
            await store.publish()

    def _state(self) -> tuple[int, int, int]:
        rules = self._control.rules
        return self._log.status().term, rules.revision.revision, rules.late_grants

    async def _issue(self, differences: Sequence[GrantDifference]) -> None:
        grace_ms = self._control.policy_store.record.grace_ms
        changed = [difference for difference in differences if difference.missing or difference.defaults]
        awaited: list[Grant] = []
        for difference in changed:
            fresh = self._control.renewal.missing_by_rules(difference.member, grace_ms)
            if difference.defaults:
                end_ms = self._clock.now_ms() + extension_ms(grace_ms) + GRANT_MS
                grant = self._control.authority.issuer.issue_grant(
                    difference.member.node_pub, difference.defaults, not_after_ms=end_ms
                )
                fresh[grant] = FOR_EVER
            await self._grants.record_renewable(fresh)
            awaited += fresh
        notified = [
            difference.member.tag
            async for difference in in_turns(differences)
            if difference.missing or difference.defaults or self._grants.has_old_settings(difference.member)
        ]
        await all_of(map(self._grants.notify, notified))
        loop = asyncio.get_running_loop()
        end_s = loop.time() + HANDOVER_S
        while loop.time() < end_s and not all(map(self._is_shown, awaited)):  # noqa: ASYNC110 - heartbeats have no event
            await asyncio.sleep(LOOK_S)

    def _is_shown(self, grant: Grant) -> bool:
        """Whether the holder's heartbeats have the grant, or it sends none."""
        heartbeat = self._directory.last(grant.tag)
        return heartbeat is None or not self._directory.alive(grant.tag) or grant.raw in heartbeat.grants

    async def _revoke(self) -> None:
        control = self._control
        async with self._grants.revoking:
            differences = await self.differences(control.rules.current)
            hashes = {grant.hash for difference in differences for grant in difference.revoked}
            revision = control.rules.revision.revision
            paths = topmost([*rotated_paths(differences), *self.withdrawn.unrotated()])
            if hashes or paths:
                left = any(difference.revoked and not difference.kept for difference in differences)
                gone = copies_of(self._log, hashes)
                await control.policy_store.revoke_and_rotate(gone, paths, members=left)
            await self.withdrawn.mark_rotated(revision)
            for grant in (grant for difference in differences for grant in difference.unwanted):
                await self._log.delete(RENEWABLE + grant.hash.hex())
