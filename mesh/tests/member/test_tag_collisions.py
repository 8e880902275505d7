"""Two keys with one tag. Finding them takes 2^32 tries, so these tests make the hash collide."""

import json
import sys
from pathlib import Path

import pytest

from mesh.tests.support.node_parts import parts_of
from meshfold.core.errors import ConfigError
from meshfold.testing import SimulatedMesh
from meshfold_mesh.protocol.replicas import REPLICA_ADMIT, AdmitReplica
from meshfold_security import NodeKeys, tag_of
from meshfold_security.replica import ReplicaKeys

pytestmark = pytest.mark.slow


def keys_with(tag: bytes, monkeypatch: pytest.MonkeyPatch) -> NodeKeys:
    """Return new keys that have a given tag."""
    keys = NodeKeys.generate()
    keys.tag = tag
    real = tag_of
    for name, module in list(sys.modules.items()):
        if name.startswith("meshfold") and vars(module).get("tag_of") is real:
            monkeypatch.setattr(module, "tag_of", lambda pub: tag if pub == keys.node_pub else real(pub))
    return keys


@pytest.mark.parametrize(
    "commands", [(), ("retire",), ("retire", "rm")], ids=["member", "retired", "removed"]
)
async def test_a_key_with_the_tag_of_another_member_cannot_join(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, commands: tuple[str, ...]
) -> None:
    mesh = simulated_mesh
    edge = await mesh.start("edge")
    tag = parts_of(edge).me.identity.tag
    await mesh.stop(edge)
    for command in commands:
        await mesh.command(f"node {command} edge")
    # The voter no longer has the identity in memory.
    await mesh.restart("hub")
    await mesh.command(f"node invite twin --out {tmp_path / 'token'}")
    twin = keys_with(tag, monkeypatch)
    with monkeypatch.context() as patch:
        patch.setattr(NodeKeys, "generate", lambda: twin)
        joined = await mesh.command(
            f"node join --state-dir {tmp_path / 'twin'} --token-file {tmp_path / 'token'}", check=False
        )
    assert f"the id {tag.hex()} of twin belongs to another key" in joined.err, joined
    members = json.loads((await mesh.command("node ls --json")).out)["nodes"]
    assert "twin" not in [member["name"] for member in members]


async def test_a_replica_with_the_tag_of_another_is_rejected(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = await simulated_mesh.start("shop")
    shop_pub = parts_of(shop).me.identity.node_pub
    first = NodeKeys.generate()
    await shop.admin.query(REPLICA_ADMIT, AdmitReplica(*ReplicaKeys.of(first, shop_pub)))
    second = ReplicaKeys.of(keys_with(first.tag, monkeypatch), shop_pub)
    with pytest.raises(ConfigError, match="belongs to another key"):
        await shop.admin.query(REPLICA_ADMIT, AdmitReplica(*second))
