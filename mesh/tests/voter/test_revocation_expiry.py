"""Revocations of what has ended by itself are left out of the policy:
the list stays short, and nothing comes back.
"""

from dataclasses import replace

import pytest

from mesh.tests.support.node_parts import control_of, parts_of
from mesh.tests.support.sealed_routes import FLOW, READING, signed
from meshfold.core.errors import FrameRejected
from meshfold.security import Grant
from meshfold_core.model.registry import Action
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.grants import GRANT_ISSUE, GRANT_REVOKE, IssueGrant, RevokeGrant
from meshfold_mesh.voter.policy.policy_rules import ENDED_MS, ended_revocations, follows
from meshfold_security.policy_record import REVOKED_MAX

pytestmark = pytest.mark.slow


async def test_a_revocation_goes_when_its_grant_has_ended_and_not_before(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge"), mesh.node("operator") as operator:
        async with mesh.node("outsider", granted=False):
            pass
        grants = [
            signed(mesh, "outsider", FLOW.address, READING),
            signed(mesh, "outsider", ">", Action.VALIDATE),
        ]
        for grant in grants:
            await operator.admin.query(GRANT_ISSUE, IssueGrant(grant.raw), node="hub")
            await operator.admin.query(GRANT_REVOKE, RevokeGrant(grant.hash.hex()), node="hub")
        store = control_of(hub).policy_store
        assert store.record.revoked == {grant.hash for grant in grants}
        now_ms = parts_of(hub).me.clock.now_ms()
        ends_ms = max(grant.not_after_ms for grant in grants)
        assert not await store.prune(now_ms)
        epoch = store.record.policy_epoch
        revoked = store.record.revoked
        # An hour after they ended nobody takes them for valid, whatever its clock says.
        first_ms = min(one.not_after_ms for one in grants)
        assert ended_revocations(store.record, first_ms + ENDED_MS, grants, ()) == frozenset()
        assert ended_revocations(store.record, ends_ms + ENDED_MS + 1, grants, ()) == revoked
        assert await store.prune(ends_ms + ENDED_MS + 1)
        assert store.record.revoked == frozenset()
        assert store.record.policy_epoch == epoch + 1
        # Shown again, it is refused for its time.
        with pytest.raises(FrameRejected) as caught:
            Grant.parse(grants[0].raw).verify(
                cluster=parts_of(hub).me.context.cluster,
                roots=frozenset({parts_of(hub).trust.directory.trust.grant_root}),
                now_ms=ends_ms + ENDED_MS,
            )
        assert caught.value.reason == "time"


async def test_a_voter_signs_no_record_that_unsays_what_still_holds(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("operator") as operator:
        async with mesh.node("outsider", granted=False):
            pass
        grant = signed(mesh, "outsider", FLOW.address)
        await operator.admin.query(GRANT_ISSUE, IssueGrant(grant.raw), node="hub")
        await operator.admin.query(GRANT_REVOKE, RevokeGrant(grant.hash.hex()), node="hub")
        store = control_of(hub).policy_store
        record = store.record
        unsaid = replace(record, log_index=record.log_index + 1, revoked=frozenset(), signatures=())
        assert not follows(record, unsaid)
        assert follows(record, unsaid, frozenset({grant.hash}))
        assert follows(record, replace(record, log_index=record.log_index + 1, signatures=()))


async def test_a_full_list_is_a_refusal_and_changes_nothing(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub:
        store = control_of(hub).policy_store
        many = frozenset(number.to_bytes(32, "big") for number in range(REVOKED_MAX + 1))
        before = store.record
        with pytest.raises(FrameRejected) as caught:
            await store.revoke(many, None)
        assert caught.value.reason == "limit"
        assert store.record == before
