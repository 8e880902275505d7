"""Test two nodes with pytest in a simulated mesh: partition the network, kill a process, advance the clock.

Needs: pytest.
"""

import asyncio
import subprocess
import sys

import pytest

import meshfold as mf
from meshfold.core.errors import TransportTimeout
from meshfold.testing import SimulatedMesh

orders = mf.route("shop/sales/orders", int, retention="7d")
total = mf.call("billing/sales/total", None, int)


async def billing_app(node: mf.Node, stop: asyncio.Event) -> None:
    saved: list[int] = []

    @node.on(orders)
    async def save(cents: int) -> None:
        saved.append(cents)

    @node.serve(total)
    async def add_up(_: None) -> int:
        return sum(saved)


async def test_an_order_survives_a_partition_and_a_crash(mesh: SimulatedMesh) -> None:
    shop, _ = await mesh.start("shop", billing_app)
    with mesh.disconnect(shop):
        await shop.publish(orders, 500)
        mesh.kill(shop)
    shop = await mesh.restart("shop")
    await mesh.advance("5s")
    assert await shop.call(total, None) == 500


async def test_a_call_fails_after_its_timeout(mesh: SimulatedMesh) -> None:
    shop = await mesh.start("shop")
    with pytest.raises(TransportTimeout, match="has not run"):
        await shop.call(total, None, timeout="10s")


if __name__ == "__main__":
    sys.exit(subprocess.call([sys.executable, "-m", "pytest", "--quiet", __file__]))
