"""A node is not ready while something that its program declares is rejected, so a rolling update stops."""

from typing import Any

import pytest

from meshfold.core import Graph, Route, route
from meshfold.mesh import Node
from meshfold.testing import SimulatedMesh
from meshfold_mesh.telemetry.readiness import readiness_checks

pytestmark = pytest.mark.slow

ORDERS = route("shop/sales/orders", int, retention="7d")
#: A state that includes its events cannot be rebuilt.
LIVE = route("shop/sales/live", int)
TOTALS = route("shop/sales/totals", int, retention="7d")
RULES = """
[roles.all]
publishes = ['shop/>']
reads = ['shop/>']
runs = ['total']
[nodes]
all = ['*']
"""


async def failed_checks(node: Node, *, free_text: bool = True) -> list[str]:
    checks = readiness_checks(await node.diagnostics.report(), free_text=free_text)
    return [f"{check.name}: {check.detail}" for check in checks if check.result == "failed"]


async def check_unready(mesh: SimulatedMesh, node: Node, reason: str) -> None:
    """The verdict lasts through the retries, and does not depend on who may read the reason."""
    await mesh.advance("5s")
    for _ in range(4):
        assert reason in " ".join(await failed_checks(node))
        assert await failed_checks(node, free_text=False)
        await mesh.advance("2s")


def declare(node: Node, size: int, into: Route[Any] = TOTALS, *, failover: bool) -> Any:
    def build(graph: Graph) -> None:
        graph.pipe(ORDERS).union(LIVE).sliding_count_window(
            size, aggregate=lambda rows: into.schema.decode(b"1" * 8)
        ).into(into)

    return node.pipeline("total", failover=failover)(build)


@pytest.mark.parametrize("failover", [False, True])
@pytest.mark.parametrize("rejected", ["state", "output"])
async def test_a_rejected_pipeline_makes_its_node_unready_until_it_is_closed(
    simulated_mesh: SimulatedMesh, failover: bool, rejected: str
) -> None:
    simulated_mesh.allow_failures("total")
    await simulated_mesh.apply(RULES)
    shop = await simulated_mesh.start("shop")
    await declare(shop, 2, failover=failover).ready(30)
    for _ in range(3):
        await shop.publish(ORDERS, 1)
    await simulated_mesh.advance("2s")
    assert not await failed_checks(shop)

    shop = await simulated_mesh.restart(shop)
    if rejected == "state":
        consumer = declare(shop, 3, failover=failover)
    else:
        consumer = declare(shop, 2, route("shop/sales/totals", str, retention="7d"), failover=failover)
    await shop.publish(ORDERS, 1)
    await check_unready(simulated_mesh, shop, "would be lost" if rejected == "state" else "not compatible")
    await consumer.close()
    assert not await failed_checks(shop)


async def test_a_rejected_live_route_makes_its_node_unready(simulated_mesh: SimulatedMesh) -> None:
    await simulated_mesh.apply(RULES)
    shop, other = await simulated_mesh.start("shop", "other")
    await shop.publish(ORDERS, 1, until="broker")
    bridge = other.bridge.share(route("shop/sales/orders", str))
    await check_unready(simulated_mesh, other, "is rejected")
    assert not await failed_checks(shop)
    await bridge.close()


async def test_a_handler_that_fails_for_an_event_leaves_its_node_ready(simulated_mesh: SimulatedMesh) -> None:
    simulated_mesh.allow_failures("ZeroDivisionError")
    shop = await simulated_mesh.start("shop")
    shop.on(ORDERS, name="divide")(lambda cents: 1 / cents)
    await shop.publish(ORDERS, 0)
    await simulated_mesh.advance("3s")
    assert (await simulated_mesh.status()).problems and not await failed_checks(shop)
