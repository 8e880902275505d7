"""What an API node remembers about tokens."""

import pytest

from meshfold.testing import SimulatedMesh
from meshfold_connectors.api.access import Access

pytestmark = pytest.mark.slow


async def test_the_producer_ids_of_revoked_tokens_are_dropped(simulated_mesh: SimulatedMesh) -> None:
    node = await simulated_mesh.start("api")
    access = Access(node, [])

    async def use_new_token(name: str) -> None:
        secret = (await simulated_mesh.command(f"token create {name}")).out.strip()
        access.admit_producer(await node.tokens.authenticate(secret), "p")

    await use_new_token("kept")
    await use_new_token("revoked")
    await simulated_mesh.command("token revoke revoked")
    await use_new_token("new")
    assert list(vars(access)["_producers"]) == ["token:kept", "token:new"]
