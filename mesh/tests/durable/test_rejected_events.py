"""A call that publishes either fails and publishes nothing, or does not invite a retry."""

from dataclasses import dataclass
from pathlib import Path

import pytest

import meshfold as mf
from meshfold.core.errors import GrantRevoked, StoreUnavailable, TransportTimeout, WiringError
from meshfold.testing import GatewayApp, SimulatedMesh
from meshfold_testing.broker.client import REFUSED, ClientConnection, ProtocolViolation

pytestmark = pytest.mark.slow


@dataclass
class Order:
    customer: str


SALES = mf.route("till/shop/sales", int, retention="7d")
ORDERS = mf.route("till/shop/orders", Order, retention="7d")
TOTALS = mf.route("office/shop/totals", int, retention="7d")
GATEWAY = """
format = "meshfold-network/1"
name = "till"
routes.sales = { address = "till/shop/sales", schema = "int", retention = "7d" }
sources.scanner = { use = "mqtt", into = "sales", config = { url = "mqtt://scanner", topics = ["sales"] } }
"""


def problems_of(node: mf.Node) -> list[str]:
    return node._lifecycle.running().diagnostics.problems.lines()


async def test_a_long_key_costs_no_other_event(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    till, office = await mesh.start("till", "office")
    office.pipe(ORDERS).key_by(mf.field("customer")).scan(mf.count()).into(TOTALS, name="totals")
    with pytest.raises(WiringError, match="more than 4096 bytes"):
        till.publish_many(SALES, [1, 2, 3], keys=["a", None, "k" * 4097])
    for customer in ("first", "漢" * 1500, "second"):
        await till.publish(ORDERS, Order(customer), until="broker")
    mesh.allow_failures()
    await mesh.advance(30)
    assert [event.key for event in await office.history(TOTALS)] == ["first", "second"]
    assert "longer than 4,096 bytes" in (await mesh.command("consumer show totals")).out
    assert till.bridge.graph.flow.published(SALES) == 0


async def test_no_error_invites_a_retry_once_the_events_are_queued(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    till = await mesh.start("till")
    await till.publish(SALES, 0, until="broker")
    errors = []
    with mesh.fill_disk(till):
        for call in (lambda: till.publish(SALES, 1), lambda: till.publish_many(SALES, [2, 3])):
            with pytest.raises(StoreUnavailable, match="do not publish them again") as raised:
                await call()
            errors.append(raised.value)
    await mesh.advance(5)
    await till.bridge.append(SALES, [])
    with mesh.disconnect(till):
        for call in (
            lambda: till.publish(SALES, 4, until="broker", timeout=1),
            lambda: till.bridge.share(SALES).reached("broker", 1),
            lambda: till.bridge.append(SALES, [(5, {})], timeout=1),
        ):
            with pytest.raises(TransportTimeout, match="do not publish them again") as raised:
                await call()
            errors.append(raised.value)
    assert [(error.retryable, error.pending) for error in errors] == [(False, True)] * 5
    await mesh.advance(30)
    assert sorted((await till.history(SALES)).values) == [0, 1, 2, 3, 4, 5]


async def test_a_start_on_a_full_disk_says_so(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    mesh.kill(await mesh.start("till"))
    mesh.allow_failures()
    with mesh.fill_disk("till"), pytest.raises(StoreUnavailable, match="free some space"):
        await mesh.restart("till")
    await mesh.restart("till")


@pytest.mark.parametrize("offline_max", ["", 'offline_max = "30d"'], ids=["fast rate", "low rate"])
async def test_a_retired_node_rejects_events_and_keeps_its_outbox(
    simulated_mesh: SimulatedMesh, offline_max: str
) -> None:
    mesh = simulated_mesh
    await mesh.apply(f'roles.till = {{ {offline_max} }}\nnodes.till = ["till"]')
    till = await mesh.start("till")
    await till.publish(SALES, 1, until="broker")
    await mesh.advance(130)
    shared = till.bridge.share(SALES)
    await mesh.command("node retire till")
    await mesh.advance(1)
    for call in (
        lambda: till.publish(SALES, 2),
        lambda: till.publish_many(SALES, [2]),
        lambda: till.bridge.append(SALES, [(2, {})]),
        lambda: shared.reached("local"),
        lambda: till.history(TOTALS),
    ):
        with pytest.raises(GrantRevoked, match="till was retired"):
            await call()
    assert till.bridge.graph.flow.published(SALES) == 1
    assert any("till was retired" in line for line in problems_of(till))
    assert shared.counters["outbox_bytes"]


async def test_the_source_of_a_retired_node_acknowledges_nothing(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    mesh = simulated_mesh
    (file := tmp_path / "gateway.toml").write_text(GATEWAY)
    till = await mesh.start(("till", GatewayApp(file)))
    mesh.gateway("till").source("scanner").send(1)
    await mesh.advance(3)
    await mesh.command("node retire till")
    await mesh.advance(1)
    mesh.gateway("till").source("scanner").send(2)
    await mesh.advance(10)
    assert till.bridge.graph.flow.published(SALES) == 1


async def test_a_node_whose_logins_are_rejected_keeps_recording(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = simulated_mesh
    till = await mesh.start("till")
    await till.publish(SALES, 1, until="broker")
    connect = ClientConnection._connect

    def reject_till(client: ClientConnection, arguments: bytes) -> None:
        if b'"till"' in arguments:
            raise ProtocolViolation(REFUSED)
        connect(client, arguments)

    with monkeypatch.context() as patch:
        patch.setattr(ClientConnection, "_connect", reject_till)
        with mesh.disconnect(till):
            await mesh.advance(30)
        await mesh.advance("5m")
        await till.publish(SALES, 2)
        assert any("no longer accepts any login" in line for line in problems_of(till))
    await mesh.advance(60)
    assert (await till.history(SALES)).values == [1, 2]
    assert not any("login" in line for line in problems_of(till))
