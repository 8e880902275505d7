"""The leading voter exports the problems of the whole mesh, and the lag of every consumer."""

import asyncio
import math

import pytest
from prometheus_client.parser import text_string_to_metric_families

import meshfold as mf
from meshfold.testing import SimulatedMesh, simulate
from meshfold_mesh.protocol.problem import Problem
from meshfold_mesh.protocol.report import REPORT, MeshHealth, ReportQuery
from meshfold_mesh.telemetry.metrics import METRIC_SECTIONS, render

pytestmark = pytest.mark.slow

ORDERS = mf.route("shop/sales/orders", int, retention="7d")
#: The voter has no grant for the route.
RULES = """
[roles.worker]
runs = ["bill"]
reads = ["shop/>"]

[nodes]
worker = ["worker"]
"""


async def scraped(mesh: SimulatedMesh, metric: str, **labels: str) -> list[float]:
    hub = mesh.node("hub")
    assert hub is not None
    page = render([await hub.diagnostics.report(*METRIC_SECTIONS)]).decode()
    samples = (sample for family in text_string_to_metric_families(page) for sample in family.samples)
    return [
        sample.value
        for sample in samples
        if sample.name == f"meshfold_{metric}" and labels.items() <= sample.labels.items()
    ]


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    "route", [ORDERS, mf.route("shop/sales/{what}", int, retention="7d")], ids=["plain", "placeholder"]
)
def test_lag_and_problems_of_a_slow_and_then_stopped_consumer(route: mf.Route[int]) -> None:
    async def worker_app(node: mf.Node, stop: asyncio.Event) -> None:
        @node.on(route, failover=True)
        async def bill(order: int) -> None:
            if order < 0:
                raise mf.Rejected("negative")
            await asyncio.sleep(1)

    async def test(mesh: SimulatedMesh) -> None:
        shop, _ = await mesh.start("shop", worker_app)
        await shop.publish(ORDERS, -1)
        await mesh.advance("40s")
        assert (
            await scraped(mesh, "consumer_lag_events") == [0] == await scraped(mesh, "consumer_lag_seconds")
        )
        assert await scraped(mesh, "problems", node="worker", kind="dead_letters") == [1]

        for order in range(100):
            shop.bridge.graph.publish(ORDERS, order)
        await mesh.advance("20s")
        assert await scraped(mesh, "consumer_lag_events", consumer="bill") == [pytest.approx(80, abs=3)]
        # The quiet time before these events does not count.
        assert await scraped(mesh, "consumer_lag_seconds") == [pytest.approx(20, abs=2)]
        assert await scraped(mesh, "consumer_running") == [1]

        await mesh.stop("worker")
        for order in range(50):
            shop.bridge.graph.publish(ORDERS, order)
        await mesh.advance("20s")
        assert await scraped(mesh, "consumer_lag_events") == [pytest.approx(130, abs=5)]
        assert await scraped(mesh, "consumer_lag_seconds") == [pytest.approx(41, abs=4)]
        assert await scraped(mesh, "consumer_running") == [0]
        assert await scraped(mesh, "problems", severity="error", kind="idle_task") == [1]
        assert [problem.kind for problem in (await mesh.status()).findings] == ["idle_task"]

    simulate(test, rules=RULES)


async def test_events_that_expire_while_a_consumer_is_stopped_are_reported(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    orders = ORDERS.with_options(retention="15s")
    billed: list[int] = []

    async def worker_app(node: mf.Node, stop: asyncio.Event) -> None:
        @node.on(orders)
        async def bill(order: int) -> None:
            billed.append(order)

    shop, _ = await mesh.start("shop", worker_app)
    await shop.publish(orders, 0)
    await mesh.until(lambda: billed)
    await mesh.stop("worker")
    for order in range(9):
        await shop.publish(orders, order)
        await mesh.advance("10s")
    assert await scraped(mesh, "consumer_lag_seconds") == [pytest.approx(90, abs=5)]
    assert await scraped(mesh, "problems", node="worker", kind="consumers") == [1]


def test_only_the_operator_and_the_voters_see_the_whole_mesh() -> None:
    async def test(mesh: SimulatedMesh) -> None:
        shop, other = await mesh.start("shop", "other")
        await shop.publish(ORDERS, 1)
        greedy = ReportQuery(health_age_s=0, unfiltered=True)
        assert (await other.admin.query(REPORT, greedy, node="shop")).shared == 0
        voter = (await other.admin.query(REPORT, greedy, node="hub")).voter
        assert voter is not None and voter.health is None

        frozen = mesh.pause("shop")
        assert await scraped(mesh, "problems", node="shop", kind="unanswered") == [1]
        frozen.end()

    simulate(test, rules=RULES)


async def test_the_age_of_the_newest_backup_survives_a_restart(simulated_mesh: SimulatedMesh) -> None:
    assert await scraped(simulated_mesh, "backup_age_seconds") == [math.inf]
    await simulated_mesh.advance("330s")
    await simulated_mesh.restart("hub")
    assert await scraped(simulated_mesh, "backup_age_seconds") == [pytest.approx(35, abs=10)]


def test_a_flood_of_problems_displaces_none_of_another_node() -> None:
    flood = [Problem("node", "device", str(number), "x" * 100) for number in range(2000)]
    warning = Problem("consumers", "worker", "", "y" * 1000, severity="warning")
    *kept, last = MeshHealth([*flood, warning], []).truncated().problems
    assert last == warning
    assert 0 < len(kept) < len(flood)
