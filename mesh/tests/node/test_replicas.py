"""`Node.open(replicas=True)`: several processes under one name."""

import asyncio

import pytest

import meshfold as mf
from mesh.tests.support.node_parts import parts_of
from meshfold.core import Action
from meshfold.core.errors import ConfigError, FrameRejected, GrantDenied, TransportTimeout, WiringError
from meshfold.testing import SimulatedMesh
from meshfold_mesh.durable.disk.outbox import Outbox
from meshfold_mesh.protocol.replicas import REPLICA_ADMIT, AdmitReplica
from meshfold_security import NodeKeys
from meshfold_security.replica import ReplicaKeys

ORDERS = mf.route("shop/sales/orders", int, retention="7d")
PRICES = mf.route("office/sales/prices", int, retention="7d")
SECRET = mf.route("office/sales/margin", int)
RULES = """
[roles.shop]
reads = ["office/sales/prices"]
runs = ["order"]
[roles.office]
reads = ["shop/>"]
[nodes]
shop = ["shop"]
office = ["office"]
"""

pytestmark = [pytest.mark.slow, pytest.mark.mesh(rules=RULES)]


@pytest.fixture
def mesh(simulated_mesh: SimulatedMesh) -> SimulatedMesh:
    return simulated_mesh


async def add_workers(mesh: SimulatedMesh) -> None:
    await mesh.stop("shop")
    mesh.add_replicas("shop", "first", "second")


def may_read(node: mf.Node, route: mf.Route[int]) -> bool:
    return parts_of(node).trust.allows(Action.PAYLOAD_OPEN, route)


async def test_one_replica_handles_each_event_and_the_outbox_of_a_killed_one_is_sent(
    mesh: SimulatedMesh,
) -> None:
    handled: list[tuple[int, str]] = []

    async def shop_app(node: mf.Node, stop: asyncio.Event) -> None:
        @node.on(PRICES)
        def note(price: int) -> None:
            handled.append((price, node.id))

    shop, office = await mesh.start(shop_app, "office")
    await office.publish(PRICES, 0, until="processed")
    await add_workers(mesh)
    workers = {worker.id: worker for worker in await mesh.start("first", "second")}
    assert len({shop.id, *workers}) == 3
    assert {worker.name for worker in workers.values()} == {"shop"}
    await office.publish(PRICES, 1, until="processed")
    handling = workers.pop(handled[-1][1])
    (other,) = workers.values()
    await other.publish(ORDERS, 10, until="broker")
    with mesh.disconnect(handling):
        await handling.publish(ORDERS, 11)
        mesh.kill(handling)
    await office.publish(PRICES, 2, until="processed")
    assert handled == [(0, shop.id), (1, handling.id), (2, other.id)]

    orders: list[int] = []
    office.bridge.graph.observe(ORDERS, lambda event: orders.append(event.value))
    office.bridge.read(ORDERS)
    await mesh.until(lambda: len(orders) == 2)
    assert orders == [10, 11]
    await mesh.advance(15)
    assert not (await mesh.status()).problems
    assert (await mesh.restart(handling)).id == handling.id


