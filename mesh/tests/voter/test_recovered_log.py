"""The only voter starts again after the damaged end of its log was discarded."""

import pytest

from mesh.tests.support.node_parts import control_of, parts_of
from mesh.tests.support.waiting import WAIT_S, until
from meshfold_consensus.repair import discard_damage
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.members import MEMBER_RETIRE, RetireMember

pytestmark = pytest.mark.slow


async def test_the_policy_does_not_go_back_with_the_log(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("operator") as operator:
        async with mesh.node("outsider", granted=False), mesh.node("edge"):
            pass
        (log,) = mesh.state_dir.glob("voter/*/raft/log.*")
        length = log.stat().st_size
        await operator.admin.query(MEMBER_RETIRE, RetireMember("outsider"), timeout=WAIT_S)
        store = control_of(hub).policy_store
        await until(lambda: parts_of(hub).trust.policy.record.revoked)
        before = store.record
    discard_damage(log.parent, length)

    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        store = control_of(hub).policy_store
        assert (store.record.revoked, store.record.epochs) == (before.revoked, before.epochs)
        rotated = await store.rotate(())
        assert rotated.rank > before.rank
        await until(lambda: parts_of(edge).trust.policy.record.rank >= rotated.rank)
