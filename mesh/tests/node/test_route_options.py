"""A route alone declares how it is stored, and nodes that disagree about that have a problem."""

from collections.abc import Callable
from typing import Any

import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh
from meshfold_testing.connectors import SimulatedSource

pytestmark = pytest.mark.slow

LIVE = mf.route("shop/sales/orders", str)
STORED = LIVE.with_options(retention="7d")
COPIES = mf.route("shared/sales/copies", str, retention="7d", compress=True)
ORDER = "three kilograms of flour, " * 8


async def problems(mesh: SimulatedMesh) -> list[str]:
    return [problem for problem in (await mesh.status()).problems if "retention=" in problem]


async def bytes_per_event(mesh: SimulatedMesh, route: mf.Route[str]) -> float:
    await mesh.advance(3)
    stored = (await mesh.command(f"route show {route.text} --json")).json["stored"]
    return float(stored["size_bytes"] / stored["events"])


async def test_the_retention_and_the_compression_of_a_route_reach_the_store(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    shop = await mesh.start("shop")
    small = mf.route(
        "shop/sales/small", str, retention="1h", retention_bytes=2**21, retention_events=5000, compress=True
    )
    for route in (STORED, small):
        shared = shop.bridge.share(route)
        shop.bridge.graph.publish_many(route, [ORDER] * 200)
        await shared.reached("broker")
    assert await bytes_per_event(mesh, small) < 20 < len(ORDER) < await bytes_per_event(mesh, STORED)
    shown = (await mesh.command(f"route show {small.text} --json")).json
    assert shown["retention"] == {"age_s": 3600, "size_bytes": 2**21, "events": 5000}
    assert [event.value for event in await shop.history(small)] == [ORDER] * 200


async def test_an_open_mesh_allows_failover_without_rules(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    shop, first, second = await mesh.start("shop", "first", "second")
    shared = shop.bridge.share(STORED)
    copies: list[str] = []
    shop.on(COPIES, name="count")(copies.append)
    for worker in (first, second):
        worker.pipeline("copy", failover=True)(lambda graph: graph.pipe(STORED).into(COPIES))
        await mesh.advance(3)
    for count in (200, 400):
        shop.bridge.graph.publish_many(STORED, [ORDER] * 200)
        await shared.reached("broker")
        await mesh.until(lambda count=count: len(copies) == count)  # type: ignore[misc]
        if count == 200:
            await mesh.stop(first)
    assert await bytes_per_event(mesh, COPIES) < len(ORDER) / 2


def _readers(route: mf.Route[str]) -> dict[str, Callable[[mf.Node], object]]:
    return {
        "handles": lambda node: node.on(route, name="save")(len),
        "streams": lambda node: node.stream(route),
        "pipes": lambda node: node.pipe(route).stream(),
        "computes": lambda node: node.pipe(route).map(len).into(mf.route("computes/out/sizes", int)),
    }


async def test_live_readers_of_a_durable_route_have_a_problem(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    shop, office, *readers = await mesh.start("shop", "office", *_readers(LIVE))
    attached = [_readers(LIVE)[node.name](node) for node in readers]
    bridge = office.bridge.read(LIVE)
    await mesh.advance(10)
    assert not await problems(mesh)
    await shop.publish(STORED, ORDER, until="broker")
    await mesh.advance(20)
    assert len(await problems(mesh)) == len(attached) + 1
    await bridge.close()
    await mesh.advance(31)
    assert len(await problems(mesh)) == len(attached)


async def test_durable_readers_of_a_live_route_have_a_problem_until_it_is_stored(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    shop, office, *readers = await mesh.start("shop", "office", *_readers(STORED))
    attached = [_readers(STORED)[node.name](node) for node in readers]
    office.on(mf.route("{shop}/sales/orders", str, retention="7d"), name="all")(len)
    await shop.publish(LIVE, ORDER)
    await mesh.advance(15)
    assert len(await problems(mesh)) == len(attached) + 1
    await (await mesh.restart(shop)).publish(STORED, ORDER, until="broker")
    await mesh.advance(31)
    assert not await problems(mesh)

    # After a rollback the readers would get nothing.
    await (await mesh.restart("shop")).publish(LIVE, ORDER)
    await mesh.advance(5)
    (problem,) = await problems(mesh)
    assert "declares it as a live route" in problem


@pytest.mark.parametrize(
    ("value", "compress", "bytes_min", "bytes_max"),
    [(21.5, None, 0, 8), (21.5, False, 30, 100), (ORDER, None, len(ORDER), len(ORDER) + 12)],
)
async def test_a_source_compresses_numbers_keys_and_times_but_no_text(
    simulated_mesh: SimulatedMesh, value: Any, compress: bool | None, bytes_min: int, bytes_max: int
) -> None:
    route: mf.Route[Any] = mf.route("shop/sales/tags", type(value), retention="7d", compress=compress)
    shop = await simulated_mesh.start("shop")
    device = SimulatedSource()
    await shop.source("tags", device.connector(replays=False), into=route).ready()
    for number in range(1000):
        device.send(value, key=f"line-7/press/{number % 10}/temperature")
    assert bytes_min < await bytes_per_event(simulated_mesh, route) < bytes_max
    assert [event.value for event in await shop.history(route)] == [value] * 1000