async def test_with_failover_the_offset_waits_until_the_broker_has_what_a_replica_has_published(
    mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def shop_app(node: mf.Node, stop: asyncio.Event) -> None:
        @node.on(PRICES, failover=True)
        async def order(price: int) -> None:
            await node.publish(ORDERS, price, until="local")

    _, office = await mesh.start(shop_app, "office")
    await add_workers(mesh)
    await mesh.start("first")
    await office.publish(PRICES, 1, until="processed")
    await mesh.advance(1)
    monkeypatch.setattr(
        Outbox,
        "sendable",
        property(lambda outbox: outbox.sent if outbox.rows.name == ORDERS.address else outbox.written),
    )
    with pytest.raises(TransportTimeout):
        await office.publish(PRICES, 2, until="processed", timeout=3)


async def test_one_replica_runs_a_pipeline_and_the_next_continues_with_its_state(mesh: SimulatedMesh) -> None:
    async def shop_app(node: mf.Node, stop: asyncio.Event) -> None:
        node.pipe(PRICES).scan(mf.sum_()).map(lambda total: note(node, total)).into(ORDERS)

    def note(node: mf.Node, total: int) -> int:
        running.append(node)
        return total

    running: list[mf.Node] = []
    totals: list[int] = []
    _, office = await mesh.start(shop_app, "office")
    await add_workers(mesh)
    await mesh.start("first", "second")
    office.on(ORDERS, name="totals")(totals.append)
    await office.publish(PRICES, 1, until="processed")
    await mesh.until(lambda: bool(totals))
    (first,) = running
    mesh.kill(first)
    await office.publish(PRICES, 2, until="processed")
    await mesh.until(lambda: len(totals) > 1)
    assert totals == [1, 3]
    other = running[-1]
    assert other is not first
    private = mf.route("shop/sales/steps", int, layer="internal")
    other.pipe(mf.route("shop/sales/offers", int)).into(private)
    with pytest.raises(WiringError, match="each replica"):
        other.pipe(private).into(ORDERS)


async def test_replicas_move_the_checkpoint_of_their_member_when_failover_is_added(
    mesh: SimulatedMesh,
) -> None:
    failover = False

    async def shop_app(node: mf.Node, stop: asyncio.Event) -> None:
        node.pipe(PRICES).scan(mf.sum_()).into(ORDERS, name="order", failover=failover)

    totals: list[int] = []
    _, office = await mesh.start(shop_app, "office")
    office.on(ORDERS, name="totals")(totals.append)
    await office.publish(PRICES, 1, until="processed")
    await add_workers(mesh)
    failover = True
    await mesh.start("first", "second")
    await office.publish(PRICES, 2)
    await mesh.until(lambda: len(totals) > 1, 15)
    assert totals == [1, 3]


async def test_replicas_gain_and_lose_permissions_with_their_member_and_are_retired_with_it(
    mesh: SimulatedMesh,
) -> None:
    _, office = await mesh.start("shop", "office")
    await office.publish(PRICES, 7, until="broker")
    await mesh.command("key rotate '>'")
    await add_workers(mesh)
    workers = await mesh.start("first", "second")
    # The key of this event ended before the replica began.
    workers[0].bridge.read(PRICES)
    await mesh.until(lambda: workers[0].bridge.graph.latest(PRICES))
    with pytest.raises(GrantDenied):
        workers[0].bridge.read(SECRET)

    issued = await mesh.command(f"grant issue shop {SECRET.text} --action reads --for 2h --json")
    await mesh.until(lambda: all(may_read(worker, SECRET) for worker in workers))
    await mesh.command(f"grant revoke {issued.json['id']}")
    await mesh.apply(RULES.replace('reads = ["office/sales/prices"]', ""))
    await mesh.advance(10)
    assert not any(may_read(worker, route) for worker in workers for route in (SECRET, PRICES))

    await workers[1].publish(ORDERS, 1, until="broker")
    await mesh.command("node retire shop")
    members = (await mesh.command("node ls --json")).json["nodes"]
    assert [member["retired"] for member in members if member["name"].startswith("shop")] == [True] * 3
    await mesh.advance(10)
    with pytest.raises(mf.MeshfoldError):
        await workers[1].publish(ORDERS, 2, until="broker", timeout="5s")


async def test_nobody_else_gets_the_name_of_a_replica_or_makes_one_of_other_keys(mesh: SimulatedMesh) -> None:
    shop, office = await mesh.start("shop", "office")
    with pytest.raises(ConfigError, match="replica of shop"):
        mf.Node.open("shop~0123abcd", state_dir=mesh.folder("hub"))
    shop_pub = parts_of(shop).me.identity.node_pub
    keys = ReplicaKeys.of(NodeKeys.generate(), shop_pub)
    victim = parts_of(office).me.keys
    for stolen in (keys._replace(node_pub=victim.node_pub), keys._replace(login_pub=victim.login_pub)):
        with pytest.raises(FrameRejected, match="sig"):
            await shop.admin.query(REPLICA_ADMIT, AdmitReplica(*stolen))
    with pytest.raises(FrameRejected, match="sig"):
        await office.admin.query(REPLICA_ADMIT, AdmitReplica(*keys))
    with pytest.raises(ConfigError, match="another member"):
        await shop.admin.query(REPLICA_ADMIT, AdmitReplica(*ReplicaKeys.of(victim, shop_pub)))
