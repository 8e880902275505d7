"""`publish`, `stream` and `pipe` follow the declaration of a route,
and declarations work before a node is entered.
"""

import asyncio
import pickle
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, assert_type

import pytest

import meshfold as mf
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.waiting import until
from meshfold.core import Action
from meshfold.core.errors import EncodeError, GrantDenied, WiringError
from meshfold.mesh import LocalMesh
from meshfold.security import Capability
from meshfold.testing import SimulatedMesh


@dataclass
class Order:
    cents: int


ORDERS = mf.route("shop/sales/orders", Order, retention="7d")
TOTALS = mf.route("office/sales/totals", int, retention=timedelta(days=30))
LEVEL = mf.route("shop/tank/level", int)


def add_up(node: mf.Node) -> None:
    node.pipe(ORDERS).map(lambda order: order.cents).scan(mf.sum_()).into(TOTALS)


def test_a_route_is_one_text_and_a_type() -> None:
    assert_type(ORDERS, mf.Route[Order])
    assert mf.route("shop", "sales", "orders", schema=mf.Schema.of(Order)) == ORDERS
    assert (ORDERS.is_durable, LEVEL.is_durable, TOTALS.retention) == (True, False, "2592000s")
    assert pickle.loads(pickle.dumps(ORDERS)).retention == "7d"


@pytest.mark.parametrize(
    ("arguments", "options"),
    [
        (("shop/orders", int), {}),
        (("shop/sales/orders",), {}),
        (("shop", "sales", "orders"), {}),
        (("*/sales/orders", int), {}),
        (("a/b/c", int), {"retention": "a week"}),
        (("a/b/c", int), {"retention_bytes": 2**20}),
        (("a/b/c", int), {"retention": "7d", "retention_bytes": 5}),
        (("a/b/c", int), {"retention": "7d", "retention_events": 0}),
        (("a/b/c", int), {"latest": True, "retention_events": 5}),
        (("a/b/c", int), {"compress": "never"}),
    ],
)
def test_a_wrong_route_is_refused(arguments: tuple[Any, ...], options: dict[str, Any]) -> None:
    with pytest.raises(WiringError):
        mf.route(*arguments, **options)


def test_streams_that_nothing_refers_to_are_detached() -> None:
    with mf.Graph() as graph:
        kept = graph.stream(LEVEL).blocking(0)
        graph.stream(LEVEL, capacity=1, overflow="reject")
        graph.pipe(LEVEL).map(abs).stream()
        graph.publish_many(LEVEL, [1, 2])
        assert len(graph.flow.edges()) == 1
        assert [event.value for event in kept] == [1, 2]


@pytest.mark.slow
async def test_a_published_event_survives_a_crash_and_the_next_run_sends_it_unasked(
    simulated_mesh: SimulatedMesh,
) -> None:
    shop, office = await simulated_mesh.start("shop", "office")
    with pytest.raises(EncodeError):
        await shop.publish(ORDERS, "no order")  # type: ignore[misc]  # the mistake is tested
    with pytest.raises(WiringError, match="live"):
        await shop.publish(LEVEL, 1, until="broker")
    await shop.publish(ORDERS, Order(1), until="broker")
    with simulated_mesh.disconnect(shop):
        await asyncio.gather(*(shop.publish(ORDERS, Order(cents)) for cents in (2, 3)))
        simulated_mesh.kill(shop)
    shop = await simulated_mesh.restart("shop")
    cents: list[int] = []
    office.bridge.graph.observe(ORDERS, lambda event: cents.append(event.value.cents))
    office.bridge.read(ORDERS)
    await simulated_mesh.until(lambda: len(cents) == 3)
    await shop.publish(ORDERS, Order(4))
    await simulated_mesh.until(lambda: len(cents) == 4)
    assert cents == [1, 2, 3, 4]
    assert not (await simulated_mesh.status()).problems


@pytest.mark.slow
async def test_a_stream_starts_now_holds_up_nobody_and_detaches(simulated_mesh: SimulatedMesh) -> None:
    shop, office = await simulated_mesh.start("shop", "office")
    await shop.publish(ORDERS, Order(0), until="broker")
    await shop.publish(LEVEL, 0)
    await simulated_mesh.advance(1)
    unread = office.stream(ORDERS, capacity=2)
    orders = [node.stream(ORDERS) for node in (office, shop)]
    levels = [node.stream(LEVEL) for node in (office, shop)]
    await shop.publish(LEVEL, 1)
    for cents in range(1, 9):
        await shop.publish(ORDERS, Order(cents))
    await simulated_mesh.advance(2)
    await shop.publish(LEVEL, 2)
    await simulated_mesh.advance(1)
    assert [[event.value.cents for event in stream.blocking(0)] for stream in orders] == [[*range(1, 9)]] * 2
    assert [[event.value for event in stream.blocking(0)] for stream in levels] == [[1, 2]] * 2
    assert sum(unread.counters.dropped.values()) == 6
    del unread, orders, levels
    await simulated_mesh.advance(11)
    assert not [edge for edge in office.bridge.graph.flow.edges() if edge.kind == "stream"]
    assert [reader.state for reader in parts_of(office).bridges.stored.values()] == ["closed"]


@pytest.mark.mesh(rules="")
async def test_a_refused_stream_or_pipeline_leaves_nothing_attached(simulated_mesh: SimulatedMesh) -> None:
    office = await simulated_mesh.start("office")
    for attempt in (lambda: office.stream(LEVEL), lambda: office.stream(ORDERS), lambda: add_up(office)):
        with pytest.raises(GrantDenied, match="reads = "):
            attempt()
    assert office.bridge.graph.flow.edges() == []


@pytest.mark.slow
async def test_declarations_start_when_the_node_is_entered(mesh: LocalMesh) -> None:
    mesh.grant("office", Capability(Action.OWN, "state.internal.consumers.double.>"))
    office = mesh.node("office")
    doubled = mf.route("office/sales/doubled", int, retention="30d")
    add_up(office)
    shared = office.bridge.share(mf.route("office/desk/lamp", bool))
    results = office.stream(doubled)

    @office.pipeline("double", failover=True)
    def double(graph: mf.Graph) -> None:
        graph.pipe(TOTALS).map(lambda total: 2 * total).into(doubled)

    with pytest.raises(WiringError, match="not connected"):
        shared.ready()
    with pytest.raises(WiringError, match="not connected"):
        office.publish(TOTALS, 1)
    async with mesh.node("hub"), mesh.node("shop") as shop, office.lifespan():
        await shared.ready()
        await double.ready()
        await shop.publish(ORDERS, Order(21))
        assert (await asyncio.wait_for(anext(results), 30)).value == 42
        shop.bridge.read(doubled)
        await until(lambda: shop.bridge.graph.latest(doubled))
        state = await parts_of(shop).store.routes.log.state(doubled)
        assert state is not None and state.retention.age_s == 30 * 86_400
    with pytest.raises(WiringError, match="entered before"):
        await office.__aenter__()
