"""A node whose role has `offline_max` reports rarely, and may be offline for that long."""

import asyncio
import re
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.node_parts import parts_of
from meshfold.core import Action
from meshfold.mesh import Node
from meshfold.testing import SimulatedMesh
from meshfold_mesh.presence.credentials import Credentials
from meshfold_mesh.telemetry.metrics import METRIC_SECTIONS, render

pytestmark = pytest.mark.slow

RULES = """
[roles.site]
publishes = ["{self}/>", "line/>"]
offline_max = "12h"
[roles.office]
reads = ["edge/>"]
[nodes]
site = ["edge"]
office = ["office"]
"""
RAW = mf.route("edge/line/raw", float, retention="7d", local=True)
MEANS = mf.route("edge/line/means", float, retention="7d")
SHARED = mf.route("line/in/count", int)


async def rolls_up(node: Node, stop: asyncio.Event) -> None:
    node.pipe(RAW).tumbling_window("1m", aggregate=mf.mean()).into(MEANS)
    while True:
        for tag in ("load", "celsius", "bar", "limit"):
            await node.publish(RAW, 1.5, key=tag)
        await asyncio.sleep(2)


async def start_at_low_rate(mesh: SimulatedMesh, app: Any = None) -> Node:
    edge = await mesh.start("edge" if app is None else ("edge", app))
    await mesh.until(lambda: parts_of(edge).presence.heartbeats.interval_s == 60, 120)
    return edge


@pytest.fixture
async def mesh(simulated_mesh: SimulatedMesh) -> SimulatedMesh:
    await simulated_mesh.apply(RULES)
    return simulated_mesh


async def test_a_roll_up_of_four_tags_uses_little_traffic(mesh: SimulatedMesh) -> None:
    edge = await start_at_low_rate(mesh, rolls_up)
    await mesh.advance(65)
    before = mesh.network_bytes("edge")
    await mesh.advance(120)
    # The queries of every tenth minute add about 3 MB.
    assert (mesh.network_bytes("edge") - before) * 720 < 12e6
    assert len(await edge.history(MEANS)) >= 8
    status = await mesh.status()
    assert not (status.problems or status.warnings or status.offline)


async def test_a_revocation_reaches_it_at_once(mesh: SimulatedMesh) -> None:
    await mesh.start("office")
    edge = await start_at_low_rate(mesh)
    parts = parts_of(edge)
    await edge.publish(MEANS, 1.0, until="broker")
    epoch = parts.trust.policy_epoch
    await mesh.command("node retire office")
    mesh.allow_failures("retired")
    await mesh.until(lambda: parts.trust.policy_epoch > epoch, 0.5)
    await edge.publish(MEANS, 2.0, until="broker", timeout=2)
    assert parts.me.reporting.is_low and parts.trust.allows(Action.OWN, SHARED)
    await mesh.apply(RULES.replace(', "line/>"', ""))
    await mesh.until(lambda: not parts.trust.allows(Action.OWN, SHARED), 0.5)


async def test_an_offline_site_is_a_problem_only_after_offline_max(mesh: SimulatedMesh) -> None:
    async def handles(node: Node, stop: asyncio.Event) -> None:
        node.on(MEANS, name="print")(lambda value: None)

    async def member_states() -> dict[str, float]:
        page = render([await (mesh.node("hub") or edge).diagnostics.report(*METRIC_SECTIONS)]).decode()
        return {state: float(count) for state, count in re.findall(r'members{.*state="(\w+)"} (.*)', page)}

    edge = await start_at_low_rate(mesh, handles)
    await edge.publish(MEANS, 1.0, until="broker")
    outage = mesh.disconnect("edge")
    for hours in (0, 10):
        if hours:
            await mesh.skip(f"{hours}h")
            await mesh.restart("hub")
        shown = await mesh.command("status")
        assert "offline, as their roles allow: edge" in shown.out and "warning" not in shown.out
    assert await member_states() == {"alive": 0, "silent": 0, "offline": 1}
    assert "(within offline_max)" in (await mesh.command("node ls")).out
    await mesh.skip("6h")
    status = await mesh.status()
    assert any("edge is silent" in problem for problem in status.problems) and not status.offline
    assert (await member_states())["silent"] == 1
    outage.end()
    await mesh.advance(40)
    status = await mesh.status()
    assert not (status.problems or status.warnings or status.offline)


async def test_it_keeps_its_login_until_that_is_old_or_its_permissions_change(
    mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The notice of a new grant is lost.
    monkeypatch.setattr(Credentials, "renew_login_soon", lambda _: None)
    parts = parts_of(await start_at_low_rate(mesh))

    async def refreshed_login() -> str:
        parts.scope.loop.call_soon_threadsafe(parts.presence.credentials.refresh_soon)
        await mesh.advance(2)
        return (mesh.folder("edge") / "login.jwt").read_text()

    first = await refreshed_login()
    assert await refreshed_login() == first
    await mesh.command("grant issue edge 'office/>' --action reads")
    second = await refreshed_login()
    assert first != second == await refreshed_login()
    await mesh.skip("7h")
    assert await refreshed_login() != second
