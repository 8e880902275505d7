"""Mistakes that bring no events, and no error either, get a warning."""

import pytest

import meshfold as mf
from meshfold.core.errors import TransportTimeout, WiringError
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

LEVEL = mf.route("shop/tank/level", int)
FLOW = mf.route("shop/tank/flow", int)
ORDERS = mf.route("shop/sales/orders", int, retention="7d")


async def test_each_silent_mistake_is_named_once(
    simulated_mesh: SimulatedMesh, caplog: pytest.LogCaptureFixture
) -> None:
    shop, office, panel = await simulated_mesh.start("shop", "office", "panel")
    shop.bridge.graph.publish(ORDERS, 1)
    for route in (LEVEL, FLOW, ORDERS):
        await shop.publish(route, 2)
    await simulated_mesh.advance("5s")

    office.bridge.read(mf.route("shop/sales/ordres", int, retention="7d"))
    office.bridge.graph.observe(FLOW, print)
    with pytest.raises(TransportTimeout, match="did you mean shop/tank/level"):
        await office.bridge.read(mf.route("shop/tank/levl", int)).ready("5s")
    with pytest.raises(WiringError, match="mf.route"):
        office.bridge.read("shop/tank/level")  # type: ignore[arg-type]

    # Only the last line is a mistake.
    for route in (LEVEL, FLOW, ORDERS, mf.route("late/boiler/pressure", int)):
        panel.bridge.read(route)
    panel.bridge.graph.publish(FLOW, 3)
    await simulated_mesh.advance("10s")

    warnings = [
        record.getMessage().partition(";")[0] for record in caplog.records if record.module == "hints"
    ]
    assert sorted(warnings) == [
        (
            "office: another node shares shop/tank/flow, and an observer or operator on this node is"
            " waiting for it,"
            " but this node does not read it"
        ),
        "office: no node shares shop/sales/ordres",
        "office: no node shares shop/tank/levl",
        "panel: shop/tank/flow is only read here, so what this node publishes on it reaches no other node",
        "shop: shop/sales/orders is shared after 1 events were published on it, so those are not stored",
    ]
