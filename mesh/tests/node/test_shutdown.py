"""A node stops in two phases: its application code finishes first, with a working node."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

import pytest

import meshfold as mf
from mesh.tests.support.owning import let_all_own
from meshfold.actors import Network, actor
from meshfold.connectors import Setup
from meshfold.core.errors import ConfigError, TransportTimeout
from meshfold.testing import SimulatedMesh
from meshfold_mesh.member.config.settings import load_settings

pytestmark = pytest.mark.slow

ORDERS: Final = mf.route("shop/sales/orders", int, retention="1d")
LIVE_ORDERS: Final = mf.route("shop/sales/live", int)
RECEIPTS: Final = mf.route("billing/sales/receipts", int, retention="1d")
RESULTS: Final = mf.route("billing/sales/results", int, retention="1d")
PRICE: Final = mf.call("billing/sales/price", int, int)
CHARGE: Final = mf.call("billing/sales/charge", int, int)

#: After one slow event, the functions of a pipeline run in a thread instead of the event loop.
WARM_UP: Final = 0
DURABLE_KINDS: Final = ("handler", "thread", "failover", "partitions", "sink", "queue", "map", "actor")


class FunctionSink:
    def __init__(self, function: Callable[[int], Awaitable[int]]) -> None:
        self._function = function

    async def open(self, setup: Setup) -> None: ...

    async def write(self, events: Sequence[mf.Event[Any]], offset: bytes) -> None:
        for event in events:
            await self._function(event.value)

    async def close(self) -> None: ...


class Billing:
    """An app that charges an order, and after `seconds` calls its own node and publishes a receipt."""

    def __init__(self, kind: str, seconds: float) -> None:
        self.kind = kind
        self.seconds = seconds
        self.charged: list[int] = []
        self._tasks: list[asyncio.Task[None]] = []

    async def app(self, node: mf.Node, stop: asyncio.Event) -> None:
        @node.serve(PRICE)
        async def price(order: int) -> int:
            return order

        async def charge(order: int) -> int:
            self.charged.append(order)
            await asyncio.sleep(self.seconds)
            await node.publish(RECEIPTS, await node.call(PRICE, order))
            return order

        def charge_in_thread(order: int) -> int:
            if order == WARM_UP:
                time.sleep(0.5)
                return order
            self.charged.append(order)
            time.sleep(self.seconds)
            node.publish(RECEIPTS, node.call(PRICE, order).result()).result()
            return order

        async def work() -> None:
            async for job in node.queue("charge", ORDERS).consumer():
                with job:
                    await charge(job.value)

        async def observe(event: mf.Event[int]) -> None:
            await charge(event.value)

        def install(graph: mf.Graph) -> None:
            net = Network(graph, "charge")
            net.add("card", actor(charge_in_thread), run="thread")
            net.start()
            graph.connect(ORDERS, net.route("card.order"))
            graph.connect(net.route("card.out"), RESULTS)

        declarations: dict[str, Callable[[], object]] = {
            "handler": lambda: node.on(ORDERS, retry=mf.Retry(0))(charge),
            "thread": lambda: node.on(ORDERS)(charge_in_thread),
            "failover": lambda: node.on(ORDERS, failover=True)(charge),
            "partitions": lambda: node.on(ORDERS, partitions=2)(charge),
            "sink": lambda: node.sink("charge", FunctionSink(charge), of=ORDERS, batch=1),
            "queue": lambda: self._tasks.append(asyncio.create_task(work())),
            "map": lambda: node.pipe(ORDERS).map(charge_in_thread).into(RESULTS, name="charge"),
            "actor": lambda: node.pipeline("charge")(install),
            "live": lambda: node.on(LIVE_ORDERS)(charge),
            "observer": lambda: (
                node.bridge.graph.observe(LIVE_ORDERS, observe),
                node.bridge.read(LIVE_ORDERS),
            ),
            "call": lambda: node.serve(CHARGE, concurrency=1)(charge),
        }
        declarations[self.kind]()

    async def start(self, mesh: SimulatedMesh) -> mf.Node:
        await let_all_own(mesh, "billing")
        shop, _ = await mesh.start("shop", ("billing", self.app))
        if self.kind == "map":
            await shop.publish(ORDERS, WARM_UP)
        return shop

    async def order(self, mesh: SimulatedMesh, shop: mf.Node, *orders: int) -> None:
        for order in orders:
            await shop.publish(ORDERS if self.kind in DURABLE_KINDS else LIVE_ORDERS, order, key="a")
        await mesh.until(lambda: self.charged)


async def receipts(shop: mf.Node) -> list[int]:
    return [event.value for event in await shop.history(RECEIPTS)]


def cut_off(mesh: SimulatedMesh) -> list[str]:
    return [line for line in mesh.timeline.lines() if "is cut off" in line]


async def seconds_to_stop(mesh: SimulatedMesh, name: str = "billing") -> float:
    began_s = mesh.elapsed_s
    await mesh.stop(name)
    assert mesh.exit_error(name) is None
    return mesh.elapsed_s - began_s


@pytest.mark.soak_variants
@pytest.mark.parametrize("kind", DURABLE_KINDS)
async def test_running_code_finishes_once_and_the_next_event_waits_for_the_restart(
    simulated_mesh: SimulatedMesh, kind: str
) -> None:
    mesh = simulated_mesh
    billing = Billing(kind, 12)
    shop = await billing.start(mesh)
    await billing.order(mesh, shop, 1, 2)
    assert await seconds_to_stop(mesh) < 15
    assert (billing.charged, await receipts(shop)) == ([1], [1])

    await mesh.restart("billing")
    await mesh.until(lambda: len(billing.charged) > 1)
    assert billing.charged == [1, 2]
    assert not cut_off(mesh)


@pytest.mark.parametrize("kind", ["live", "observer"])
async def test_code_for_a_live_event_finishes(simulated_mesh: SimulatedMesh, kind: str) -> None:
    billing = Billing(kind, 12)
    shop = await billing.start(simulated_mesh)
    await billing.order(simulated_mesh, shop, 1)
    assert await seconds_to_stop(simulated_mesh) < 15
    assert await receipts(shop) == [1]


async def test_live_events_that_wait_at_a_stop_are_logged_as_dropped(simulated_mesh: SimulatedMesh) -> None:
    billing = Billing("live", 2)
    await billing.order(simulated_mesh, await billing.start(simulated_mesh), 1, 2, 3)
    await simulated_mesh.stop("billing")
    assert billing.charged == [1]
    assert any("drops the 2 live events" in line for line in simulated_mesh.timeline.lines())


async def test_the_handler_of_a_replica_finishes(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    billing = Billing("handler", 12)
    shop = await billing.start(mesh)
    await mesh.stop("billing")
    mesh.add_replicas("billing", "replica")
    await mesh.restart("replica")
    await billing.order(mesh, shop, 1, 2)
    assert await seconds_to_stop(mesh, "replica") < 15
    assert (billing.charged, await receipts(shop)) == ([1], [1])


async def test_a_served_call_finishes_and_a_queued_one_is_declined(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    billing = Billing("call", 12)
    shop = await billing.start(mesh)
    await mesh.apply('[roles.shop]\ncalls = ["billing/>"]\nreads = ["billing/>"]\n[nodes]\nshop = ["shop"]\n')
    running = shop.call(CHARGE, 1, timeout="20s")
    await mesh.until(lambda: billing.charged)
    queued = shop.call(CHARGE, 2, timeout="5s")
    await mesh.advance("1s")
    await mesh.stop("billing")
    assert await running == 1
    with pytest.raises(TransportTimeout) as raised:
        await queued
    assert not raised.value.fields["may_have_run"]
    assert (billing.charged, await receipts(shop)) == ([1], [1])


@pytest.mark.soak_variants
@pytest.mark.parametrize("kind", ["handler", "thread", "sink", "queue", "map", "actor"])
async def test_code_that_exceeds_the_timeout_is_logged_and_runs_again(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setenv("MESHFOLD_SHUTDOWN_TIMEOUT", "3s")
    mesh = simulated_mesh
    billing = Billing(kind, 1000)
    await billing.order(mesh, await billing.start(mesh), 1)
    assert 3 <= await seconds_to_stop(mesh) < 15
    (line,) = cut_off(mesh)
    assert "charge" in line

    billing.seconds = 1
    await mesh.restart("billing")
    await mesh.until(lambda: billing.charged == [1, 1])


async def test_one_timeout_from_the_signal_covers_the_app_and_its_handlers(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MESHFOLD_SHUTDOWN_TIMEOUT", "8")
    mesh = simulated_mesh
    billing = Billing("handler", 2)

    async def billing_app(node: mf.Node, stop: asyncio.Event) -> None:
        await billing.app(node, stop)
        await asyncio.Event().wait()

    shop, _ = await mesh.start("shop", billing_app)
    await billing.order(mesh, shop, 1, 2)
    assert 8 <= await seconds_to_stop(mesh) < 10
    assert billing.charged == [1]
    (line,) = cut_off(mesh)
    assert "the app" in line


async def test_a_job_that_the_app_has_abandoned_does_not_delay_the_stop(
    simulated_mesh: SimulatedMesh,
) -> None:
    jobs: list[object] = []

    async def billing_app(node: mf.Node, stop: asyncio.Event) -> None:
        jobs.append(await node.queue("charge", ORDERS).consumer().areceive())

    shop, _ = await simulated_mesh.start("shop", billing_app)
    await shop.publish(ORDERS, 1)
    await simulated_mesh.until(lambda: jobs)
    assert await seconds_to_stop(simulated_mesh) < 3


@pytest.mark.parametrize("text", ["soon", "-1", "nan", "inf"])
def test_an_invalid_timeout_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match="shutdown_timeout"):
        load_settings(environ={"MESHFOLD_SHUTDOWN_TIMEOUT": text})
