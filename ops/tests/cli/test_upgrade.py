"""`meshfold upgrade`, with simulated nodes that announce a further level."""

import importlib
from typing import Any

import pytest
from msgspec.structs import replace

from meshfold.core.errors import GrantDenied, UnsupportedFormat
from meshfold.testing import SimulatedMesh
from meshfold_core import record_codec
from meshfold_mesh.presence import heartbeats
from meshfold_mesh.protocol.records import Heartbeat, encode
from meshfold_mesh.protocol.upgrades import UPGRADE_FINISH, FinishUpgrade
from meshfold_native import format_level_of
from meshfold_ops.cli.app import build_app

pytestmark = pytest.mark.slow

OLD = record_codec.NEWEST_LEVEL
NEW = OLD + 1
MODULES = (
    "voter.upgrade_handlers",
    "voter.policy.policy_rules",
    "sites.forwarding.format_levels",
    "node.introspection.reporter",
)


def upgrade_all_but(patch: pytest.MonkeyPatch, old: set[str]) -> None:
    """Let the nodes that start from now on announce the new level, unless they are in `old` at that time."""

    def announce(heartbeat: Heartbeat, level: int) -> bytes:
        return encode(replace(heartbeat, newest_level=OLD if heartbeat.name in old else NEW), level)

    # A module that is first imported during the patch would keep the new level.
    build_app()
    for module in [*(importlib.import_module(f"meshfold_mesh.{name}") for name in MODULES), record_codec]:
        patch.setattr(module, "NEWEST_LEVEL", NEW)
    patch.setattr(heartbeats, "encode", announce)


async def status_of(mesh: SimulatedMesh) -> tuple[Any, ...]:
    result = await mesh.command("upgrade status --json", check=False)
    return result.json["level"], *(row["name"] for row in result.json["behind"])


async def test_the_level_rises_only_when_all_members_and_sites_can_read_it(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = simulated_mesh
    office = await mesh.add_site("office")
    old = {"clerk"}
    upgrade_all_but(monkeypatch, old)
    await mesh.start("edge")
    await office.start("clerk")
    await mesh.link(office)
    await mesh.advance("10s")
    assert await status_of(mesh) == (OLD, "office")
    assert "site office" in (await mesh.command("upgrade finish", check=False)).err

    # One member is upgraded, and one is rolled back.
    old ^= {"clerk", "edge"}
    await office.restart("clerk")
    await mesh.restart("edge")
    await mesh.advance("35s")
    await mesh.stop("edge")
    assert await status_of(mesh) == (OLD, "edge")

    old.clear()
    await mesh.start("edge")
    await mesh.advance("3s")
    await mesh.stop("edge")
    await mesh.restart("hub")
    assert "upgrade finish" in "".join((await mesh.status()).warnings)
    assert (await mesh.command("upgrade finish --json")).json["level"] == NEW
    assert await status_of(mesh) == (NEW,)
    assert (await status_of(office))[0] == OLD
    edge = await mesh.start("edge")
    await mesh.advance("3s")
    assert (await edge.diagnostics.report()).format_level == NEW


async def test_the_engine_of_a_running_node_follows_the_level(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    upgrade_all_but(monkeypatch, set())
    edge = await simulated_mesh.start("edge")
    await simulated_mesh.advance("3s")
    assert format_level_of(edge.bridge.graph) == OLD
    await simulated_mesh.command("upgrade finish --force")
    await simulated_mesh.until(lambda: format_level_of(edge.bridge.graph) == NEW)


async def test_a_node_that_a_forced_upgrade_leaves_behind_stops(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = simulated_mesh
    mesh.allow_failures("format level")
    upgrade_all_but(monkeypatch, {"edge"})
    edge = await mesh.start("edge")
    with pytest.raises(GrantDenied):
        await edge.admin.query(UPGRADE_FINISH, FinishUpgrade(NEW, force=True))
    offline = mesh.disconnect("edge")
    await mesh.command("upgrade finish --force")
    assert await status_of(mesh) == (NEW, "edge")

    monkeypatch.setattr(record_codec, "NEWEST_LEVEL", OLD)
    offline.end()
    assert isinstance(await mesh.until(lambda: mesh.exit_error("edge")), UnsupportedFormat)
    with pytest.raises(UnsupportedFormat, match=f"has format level {NEW}"):
        await mesh.start("edge")
