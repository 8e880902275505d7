"""A node has the permissions of its roles as soon as it has started."""

from __future__ import annotations

import asyncio

import pytest

import meshfold as mf
from meshfold.mesh import LocalMesh
from meshfold_mesh.protocol.rules import RULES_APPLY, RulesText
from meshfold_mesh.voter.state.held_permissions import HeldPermissions
from meshfold_security import Grant

RULES = """
closed = true
[roles.till]
publishes = ["shop/>"]
[nodes]
till = ["till"]
"""


@pytest.mark.simulated
async def test_a_retried_key_request_gets_the_grant_that_the_first_one_is_writing(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    record = HeldPermissions.record
    writes: list[Grant] = []
    retried = asyncio.Event()

    async def record_slowly(permissions: HeldPermissions, grant: Grant) -> None:
        """Stall the first write until the retry has caught up with it."""
        if grant in writes:
            retried.set()
        writes.append(grant)
        delay_s = 0.05 * len(writes)
        await retried.wait()
        await asyncio.sleep(delay_s)
        await record(permissions, grant)

    async with mesh.node("hub"), mesh.node("operator") as operator:
        await operator.admin.query(RULES_APPLY, RulesText(RULES))
        monkeypatch.setattr(HeldPermissions, "record", record_slowly)
        monkeypatch.setattr("meshfold_mesh.node.startup.ALONE_S", 60)
        async with mesh.node("till") as till:
            await till.append(mf.route("shop/sales/orders", int, retention="1d"), [(1, {})])
