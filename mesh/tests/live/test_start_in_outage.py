"""A bridge that starts while its node is disconnected works once the connection is back."""

import pytest

import meshfold as mf
from mesh.tests.support.shreddable import rules_for
from meshfold.core import WriteBinding
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

OUTAGE = "12s"


@pytest.mark.mesh(rules='roles.panel.calls = ["pump/motor/rpm"]\nnodes.panel = ["panel"]\n')
async def test_a_setpoint_is_served(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    setpoint = WriteBinding.logical("pump", "motor", "rpm", schema=mf.Schema.int())
    pump, panel = await mesh.start("pump", "panel")
    with mesh.disconnect(pump):
        pump.bridge.graph.writes.bind(setpoint).device(lambda rpm: rpm)
        bridge = pump.bridge.share(setpoint.request)
        await mesh.advance(OUTAGE)
    await bridge.ready(60)
    assert (await panel.request(setpoint.request, 1200, timeout=30)).value == 1200


@pytest.mark.parametrize("owner", ["pump", "{device}"])
async def test_a_route_is_read(simulated_mesh: SimulatedMesh, owner: str) -> None:
    mesh = simulated_mesh
    route = mf.route(f"{owner}/motor/rpm", int)
    pump, panel = await mesh.start("pump", "panel")
    pump.bridge.share(rpm := mf.route("pump/motor/rpm", int))
    with mesh.disconnect(panel):
        bridge = panel.bridge.read(route)
        await mesh.advance(OUTAGE)
    await bridge.ready(60)
    await pump.publish(rpm, 1200)
    assert (await mesh.until(lambda: panel.bridge.graph.latest(route))).value == 1200


async def test_a_shreddable_route_gets_its_keys(simulated_mesh: SimulatedMesh) -> None:
    pump = await simulated_mesh.start("pump")
    badge = mf.route("pump/door/badge", str)
    with simulated_mesh.disconnect(pump):
        await simulated_mesh.apply(rules_for(badge))
        bridge = pump.bridge.share(badge)
        await simulated_mesh.advance("40s")
    await bridge.ready(60)
    panel = await simulated_mesh.start("panel")
    await panel.bridge.read(badge).ready(60)
    await pump.publish(badge, "Ada")
    assert (await simulated_mesh.until(lambda: panel.bridge.graph.latest(badge))).value == "Ada"
