"""A node has the permissions of its roles as soon as it has started."""

import asyncio

import pytest

import meshfold as mf
from meshfold.mesh import LocalMesh
from meshfold_mesh.protocol.rules import RULES_APPLY, RulesText
from meshfold_mesh.voter.state.held_permissions import HeldPermissions
from meshfold_security import Grant

pytestmark = pytest.mark.slow

#: The latency of a slow disk, in simulated time.
WRITE_S = 0.05
RULES = """
closed = true
[roles.till]
publishes = ["shop/>"]
[nodes]
till = ["till"]
"""


async def test_the_first_keys_come_with_a_grant_that_is_issued_concurrently(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    record = HeldPermissions.record
    is_writing_role = asyncio.Event()

    async def record_slowly(permissions: HeldPermissions, grant: Grant) -> None:
        """Finish writing the default grant while the grant of the role is being written."""
        if any(".shop." in capability.pattern for capability in grant.capabilities):
            is_writing_role.set()
            await asyncio.sleep(WRITE_S)
        await is_writing_role.wait()
        await record(permissions, grant)

    async with mesh.node("hub"), mesh.node("operator") as operator:
        await operator.admin.query(RULES_APPLY, RulesText(RULES))
        monkeypatch.setattr(HeldPermissions, "record", record_slowly)
        monkeypatch.setattr("meshfold_mesh.presence.credentials.KEYS_ASK_S", 10)
        async with mesh.node("till") as till:
            await till.bridge.append(mf.route("shop/sales/orders", int, retention="1d"), [(1, {})])
