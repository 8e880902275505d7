"""One program uses all of the everyday API together, in two replicas."""

import asyncio
from dataclasses import dataclass

import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow


@dataclass
class Order:
    id: str
    cents: int


ORDERS = mf.route("shop/sales/orders", Order, retention="7d")
POSITIONS = mf.route("{vehicle}/gps/position", float)
SILENT = mf.route("shop/gps/silent", float)
QUOTE = mf.call("shop/sales/quote", Order, int)


async def shop_app(node: mf.Node, stop: asyncio.Event) -> None:
    node.pipe(POSITIONS).silent_after("3s").into(SILENT)

    @node.serve(QUOTE)
    async def price(order: Order) -> int:
        return 2 * order.cents


async def test_replicas_publish_call_stream_pipe_and_read_history(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    _, van = await mesh.start(shop_app, "van")
    await mesh.stop("shop")
    mesh.add_replicas("shop", "first", "second")
    first, second = await mesh.start("first", "second")
    orders = second.stream(ORDERS)
    alarms: list[mf.Event[float]] = []
    van.bridge.read(SILENT)
    van.bridge.graph.observe(SILENT, alarms.append)
    order = Order("a", 5)
    await first.publish(ORDERS, order, key=order.id, until="broker")
    assert (await anext(orders)).value == order
    assert await first.call(QUOTE, order, timeout="2s") == 10
    await van.publish(POSITIONS.of("van"), 52.5)
    await mesh.advance("5s")
    assert [(alarm.device, alarm.value) for alarm in alarms] == [("van", 52.5)]
    assert [event.value for event in await second.history(ORDERS)] == [order]
